//! Eviction and invariant checks for the block pool. Only unpinned *leaves*, blocks with no cached
//! child, are evicted. The host cache and an in-process engine's device cache both evict this way.

use std::collections::HashSet;

use starling_ids::{BlockHash, TokenId};

use super::block_state::{BlockCounts, BlockTransition};
use super::{Block, BlockId, BlockPool, BlockState};
use crate::groups::is_sparse;

/// A cached branch is taken for a rewritten prompt ending, and evicted early, if the shared prefix
/// is at least this many times as long.
pub const MIN_PROMPT_TO_BRANCH_RATIO: usize = 4;

/// A block evicted by an allocation. Its data is valid until the block's new owner overwrites it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvictedBlock {
    /// ID of the block, which still contains the evicted data.
    pub block_id: BlockId,
    /// Chained block hash.
    pub hash: BlockHash,
    /// Parent hash; `None` for a root block.
    pub parent: Option<BlockHash>,
    /// Token IDs of the block.
    pub tokens: Box<[TokenId]>,
}

impl BlockPool {
    /// Makes cached blocks the first to be evicted, until they are pinned again. Only leaves are
    /// evicted, so a prefix stays for as long as another prompt continues it.
    pub fn demote(&mut self, block_ids: &[BlockId]) {
        for &block_id in block_ids {
            self.unmark_evictable(block_id);
            self.blocks[block_id.0 as usize].is_demoted = true;
            self.mark_evictable(block_id);
        }
    }

    /// Demotes what follows `prefix`, the cached part of a new prompt, if that is a single short
    /// branch. Such a branch is the end of the session's previous turn, which the prompt replaces.
    /// Returns whether no other branch continues `prefix`.
    pub fn demote_replaced_branch(&mut self, prefix: &[BlockId]) -> bool {
        let max_len = prefix.len() / MIN_PROMPT_TO_BRANCH_RATIO;
        let only_child = |block_id: &BlockId| {
            let block = &self.blocks[block_id.0 as usize];
            (block.children == 1).then_some(BlockId(block.child_ids))
        };
        let branch = std::iter::successors(prefix.last().and_then(only_child), only_child);
        let branch: Vec<_> = branch.take(max_len).collect();

        let is_leaf = |block_id: &BlockId| self.blocks[block_id.0 as usize].is_unpinned_leaf();
        if branch.last().is_some_and(is_leaf) {
            self.demote(&branch);
            return true;
        }
        (prefix.last()).is_some_and(|last| self.blocks[last.0 as usize].children == 0)
    }

    /// Demotes the cached blocks of a prompt, and the branch that the prompt replaces. `hashes` may
    /// end with a checkpoint, which stays if another prompt continues from there.
    pub fn demote_prompt(&mut self, hashes: &[BlockHash]) {
        let (prefix, checkpoint) = hashes.split_at(hashes.partition_point(|it| !is_sparse(*it)));
        let num_blocks = prefix.len();
        let [prefix, checkpoint] = [prefix, checkpoint]
            .map(|hashes| Vec::from_iter(hashes.iter().map_while(|it| self.find_by_hash(*it))));

        if self.demote_replaced_branch(&prefix) && prefix.len() == num_blocks {
            self.demote(&checkpoint);
        }
        self.demote(&prefix);
    }

    /// Lists the least recently used prompts, each from its end to its start, until there are
    /// `min_blocks`. Skips demoted ones, and lists a shared block once.
    pub fn list_oldest(&self, min_blocks: usize) -> Vec<(BlockId, BlockHash)> {
        let mut seen = HashSet::new();
        let mut prompts = Vec::new();
        for &(_, leaf) in &self.evictable {
            if seen.len() >= min_blocks {
                break;
            }
            let chain = std::iter::successors(Some(leaf), |id| self.blocks[id.0 as usize].parent);
            if !self.blocks[leaf.0 as usize].is_demoted {
                prompts.extend(chain.take_while(|id| seen.insert(*id)));
            }
        }

        let with_hash = |id| Some((id, self.hash_of(id)?));
        prompts.into_iter().filter_map(with_hash).collect()
    }

    /// Lists up to `max_blocks` of the most recently used prompts, each from its start to its end.
    /// Demoted ones come last.
    pub fn list_newest(&self, max_blocks: usize) -> Vec<(BlockId, BlockHash)> {
        let mut seen = HashSet::new();
        let prompts = self.evictable.iter().rev().flat_map(|&(_, leaf)| {
            let chain = std::iter::successors(Some(leaf), |id| self.blocks[id.0 as usize].parent);
            let unseen = Vec::from_iter(chain.take_while(|id| seen.insert(*id)));
            unseen.into_iter().rev()
        });

        let with_hash = |id| Some((id, self.hash_of(id)?));
        prompts.filter_map(with_hash).take(max_blocks).collect()
    }

