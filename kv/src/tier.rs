//! Storage tiers of the KV cache.

use serde::Deserialize;
use serde::Serialize;

/// Where a worker keeps a block. An earlier one is faster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Tier {
    /// In the memory that the engine computes in.
    #[default]
    Device,
    /// In the host's memory.
    Host,
    /// On a disk.
    Disk,
}

impl Tier {
    /// All of them, fastest first.
    pub const ALL: [Self; 3] = [Self::Device, Self::Host, Self::Disk];
}
