//! The results of a lookup.

/// Identifies one cache in the index. A worker's cache gets a new handle with each snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheOwner {
    pub(super) slot: u32,
    /// Distinguishes the successive caches in the slot.
    pub(super) generation: u32,
}

impl CacheOwner {
    /// Returns a small index, unique among live owners, for use in side tables. A later owner may
    /// reuse the index but compares unequal.
    pub fn slot(self) -> usize {
        self.slot as usize
    }
}

/// The length of the prompt prefix that one cache holds, in blocks. Lengths are rounded down to the
/// index's [precision](super::Precision).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overlap {
    /// The cache that holds the prefix.
    pub owner: CacheOwner,
    /// Prefix length on the device.
    pub device: u32,
    /// Prefix length across all tiers.
    pub total: u32,
    /// Blocks of `total` that are in host memory but not on the device.
    pub host: u32,
    /// Blocks of `total` that are only on disk, or in a store that the worker shares with others.
    pub disk: u32,
    /// For a hybrid model, the prefix length on the device if no checkpoint ends it; otherwise 0.
    /// The engine cannot resume there, but it saves a checkpoint if the prompt reaches it.
    pub branch_point: u32,
}
