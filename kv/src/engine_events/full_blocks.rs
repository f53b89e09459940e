//! Tracks an engine's full-attention blocks, and the router blocks that they make up.

use std::collections::HashMap;

use starling_ids::{BlockHash, TokenId};

use super::decode::EngineHash;
use super::hash_chain::{ChainCursor, StoredEventBuilder, advance_cursor};
use super::medium::{Medium, NUM_MEDIA};
use crate::events::KvEvent;
use crate::hash::BuildFoldHasher;

#[derive(Debug)]
struct EngineBlock {
    parent: Option<EngineHash>,
    num_tokens: usize,
    /// The number of engine blocks up to and including this one.
    depth: u32,
    /// The last router block that ends before this block.
    router_parent: Option<BlockHash>,
    /// Hashing state after this block's last token.
    end: ChainCursor,
    /// Router blocks that end in this block.
    completed_hashes: Box<[BlockHash]>,
    /// Router blocks that overlap this block but end in a later one.
    partial_hashes: Vec<BlockHash>,
    /// Copies per medium. An engine may store the same block more than once.
    ref_counts: [u32; NUM_MEDIA],
    /// Per medium, whether this block is included in the `router_blocks` reference counts of its
    /// `completed_hashes`.
    published: [bool; NUM_MEDIA],
    /// Per medium, the length in blocks of the chunk that is named by this block's hash, or 0.
    chunk_lens: [u32; NUM_MEDIA],
}

#[derive(Debug)]
pub(super) struct FullBlocks {
    /// Tokens per router block.
    block_size: usize,
    engine_blocks: HashMap<EngineHash, EngineBlock>,
    /// Per-medium reference counts of the router blocks reported as stored. If engine blocks are
    /// larger than router blocks, two that start with the same tokens share a router block.
    router_blocks: HashMap<BlockHash, [u32; NUM_MEDIA], BuildFoldHasher>,
    /// The greatest common divisor of the depths at which chunks have ended.
    chunk_len: u32,
}

impl FullBlocks {
    pub(super) fn new(block_size: usize) -> Self {
        Self {
            block_size,
            engine_blocks: HashMap::new(),
            router_blocks: HashMap::default(),
            chunk_len: 0,
        }
    }

    pub(super) fn num_engine_blocks(&self) -> usize {
        self.engine_blocks.len()
    }

    pub(super) fn num_router_blocks(&self) -> usize {
        self.router_blocks.len()
    }

