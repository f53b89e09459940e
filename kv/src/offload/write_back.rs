//! Makes a small disk tier add to host memory, rather than repeat it.
//!
//! A full tier then gets only the blocks that host memory is about to evict. A large tier gets every
//! block at once instead: the copies cost it little, and they survive a restart.

use std::collections::HashSet;

use starling_ids::BlockHash;

use super::DiskStore;
use crate::hash::BuildFoldHasher;
use crate::pool::{BlockId, BlockPool};

/// A disk tier is large if it holds this many times as much as host memory.
const LARGE_DISK_RATIO: u64 = 4;
/// One in this many of host memory's blocks is written ahead of its eviction.
const WINDOW_FRACTION: u64 = 8;

#[derive(Debug)]
pub(super) struct DiskWriteBack {
    /// How many blocks both tiers hold.
    pub(super) window_blocks: usize,
    num_allocated_since_scan: usize,
    /// The blocks of the last scan, whose writes may still be queued.
    window: HashSet<BlockHash, BuildFoldHasher>,
}

impl DiskWriteBack {
    /// Returns `None` for a large disk tier.
    pub(super) fn new(host_blocks: u64, disk: &DiskStore) -> Option<Self> {
        if disk.stats().disk.max_blocks >= host_blocks * LARGE_DISK_RATIO {
            return None;
        }

        disk.ignore_reads_for_eviction();
        Some(Self {
            window_blocks: host_blocks.div_ceil(WINDOW_FRACTION) as usize,
            num_allocated_since_scan: 0,
            window: HashSet::default(),
        })
    }

    /// Returns the blocks to write or refresh, after `pool` has allocated `num_allocated` more.
    pub(super) fn advance(
        &mut self,
        num_allocated: usize,
        pool: &BlockPool,
        disk: &DiskStore,
    ) -> Vec<(BlockId, BlockHash)> {
        self.num_allocated_since_scan += num_allocated;
        if self.num_allocated_since_scan < self.window_blocks / 4 {
            return Vec::new();
        }
        self.num_allocated_since_scan = 0;

        let num_needed = self.window_blocks.max(num_allocated);
        let mut blocks = pool.list_oldest(num_needed.saturating_sub(pool.counts().free as usize));
        let window = blocks.iter().map(|(_, hash)| *hash).collect();
        let previous = std::mem::replace(&mut self.window, window);
        blocks.retain(|(_, hash)| !previous.contains(hash) || disk.contains(*hash));
        blocks
    }
}
