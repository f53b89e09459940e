//! The planner's inbox, and the messages with which it collects metrics and controls workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, RemoteMessage, Reply};
use starling_cluster::discovery::{InstanceKind, Lifecycle, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::status::NodeStatus;
use starling_protocol::status::WorkerStatus;

use super::PlannerShared;
use super::policy::{CounterSnapshot, DrainState, DrainingWorker, WorkerObservation};
use super::status::ModelScalingStatus;
use crate::catalog::builder::worker_id;
use crate::catalog::snapshot::{Catalog, CatalogWorker};
use crate::indexer::handle::IndexedWorker;
use crate::router::shard::ShardQuery;
use crate::router::stats::traffic::TrafficSnapshot;
use crate::worker::messages::WorkersMessage;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_CONCURRENT_RPCS: usize = 16;

/// Counters by router; `None` if the router did not respond.
pub(super) type TrafficByRouter = BTreeMap<NodeId, Option<TrafficSnapshot>>;

/// A message for the planner of a router node.
#[derive(Debug, Serialize, Deserialize)]
pub enum PlannerMessage {
    /// Returns the latest scaling plan of each model for which the node is the lead planner.
    Statuses(Reply<Vec<ModelScalingStatus>>),
    /// Reports that requests are waiting for a model that is scaled to zero.
    Activate(ModelId, Reply<()>),
}

impl RemoteMessage for PlannerMessage {
    const ACTOR: &'static str = "planner";
}

/// Replies from the shared state, because the actor's mailbox does not move during an evaluation.
pub(crate) struct PlannerInbox(pub(crate) Arc<PlannerShared>);

impl Inbox for PlannerInbox {
    type Message = PlannerMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: PlannerMessage,
    ) -> Result<EncodedReply, RpcError> {
        match message {
            PlannerMessage::Statuses(reply) => reply.with(&self.0.model_statuses()),
            PlannerMessage::Activate(model, reply) => {
                self.0.record_held_request(model);
                reply.with(&())
            }
        }
    }
}

pub(super) async fn fetch_traffic(mesh: &Mesh, routers: &[NodeId]) -> TrafficByRouter {
    let fetch = |router: NodeId| async move {
        let response = mesh.call(&router, ShardQuery::Traffic, RPC_TIMEOUT).await;
        let response = response.inspect_err(
            |error| tracing::debug!(%router, %error, "failed to fetch router traffic counters"),
        );
        (router, response.ok())
    };
    futures::stream::iter(routers.iter().cloned().map(fetch))
        .buffer_unordered(MAX_CONCURRENT_RPCS)
        .collect()
        .await
}

/// Collects a model's counters and the state of its workers.
pub(super) async fn build_snapshot(
    shared: &PlannerShared,
    catalog: &Catalog,
    model: &ModelId,
    traffic: &TrafficByRouter,
) -> CounterSnapshot {
    let draining = observe_draining(shared.catalog_cache.mesh(), model).await;

    // The planner sizes the model as a whole, across versions.
    let largest = catalog
        .versions(model)
        .max_by_key(|(_, served)| served.workers.len());
    let mut workers: Vec<&CatalogWorker> = catalog
        .versions(model)
        .flat_map(|(_, served)| &served.workers)
        .collect();
    // The catalog may be older than the list of draining workers.
    workers.retain(|worker| draining.iter().all(|other| other.id != worker.id));
    workers.sort_by_key(|worker| &worker.id);

    let routers = traffic.iter().map(|(router, counters)| {
        let counters = counters.as_ref().map(|counters| counters.for_model(model));
        (router.clone(), counters)
    });

    let incarnations = workers
        .iter()
        .map(|worker| (&worker.id, worker.incarnation));
    let statuses = shared.shard.index.worker_statuses(incarnations);
    let snapshot = shared.catalog_cache.mesh().snapshot();
    let worker = |(worker, status): (&CatalogWorker, _)| {
        let removable =
            has_dedicated_process(&snapshot, &worker.id) && shared.can_remove(model, &worker.id);
        observe_worker(worker, status, removable)
    };
    let workers = workers.iter().copied().zip(statuses).map(worker).collect();

    // Beside a replica that is awake, a sleeping one is spare capacity and no reason to wait.
    // Neither is a worker that cannot get the current weights.
    let paused = catalog
        .paused_versions(model)
        .flat_map(|(_, version)| &version.workers)
        .filter(|worker| worker.status().reconcile_error.is_none())
        .filter(|worker| !(catalog.serves(model) && worker.status().wakes_on_request));
    CounterSnapshot {
        routers: routers.collect(),
        workers,
        draining,
        paused: paused.map(|worker| worker.id.clone()).collect(),
        has_held_requests: shared.take_held_requests(model),
        block_size: largest.map_or(1, |(_, served)| served.card.block_size),
    }
}