    /// Starts recording evictions for [`BlockPool::take_evicted`].
    pub fn track_evictions(&mut self) {
        self.evicted.get_or_insert_default();
    }

    /// Drains the recorded evictions. The caller must copy their data before the next write to KV
    /// memory.
    pub fn take_evicted(&mut self) -> Vec<EvictedBlock> {
        self.evicted
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Evicts the next leaf and records it for offloading.
    pub(super) fn evict_for_allocation(&mut self) -> Option<BlockId> {
        let (_, block_id) = self.evictable.first().copied()?;
        if self.evicted.is_some()
            && let Some(hash) = self.hash_of(block_id)
            && let Some((parent, tokens)) = self.content(block_id)
        {
            let evicted = EvictedBlock {
                block_id,
                hash,
                parent,
                tokens: tokens.into(),
            };
            self.evicted.get_or_insert_default().push(evicted);
        }
        self.evict(block_id);
        Some(block_id)
    }

    /// Evicts the block if it is an unpinned leaf, and returns whether it was.
    pub fn try_evict(&mut self, block_id: BlockId) -> bool {
        let block = self.blocks.get(block_id.0 as usize);
        let is_leaf = block.is_some_and(Block::is_unpinned_leaf);
        if is_leaf {
            self.evict(block_id);
        }
        is_leaf
    }

    /// Removes an unpinned leaf from the prefix cache and frees it.
    pub(super) fn evict(&mut self, block_id: BlockId) {
        self.unmark_evictable(block_id);
        self.transition(block_id, BlockTransition::Evict);
        let block = &mut self.blocks[block_id.0 as usize];
        let hash = block.hash.take();
        let parent = block.parent.take();
        if let Some(hash) = hash {
            self.cached.remove(&hash);
            self.detached.remove(&block_id);
            self.events.record_removed(hash);
        }
        if let Some(parent) = parent {
            self.blocks[parent.0 as usize].children -= 1;
            self.blocks[parent.0 as usize].child_ids ^= block_id.0;
            self.mark_evictable(parent);
        }
        self.transition(block_id, BlockTransition::Clear);
        self.free.push(block_id);
    }

    /// Adds the block to the eviction order if it is an unpinned leaf.
    pub(super) fn mark_evictable(&mut self, block_id: BlockId) {
        if let Some(block) = self.blocks.get(block_id.0 as usize)
            && block.is_unpinned_leaf()
        {
            self.evictable.insert((block.eviction_key(), block_id));
        }
    }

    /// Removes the block from the eviction order. Call this before changing its state, children,
    /// demotion or last-use time, which determine whether and under which key it is listed.
    pub(super) fn unmark_evictable(&mut self, block_id: BlockId) {
        if let Some(block) = self.blocks.get(block_id.0 as usize) {
            self.evictable.remove(&(block.eviction_key(), block_id));
        }
    }

    /// Asserts that all derived state matches the blocks. Scans the whole pool; for tests.
    pub fn check_invariants(&self) {
        let mut counts = BlockCounts::default();
        let mut children = vec![0; self.blocks.len()];
        for block in &self.blocks {
            let count = counts.count_mut(block.state);
            *count.expect("no block stays in state evicting") += 1;
            if let Some(parent) = block.parent {
                children[parent.0 as usize] += 1;
            }
        }

        assert_eq!(counts, self.counts);
        assert_eq!(self.free.len(), counts.free as usize);
        assert_eq!(self.cached.len(), (counts.ready + counts.pinned) as usize);

        let mut leaves = 0;
        for (index, block) in self.blocks.iter().enumerate() {
            assert_eq!(block.children as usize, children[index], "block {index}");
            let is_cached = matches!(block.state, BlockState::Ready | BlockState::Pinned(_));
            assert_eq!(block.hash.is_some(), is_cached, "block {index}");

            let is_leaf = block.is_unpinned_leaf();
            leaves += usize::from(is_leaf);
            let entry = (block.eviction_key(), BlockId(index as u32));
            assert_eq!(self.evictable.contains(&entry), is_leaf, "block {index}");

            if let (BlockState::Pinned(_), Some(parent)) = (block.state, block.parent) {
                assert_ne!(self.state(parent), BlockState::Ready, "block {index}");
            }
        }
        assert_eq!(self.evictable.len(), leaves);
    }
}
