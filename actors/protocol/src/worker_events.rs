//! A worker's event stream: KV cache snapshots, incremental KV events, anti-entropy digests and
//! load reports.

use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::events::EventBatch;
use starling_kv::hash::SetDigest;
use starling_kv::index::Tier;

use crate::load::LoadReport;

/// Maximum blocks per chunk of a snapshot, which keeps a frame below 64 KiB.
pub const SNAPSHOT_PART_BLOCKS: usize = 1_024;

/// Maximum blocks per chunk of a resynced hash bucket, which keeps a frame below 64 KiB.
pub const BUCKET_PART_BLOCKS: usize = 2_048;

/// One frame of a worker's event stream. A stream starts with a full snapshot unless it resumes an
/// earlier one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "load reports are the most frequent events"
)]
pub enum WorkerEvent {
    /// Blocks that were cached when the subscription started.
    Snapshot(SnapshotPart),
    /// Subsequent cache changes, in order and without gaps.
    Events(EventBatch),
    /// The worker's current load.
    Load(LoadReport),
    /// Anti-entropy digests of one tier.
    Digests(CacheDigests),
    /// The block hashes in one hash bucket, in response to a [`ResyncRequest`].
    Bucket(BucketPart),
}

impl WorkerEvent {
    /// Returns the worker that the event describes.
    pub fn worker(&self) -> &WorkerId {
        match self {
            Self::Snapshot(part) => &part.worker,
            Self::Events(batch) => &batch.worker,
            Self::Load(report) => &report.worker,
            Self::Digests(digests) => &digests.worker,
            Self::Bucket(part) => &part.worker,
        }
    }
}

/// The opening message of an event stream. An empty body means the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeRequest {
    /// Replays events from this position instead of sending a snapshot, if they are still buffered.
    pub resume_from: Option<EventPosition>,
}

/// A position in a worker's KV event sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPosition {
    /// Changes whenever the engine restarts, which also resets event sequence numbers to 0.
    pub epoch: u64,
    /// Sequence number of the first unread event.
    pub seq: u64,
}

/// Digests of one cache tier, whose blocks are partitioned into buckets by hash. The digests are
/// computed from the engine's state rather than its events, so they expose missing or incorrect
/// events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheDigests {
    /// Reporting worker.
    pub worker: WorkerId,
    /// Incarnation (restart identifier) of the worker's node.
    pub incarnation: Incarnation,
    /// Sequence number of the first event not reflected in the digests.
    pub seq: u64,
    /// The tier that the digests cover.
    pub tier: Tier,
    /// One digest for each of the [`starling_kv::hash::BucketDigests::BUCKETS`] buckets.
    pub digests: Vec<SetDigest>,
}

/// Requests the contents of buckets whose digests differ from the subscriber's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncRequest {
    /// The tier to resync.
    pub tier: Tier,
    /// Bitmask of bucket indices.
    pub buckets: u64,
}

/// One chunk of a resynced bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketPart {
    /// Reporting worker.
    pub worker: WorkerId,
    /// Incarnation of the worker's node.
    pub incarnation: Incarnation,
    /// Sequence number of the first event not reflected in `blocks`.
    pub seq: u64,
    /// The tier that stores the blocks.
    pub tier: Tier,
    /// Bucket index.
    pub bucket: u8,
    /// Whether another part of the same bucket follows.
    pub has_more: bool,
    /// Block hashes, unordered.
    pub blocks: Vec<BlockHash>,
}

/// One chunk of a cache snapshot. An empty cache produces one empty part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPart {
    /// Reporting worker.
    pub worker: WorkerId,
    /// Incarnation of the worker's node.
    pub incarnation: Incarnation,
    /// Sequence number of the first event after the snapshot.
    pub seq: u64,
    /// Whether another part follows.
    pub has_more: bool,
    /// `(parent, block)` pairs. On the device tier, parents precede children across all parts.
    /// Offload tiers are unordered.
    pub blocks: Vec<(Option<BlockHash>, BlockHash)>,
    /// The tier that stores the blocks.
    pub tier: Tier,
    /// The [`EventPosition::epoch`] to use when resuming the stream.
    pub epoch: u64,
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    #[test]
    fn snapshot_part_fits_in_one_frame() {
        let blocks = (0..SNAPSHOT_PART_BLOCKS as u128)
            .map(|index| (Some(BlockHash(!index)), BlockHash(index << 64)))
            .collect();
        let worker = WorkerId {
            node: NodeId::new(&"n".repeat(48)).expect("valid name"),
            index: u16::MAX,
        };
        let incarnation = Incarnation(u64::MAX);
        let tier = Tier::Disk;
        let part = SnapshotPart {
            worker,
            incarnation,
            seq: u64::MAX,
            has_more: true,
            blocks,
            tier,
            epoch: u64::MAX,
        };
        let bytes = rmp_serde::to_vec(&WorkerEvent::Snapshot(part.clone())).expect("encodes");
        assert!(bytes.len() <= 60 * 1024, "{}", bytes.len());
        let decoded: WorkerEvent = starling_codec::decode(&bytes).expect("decodes");
        assert_eq!(decoded, WorkerEvent::Snapshot(part));
    }
}
