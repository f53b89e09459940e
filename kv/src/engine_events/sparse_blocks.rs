//! Tracks the blocks of an engine's sliding-window and Mamba groups.
//!
//! vLLM lists only the blocks that such a group retains, without their positions. But a block has
//! the same engine hash in every group in which it ends at the same token, so a full-attention
//! block locates it. Smaller blocks are located by the next one in the list, because retained
//! windows are contiguous and end with a full-attention block.
//!
//! vLLM splits the layers of one [`SparseGroup`] into several *engine groups* and evicts their
//! blocks separately. A sparse block is published while all of them have it.

use std::collections::BTreeMap;

use starling_ids::BlockHash;

use super::decode::{EngineHash, StoredBlocks};
use super::medium::Medium;
use crate::bucket_map::BucketMap;
use crate::events::KvEvent;
use crate::groups::{CacheGroups, SparseGroup, SparseKind};

/// The copies of an engine block on one medium.
#[derive(Debug, Default)]
struct Copies {
    count: u32,
    /// Logical time of the last store.
    stored_at: u64,
    /// A block that ends within a full-attention block has one name for each way in which prompts
    /// go on to complete that block.
    names: Vec<RouterName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RouterName {
    router_hash: BlockHash,
    /// The group's last block that ends in the same full-attention block.
    last_block: EngineHash,
}

#[derive(Debug)]
pub(super) struct SparseBlocks {
    groups: CacheGroups,
    engine_groups: BTreeMap<u32, SparseGroup>,
    engine_blocks: BucketMap<(u32, EngineHash, Medium), Copies>,
    /// Engine blocks per engine group and router hash: several, if their hashes cover lookahead
    /// tokens.
    ref_counts: BucketMap<(u32, BlockHash, Medium), u32>,
    published: BucketMap<(BlockHash, Medium), ()>,
    tick: u64,
}

impl SparseBlocks {
    /// Bounds the work per block, whatever an engine sends.
    const MAX_ENGINE_GROUPS: u32 = 256;

    pub(super) fn new(block_size: usize) -> Self {
        Self {
            groups: CacheGroups::dense(block_size),
            engine_groups: BTreeMap::new(),
            engine_blocks: BucketMap::default(),
            ref_counts: BucketMap::default(),
            published: BucketMap::default(),
            tick: 0,
        }
    }

    pub(super) fn groups(&self) -> &CacheGroups {
        &self.groups
    }

    pub(super) fn len(&self) -> usize {
        self.engine_blocks.len()
    }

    /// Returns `index` if it is that of a sparse engine group.
    pub(super) fn find_group(&self, index: Option<u32>) -> Option<u32> {
        index.filter(|index| self.engine_groups.contains_key(index))
    }

    pub(super) fn published(&self) -> impl Iterator<Item = (BlockHash, Medium)> + '_ {
        self.published.iter().map(|(block, ())| *block)
    }

    /// Records the engine group that an event of the device describes, if it is sparse.
    pub(super) fn learn_group(&mut self, stored: &StoredBlocks) {
        let Some((index, group)) = stored.group.zip(stored.sparse_group()) else {
            return;
        };

        let size = group.block_size.get() as usize;
        let full_size = self.groups.block_size;
        let is_aligned = size.is_multiple_of(full_size) || full_size.is_multiple_of(size);
        // An event for a partial block has a smaller size than its group.
        let known = self.engine_groups.get(&index);
        let is_new = known.is_none_or(|known| known.block_size < group.block_size);
        if !is_aligned || !is_new || index >= Self::MAX_ENGINE_GROUPS {
            return;
        }

        self.engine_groups.insert(index, group);
        self.groups.sparse.clear();
        for group in self.engine_groups.values() {
            if !self.groups.sparse.contains(group) {
                self.groups.sparse.push(*group);
            }
        }
    }

