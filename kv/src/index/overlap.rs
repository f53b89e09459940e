//! Cache identifiers and lookup results of the prefix index.

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, WorkerId};

use super::shard::LANES;
use crate::tier::Tier;

/// Identifies one of a worker's caches.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct CacheId {
    /// Data-parallel rank. Each rank has its own cache.
    pub rank: u16,
    /// Storage tier.
    pub tier: Tier,
}

/// Handle to one data-parallel rank of a worker in the index. It becomes stale when the worker
/// restarts or is removed, or when the rank moves to another lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheOwner {
    /// Global lane number, `shard * LANES + lane`. A lane is the rank's bit in the masks with which
    /// an index shard records who caches each block.
    pub(super) lane: u32,
    /// Distinguishes successive owners of the lane.
    pub(super) generation: u32,
}

impl CacheOwner {
    pub(super) fn new(shard: usize, lane: usize, generation: u32) -> Self {
        let lane = (shard * LANES + lane) as u32;
        Self { lane, generation }
    }

    /// Returns a small index, unique among live owners, for use in side tables. A later owner may
    /// reuse the index but compares unequal.
    pub fn lane(self) -> usize {
        self.lane as usize
    }
}

/// The length of the prompt prefix that one worker rank caches, in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overlap {
    /// The rank that caches the prefix.
    pub owner: CacheOwner,
    /// Prefix length on the device.
    pub device: u32,
    /// Prefix length across all tiers.
    pub total: u32,
    /// Blocks of `total` that are in host memory but not on the device.
    pub host: u32,
    /// Blocks of `total` that are only on disk.
    pub disk: u32,
    /// For a hybrid model, the prefix length on the device if no checkpoint ends it; otherwise 0.
    /// The engine cannot resume there, but it saves a checkpoint if the prompt reaches it.
    pub branch_point: u32,
}

/// An [`Overlap`] resolved to its worker and rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixMatch {
    /// The worker that caches the prefix.
    pub worker: WorkerId,
    /// The worker's incarnation, which changes on restart.
    pub incarnation: Incarnation,
    /// Data-parallel rank.
    pub rank: u16,
    /// Prefix length on the device, in blocks.
    pub depth: usize,
    /// Prefix length across all tiers, at least 1.
    pub total_depth: usize,
    /// Blocks of `total_depth` to onboard from host memory.
    pub host: usize,
    /// Blocks of `total_depth` to onboard from disk.
    pub disk: usize,
}
