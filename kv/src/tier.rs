//! Storage tiers of the KV cache.

use serde::{Deserialize, Serialize};

/// A storage tier for KV blocks, ordered fastest first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Tier {
    /// The engine's primary KV cache memory.
    #[default]
    Device,
    /// Host memory.
    Host,
    /// Disk storage.
    Disk,
}

impl Tier {
    /// All tiers, fastest first.
    pub const ALL: [Self; 3] = [Self::Device, Self::Host, Self::Disk];
}

/// The sizes of a worker's cache, in blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TierSizes {
    /// The engine's own block pool.
    pub device: u32,
    /// What the worker caches with the help of its offload tiers; 0 if it has none.
    pub offloaded: u32,
}