    /// Stores blocks of KV cache group `index`, and returns the router hashes to publish.
    /// `locate` returns the full-attention router block that ends where an engine block does.
    pub(super) fn store(
        &mut self,
        index: u32,
        hashes: &[EngineHash],
        medium: Medium,
        locate: impl Fn(&EngineHash) -> Option<BlockHash>,
    ) -> Vec<BlockHash> {
        let group = self.engine_groups[&index];
        let group_block_size = group.block_size.get() as usize;
        let last_offset = self.groups.block_size.div_ceil(group_block_size) as u32 - 1;

        self.tick += 1;
        let mut stored = Vec::new();
        // Of the next block in the list: its full-attention block, by both hashes, and its offset.
        let mut position: Option<(BlockHash, EngineHash, u32)> = None;
        for hash in hashes.iter().rev() {
            position = match (locate(hash), position, group.kind) {
                (Some(parent), ..) => Some((parent, *hash, last_offset)),
                (None, Some((parent, last_block, offset @ 1..)), SparseKind::SlidingWindow(_)) => {
                    Some((parent, last_block, offset - 1))
                }
                _ => None,
            };
            let name = position.map(|(parent, last_block, offset)| RouterName {
                router_hash: group.part_hash(parent, offset, 0),
                last_block,
            });

            // Offload tiers list blocks one by one, so only the device's copy can tell the position.
            let on_device = self.engine_blocks.get(&(index, *hash, Medium::Device));
            let Some(name) = name.or_else(|| on_device?.names.last().copied()) else {
                continue;
            };

            let copies = self.engine_blocks.entry((index, *hash, medium));
            let copies = copies.or_default();
            copies.count = copies.count.saturating_add(1);
            copies.stored_at = self.tick;
            if !copies.names.contains(&name) {
                copies.names.push(name);
                if self.acquire(index, name.router_hash, medium) {
                    stored.push(name.router_hash);
                }
            }
        }
        stored
    }

    /// Returns whether the new reference completes the sparse block.
    fn acquire(&mut self, index: u32, hash: BlockHash, medium: Medium) -> bool {
        *self.ref_counts.entry((index, hash, medium)).or_default() += 1;

        let group = self.engine_groups[&index];
        let is_complete = self.engine_groups.iter().all(|(index, other)| {
            *other != group || self.ref_counts.contains_key(&(*index, hash, medium))
        });
        is_complete && self.published.insert((hash, medium), ()).is_none()
    }

    /// Removes one copy of a block, and appends the router hashes to withdraw to `removed`.
    pub(super) fn remove(
        &mut self,
        index: u32,
        hash: EngineHash,
        medium: Medium,
        removed: &mut Vec<BlockHash>,
    ) {
        let Some(mut copies) = self.engine_blocks.remove(&(index, hash, medium)) else {
            return;
        };
        copies.count -= 1;

        // Any copy serves all names, but a name is of no use without its last block.
        for name in std::mem::take(&mut copies.names) {
            let last_block = (index, name.last_block, medium);
            let is_useful = name.last_block == hash || self.engine_blocks.contains_key(&last_block);
            if copies.count > 0 && is_useful {
                copies.names.push(name);
            } else if self.release(index, name.router_hash, medium) {
                removed.push(name.router_hash);
            }
        }

        if copies.count > 0 {
            self.engine_blocks.insert((index, hash, medium), copies);
        }
    }

    /// Returns whether the sparse block was published and is now incomplete.
    fn release(&mut self, index: u32, hash: BlockHash, medium: Medium) -> bool {
        let key = (index, hash, medium);
        if let Some(ref_count) = self.ref_counts.get_mut(&key)
            && *ref_count > 1
        {
            *ref_count -= 1;
            return false;
        }

        self.ref_counts.remove(&key);
        self.published.remove(&(hash, medium)).is_some()
    }

    /// Forgets the oldest blocks of one bucket that are not on the device.
    pub(super) fn forget_oldest(&mut self, bucket: usize, out: &mut Vec<KvEvent>) {
        let oldest = self.engine_blocks.oldest(bucket, |(.., medium), copies| {
            (*medium != Medium::Device).then_some(copies.stored_at)
        });

        for (index, hash, medium) in oldest {
            let mut removed = Vec::new();
            while self.engine_blocks.contains_key(&(index, hash, medium)) {
                self.remove(index, hash, medium, &mut removed);
            }
            medium.emit_removed(removed, out);
        }
    }

    /// Forgets all blocks.
    pub(super) fn clear(&mut self) {
        self.engine_blocks = BucketMap::default();
        self.ref_counts = BucketMap::default();
        self.published = BucketMap::default();
    }
}
