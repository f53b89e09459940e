//! Tracks what a router shard advertises to clients: whether it is ready for traffic, and into how
//! many partitions it wants each busy model's traffic split. Clients assign each partition to one
//! ready shard, its owner.
//!
//! A joining shard advertises `Warming` until it has indexed every routable worker, so clients keep
//! using shards with a complete index, and the node is not ready. A draining shard loses
//! its partitions immediately but still serves requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use starling_cluster::discovery::{Lifecycle, NodeState};
use starling_ids::ModelId;

use crate::catalog::cache::CatalogCache;
use crate::indexer::handle::IndexHandle;

/// A warm-up ends once no snapshot has advanced for this long, because a worker may never answer.
pub(super) const WARMUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds a warm-up in which a snapshot starts over and over.
const MAX_WARMUP: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) const WARMUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A shard's progress through its lifecycle. Each flag is set once, and survives actor restarts.
#[derive(Debug, Default)]
pub(super) struct OwnershipState {
    is_warm: AtomicBool,
    is_draining: AtomicBool,
}

impl OwnershipState {
    pub(super) fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    pub(super) fn lifecycle(&self) -> Lifecycle {
        match (self.is_draining.load(Ordering::SeqCst), self.is_warm()) {
            (true, _) => Lifecycle::Draining,
            (false, true) => Lifecycle::Serving,
            (false, false) => Lifecycle::Warming,
        }
    }

    pub(super) fn mark_warm(&self) {
        self.is_warm.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_warm(&self) -> bool {
        self.is_warm.load(Ordering::SeqCst)
    }
}

/// Updates the `published` partition counts, which list the models that have ever needed more than
/// one.
pub(super) fn merge_partitions(published: &mut BTreeMap<ModelId, u32>, desired: &[(ModelId, u32)]) {
    for (model, count) in desired {
        if *count > 1 || published.contains_key(model) {
            published.insert(model.clone(), *count);
        }
    }
}

/// Counts the workers whose caches the shard does not know. Returns `None` while it may not know all
/// workers.
pub(super) fn count_unknown_caches(
    catalog_cache: &Arc<CatalogCache>,
    index: &IndexHandle,
    expects_peers: bool,
) -> Option<usize> {
    let snapshot = catalog_cache.mesh().snapshot();
    let is_isolated = expects_peers && snapshot.nodes.len() < 2;
    let mut alive = snapshot
        .nodes
        .iter()
        .filter(|it| it.state == NodeState::Alive);
    let lacks_records = alive.any(|it| !it.record.is_complete());

    let catalog = catalog_cache.catalog();
    if is_isolated || lacks_records || !catalog.missing_cards.is_empty() {
        return None;
    }

    // Do not wait for cache snapshots from workers whose node is suspected to have failed.
    let workers = catalog.workers().filter(|(_, worker)| !worker.suspect);
    Some(index.count_unsynced(workers.map(|(_, worker)| (&worker.id, worker.incarnation))))
}

/// Decides how long a shard waits for the workers' snapshots.
#[derive(Debug)]
pub(super) struct Warmup {
    started_at: Duration,
    advanced_at: Duration,
    reported_at: Duration,
    num_frames: u64,
}

impl Warmup {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            started_at: now,
            advanced_at: now,
            reported_at: now,
            num_frames: 0,
        }
    }

    /// Returns whether to keep waiting, given the frames of snapshots that have arrived in all.
    pub(super) fn should_wait(&mut self, num_frames: u64, now: Duration) -> bool {
        if std::mem::replace(&mut self.num_frames, num_frames) != num_frames {
            self.advanced_at = now;
        }
        now < self.advanced_at + WARMUP_TIMEOUT && now < self.started_at + MAX_WARMUP
    }

    pub(super) fn should_report(&mut self, now: Duration) -> bool {
        let is_due = now >= self.reported_at + PROGRESS_INTERVAL;
        if is_due {
            self.reported_at = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_lasts_while_snapshots_advance() {
        let secs = Duration::from_secs;
        let mut warmup = Warmup::new(secs(0));

        assert!((1..60).all(|time| warmup.should_wait(time, secs(time))));
        assert!(warmup.should_wait(59, secs(63)));
        assert!(!warmup.should_wait(59, secs(64)));
        assert!(!warmup.should_wait(60, MAX_WARMUP));
    }

    #[test]
    fn shard_warms_up_serves_and_drains() {
        let ownership = OwnershipState::default();
        assert_eq!(ownership.lifecycle(), Lifecycle::Warming);

        ownership.mark_warm();
        assert_eq!(ownership.lifecycle(), Lifecycle::Serving);

        ownership.drain();
        assert_eq!(ownership.lifecycle(), Lifecycle::Draining);
    }

    #[test]
    fn partition_count_is_published_once_it_has_exceeded_one() {
        let model = ModelId::new("m").expect("name");
        let mut published = BTreeMap::new();
        let counts = [1, 4, 1].map(|count| {
            merge_partitions(&mut published, &[(model.clone(), count)]);
            published.get(&model).copied()
        });

        assert_eq!(counts, [None, Some(4), Some(1)]);
    }
}
