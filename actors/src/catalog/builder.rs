//! Builds the routing catalog from a discovery snapshot.
//!
//! A worker is included once it is [routable](NodeView::routable) and its model card has been
//! fetched.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeState, NodeView, Routability, Snapshot,
};
use starling_ids::{ModelId, WorkerId};
use starling_protocol::constraints::{Labels, advertised_adapters};
use starling_protocol::desired_state::DesiredState;
use starling_protocol::endpoints;
use starling_protocol::model::{Capabilities, ModelCard, ModelVersion, VersionedModel};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::weights::FINISHING_LABEL;
use starling_router::catalog::{
    Catalog, CatalogEngine, CatalogModel, CatalogWorker, EPOCH_LABEL, IN_PROCESS_LABEL,
    MODEL_VERSION_LABEL, ON_DEMAND_LABEL_PREFIX, PARTITIONS_LABEL_PREFIX,
};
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

/// Builds a catalog from `snapshot`, looking up model cards with `cards`. While a worker's new card
/// is being fetched, its card in the `previous` catalog stands in.
pub fn build_catalog(
    snapshot: &Snapshot,
    desired: Arc<DesiredState>,
    previous: &Catalog,
    cards: impl Fn(BlobDigest) -> CardState,
) -> Catalog {
    let mut catalog = Catalog {
        desired,
        ..Catalog::default()
    };
    for (view, instance) in snapshot.instances(InstanceKind::Worker) {
        add_worker(&mut catalog, previous, view, instance, &cards);
        add_engine(&mut catalog, previous, view, instance);

        catalog.announced.extend(instance.model.clone());
        for (name, _) in advertised_adapters(&instance.labels) {
            let parents = catalog.adapter_parents.entry(name.to_owned()).or_default();
            parents.extend(instance.model.clone());
        }

        if instance.lifecycle != Lifecycle::Serving {
            continue;
        }
        let is_unreachable = view.state == NodeState::Unreachable;
        if is_unreachable || view.record.partial {
            catalog.pending_models.extend(instance.model.clone());
        }
        if is_unreachable && let Some(id) = worker_id(view, instance) {
            catalog.disconnected.insert((id, view.record.incarnation));
        }
    }

    catalog.nodes = snapshot
        .nodes
        .iter()
        .filter(|view| view.state != NodeState::Unreachable)
        .map(|view| (view.record.node.clone(), view.record.incarnation))
        .collect();

    let has_unsynced_nodes = snapshot.nodes.iter().any(|view| view.record.version == 0);
    catalog.is_syncing = has_unsynced_nodes && catalog.announced.is_empty();

    for (view, instance, routable) in snapshot.routable(InstanceKind::Router) {
        add_partition_counts(&mut catalog, instance);
        let list = if routable == Routability::LastResort {
            &mut catalog.suspect_routers
        } else {
            &mut catalog.routers
        };
        list.push(view.record.node.clone());
    }

    catalog.on_demand = snapshot
        .instances(InstanceKind::Router)
        .flat_map(|(_, router)| router.labels.keys())
        .filter_map(|key| ModelId::new(key.strip_prefix(ON_DEMAND_LABEL_PREFIX)?).ok())
        .collect();
    catalog
}

/// Returns `None` unless `instance` is a worker's generation endpoint.
pub fn worker_id(view: &NodeView, instance: &Instance) -> Option<WorkerId> {
    Some(WorkerId {
        node: view.record.node.clone(),
        index: endpoints::worker_index(&instance.endpoint)?,
    })
}

/// Reads from a router's labels how many partitions it wants each model's routing sharded into. If
/// routers disagree, the highest count wins.
fn add_partition_counts(catalog: &mut Catalog, router: &Instance) {
    for (key, value) in &router.labels {
        if let Some(name) = key.strip_prefix(PARTITIONS_LABEL_PREFIX)
            && let Ok(model) = ModelId::new(name)
            && let Ok(desired @ 2..) = value.parse::<u32>()
        {
            let partitions = catalog.partitions.entry(model).or_insert(1);
            *partitions = desired.min(MAX_PARTITIONS).max(*partitions);
        }
    }
}

