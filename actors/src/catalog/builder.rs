//! Builds the routing catalog from a discovery snapshot.
//!
//! A worker is included once it is [routable](NodeView::routable), its status can be decoded and
//! its model card has been fetched.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeState, NodeView, Routability, Snapshot,
};
use starling_ids::WorkerId;
use starling_protocol::constraints::WorkerAttributes;
use starling_protocol::desired_state::DesiredState;
use starling_protocol::endpoints;
use starling_protocol::model::{Capabilities, ModelCard, ModelVersion, VersionedModel};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::{NodeStatus, WorkerStatus};

use crate::catalog::snapshot::{
    Catalog, CatalogEngine, CatalogModel, CatalogWorker, MAX_PARTITIONS,
};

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
        let status = WorkerStatus::decode(&instance.status);
        add_engine(&mut catalog, previous, view, instance, status.as_ref().ok());
        catalog.announced.extend(instance.model.clone());

        match status {
            Ok(status) => {
                add_names(&mut catalog, instance, &status);
                // A listed server has answered before it gets a worker, which may replace a lost one.
                let is_new = instance.lifecycle == Lifecycle::Warming && instance.card.is_none();
                if is_new && status.engine_url.is_some() {
                    catalog.pending_models.extend(instance.model.clone());
                }
                add_worker(&mut catalog, previous, view, instance, status, &cards);
            }
            // The status arrives with the node's full record.
            Err(_) if view.record.partial => {}
            Err(error) => {
                let reason = format!(
                    "unreadable status ({error}); run the same Starling release on every node"
                );
                let rejected = worker_id(view, instance).map(|id| (id, reason));
                catalog.rejected.extend(rejected);
            }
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

    // If the node that serves a listed server is lost, a standby starts workers for it at once.
    let live = snapshot
        .nodes
        .iter()
        .filter(|view| view.state == NodeState::Alive);
    for status in live.filter_map(|view| NodeStatus::decode(&view.record.status).ok()) {
        catalog.standby_models.extend(status.standby_models);
    }

    let has_unsynced_nodes = snapshot.nodes.iter().any(|view| view.record.version == 0);
    catalog.is_syncing = has_unsynced_nodes && catalog.announced.is_empty();

    for (view, instance) in snapshot.instances(InstanceKind::Router) {
        add_router(&mut catalog, view, instance);
    }
    catalog
}

/// Returns `None` unless `instance` is a worker's generation endpoint.
pub fn worker_id(view: &NodeView, instance: &Instance) -> Option<WorkerId> {
    Some(WorkerId {
        node: view.record.node.clone(),
        index: endpoints::worker_index(&instance.endpoint)?,
    })
}

/// A router whose status is unreadable is left out, because its partitions are unknown.
fn add_router(catalog: &mut Catalog, view: &NodeView, instance: &Instance) {
    let Ok(status) = NodeStatus::decode(&view.record.status) else {
        return;
    };
    catalog.on_demand.extend(status.on_demand);

    let routers = match view.routable(instance) {
        Routability::Yes => &mut catalog.routers,
        Routability::LastResort => &mut catalog.suspect_routers,
        Routability::No => return,
    };
    routers.push(view.record.node.clone());

    // If routers disagree, the highest count wins.
    for (model, desired) in status.partitions {
        if desired > 1 {
            let partitions = catalog.partitions.entry(model).or_insert(1);
            *partitions = desired.min(MAX_PARTITIONS).max(*partitions);
        }
    }
}

/// Records the adapters and aliases through which a request can name the worker's model.
fn add_names(catalog: &mut Catalog, instance: &Instance, status: &WorkerStatus) {
    for (name, _) in status.advertised_adapters() {
        let parents = catalog.adapter_parents.entry(name.to_owned()).or_default();
        parents.extend(instance.model.clone());
    }
    for alias in status.aliases.iter() {
        let models = catalog.aliases.entry(alias.to_owned()).or_default();
        models.extend(instance.model.clone());
    }
}

fn add_engine(
    catalog: &mut Catalog,
    previous: &Catalog,
    view: &NodeView,
    instance: &Instance,
    status: Option<&WorkerStatus>,
) {
    let Some(id) = worker_id(view, instance).filter(|_| view.state != NodeState::Unreachable)
    else {
        return;
    };
    let key = (id, view.record.incarnation);

    let engine = match status {
        Some(status) => CatalogEngine {
            epoch: status.epoch,
            // A request that hangs engines moves on at the stall, long before they are down.
            is_down: status.phase == WorkerPhase::Down || status.is_stalled,
            is_in_process: status.is_in_process,
        },
        // A missing status is no evidence of a crash.
        None => previous.engines.get(&key).copied().unwrap_or_default(),
    };
    catalog.engines.insert(key, engine);
}

fn add_worker(
    catalog: &mut Catalog,
    previous: &Catalog,
    view: &NodeView,
    instance: &Instance,
    status: WorkerStatus,
    cards: impl Fn(BlobDigest) -> CardState,
) {
    let routable = view.routable(instance);
    let is_reachable = matches!(view.state, NodeState::Alive | NodeState::Suspect);
    let mut is_paused = is_reachable && (status.phase.is_deliberate() || status.wakes_on_request);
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
            is_paused |= status.model_version != Some(ModelVersion::from_card(&known.card));
            Arc::new(known)
        }
        CardState::Unreadable => {
            let reason = "unreadable model card; run the same Starling release on every node";
            catalog.rejected.push((id, reason.to_owned()));
            return;
        }
    };

    let labels = view.record.labels.clone();
    let worker = CatalogWorker {
        id,
        incarnation: view.record.incarnation,
        limits: capabilities.limits.clone(),
        role: status.role,
        suspect: routable == Routability::LastResort || status.is_stalled,
        attributes: Arc::new(WorkerAttributes { labels, status }),
    };

    let card = &capabilities.card;
    // A worker that has just joined may not know of the update yet.
    let update = catalog.desired.weights.get(&card.id);
    let startup_weights = worker.status().startup_weights.as_deref();
    is_paused |= update
        .is_some_and(|update| update.applies_to(startup_weights) && !update.accepts(card.weights));

    if is_draining {
        insert_worker(&mut catalog.draining, card, instance, worker);
    } else if is_paused {
        if worker.status().is_finishing {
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

#[cfg(test)]
mod tests;
