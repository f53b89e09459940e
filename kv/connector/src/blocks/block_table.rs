//! A sequence's tokens, and the blocks of the host cache that it has pinned.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use starling_ids::{BlockHash, TokenId};
use starling_kv::groups::{SparsePart, is_sparse};
use starling_kv::hash::{BlockHasher, HashSeed, block_hash};
use starling_kv::offload::{BlockLabel, HostCache};
use starling_kv::pool::BlockId;
use starling_kv_transport::KvMemory;

use crate::copy::block_copier::read_label;

/// Fills a partial block, and stands for the tokens of a sparse one. Outside every vocabulary.
const PADDING_TOKEN: TokenId = TokenId::MAX;

/// A full-attention block of a sequence, or one part of a sparse block.
#[derive(Debug, Clone)]
pub(crate) struct SequenceBlock {
    pub(crate) label: BlockLabel,
    /// Index of the full-attention block, or of the sparse block's parent.
    pub(crate) index: usize,
    /// Empty for a sparse block.
    tokens: Range<usize>,
}

impl SequenceBlock {
    /// `hashes` are those from which `part` was derived.
    pub(crate) fn sparse(part: SparsePart, hashes: &[BlockHash]) -> Self {
        Self {
            label: BlockLabel {
                hash: part.hash,
                parent: Some(hashes[part.parent_index]),
            },
            index: part.parent_index,
            tokens: 0..0,
        }
    }

    pub(crate) fn is_sparse(&self) -> bool {
        self.tokens.is_empty()
    }
}

/// The owner must call [`BlockTable::release`].
pub(crate) struct BlockTable {
    seed: HashSeed,
    block_size: usize,
    tokens: Vec<TokenId>,
    num_prompt_tokens: usize,
    hasher: BlockHasher,
    /// The pinned full blocks, from the start of the sequence.
    prefix: Vec<BlockId>,
    /// The pinned partial and sparse blocks, each with its [`SequenceBlock::index`].
    leaves: HashMap<BlockHash, (BlockId, usize)>,
}

impl BlockTable {
    pub(crate) fn new(seed: HashSeed, block_size: usize, prompt: &[TokenId]) -> Self {
        let mut hasher = BlockHasher::new(seed, block_size);
        hasher.extend(prompt);

        Self {
            seed,
            block_size,
            tokens: prompt.to_vec(),
            num_prompt_tokens: prompt.len(),
            hasher,
            prefix: Vec::new(),
            leaves: HashMap::new(),
        }
    }

    pub(crate) fn num_tokens(&self) -> usize {
        self.tokens.len()
    }

    pub(crate) fn append_output(&mut self, output: &[TokenId]) {
        self.tokens.extend(output);
        self.hasher.extend(&self.tokens);
    }

