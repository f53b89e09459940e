//! Reference-counted KV block pool with prefix caching.
//!
//! The pool manages block IDs only, not KV data, at O(log n) per block. A block has either one
//! writer or any number of readers, and cache hits are verified against the parent and tokens. A
//! sequence pins its whole prefix and only *leaves* (blocks with no cached child) are evicted, so a
//! cached block's ancestors are always cached. The exception is a *detached* block, whose prefix
//! may be on another tier.
//!
//! Eviction is LRU, as in vLLM and as routers assume. Favoring blocks with many hits would keep
//! sessions that have left in the place of young ones. A *demoted* block is evicted before all
//! others, unless it is used again.

mod block_state;
mod eviction;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use block_state::BlockTransition;
pub use block_state::{BlockCounts, BlockId, BlockState};
pub use eviction::{EvictedBlock, MIN_PROMPT_TO_BRANCH_RATIO};
use starling_ids::{BlockHash, TokenId};

use crate::bucket_map::BucketMap;
use crate::events::{EventLog, KvEvent};

/// The identity of a full block.
#[derive(Debug, Clone, Copy)]
pub struct BlockKey<'a> {
    /// Chained block hash.
    pub hash: BlockHash,
    /// ID of the parent block; `None` for a root block.
    pub parent: Option<BlockId>,
    /// Exactly one block of tokens.
    pub tokens: &'a [TokenId],
}

/// The result of [`BlockPool::commit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The block is now cached and pinned once for its writer.
    Stored,
    /// An identical block was already cached and is now pinned for the writer, whose own block was
    /// freed.
    Shared(BlockId),
    /// The block stays private to its writer because of a hash collision or an invalid key.
    Private,
}

#[derive(Debug, Clone)]
struct Block {
    state: BlockState,
    hash: Option<BlockHash>,
    parent: Option<BlockId>,
    /// Number of cached children.
    children: u32,
    /// The XOR of the children's IDs, which is the ID of an only child.
    child_ids: u32,
    /// Number of ancestors.
    depth: u32,
    /// Logical time of its last use.
    last_used: u64,
    is_demoted: bool,
}

impl Block {
    fn is_unpinned_leaf(&self) -> bool {
        self.state == BlockState::Ready && self.children == 0
    }

    /// The lowest key is evicted first.
    fn eviction_key(&self) -> u64 {
        if self.is_demoted { 0 } else { self.last_used }
    }
}

/// A fixed-size pool of KV blocks.
#[derive(Debug, Clone)]
pub struct BlockPool {
    block_size: usize,
    blocks: Vec<Block>,
    /// `block_size` token IDs per block.
    tokens: Vec<TokenId>,
    free: Vec<BlockId>,
    cached: BucketMap<BlockHash, BlockId>,
    /// The parent hashes of detached blocks.
    detached: HashMap<BlockId, BlockHash>,
    /// Unpinned leaves, in eviction order.
    evictable: BTreeSet<(u64, BlockId)>,
    counts: BlockCounts,
    /// Logical clock: the number of blocks released so far.
    tick: u64,
    events: EventLog,
    /// Evictions not yet drained; `None` if tracking is disabled.
    evicted: Option<Vec<EvictedBlock>>,
}

impl BlockPool {
    /// Creates a pool of `blocks` free blocks. `block_size` is clamped to at least 1.
    pub fn new(blocks: u32, block_size: usize) -> Self {
        let block_size = block_size.max(1);
        let empty = Block {
            state: BlockState::Free,
            hash: None,
            parent: None,
            children: 0,
            child_ids: 0,
            depth: 0,
            last_used: 0,
            is_demoted: false,
        };

        Self {
            block_size,
            blocks: vec![empty; blocks as usize],
            tokens: vec![0; blocks as usize * block_size],
            // The lowest block ID is allocated first.
            free: (0..blocks).rev().map(BlockId).collect(),
            cached: BucketMap::default(),
            detached: HashMap::new(),
            evictable: BTreeSet::new(),
            counts: BlockCounts {
                free: blocks,
                ..BlockCounts::default()
            },
            tick: 0,
            events: EventLog::default(),
            evicted: None,
        }
    }

    /// Tokens per block.
    pub fn block_size(&self) -> usize {
        self.block_size
    }

    /// Blocks by state.
    pub fn counts(&self) -> BlockCounts {
        self.counts
    }

    /// Returns the number of allocatable blocks: free, or cached and unpinned.
    pub fn available(&self) -> u32 {
        self.counts.free + self.counts.ready
    }

