//! A worker's event stream: a snapshot of its cache, the later changes, and load reports.

use serde::{Deserialize, Serialize};
use starling_kv::index::IndexUpdate;

use crate::load::LoadReport;

/// Maximum updates per frame, which keeps a frame below 20 KiB.
pub const MAX_FRAME_UPDATES: usize = 2_048;

/// One frame of a worker's event stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "load reports are the most frequent events"
)]
pub enum WorkerEvent {
    /// Changes of the cache. A stream's first updates lead from an empty cache to the snapshot.
    Cache(CacheUpdates),
    /// The worker's current load.
    Load(LoadReport),
}

/// Consecutive changes of a worker's cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheUpdates {
    /// At most [`MAX_FRAME_UPDATES`], in order.
    pub updates: Vec<IndexUpdate>,
    /// Whether these updates complete the snapshot.
    pub ends_snapshot: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_frame_is_below_20_kib() {
        let widest = starling_codec::decode(&rmp_serde::to_vec(&u64::MAX).unwrap()).unwrap();
        let event = WorkerEvent::Cache(CacheUpdates {
            updates: vec![widest; MAX_FRAME_UPDATES],
            ends_snapshot: true,
        });

        let bytes = rmp_serde::to_vec(&event).unwrap();
        assert!(bytes.len() < 20 * 1024, "{}", bytes.len());
    }
}