    /// Returns a hash for each block of the first `num_tokens` tokens, including a partial one.
    pub(crate) fn hashes(&self, num_tokens: usize) -> Cow<'_, [BlockHash]> {
        let mut hashes = Cow::from(&self.hasher.hashes()[..num_tokens / self.block_size]);
        if let Some(partial) = self.partial_hash(num_tokens) {
            hashes.to_mut().push(partial);
        }
        hashes
    }

    fn partial_hash(&self, num_tokens: usize) -> Option<BlockHash> {
        let num_full = num_tokens / self.block_size;
        let tokens = num_full * self.block_size..num_tokens;
        let parent = self.hasher.hashes()[..num_full].last().copied();
        (!tokens.is_empty()).then(|| block_hash(self.seed, parent, &self.padded(tokens)))
    }

    fn padded(&self, tokens: Range<usize>) -> Cow<'_, [TokenId]> {
        let mut tokens = Cow::from(&self.tokens[tokens]);
        if tokens.len() < self.block_size {
            tokens.to_mut().resize(self.block_size, PADDING_TOKEN);
        }
        tokens
    }

    /// Returns full-attention block `index` of the first `num_tokens` tokens.
    pub(crate) fn block(&self, index: usize, num_tokens: usize) -> SequenceBlock {
        let start = index * self.block_size;
        let tokens = start..num_tokens.min(start + self.block_size);
        let full = self.hasher.hashes();
        let label = BlockLabel {
            hash: self.partial_hash(tokens.end).unwrap_or_else(|| full[index]),
            parent: full[..index].last().copied(),
        };

        SequenceBlock {
            label,
            index,
            tokens,
        }
    }

    /// Lists the full-attention blocks of the first `num_tokens` tokens.
    pub(crate) fn blocks(&self, num_tokens: usize) -> Vec<SequenceBlock> {
        let indexes = 0..num_tokens.div_ceil(self.block_size);
        indexes.map(|index| self.block(index, num_tokens)).collect()
    }

    /// Returns the leading pinned blocks of the first `num_tokens` tokens.
    pub(crate) fn pinned_blocks(&self, num_tokens: usize) -> impl Iterator<Item = BlockId> {
        let num_full = num_tokens / self.block_size;
        let has_parent = self.prefix.len() >= num_full && num_tokens <= self.tokens.len();
        let partial = has_parent.then(|| self.leaves.get(&self.partial_hash(num_tokens)?));

        let full = self.prefix.iter().copied().take(num_full);
        full.chain(partial.flatten().map(|(block_id, _)| *block_id))
    }

    /// Returns the pinned full blocks.
    pub(crate) fn prefix(&self) -> &[BlockId] {
        &self.prefix
    }

    /// Returns the hashes of the full blocks.
    pub(crate) fn full_hashes(&self) -> &[BlockHash] {
        self.hasher.hashes()
    }

    /// Returns the hashes of the full blocks among the first `num_tokens` tokens.
    pub(crate) fn full_hashes_within(&self, num_tokens: usize) -> &[BlockHash] {
        &self.hasher.hashes()[..num_tokens.min(self.tokens.len()) / self.block_size]
    }

    /// Pins the leading cached blocks among the full ones of the first `num_tokens` tokens.
    pub(crate) fn pin_prefix(&mut self, cache: &mut HostCache, num_tokens: usize) {
        for index in self.prefix.len()..num_tokens / self.block_size {
            if self.pin(cache, &self.block(index, num_tokens)).is_none() {
                break;
            }
        }
    }

    /// Unpins the full-attention blocks and makes them the first to be evicted, because the device
    /// has them.
    pub(crate) fn demote(&mut self, cache: &mut HostCache) {
        let mut block_ids = std::mem::take(&mut self.prefix);
        let partial = self.leaves.extract_if(|hash, _| !is_sparse(*hash));
        block_ids.extend(partial.map(|(_, (block_id, _))| block_id));
        cache.release(&block_ids);
        cache.demote(&block_ids);
    }

    /// Returns whether `block` can be pinned: it is sparse, or the blocks before it are pinned.
    pub(crate) fn can_pin(&self, block: &SequenceBlock) -> bool {
        block.is_sparse() || self.prefix.len() >= block.index
    }

    /// Pins `block` if it is cached and [can be pinned](Self::can_pin).
    pub(crate) fn pin(&mut self, cache: &mut HostCache, block: &SequenceBlock) -> Option<BlockId> {
        if let Some(block_id) = self.get(block) {
            return Some(block_id);
        }
        if !self.can_pin(block) {
            return None;
        }

        let block_id = cache.pin_block(block.label, &self.padded(block.tokens.clone()))?;
        self.insert(block, block_id);
        Some(block_id)
    }

    /// Caches and pins `block_id`, an allocated block that holds `block`. Releases it if that is
    /// unnecessary, or impossible because the prefix is missing.
    pub(crate) fn commit(&mut self, cache: &mut HostCache, block: &SequenceBlock, id: BlockId) {
        if self.get(block).is_some() || !self.can_pin(block) {
            return cache.release(&[id]);
        }

        if let Some(id) = cache.commit(id, block.label, &self.padded(block.tokens.clone())) {
            self.insert(block, id);
        }
    }

    /// Commits blocks that a peer has sent: the prefix from block `first` on, then a checkpoint.
    /// The peer chooses where the checkpoint is, so blocks are identified by their labels.
    pub(crate) fn commit_received(
        &mut self,
        cache: &mut HostCache,
        memory: &KvMemory,
        first: usize,
        ids: &[BlockId],
    ) {
        let prefix = self.blocks(self.tokens.len().saturating_sub(1));
        for block in prefix.iter().take(first) {
            self.pin(cache, block);
        }

        let is_in_prefix = |hash| prefix.iter().rev().any(|block| block.label.hash == hash);
        for (index, &block_id) in (first..).zip(ids) {
            match (read_label(memory, block_id), prefix.get(index)) {
                (Some(label), Some(block)) if label == block.label => {
                    self.commit(cache, block, block_id);
                }
                (Some(label), _)
                    if is_sparse(label.hash) && label.parent.is_some_and(is_in_prefix) =>
                {
                    let block = SequenceBlock {
                        label,
                        index: 0,
                        tokens: 0..0,
                    };
                    self.commit(cache, &block, block_id);
                }
                _ => cache.release(&[block_id]),
            }
        }
    }

    fn get(&self, block: &SequenceBlock) -> Option<BlockId> {
        if block.tokens.len() == self.block_size {
            return self.prefix.get(block.index).copied();
        }
        Some(self.leaves.get(&block.label.hash)?.0)
    }

    fn insert(&mut self, block: &SequenceBlock, block_id: BlockId) {
        if block.tokens.len() == self.block_size {
            self.prefix.push(block_id);
        } else {
            let leaf = (block_id, block.index);
            self.leaves.insert(block.label.hash, leaf);
        }
    }

    /// Unpins the blocks that only older checkpoints than the last two need. Saves run ahead of
    /// the token stream, so a migration may need the second last.
    pub(crate) fn release_superseded(&mut self, cache: &mut HostCache) {
        let Some(num_blocks) = self.leaves.values().map(|(_, index)| index + 1).max() else {
            return;
        };

        let hashes = self.hasher.hashes();
        let is_pinned = |hash| self.leaves.contains_key(&hash);
        let hit = |num_tokens| cache.groups.longest_hit(hashes, num_tokens, is_pinned);
        let last = hit(num_blocks.min(hashes.len()) * self.block_size);
        let oldest = hit(last.saturating_sub(self.block_size));
        let first_kept = cache
            .groups
            .checkpoint(hashes, oldest)
            .map(|part| part.parent_index);
        let first_kept = first_kept.min().unwrap_or(oldest / self.block_size);

        let is_superseded = |_: &BlockHash, (_, index): &mut (BlockId, usize)| *index < first_kept;
        for (hash, (block_id, index)) in self.leaves.extract_if(is_superseded) {
            // Later requests branch off within the prompt, or continue after the output.
            if index * self.block_size < self.num_prompt_tokens {
                release_leaf(cache, hash, block_id);
            } else {
                cache.discard(block_id);
            }
        }
    }

    /// Unpins the partial and sparse blocks.
    pub(crate) fn release_leaves(&mut self, cache: &mut HostCache) {
        for (hash, (block_id, _)) in self.leaves.drain() {
            release_leaf(cache, hash, block_id);
        }
    }

    /// Returns the cached checkpoints from which a next turn resumes: the last one in the prompt, and
    /// the last of all.
    pub(crate) fn find_checkpoints(&self, cache: &HostCache) -> Vec<BlockHash> {
        let hashes = self.hasher.hashes();
        let is_cached = |hash| cache.pool().find_by_hash(hash).is_some();
        let parts = [self.num_prompt_tokens.saturating_sub(1), self.tokens.len()].map(|end| {
            let boundary = end - end % self.block_size;
            let hit = cache.groups.longest_hit(hashes, boundary, is_cached);
            cache.groups.checkpoint(hashes, hit).map(|part| part.hash)
        });
        parts.into_iter().flatten().collect()
    }

    pub(crate) fn release(mut self, cache: &mut HostCache) {
        self.release_leaves(cache);
        cache.release(&self.prefix);
    }
}

fn release_leaf(cache: &mut HostCache, hash: BlockHash, block_id: BlockId) {
    if is_sparse(hash) {
        cache.write_to_disk(block_id, hash);
    }
    cache.release(&[block_id]);
}
