//! Builds the routing catalog from a discovery snapshot.
//!
//! A worker is included once it is [routable](NodeView::routable) and its model card has been
//! fetched.

use std::sync::Arc;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeState, NodeView, Routability, Snapshot,
};
use starling_ids::{ModelId, WorkerId};
use starling_protocol::constraints::Labels;
use starling_protocol::endpoints;
use starling_protocol::model::{Capabilities, VersionedModel};
use starling_router::catalog::{Catalog, CatalogModel, CatalogWorker, PARTITIONS_LABEL_PREFIX};
use starling_router::sharding::partitioning::MAX_PARTITIONS;

/// The local state of a worker's model card.
#[derive(Debug, Clone)]
pub enum CardState {
    /// Not fetched yet.
    Missing,
    /// Fetched and decoded.
    Loaded(Arc<Capabilities>),
    /// Fetched, but this release cannot decode it.
    Unreadable,
}

/// Builds a catalog from `snapshot`, looking up model cards with `cards`.
pub fn build_catalog(snapshot: &Snapshot, cards: impl Fn(BlobDigest) -> CardState) -> Catalog {
    let mut catalog = Catalog::default();
    for (view, instance, routable) in snapshot.routable(InstanceKind::Worker) {
        add_worker(&mut catalog, view, instance, routable, &cards);
    }
    let announced = snapshot
        .instances(InstanceKind::Worker)
        .filter_map(|(_, instance)| instance.model.clone());
    catalog.announced = announced.collect();
    let temporarily_unavailable =
        snapshot
            .instances(InstanceKind::Worker)
            .filter(|(view, instance)| {
                instance.lifecycle == Lifecycle::Serving
                    && (view.state == NodeState::Unreachable || view.record.partial)
            });
    catalog
        .pending_models
        .extend(temporarily_unavailable.filter_map(|(_, instance)| instance.model.clone()));
    let unreachable = snapshot
        .instances(InstanceKind::Worker)
        .filter(|(view, instance)| {
            instance.lifecycle == Lifecycle::Serving && view.state == NodeState::Unreachable
        });
    catalog
        .disconnected
        .extend(unreachable.filter_map(|(view, instance)| {
            let index = endpoints::worker_index(&instance.endpoint)?;
            Some((
                WorkerId {
                    node: view.record.node.clone(),
                    index,
                },
                view.record.incarnation,
            ))
        }));
    let has_unsynced_nodes = snapshot.nodes.iter().any(|view| view.record.version == 0);
    catalog.is_syncing = has_unsynced_nodes && catalog.announced.is_empty();
    for (view, instance, routable) in snapshot.routable(InstanceKind::Router) {
        add_partition_counts(&mut catalog, instance);
        let suspect = routable == Routability::LastResort;
        let list = if suspect {
            &mut catalog.suspect_routers
        } else {
            &mut catalog.routers
        };
        list.push(view.record.node.clone());
    }
    catalog
}

/// Merges a router's desired partition counts into the catalog. The highest count for a model wins.
fn add_partition_counts(catalog: &mut Catalog, router: &Instance) {
    for (key, value) in &router.labels {
        let Some(model) = key
            .strip_prefix(PARTITIONS_LABEL_PREFIX)
            .and_then(|name| ModelId::new(name).ok())
        else {
            continue;
        };
        let desired = value.parse().unwrap_or(1).clamp(1, MAX_PARTITIONS);
        if desired > 1 {
            let partitions = catalog.partitions.entry(model).or_insert(1);
            *partitions = desired.max(*partitions);
        }
    }
}

fn add_worker(
    catalog: &mut Catalog,
    view: &NodeView,
    instance: &Instance,
    routable: Routability,
    cards: impl Fn(BlobDigest) -> CardState,
) {
    let Some(index) = endpoints::worker_index(&instance.endpoint) else {
        return;
    };
    let id = WorkerId {
        node: view.record.node.clone(),
        index,
    };
    // Skip the worker until its node's full record arrives.
    let Some(digest) = instance.card.filter(|_| !view.record.partial) else {
        return;
    };
    let capabilities = match cards(digest) {
        CardState::Loaded(capabilities) => capabilities,
        CardState::Missing => {
            catalog.missing_cards.insert(digest.0);
            catalog.pending_models.extend(instance.model.clone());
            return;
        }
        CardState::Unreadable => {
            catalog.rejected.push((
                id,
                "unreadable model card; run the same Starling release on every node".to_owned(),
            ));
            return;
        }
    };
    let worker = CatalogWorker {
        id,
        incarnation: view.record.incarnation,
        limits: capabilities.limits.clone(),
        // An unknown role from a newer release must not exclude the worker.
        role: instance
            .labels
            .get("role")
            .and_then(|role| role.parse().ok())
            .unwrap_or_default(),
        suspect: routable == Routability::LastResort,
        labels: Arc::new(merge_labels(view, instance)),
    };
    let card = &capabilities.card;
    let empty = || CatalogModel {
        card: card.clone(),
        bundle: None,
        workers: Vec::new(),
    };
    let model = catalog
        .models
        .entry(VersionedModel::from_card(card))
        .or_insert_with(empty);
    model.bundle = model.bundle.or(instance.bundle.map(|digest| digest.0));
    model.workers.push(worker);
}

/// Overlays instance labels on node labels, omitting `epoch`, which changes on every restart.
fn merge_labels(view: &NodeView, instance: &Instance) -> Labels {
    let instance_labels = instance.labels.iter().filter(|(key, _)| *key != "epoch");
    view.record
        .labels
        .iter()
        .chain(instance_labels)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests;