    /// Returns the state of a block, or `Free` if the ID is out of range.
    pub fn state(&self, block_id: BlockId) -> BlockState {
        self.blocks
            .get(block_id.0 as usize)
            .map_or(BlockState::Free, |block| block.state)
    }

    /// Finds a cached block, verifying its parent and tokens as well as its hash.
    pub fn find(&self, key: BlockKey<'_>) -> Option<BlockId> {
        self.find_by_hash(key.hash)
            .filter(|block_id| self.matches_key(*block_id, key))
    }

    /// Returns the block IDs of the longest cached prefix of `tokens` without pinning them.
    ///
    /// `hashes` are the block hashes of `tokens` and limit the match length.
    pub fn match_prefix(&self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        let mut block_ids = Vec::new();
        let mut parent = None;
        for (hash, tokens) in hashes.iter().zip(tokens.chunks_exact(self.block_size)) {
            let Some(block_id) = self.find(BlockKey {
                hash: *hash,
                parent,
                tokens,
            }) else {
                break;
            };
            block_ids.push(block_id);
            parent = Some(block_id);
        }
        block_ids
    }

    /// Looks up a cached block by hash alone.
    pub fn find_by_hash(&self, hash: BlockHash) -> Option<BlockId> {
        self.cached.get(&hash).copied()
    }

    /// Returns a block's parent hash and tokens, or `None` if the block is not cached.
    pub fn content(&self, block_id: BlockId) -> Option<(Option<BlockHash>, &[TokenId])> {
        self.hash_of(block_id)?;
        Some((self.parent_hash(block_id), self.tokens_of(block_id)))
    }

    /// Pins a cached block. Pin a block's parent before the block itself.
    pub fn pin(&mut self, block_id: BlockId) {
        self.unmark_evictable(block_id);
        self.transition(block_id, BlockTransition::Pin);
        if let Some(block) = self.blocks.get_mut(block_id.0 as usize) {
            block.is_demoted = false;
        }
    }

    /// Allocates a block for writing, evicting a leaf if needed. Returns `None` if all are in use.
    pub fn allocate(&mut self) -> Option<BlockId> {
        if self.free.is_empty() {
            self.evict_for_allocation()?;
        }
        let block_id = self.free.pop()?;
        self.transition(block_id, BlockTransition::Allocate);
        Some(block_id)
    }

    /// Adds a fully written block to the prefix cache. Its parent must be cached and pinned by the
    /// writer.
    pub fn commit(&mut self, block_id: BlockId, key: BlockKey<'_>) -> CommitOutcome {
        let parent_cached = key
            .parent
            .is_none_or(|parent| self.hash_of(parent).is_some());
        if key.tokens.len() != self.block_size
            || !parent_cached
            || self.state(block_id) != BlockState::Filling
        {
            return CommitOutcome::Private;
        }
        if let Some(existing) = self.cached.get(&key.hash).copied() {
            if !self.matches_key(existing, key) {
                return CommitOutcome::Private;
            }
            self.pin(existing);
            self.release(block_id);
            return CommitOutcome::Shared(existing);
        }
        self.register(block_id, key);
        self.transition(block_id, BlockTransition::Pin);
        CommitOutcome::Stored
    }

    /// Caches the written block `block_id` as an unpinned copy of a block that another pool evicted.
    /// Its parent need not be cached, so look it up with [`BlockPool::find_by_hash`]. Frees `block_id`
    /// and returns false if the hash is already cached.
    pub fn commit_detached(&mut self, block_id: BlockId, block: &EvictedBlock) -> bool {
        if block.tokens.len() != self.block_size || self.cached.contains_key(&block.hash) {
            self.release(block_id);
            return false;
        }

        self.detached
            .extend(block.parent.map(|parent| (block_id, parent)));
        let key = BlockKey {
            hash: block.hash,
            parent: None,
            tokens: &block.tokens,
        };
        self.register(block_id, key);
        self.touch(block_id);
        true
    }

    /// Marks a cached block as just used.
    pub fn touch(&mut self, block_id: BlockId) {
        self.unmark_evictable(block_id);
        self.tick += 1;
        self.blocks[block_id.0 as usize].last_used = self.tick;
        self.mark_evictable(block_id);
    }

    /// Releases one reference: frees an uncommitted block or unpins a cached one.
    pub fn release(&mut self, block_id: BlockId) {
        self.tick += 1;
        self.release_ref(block_id);
    }

