//! Planner RPCs: metrics collection, worker commands and the status endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use starling_cluster::discovery::{InstanceKind, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_router::catalog::{Catalog, CatalogWorker};
use starling_router::stats::traffic::TrafficSnapshot;
use starling_sdk::Endpoint;

use super::PlannerShared;
use super::policy::{CounterSnapshot, WorkerObservation};
use crate::indexer::handle::WorkerStatus;
use crate::worker::admin_endpoints;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_CONCURRENT_RPCS: usize = 16;

/// Counters by router; `None` if the router did not respond.
pub(super) type TrafficByRouter = BTreeMap<NodeId, Option<TrafficSnapshot>>;

/// Registers the router traffic and planner status handlers.
pub(super) fn serve(shared: &Arc<PlannerShared>) {
    let mesh = shared.catalog_cache.mesh().clone();
    let planner = shared.clone();
    traffic_endpoint(&mesh).serve_unlisted(move |()| {
        let shard = planner.shard.clone();
        async move {
            let traffic = shard.traffic().await;
            traffic.ok_or_else(|| RpcError::unavailable("the router shard is starting"))
        }
    });
    let planner = shared.clone();
    let status_handler =
        move |_from: NodeId, _body: Bytes| -> BoxFuture<'static, Result<Bytes, RpcError>> {
            let response = rmp_serde::to_vec_named(&planner.model_statuses())
                .map_err(|error| RpcError::internal(error.to_string()));
            Box::pin(std::future::ready(response.map(Bytes::from)))
        };
    mesh.serve_op(endpoints::OP_PLAN, Arc::new(status_handler));
}

fn traffic_endpoint(mesh: &Mesh) -> Endpoint<(), TrafficSnapshot> {
    Endpoint::new(mesh, endpoints::router_traffic())
}

pub(super) async fn fetch_traffic(mesh: &Mesh, routers: &[NodeId]) -> TrafficByRouter {
    let fetch = |router: NodeId| async move {
        let client = traffic_endpoint(mesh).client().on_node(&router);
        let response = client.deadline(RPC_TIMEOUT).unary(&()).await;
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

/// Collects a model's counters, or returns `None` if the model is not in the catalog.
pub(super) fn build_snapshot(
    shared: &PlannerShared,
    catalog: &Catalog,
    model: &ModelId,
    traffic: &TrafficByRouter,
) -> Option<CounterSnapshot> {
    // The planner sizes the model as a whole, across versions.
    let (_, largest) = catalog
        .versions(model)
        .max_by_key(|(_, served)| served.workers.len())?;
    let mut workers: Vec<&CatalogWorker> = catalog
        .versions(model)
        .flat_map(|(_, served)| &served.workers)
        .collect();
    workers.sort_by_key(|worker| &worker.id);
    let routers = traffic.iter().map(|(router, counters)| {
        let counters = counters.as_ref().map(|counters| counters.for_model(model));
        (router.clone(), counters)
    });
    let incarnations = workers
        .iter()
        .map(|worker| (&worker.id, worker.incarnation));
    let statuses = shared.shard.index.worker_statuses(incarnations, &[]);
    let snapshot = shared.catalog_cache.mesh().snapshot();
    let worker = |(worker, status): (&CatalogWorker, _)| observe_worker(&snapshot, worker, status);
    let workers = workers.iter().copied().zip(statuses).map(worker).collect();
    Some(CounterSnapshot {
        routers: routers.collect(),
        workers,
        block_size: largest.card.block_size,
    })
}

fn observe_worker(
    snapshot: &Snapshot,
    worker: &CatalogWorker,
    status: Option<WorkerStatus>,
) -> WorkerObservation {
    let is_healthy = status.as_ref().is_some_and(|status| status.is_healthy);
    let report = status.and_then(|status| status.report);
    let report = report.as_ref().map(|(_, report)| report);
    let load = report.map(|report| report.load).unwrap_or_default();
    WorkerObservation {
        id: worker.id.clone(),
        incarnation: worker.incarnation,
        role: worker.role,
        healthy: is_healthy && report.is_some() && !worker.suspect,
        removable: has_dedicated_process(snapshot, &worker.id),
        rates: report.and_then(|report| report.rates),
        max_num_seqs: worker.limits.max_num_seqs,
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
        view.record.roles == ["worker"] && workers.count() == 1
    })
}

pub(super) async fn set_role(
    mesh: &Mesh,
    worker: &WorkerId,
    role: WorkerRole,
) -> Result<(), String> {
    admin_endpoints::send(admin_endpoints::set_role(mesh), worker, role, RPC_TIMEOUT)
        .await
        .map_err(|error| error.to_string())?;
    Ok(())
}

/// Drains a worker and returns its remaining request count.
pub(super) async fn drain(mesh: &Mesh, worker: &WorkerId) -> Result<u64, String> {
    admin_endpoints::send(admin_endpoints::drain(mesh), worker, (), RPC_TIMEOUT)
        .await
        .map_err(|error| error.to_string())
}

/// Returns whether a draining worker is idle or has left the cluster.
pub(super) async fn is_drained(mesh: &Mesh, worker: &WorkerId) -> bool {
    mesh.snapshot().node(&worker.node).is_none() || drain(mesh, worker).await == Ok(0)
}
