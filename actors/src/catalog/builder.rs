//! Builds the routing catalog from a discovery snapshot.
//!
//! A worker is included once it is [routable](NodeView::routable) and its model card has been fetched.

use std::sync::Arc;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::Instance;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::discovery::NodeState;
use starling_cluster::discovery::NodeView;
use starling_cluster::discovery::Routable;
use starling_cluster::discovery::Snapshot;
use starling_ids::ModelId;
use starling_ids::WorkerId;
use starling_protocol::constraints::Labels;
use starling_protocol::endpoints;
use starling_protocol::model::Capabilities;
use starling_protocol::model::VersionedModel;
use starling_router::catalog::Catalog;
use starling_router::catalog::CatalogModel;
use starling_router::catalog::CatalogWorker;
use starling_router::catalog::PARTS;
use starling_router::sharding::partitioning::PARTS_MAX;

/// What is known of a card.
#[derive(Debug, Clone)]
pub enum Card {
    /// Not here yet.
    Missing,
    /// What a worker can do.
    Known(Arc<Capabilities>),
    /// Bytes that are no card to this release.
    Unreadable,
}

/// Reads the directory; `cards` gives what is known of a worker's card.
#[must_use]
pub fn build_catalog(snapshot: &Snapshot, cards: impl Fn(BlobDigest) -> Card) -> Catalog {
    let mut catalog = Catalog::default();
    for (view, instance, routable) in snapshot.routable(InstanceKind::Worker) {
        add_worker(&mut catalog, view, instance, routable, &cards);
    }
    let named = snapshot.instances(InstanceKind::Worker).filter_map(|(_, instance)| instance.model.clone());
    catalog.announced = named.collect();
    let cut = snapshot.instances(InstanceKind::Worker).filter(|(view, instance)| {
        instance.lifecycle == Lifecycle::Serving && (view.state == NodeState::Unreachable || view.record.partial)
    });
    catalog.awaited.extend(cut.filter_map(|(_, instance)| instance.model.clone()));
    let unreachable = snapshot.instances(InstanceKind::Worker).filter(|(view, instance)| {
        instance.lifecycle == Lifecycle::Serving && view.state == NodeState::Unreachable
    });
    catalog.cut_off.extend(unreachable.filter_map(|(view, instance)| {
        let index = endpoints::worker_index(&instance.endpoint)?;
        Some((WorkerId { node: view.record.node.clone(), index }, view.record.incarnation))
    }));
    let unread = snapshot.nodes.iter().any(|view| view.record.version == 0);
    catalog.blank = unread && catalog.announced.is_empty();
    for (view, instance, routable) in snapshot.routable(InstanceKind::Router) {
        add_parts(&mut catalog, instance);
        let suspect = routable == Routable::LastResort;
        let list = if suspect { &mut catalog.routers_suspect } else { &mut catalog.routers };
        list.push(view.record.node.clone());
    }
    catalog
}

/// What a router wishes for hot models: the highest wish of all is in force.
fn add_parts(catalog: &mut Catalog, router: &Instance) {
    for (key, value) in &router.labels {
        let Some(model) = key.strip_prefix(PARTS).and_then(|name| ModelId::new(name).ok()) else { continue };
        let wish = value.parse().unwrap_or(1).clamp(1, PARTS_MAX);
        if wish > 1 {
            let parts = catalog.parts.entry(model).or_insert(1);
            *parts = wish.max(*parts);
        }
    }
}

fn add_worker(
    catalog: &mut Catalog,
    view: &NodeView,
    instance: &Instance,
    routable: Routable,
    cards: impl Fn(BlobDigest) -> Card,
) {
    let Some(index) = endpoints::worker_index(&instance.endpoint) else { return };
    let id = WorkerId { node: view.record.node.clone(), index };
    // Only the vital part of its record has come: the rest is on its way.
    let Some(digest) = instance.card.filter(|_| !view.record.partial) else { return };
    let capabilities = match cards(digest) {
        Card::Known(capabilities) => capabilities,
        Card::Missing => {
            catalog.missing.insert(digest.0);
            catalog.awaited.extend(instance.model.clone());
            return;
        }
        Card::Unreadable => {
            catalog.refused
                .push((id, "unreadable model card; run the same Starling release on every node".to_owned()));
            return;
        }
    };
    let worker = CatalogWorker {
        id,
        incarnation: view.record.incarnation,
        limits: capabilities.limits.clone(),
        // A word of a newer release is no reason to leave a worker out.
        role: instance.labels.get("role").and_then(|role| role.parse().ok()).unwrap_or_default(),
        suspect: routable == Routable::LastResort,
        labels: Arc::new(labels(view, instance)),
    };
    let card = &capabilities.card;
    let empty = || CatalogModel { card: card.clone(), bundle: None, workers: Vec::new() };
    let model = catalog.models.entry(VersionedModel::of(card)).or_insert_with(empty);
    model.bundle = model.bundle.or(instance.bundle.map(|digest| digest.0));
    model.workers.push(worker);
}

/// Labels of the node, and over them those of the instance but the epoch, which is another one after every restart.
fn labels(view: &NodeView, instance: &Instance) -> Labels {
    let own = instance.labels.iter().filter(|(key, _)| *key != "epoch");
    view.record.labels.iter().chain(own).map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests;