    /// Releases a sequence's blocks, given root first, with the same last-use time.
    pub fn release_all(&mut self, block_ids: &[BlockId]) {
        self.tick += block_ids.len().max(1) as u64;
        for block_id in block_ids.iter().rev() {
            self.release_ref(*block_id);
        }
    }

    /// Like [`BlockPool::release_all`], but also evicts the blocks that nothing else uses. Call
    /// this when their KV data may be invalid.
    pub fn discard_all(&mut self, block_ids: &[BlockId]) {
        self.tick += block_ids.len().max(1) as u64;
        for block_id in block_ids.iter().rev() {
            self.release_ref(*block_id);
            self.try_evict(*block_id);
        }
    }

    /// Lists cached blocks as `(parent, hash)`, parents first.
    pub fn inventory(&self) -> Vec<(Option<BlockHash>, BlockHash)> {
        let mut blocks = Vec::from_iter(self.cached.iter().map(|(hash, id)| (*hash, *id)));
        blocks.sort_by_key(|(hash, id)| (self.blocks[id.0 as usize].depth, *hash));
        let entry = |(hash, block_id)| (self.parent_hash(block_id), hash);
        blocks.into_iter().map(entry).collect()
    }

    /// Iterates over the cached blocks in one [bucket](crate::bucket_map).
    pub fn list_bucket(&self, bucket: usize) -> impl Iterator<Item = BlockHash> {
        self.cached.bucket(bucket).map(|(hash, _)| *hash)
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        self.events.take()
    }

    fn release_ref(&mut self, block_id: BlockId) {
        if self.state(block_id) == BlockState::Filling {
            self.transition(block_id, BlockTransition::Abandon);
            self.free.push(block_id);
            return;
        }
        self.transition(block_id, BlockTransition::Unpin);
        if let Some(block) = self.blocks.get_mut(block_id.0 as usize) {
            block.last_used = self.tick;
        }
        self.mark_evictable(block_id);
    }

    /// Caches a block under its hash. The caller must then pin it or mark it evictable.
    fn register(&mut self, block_id: BlockId, key: BlockKey<'_>) {
        self.transition(block_id, BlockTransition::Commit);
        let depth = key.parent.map_or(0, |parent| {
            self.unmark_evictable(parent);
            let parent = &mut self.blocks[parent.0 as usize];
            parent.children += 1;
            parent.child_ids ^= block_id.0;
            parent.depth + 1
        });
        let block = &mut self.blocks[block_id.0 as usize];
        block.hash = Some(key.hash);
        block.parent = key.parent;
        block.depth = depth;
        block.is_demoted = false;
        let offset = block_id.0 as usize * self.block_size;
        self.tokens[offset..offset + self.block_size].copy_from_slice(key.tokens);
        self.cached.insert(key.hash, block_id);
        let parent = self.parent_hash(block_id);
        self.events.record_stored(parent, key.hash);
    }

    fn matches_key(&self, block_id: BlockId, key: BlockKey<'_>) -> bool {
        self.blocks[block_id.0 as usize].parent == key.parent
            && !self.detached.contains_key(&block_id)
            && self.tokens_of(block_id) == key.tokens
    }

    fn parent_hash(&self, block_id: BlockId) -> Option<BlockHash> {
        match self.blocks[block_id.0 as usize].parent {
            Some(parent) => self.hash_of(parent),
            None => self.detached.get(&block_id).copied(),
        }
    }

    fn hash_of(&self, block_id: BlockId) -> Option<BlockHash> {
        self.blocks.get(block_id.0 as usize)?.hash
    }

    fn tokens_of(&self, block_id: BlockId) -> &[TokenId] {
        let offset = block_id.0 as usize * self.block_size;
        &self.tokens[offset..offset + self.block_size]
    }

    /// Applies a state transition. Release builds ignore invalid ones, because leaking a block is
    /// safer than giving it two owners.
    fn transition(&mut self, block_id: BlockId, transition: BlockTransition) {
        let Some(block) = self.blocks.get_mut(block_id.0 as usize) else {
            return;
        };
        let Some(next) = block.state.next_state(transition) else {
            debug_assert!(
                false,
                "{transition:?} of block {} in state {:?}",
                block_id.0, block.state
            );
            return;
        };
        let previous = std::mem::replace(&mut block.state, next);
        if let Some(count) = self.counts.count_mut(previous) {
            *count -= 1;
        }
        if let Some(count) = self.counts.count_mut(next) {
            *count += 1;
        }
    }
}
