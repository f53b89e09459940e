//! The changes of an engine's KV cache.

use starling_ids::BlockHash;

use crate::tier::Tier;

/// A change to the blocks a worker caches on its device or an offload tier.
///
/// [Sparse blocks](crate::groups) are not part of a chain, and their parents are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KvEvent {
    /// A chain of blocks was cached on the device.
    Stored {
        /// Parent of the first block; `None` at the start of a sequence.
        parent: Option<BlockHash>,
        /// Block hashes, each the child of the previous one.
        blocks: Vec<BlockHash>,
    },
    /// Blocks were evicted from the device. Their children may remain cached.
    Removed {
        /// Block hashes, in any order.
        blocks: Vec<BlockHash>,
    },
    /// The device cache was cleared.
    Cleared,
    /// A chain of blocks was stored on an offload tier. Its ancestors may be on other tiers.
    OffloadStored {
        /// The offload tier.
        tier: Tier,
        /// Parent of the first block; `None` at the start of a sequence.
        parent: Option<BlockHash>,
        /// Block hashes, each the child of the previous one.
        blocks: Vec<BlockHash>,
    },
    /// Blocks were evicted from an offload tier.
    OffloadRemoved {
        /// The offload tier.
        tier: Tier,
        /// Block hashes, in any order.
        blocks: Vec<BlockHash>,
    },
    /// An offload tier was cleared.
    OffloadCleared {
        /// The offload tier.
        tier: Tier,
    },
}

impl KvEvent {
    /// Returns the tier that the event changes.
    pub fn tier(&self) -> Tier {
        match self {
            Self::Stored { .. } | Self::Removed { .. } | Self::Cleared => Tier::Device,
            Self::OffloadStored { tier, .. }
            | Self::OffloadRemoved { tier, .. }
            | Self::OffloadCleared { tier } => *tier,
        }
    }

    /// Turns an event of an [`EventLog`] into that of the offload tier `tier`.
    pub(crate) fn offloaded(self, tier: Tier) -> Self {
        match self {
            Self::Stored { parent, blocks } => Self::OffloadStored {
                tier,
                parent,
                blocks,
            },
            Self::Removed { blocks } => Self::OffloadRemoved { tier, blocks },
            other => other,
        }
    }
}

/// Collects the changes of one tier as device events, and merges consecutive ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventLog(Vec<KvEvent>);

impl EventLog {
    pub(crate) fn record_stored(&mut self, parent: Option<BlockHash>, hash: BlockHash) {
        match self.0.last_mut() {
            Some(KvEvent::Stored { blocks, .. })
                if parent.is_some() && blocks.last().copied() == parent =>
            {
                blocks.push(hash);
            }
            _ => self.0.push(KvEvent::Stored {
                parent,
                blocks: vec![hash],
            }),
        }
    }

    pub(crate) fn record_removed(&mut self, hash: BlockHash) {
        match self.0.last_mut() {
            Some(KvEvent::Removed { blocks }) => blocks.push(hash),
            _ => self.0.push(KvEvent::Removed { blocks: vec![hash] }),
        }
    }

    pub(crate) fn take(&mut self) -> Vec<KvEvent> {
        std::mem::take(&mut self.0)
    }
}
