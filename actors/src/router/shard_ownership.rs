//! Tracks what a router shard advertises to clients: whether it is ready for traffic, and into how
//! many partitions it wants each busy model's traffic split. Clients assign each partition to one
//! ready shard, its owner.
//!
//! A joining shard advertises `Warming` until it has indexed every routable worker or
//! [`WARMUP_TIMEOUT`] elapses, so clients keep using shards with a complete index. A draining shard
//! loses its partitions immediately but still serves requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use starling_cluster::discovery::Lifecycle;
use starling_ids::{ModelId, NodeId};
use starling_router::catalog::Catalog;

use crate::catalog::cache::CatalogCache;
use crate::indexer::handle::IndexHandle;

pub(super) const WARMUP_TIMEOUT: Duration = Duration::from_secs(5);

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