/// Lists the workers that service discovery shows as draining, with their models. Never reports
/// [`DrainState::Complete`], because only the worker knows its number of requests.
pub(super) fn draining_workers(snapshot: &Snapshot) -> Vec<(ModelId, DrainingWorker)> {
    let draining = snapshot
        .instances(InstanceKind::Worker)
        .filter(|(_, instance)| instance.lifecycle >= Lifecycle::Draining)
        .filter_map(|(view, instance)| {
            let id = worker_id(view, instance)?;
            let status = WorkerStatus::decode(&instance.status);
            let state = if status.is_ok_and(|status| status.is_scaling_down) {
                DrainState::InProgress
            } else {
                DrainState::External
            };
            Some((instance.model.clone()?, DrainingWorker { id, state }))
        });
    draining.collect()
}

/// Returns a model's draining workers, asking those selected for scale-down whether they are idle.
async fn observe_draining(mesh: &Mesh, model: &ModelId) -> Vec<DrainingWorker> {
    let mut workers = draining_workers(&mesh.snapshot());
    workers.retain(|(served, _)| served == model);
    let poll = |(_, mut worker): (ModelId, DrainingWorker)| async move {
        if worker.state == DrainState::InProgress && drain(mesh, &worker.id).await == Ok(0) {
            worker.state = DrainState::Complete;
        }
        worker
    };
    futures::stream::iter(workers.into_iter().map(poll))
        .buffered(MAX_CONCURRENT_RPCS)
        .collect()
        .await
}

fn observe_worker(
    worker: &CatalogWorker,
    status: Option<IndexedWorker>,
    removable: bool,
) -> WorkerObservation {
    let is_healthy = status.as_ref().is_some_and(|status| status.is_healthy);
    let report = status.and_then(|status| status.report);
    let report = report.as_ref().map(|(_, report)| report);
    let load = report.map(|report| report.load).unwrap_or_default();
    // A server reports a learned batch size only while it is full, and otherwise an upper bound.
    let advertised = worker.limits.max_num_seqs;
    let reported = load.capacity.and_then(|capacity| capacity.max_num_seqs);
    let max_num_seqs = reported.map_or(advertised, |size| size.min(advertised.max(load.running)));

    WorkerObservation {
        id: worker.id.clone(),
        incarnation: worker.incarnation,
        role: worker.role,
        single_phase: worker.status().is_single_phase,
        healthy: is_healthy && report.is_some() && !worker.suspect,
        removable,
        rates: report.and_then(|report| report.rates),
        max_num_seqs,
        max_num_batched_tokens: worker.limits.max_num_batched_tokens,
        blocks: worker.limits.kv_blocks,
        blocks_pinned: load.blocks_pinned,
        running: load.running,
        waiting: load.waiting,
        queued_tokens: load.prefill_tokens,
        prefilled: load.tokens_prefilled,
        generated: load.tokens_generated,
    }
}

/// Returns whether the worker's node runs nothing else, such as another worker, a router or a
/// gateway.
fn has_dedicated_process(snapshot: &Snapshot, worker: &WorkerId) -> bool {
    snapshot.node(&worker.node).is_some_and(|view| {
        let instances = view.record.instances.iter();
        let workers = instances.filter(|instance| instance.kind == InstanceKind::Worker);
        let group = NodeStatus::decode(&view.record.status)
            .unwrap_or_default()
            .engine_group;
        view.record.roles == ["worker"]
            && workers.count() == 1
            && group.is_none_or(|group| !group.has_local_ranks)
    })
}

/// Changes a worker's role and returns the previous one.
pub(super) async fn set_role(
    mesh: &Mesh,
    worker: &WorkerId,
    role: WorkerRole,
) -> Result<WorkerRole, RpcError> {
    let message = |reply| WorkersMessage::SetRole(worker.index, role, reply);
    mesh.call(&worker.node, message, RPC_TIMEOUT).await
}

/// Drains a worker for removal and returns its remaining request count. Idempotent.
pub(super) async fn drain(mesh: &Mesh, worker: &WorkerId) -> Result<u64, RpcError> {
    let message = |reply| WorkersMessage::DrainForRemoval(worker.index, reply);
    mesh.call(&worker.node, message, RPC_TIMEOUT).await
}
