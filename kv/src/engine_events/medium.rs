//! Where an engine keeps a block, and the events that tell routers so.

use starling_ids::BlockHash;

use crate::events::KvEvent;
use crate::hash::tag::shared_hash;
use crate::tier::Tier;

/// The storage that an engine event refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Medium {
    Device,
    Host,
    Disk,
    /// A store that other engines read too.
    Shared,
}

pub(super) const NUM_MEDIA: usize = Medium::ALL.len();

impl Medium {
    pub(super) const ALL: [Self; 4] = [Self::Device, Self::Host, Self::Disk, Self::Shared];

    /// Interprets an event's `medium` and `locality`. Returns `None` for an unknown medium.
    pub(super) fn parse(name: Option<&str>, is_remote: bool) -> Option<Self> {
        let name = name.unwrap_or("GPU").to_ascii_uppercase();
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));

        if is_remote || has_prefix(&["EXTERNAL"]) {
            Some(Self::Shared)
        } else if has_prefix(&["GPU", "DEVICE"]) {
            Some(Self::Device)
        } else if has_prefix(&["CPU", "HOST"]) {
            Some(Self::Host)
        } else if has_prefix(&["DISK", "SSD", "FILE", "STORAGE"]) {
            Some(Self::Disk)
        } else {
            None
        }
    }

    pub(super) fn tier(self) -> Tier {
        match self {
            Self::Device => Tier::Device,
            Self::Host => Tier::Host,
            Self::Disk | Self::Shared => Tier::Disk,
        }
    }

    /// Returns the hash under which a block on this medium is published.
    pub(super) fn published_hash(self, hash: BlockHash) -> BlockHash {
        match self {
            Self::Shared => shared_hash(hash),
            _ => hash,
        }
    }

    /// Appends an event that stores `blocks`, unless there are none.
    pub(super) fn emit_stored(
        self,
        parent: Option<BlockHash>,
        blocks: Vec<BlockHash>,
        out: &mut Vec<KvEvent>,
    ) {
        out.extend(self.published(blocks).map(|blocks| match self.tier() {
            Tier::Device => KvEvent::Stored { parent, blocks },
            tier => KvEvent::OffloadStored {
                tier,
                parent,
                blocks,
            },
        }));
    }

    /// Appends an event that removes `blocks`, unless there are none.
    pub(super) fn emit_removed(self, blocks: Vec<BlockHash>, out: &mut Vec<KvEvent>) {
        out.extend(self.published(blocks).map(|blocks| match self.tier() {
            Tier::Device => KvEvent::Removed { blocks },
            tier => KvEvent::OffloadRemoved { tier, blocks },
        }));
    }

    fn published(self, blocks: Vec<BlockHash>) -> Option<Vec<BlockHash>> {
        let hashes = blocks.into_iter().map(|hash| self.published_hash(hash));
        Some(hashes.collect::<Vec<_>>()).filter(|hashes| !hashes.is_empty())
    }
}
