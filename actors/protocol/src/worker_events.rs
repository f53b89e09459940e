//! A worker's event stream: KV cache snapshots, incremental KV events, anti-entropy digests and load reports.

use crate::load::LoadReport;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::BlockHash;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use starling_kv::events::EventBatch;
use starling_kv::hash::SetDigest;
use starling_kv::index::Tier;

/// Blocks in one part of an inventory, so that a part stays below 64 KiB.
pub const INVENTORY_PART_BLOCKS: usize = 1_024;

/// Blocks in one part of a bucket, for the same reason.
pub const BUCKET_PART_BLOCKS: usize = 2_048;

/// One frame of a worker's event stream. The stream begins with a whole inventory, or where the last one broke.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerNews {
    /// Blocks ready for reuse when the subscription began.
    Inventory(InventoryPart),
    /// What changed since, in order and without gaps.
    Events(EventBatch),
    /// How busy it is.
    Load(LoadReport),
    /// What one of its caches holds, in digests; only for a subscriber that wants them.
    Digests(CacheDigests),
    /// What one bucket of a cache holds; the answer to a [`BucketAsk`].
    Bucket(BucketPart),
}

impl WorkerNews {
    /// Returns the worker that the event describes.
    #[must_use]
    pub fn worker(&self) -> &WorkerId {
        match self {
            Self::Inventory(part) => &part.worker,
            Self::Events(batch) => &batch.worker,
            Self::Load(report) => &report.worker,
            Self::Digests(digests) => &digests.worker,
            Self::Bucket(part) => &part.worker,
        }
    }
}

/// The body of a subscription; an empty one is the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribe {
    /// The subscriber compares digests and asks for buckets.
    pub digests: bool,
    /// How far it has read already, when it has: the events after that, if they are still there, take the place of an inventory.
    #[serde(default)]
    pub from: Option<ReadUpTo>,
}

/// A place in the events of one life of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadUpTo {
    /// The engine's life within that of its node; each numbers its events from 0.
    pub epoch: u64,
    /// Number of the first event that was not read.
    pub seq: u64,
}

/// Digests of what a cache holds after all events before `seq`, from the engine's own book and not from its events: an event
/// that was never sent, or was wrong, shows here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheDigests {
    /// Whose.
    pub worker: WorkerId,
    /// In which life of its node.
    pub incarnation: Incarnation,
    /// Number of the first event that is not in it.
    pub seq: u64,
    /// Which cache.
    pub tier: Tier,
    /// One for each of [`starling_kv::hash::BucketDigests::BUCKETS`].
    pub digests: Vec<SetDigest>,
}

/// What a subscriber sends when digests differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAsk {
    /// Of which cache.
    pub tier: Tier,
    /// Which buckets, a bit each.
    pub buckets: u64,
}

/// A part of what one bucket holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketPart {
    /// Whose.
    pub worker: WorkerId,
    /// In which life of its node.
    pub incarnation: Incarnation,
    /// Number of the first event that is not in it.
    pub seq: u64,
    /// Of which cache.
    pub tier: Tier,
    /// Which bucket.
    pub bucket: u8,
    /// Whether another part of the same bucket follows.
    pub more: bool,
    /// Blocks, in no order.
    pub blocks: Vec<BlockHash>,
}

/// A part of an inventory. There is at least one, also of no blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPart {
    /// Whose.
    pub worker: WorkerId,
    /// In which life of its node.
    pub incarnation: Incarnation,
    /// Number of the first event after the inventory.
    pub seq: u64,
    /// Whether another part follows.
    pub more: bool,
    /// (parent, block), parents before children, also across parts; in no order on a lower tier.
    pub blocks: Vec<(Option<BlockHash>, BlockHash)>,
    /// Where they lie: one tier a part.
    #[serde(default)]
    pub tier: Tier,
    /// Which life of the engine it is, to go on reading after a break; 0 of one that does not say.
    #[serde(default)]
    pub epoch: u64,
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    #[test]
    fn a_part_of_an_inventory_fits_a_frame() {
        let blocks = (0..INVENTORY_PART_BLOCKS as u128).map(|at| (Some(BlockHash(!at)), BlockHash(at << 64))).collect();
        let worker = WorkerId { node: NodeId::new(&"n".repeat(48)).expect("name"), index: u16::MAX };
        let (incarnation, tier) = (Incarnation(u64::MAX), Tier::Disk);
        let part = InventoryPart { worker, incarnation, seq: u64::MAX, more: true, blocks, tier, epoch: u64::MAX };
        let bytes = rmp_serde::to_vec(&WorkerNews::Inventory(part.clone())).expect("encodes");
        assert!(bytes.len() <= 60 * 1024, "{}", bytes.len());
        let back: WorkerNews = rmp_serde::from_slice(&bytes).expect("decodes");
        assert_eq!(back, WorkerNews::Inventory(part));
    }
}
