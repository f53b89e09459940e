//! Write-back policy that keeps a small disk tier exclusive of host memory.
//!
//! A full tier then gets only the *window* of blocks that host memory is about to evict. A large tier
//! gets every block at once instead: the copies cost it little, and they survive a crash.

use std::collections::HashSet;

use starling_ids::BlockHash;

use super::DiskStore;
use crate::hash::BuildFoldHasher;
use crate::pool::{BlockId, BlockPool};

/// The tiers add up if neither is this many times as large as the other.
const MAX_SIZE_RATIO: u64 = 4;
/// The minimum window is the host capacity divided by this value.
const WINDOW_FRACTION: u64 = 8;
/// Writes are asynchronous, so the window must outlast this many of the largest allocations.
const WINDOW_ALLOCATIONS: usize = 3;
/// Number of LRU scans per `window_blocks` allocated blocks.
const SCANS_PER_WINDOW: usize = 4;
/// Time constant, in scans, with which a window that one long prompt enlarged returns to the minimum.
const DECAY_SCANS: usize = 32;

#[derive(Debug)]
pub(super) struct DiskWriteBack {
    /// Number of host blocks written ahead of eviction. May exceed the host capacity.
    pub(super) window_blocks: usize,
    min_window_blocks: usize,
    num_allocated_since_scan: usize,
    /// The blocks of the last scan, whose writes may still be queued.
    window: HashSet<BlockHash, BuildFoldHasher>,
}

impl DiskWriteBack {
    /// Returns `None` if one tier would add little to the other.
    pub(super) fn new(host_blocks: u64, disk: &DiskStore) -> Option<Self> {
        let disk_blocks = disk.stats().disk.max_blocks;
        let adds_up = host_blocks.max(disk_blocks) < host_blocks.min(disk_blocks) * MAX_SIZE_RATIO;
        let min_window_blocks = host_blocks.div_ceil(WINDOW_FRACTION) as usize;
        adds_up.then(|| Self {
            window_blocks: min_window_blocks,
            min_window_blocks,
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
        self.window_blocks = self.window_blocks.max(num_allocated * WINDOW_ALLOCATIONS);
        self.num_allocated_since_scan += num_allocated;
        if self.num_allocated_since_scan < self.window_blocks / SCANS_PER_WINDOW {
            return Vec::new();
        }
        self.num_allocated_since_scan = 0;
        self.window_blocks -= (self.window_blocks - self.min_window_blocks) / DECAY_SCANS;

        let num_free = pool.counts().free as usize;
        let mut blocks = pool.list_oldest(self.window_blocks.saturating_sub(num_free));
        let window = blocks.iter().map(|(_, hash)| *hash).collect();
        let previous = std::mem::replace(&mut self.window, window);
        if disk.stats().pending_writes > 0 {
            blocks.retain(|(_, hash)| !previous.contains(hash) || disk.contains(*hash));
        }
        blocks
    }
}