    pub(super) fn published(&self) -> impl Iterator<Item = (BlockHash, Medium)> + '_ {
        self.router_blocks.iter().flat_map(|(hash, counts)| {
            let media = Medium::ALL.into_iter();
            let media = media.filter(|medium| counts[*medium as usize] > 0);
            media.map(|medium| (*hash, medium))
        })
    }

    /// Returns the hashing state after an engine block.
    pub(super) fn end(&self, hash: &EngineHash) -> Option<&ChainCursor> {
        Some(&self.engine_blocks.get(hash)?.end)
    }

    /// Tracks an engine block that follows `cursor`, unless it is known. Call [`Self::acquire`] next.
    pub(super) fn insert(
        &mut self,
        hash: EngineHash,
        parent: Option<EngineHash>,
        tokens: &[TokenId],
        cursor: ChainCursor,
    ) -> ChainCursor {
        if let Some(end) = self.end(&hash) {
            return end.clone();
        }

        let router_parent = cursor.parent.block();
        let (completed_hashes, end) = advance_cursor(cursor, tokens, self.block_size);
        for router_hash in &completed_hashes {
            self.link_partial_blocks(parent, *router_hash, tokens.len());
        }

        let parent_block = parent.and_then(|parent| self.engine_blocks.get(&parent));
        let block = EngineBlock {
            parent,
            num_tokens: tokens.len(),
            depth: parent_block.map_or(1, |parent| parent.depth.saturating_add(1)),
            router_parent,
            end: end.clone(),
            completed_hashes,
            partial_hashes: Vec::new(),
            ref_counts: [0; NUM_MEDIA],
            published: [false; NUM_MEDIA],
            chunk_lens: [0; NUM_MEDIA],
        };
        self.engine_blocks.insert(hash, block);
        end
    }

    /// Records `router_hash` in the earlier engine blocks that it overlaps.
    fn link_partial_blocks(
        &mut self,
        mut parent: Option<EngineHash>,
        router_hash: BlockHash,
        engine_block_size: usize,
    ) {
        for _ in 1..self.block_size / engine_block_size {
            let Some(block) = parent.and_then(|hash| self.engine_blocks.get_mut(&hash)) else {
                return;
            };
            block.partial_hashes.push(router_hash);
            parent = block.parent;
        }
    }

    /// Records a copy of an engine block, and adds the router blocks that become fully cached to
    /// `chain`, the store event being built.
    pub(super) fn acquire(
        &mut self,
        hash: &EngineHash,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) {
        let medium = chain.medium as usize;
        let Some(block) = self.engine_blocks.get_mut(hash) else {
            return;
        };
        block.ref_counts[medium] = block.ref_counts[medium].saturating_add(1);

        let span = (self.block_size / block.num_tokens).max(1);
        let ancestors = self.ancestors(*hash).take(span);
        let cached = ancestors.filter(|(_, block)| block.ref_counts[medium] > 0);
        let is_complete = cached.count() == span;
        let Some(block) = self.engine_blocks.get_mut(hash).filter(|_| is_complete) else {
            return;
        };

        let was_published = std::mem::replace(&mut block.published[medium], true);
        let mut parent = block.router_parent;
        for router_hash in &block.completed_hashes {
            let ref_count = &mut self.router_blocks.entry(*router_hash).or_default()[medium];
            if *ref_count == 0 {
                chain.push(parent, *router_hash, out);
            }

            // If an earlier engine block of this router block was removed and stored again, the
            // count is zero even though `was_published` is set.
            if !was_published || *ref_count == 0 {
                *ref_count += 1;
            }
            parent = Some(*router_hash);
        }
    }

    /// Records a copy of the chunk of blocks that ends with `hash`. Returns `false` if that block
    /// is unknown.
    ///
    /// vLLM's `OffloadingConnector` names a chunk by its last block and does not report its length.
    /// Chunks end at multiples of that length, so their depths reveal it.
    pub(super) fn acquire_chunk(
        &mut self,
        hash: &EngineHash,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) -> bool {
        let Some(block) = self.engine_blocks.get_mut(hash) else {
            return false;
        };
        let chunk_len = &mut block.chunk_lens[chain.medium as usize];
        if *chunk_len > 0 {
            return true;
        }

        self.chunk_len = gcd(self.chunk_len, block.depth);
        *chunk_len = self.chunk_len;
        for hash in self.chunk(*hash, self.chunk_len).iter().rev() {
            self.acquire(hash, chain, out);
        }
        true
    }

    /// Removes a copy of an engine block, or of the chunk that it names. Appends the router blocks
    /// that are no longer cached to `removed`.
    pub(super) fn remove(
        &mut self,
        hash: EngineHash,
        medium: Medium,
        removed: &mut Vec<BlockHash>,
    ) {
        let block = self.engine_blocks.get_mut(&hash);
        match block.map(|block| std::mem::take(&mut block.chunk_lens[medium as usize])) {
            None => {}
            Some(0) => self.release(hash, medium, removed),
            Some(len) => {
                for hash in self.chunk(hash, len) {
                    self.release(hash, medium, removed);
                }
            }
        }
    }

    fn release(&mut self, hash: EngineHash, medium: Medium, removed: &mut Vec<BlockHash>) {
        let Some(block) = self.engine_blocks.get_mut(&hash) else {
            return;
        };
        let ref_count = &mut block.ref_counts[medium as usize];
        *ref_count = ref_count.saturating_sub(1);
        if *ref_count > 0 {
            return;
        }

        let mut release = |hash, count| release_refs(&mut self.router_blocks, hash, medium, count);
        // Removing any engine block that a router block spans invalidates it, regardless of its
        // reference count.
        for router_hash in &block.partial_hashes {
            removed.extend(release(*router_hash, u32::MAX));
        }
        if std::mem::take(&mut block.published[medium as usize]) {
            for router_hash in &block.completed_hashes {
                removed.extend(release(*router_hash, 1));
            }
        }

        if block.ref_counts == [0; NUM_MEDIA] {
            self.engine_blocks.remove(&hash);
        }
    }

    /// Forgets the blocks on `media`.
    pub(super) fn clear(&mut self, media: &[Medium]) {
        self.engine_blocks.retain(|_, block| {
            Medium::reset(&mut block.ref_counts, media);
            Medium::reset(&mut block.published, media);
            Medium::reset(&mut block.chunk_lens, media);
            block.ref_counts != [0; NUM_MEDIA]
        });
        self.router_blocks.retain(|_, ref_counts| {
            Medium::reset(ref_counts, media);
            *ref_counts != [0; NUM_MEDIA]
        });
    }

    /// Lists the `len` blocks that end with `hash`, last first.
    fn chunk(&self, hash: EngineHash, len: u32) -> Vec<EngineHash> {
        let blocks = self.ancestors(hash).take(len as usize);
        blocks.map(|(hash, _)| hash).collect()
    }

    /// Iterates from block `hash` toward the root, as far as the blocks are known.
    fn ancestors(&self, hash: EngineHash) -> impl Iterator<Item = (EngineHash, &EngineBlock)> {
        let find = |hash| Some((hash, self.engine_blocks.get(&hash)?));
        std::iter::successors(find(hash), move |(_, block)| find(block.parent?))
    }
}

/// Releases `ref_count` references on `medium`. Returns the hash if the count dropped to zero.
fn release_refs(
    router_blocks: &mut HashMap<BlockHash, [u32; NUM_MEDIA], BuildFoldHasher>,
    router_hash: BlockHash,
    medium: Medium,
    ref_count: u32,
) -> Option<BlockHash> {
    let counts = router_blocks.get_mut(&router_hash)?;
    let previous = counts[medium as usize];
    counts[medium as usize] = previous.saturating_sub(ref_count);
    let was_last = previous > 0 && counts[medium as usize] == 0;
    if *counts == [0; NUM_MEDIA] {
        router_blocks.remove(&router_hash);
    }
    was_last.then_some(router_hash)
}

fn gcd(a: u32, b: u32) -> u32 {
    if a == 0 { b } else { gcd(b % a, a) }
}
