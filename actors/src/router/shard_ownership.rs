//! Tracks what a router shard advertises to clients: whether it is ready for traffic, and into how
//! many partitions it wants each busy model's traffic split. Clients assign each partition to one
//! ready shard, its owner.
//!
//! A joining shard advertises `Warming` until it has indexed every routable worker or
//! [`WARMUP_TIMEOUT`] elapses, so clients keep using shards with a complete index. A draining shard
//! loses its partitions immediately but still serves requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_cluster::discovery::Lifecycle;
use starling_ids::{ModelId, NodeId};
use starling_router::catalog::Catalog;

use crate::catalog::cache::CatalogCache;
use crate::indexer::handle::IndexHandle;

pub(super) const WARMUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const WARMUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state that a shard advertises through service discovery. Survives actor restarts.
#[derive(Debug, Default)]
pub(super) struct OwnershipState(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    warm: bool,
    draining: bool,
    /// Desired partition counts of models that have ever needed more than one.
    partitions: BTreeMap<ModelId, u32>,
}

impl OwnershipState {
    pub(super) fn drain(&self) {
        self.0.lock().draining = true;
    }

    /// Returns the lifecycle state and partition counts to publish.
    pub(super) fn directory_entry(&self) -> (Lifecycle, BTreeMap<ModelId, u32>) {
        let inner = self.0.lock();
        let lifecycle = match (inner.draining, inner.warm) {
            (true, _) => Lifecycle::Draining,
            (false, true) => Lifecycle::Serving,
            (false, false) => Lifecycle::Warming,
        };
        (lifecycle, inner.partitions.clone())
    }

    pub(super) fn mark_warm(&self) {
        self.0.lock().warm = true;
    }

    pub(super) fn is_warm(&self) -> bool {
        self.0.lock().warm
    }

    /// Stores the desired partition counts and returns whether any changed.
    pub(super) fn update_partitions(&self, desired: Vec<(ModelId, u32)>) -> bool {
        let mut inner = self.0.lock();
        let mut changed = false;
        for (model, partitions) in desired {
            if partitions > 1 || inner.partitions.contains_key(&model) {
                changed |= inner.partitions.insert(model, partitions) != Some(partitions);
            }
        }
        changed
    }
}

/// Returns whether the shard's catalog and index are complete enough to own partitions.
pub(super) fn is_ready(
    catalog_cache: &Arc<CatalogCache>,
    index: &IndexHandle,
    expects_peers: bool,
) -> bool {
    let catalog = catalog_cache.catalog();
    let is_isolated = expects_peers && catalog_cache.mesh().snapshot().nodes.len() < 2;
    // Do not wait for cache snapshots from workers whose node is suspected to have failed.
    let workers = catalog.workers().filter(|(_, worker)| !worker.suspect);
    should_own_partitions(&catalog, catalog_cache.mesh().node(), is_isolated, || {
        index.is_synced_with(workers.map(|(_, worker)| (&worker.id, worker.incarnation)))
    })
}

/// Requires a complete catalog, and also a complete index unless this is the only router.
fn should_own_partitions(
    catalog: &Catalog,
    local_node: &NodeId,
    is_isolated: bool,
    is_index_synced: impl FnOnce() -> bool,
) -> bool {
    if is_isolated || catalog.is_syncing || !catalog.missing_cards.is_empty() {
        return false;
    }
    let has_other_routers = catalog.routers.iter().any(|router| router != local_node);
    !has_other_routers || is_index_synced()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_owns_slots_once_synced_or_when_it_is_the_only_router() {
        let local_node = NodeId::new("own").expect("name");
        let other = NodeId::new("other").expect("name");
        let first = Catalog::default();
        assert!(
            should_own_partitions(&first, &local_node, false, || false),
            "no other router exists"
        );
        assert!(
            !should_own_partitions(&first, &local_node, true, || true),
            "the node has not found its peers"
        );

        let second = Catalog {
            routers: vec![other, local_node.clone()],
            ..Catalog::default()
        };
        assert!(
            !should_own_partitions(&second, &local_node, false, || false)
                && should_own_partitions(&second, &local_node, false, || true)
        );

        let unsynced = Catalog {
            is_syncing: true,
            ..Catalog::default()
        };
        assert!(
            !should_own_partitions(&unsynced, &local_node, false, || true),
            "node records have not arrived"
        );
    }

    #[test]
    fn directory_entry_reflects_lifecycle_and_partition_counts() {
        let ownership = OwnershipState::default();
        let model = ModelId::new("m").expect("name");
        assert_eq!(
            ownership.directory_entry(),
            (Lifecycle::Warming, BTreeMap::new())
        );

        ownership.mark_warm();
        assert!(
            !ownership.update_partitions(vec![(model.clone(), 1)]),
            "one partition is the default"
        );
        assert!(
            ownership.update_partitions(vec![(model.clone(), 4)])
                && !ownership.update_partitions(vec![(model.clone(), 4)])
        );
        assert_eq!(ownership.directory_entry().1[&model], 4);

        assert!(
            ownership.update_partitions(vec![(model.clone(), 1)]),
            "a return to 1 must be published"
        );
        assert_eq!(
            ownership.directory_entry(),
            (Lifecycle::Serving, BTreeMap::from([(model, 1)]))
        );

        ownership.drain();
        assert_eq!(ownership.directory_entry().0, Lifecycle::Draining);
    }
}