fn add_engine(catalog: &mut Catalog, previous: &Catalog, view: &NodeView, instance: &Instance) {
    let Some(id) = worker_id(view, instance).filter(|_| view.state != NodeState::Unreachable)
    else {
        return;
    };
    let key = (id, view.record.incarnation);

    let labels = &instance.labels;
    let epoch = labels.get(EPOCH_LABEL).and_then(|epoch| epoch.parse().ok());
    let engine = match previous.engines.get(&key) {
        Some(known) if view.record.partial => *known,
        _ => CatalogEngine {
            epoch: epoch.unwrap_or(0),
            is_down: WorkerPhase::from_labels(labels) == Some(WorkerPhase::Down),
            is_in_process: labels.contains_key(IN_PROCESS_LABEL),
        },
    };
    catalog.engines.insert(key, engine);
}

fn add_worker(
    catalog: &mut Catalog,
    previous: &Catalog,
    view: &NodeView,
    instance: &Instance,
    cards: impl Fn(BlobDigest) -> CardState,
) {
    let routable = view.routable(instance);
    let phase = WorkerPhase::from_labels(&instance.labels);
    let is_reachable = matches!(view.state, NodeState::Alive | NodeState::Suspect);
    let mut is_paused = is_reachable && phase.is_some_and(WorkerPhase::is_deliberate);
    let is_draining = is_reachable && instance.lifecycle == Lifecycle::Draining;
    if routable == Routability::No && !is_paused && !is_draining {
        return;
    }

    let Some(id) = worker_id(view, instance) else {
        return;
    };
    // Skip the worker until its node's full record arrives.
    let Some(digest) = instance.card.filter(|_| !view.record.partial) else {
        return;
    };

    let capabilities = match cards(digest) {
        CardState::Loaded(capabilities) => capabilities,
        _ if is_draining => return,
        CardState::Missing => {
            catalog.missing_cards.insert(digest.0);
            catalog.pending_models.extend(instance.model.clone());
            let Some(known) = previous_capabilities(previous, &id, view) else {
                return;
            };

            // Requests for a new version need its hash seed, so the worker is still updating.
            let version = ModelVersion::from_card(&known.card).to_string();
            is_paused |= instance.labels.get(MODEL_VERSION_LABEL) != Some(&version);
            Arc::new(known)
        }
        CardState::Unreadable => {
            let reason = "unreadable model card; run the same Starling release on every node";
            catalog.rejected.push((id, reason.to_owned()));
            return;
        }
    };

    let role = instance.labels.get("role");
    let worker = CatalogWorker {
        id,
        incarnation: view.record.incarnation,
        limits: capabilities.limits.clone(),
        // An unknown role from a newer release must not exclude the worker.
        role: role.and_then(|role| role.parse().ok()).unwrap_or_default(),
        suspect: routable == Routability::LastResort,
        labels: Arc::new(merge_labels(view, instance)),
    };

    let card = &capabilities.card;
    // A worker that has just joined may not know of the update yet.
    let update = catalog.desired.weights.get(&card.id);
    is_paused |= update.is_some_and(|update| !update.accepts(card.weights));

    if is_draining {
        insert_worker(&mut catalog.draining, card, instance, worker);
    } else if is_paused {
        if instance.labels.contains_key(FINISHING_LABEL) {
            insert_worker(&mut catalog.draining, card, instance, worker.clone());
        }
        insert_worker(&mut catalog.paused, card, instance, worker);
    } else {
        insert_worker(&mut catalog.models, card, instance, worker);
    }
}

fn insert_worker(
    models: &mut BTreeMap<VersionedModel, CatalogModel>,
    card: &ModelCard,
    instance: &Instance,
    worker: CatalogWorker,
) {
    let key = VersionedModel::from_card(card);
    let model = models.entry(key).or_insert_with(|| CatalogModel {
        card: card.clone(),
        bundle: None,
        workers: Vec::new(),
    });
    model.bundle = model.bundle.or(instance.bundle.map(|digest| digest.0));
    model.workers.push(worker);
}

fn previous_capabilities(
    previous: &Catalog,
    id: &WorkerId,
    view: &NodeView,
) -> Option<Capabilities> {
    let mut models = previous.models.values().chain(previous.paused.values());
    models.find_map(|model| {
        let worker = model.workers.iter().find(|worker| worker.id == *id)?;
        (worker.incarnation == view.record.incarnation).then(|| Capabilities {
            card: model.card.clone(),
            layout_digest: None,
            limits: worker.limits.clone(),
        })
    })
}

/// Overlays the worker's labels on its node's labels. Omits `epoch`, the worker actor's start
/// count, so that a restart does not change the result.
fn merge_labels(view: &NodeView, instance: &Instance) -> Labels {
    let instance_labels = instance
        .labels
        .iter()
        .filter(|(key, _)| *key != EPOCH_LABEL);
    view.record
        .labels
        .iter()
        .chain(instance_labels)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests;
