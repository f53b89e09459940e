//! Admin RPC handlers.
//!
//! Cluster-wide queries fan out to at most [`MAX_CONCURRENT_CALLS`] nodes at a time. Nodes that
//! fail or exceed [`CALL_TIMEOUT`] are listed alongside the partial result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use itertools::{Either, Itertools};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_actors::planner::launcher::command::LauncherCommand;
use starling_actors::planner::status::ModelScalingStatus;
use starling_actors::worker::admin_endpoints;
use starling_actors::worker::admin_endpoints::WorkerCommand;
use starling_actors::worker::kv_cache_stats::{CacheTierStats, estimate_duplicate_share};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::decision::DecisionRecord;
use starling_protocol::endpoints::{
    OP_CACHE_SAMPLE, OP_CACHES, OP_CLEAR_QUARANTINE, OP_EXPLAIN, OP_PLAN, OP_QUARANTINE,
    OP_RECENT_DECISIONS, OP_WORKER_STATS,
};
use starling_protocol::health::QuarantineEntry;

use super::op;
use super::responses::{
    ActorRow, ActorsResponse, CachesResponse, ExplainResponse, NodeFailure, NodeRow, PlansResponse,
    QuarantineResponse, RequestRow, RequestsResponse, WorkersResponse, actor_rows, node_rows,
    request_row, worker_rows,
};
use starling_managed_engine::group;

const MAX_CONCURRENT_CALLS: usize = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Registers the admin operations on the mesh, except for the debug commands. Those that need the
/// model catalog fail until [`super::serve_catalog_views`] is called.
pub fn serve(mesh: &Mesh) {
    register(mesh, op::NODES, async |mesh, _| encode(&list_nodes(&mesh)));
    for op in [op::INSTANCES, op::STATUS] {
        register(mesh, op, async |_, _| {
            let message = "the node is still starting; see its log, or query another node";
            Err(RpcError::new(RpcErrorKind::Unavailable, message))
        });
    }

    register(mesh, op::ACTORS_LOCAL, async |mesh, _| {
        encode(&local_actors(&mesh))
    });
    register(mesh, op::ACTORS, async |mesh, _| {
        encode(&collect_actors(&mesh).await)
    });
    register(mesh, op::KEYED_ACTORS, async |mesh, body| {
        let (kind, key): (String, Option<String>) = starling_codec::decode(&body)
            .map_err(|_| RpcError::invalid("the body must be a kind and an optional key"))?;
        let mesh = starling_sdk::Mesh::attach(&mesh);
        encode(&mesh.list_actors(&kind, key.as_deref()).await?)
    });
    register(mesh, op::CACHES, async |mesh, _| {
        encode(&collect_caches(&mesh).await)
    });
    register(mesh, op::PLAN, async |mesh, _| {
        encode(&collect_plans(&mesh).await)
    });

    register(mesh, op::WORKERS, async |mesh, _| {
        encode(&collect_workers(&mesh).await)
    });
    register(mesh, op::QUARANTINE, async |mesh, body| {
        encode(&collect_quarantine(&mesh, OP_QUARANTINE, body).await)
    });
    register(mesh, op::CLEAR_QUARANTINE, async |mesh, body| {
        encode(&collect_quarantine(&mesh, OP_CLEAR_QUARANTINE, body).await)
    });

    register(mesh, op::WHY, async |mesh, body| {
        encode(&explain_request(&mesh, body).await)
    });
    register(mesh, op::REQUESTS, async |mesh, body| {
        let count: u32 = starling_codec::decode(&body)
            .map_err(|_| RpcError::invalid("the body must be a number of requests"))?;
        encode(&recent_requests(&mesh, count).await?)
    });

    register(mesh, op::ROLE, async |mesh, body| {
        encode(&forward_to_worker(&mesh, admin_endpoints::set_role(&mesh), &body).await?)
    });
    register(mesh, op::DRAIN, async |mesh, body| {
        encode(&forward_to_worker(&mesh, admin_endpoints::drain(&mesh), &body).await?)
    });
    register(mesh, op::UNDRAIN, async |mesh, body| {
        forward_to_worker(&mesh, admin_endpoints::undrain(&mesh), &body).await?;
        encode(&())
    });
    register(mesh, op::FAULT, async |mesh, body| {
        encode(&forward_to_worker(&mesh, admin_endpoints::inject_fault(&mesh), &body).await?)
    });

    register(mesh, op::LAUNCHER, async |mesh, body| {
        let command: LauncherCommand = starling_codec::decode(&body)
            .map_err(|_| RpcError::invalid("the body must be a launcher command"))?;
        encode(&command.execute(&starling_sdk::Mesh::attach(&mesh)).await?)
    });

    register(mesh, op::KEYS, async |mesh, body| {
        encode(&super::key_rotation::handle(&mesh, &body).await?)
    });
}

/// Registers the operations behind `starling debug`, which refuse requests unless `enabled`.
pub(crate) fn serve_debug_commands(mesh: &Mesh, enabled: bool) {
    if enabled {
        tracing::warn!("--enable-debug-commands is set: any cluster member can crash this node");
    }
    register(mesh, op::PANIC, move |mesh, body| async move {
        if !enabled {
            return Err(RpcError::invalid(format!(
                "debug commands are disabled; start node {} with --enable-debug-commands",
                mesh.node()
            )));
        }
        let path: String = starling_codec::decode(&body)
            .map_err(|_| RpcError::invalid("the body must be the path of an actor"))?;
        tracing::warn!(%path, "injecting actor panic on admin request");
        encode(&mesh.actor_registry().inject_panic(&path).await)
    });
}

pub(super) fn register<F: Future<Output = Result<Bytes, RpcError>> + Send + 'static>(
    mesh: &Mesh,
    op: &'static str,
    handler: impl Fn(Mesh, Bytes) -> F + Send + Sync + 'static,
) {
    let handler_mesh = mesh.clone();
    let handler = move |_from: NodeId, body: Bytes| handler(handler_mesh.clone(), body).boxed();
    mesh.serve_op(op, Arc::new(handler));
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RpcError> {
    rmp_serde::to_vec_named(value)
        .map(Bytes::from)
        .map_err(|error| RpcError::internal(error.to_string()))
}

pub(super) fn list_nodes(mesh: &Mesh) -> Vec<NodeRow> {
    node_rows(&mesh.snapshot(), mesh.node(), mesh.conflicting_address())
}

fn local_actors(mesh: &Mesh) -> Vec<ActorRow> {
    actor_rows(mesh.node(), &mesh.actor_registry().snapshot())
}

/// Lists the actors of all nodes, sorted by node and path.
pub(super) async fn collect_actors(mesh: &Mesh) -> ActorsResponse {
    let snapshot = mesh.snapshot();
    let members = snapshot.nodes.iter().map(|view| view.record.node.clone());
    let peers = members.filter(|node| node != mesh.node()).collect();
    let (rows, missing) = fan_out::<ActorRow>(mesh, peers, op::ACTORS_LOCAL, Bytes::new()).await;
    let mut actors = local_actors(mesh);
    actors.extend(rows.into_iter().map(|(_, row)| row));
    actors.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
    ActorsResponse { actors, missing }
}

/// Collects KV cache statistics from all workers. The sort is stable, so each worker's rows stay in
/// cache tier order.
pub(super) async fn collect_caches(mesh: &Mesh) -> CachesResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Worker);
    let ((rows, missing), (samples, _)) = tokio::join!(
        biased;
        fan_out(mesh, nodes.clone(), OP_CACHES, Bytes::new()),
        fan_out(mesh, nodes, OP_CACHE_SAMPLE, Bytes::new()),
    );

    let mut caches: Vec<CacheTierStats> = rows.into_iter().map(|(_, row)| row).collect();
    caches.sort_by(|a, b| a.worker.cmp(&b.worker));
    CachesResponse {
        caches,
        missing,
        duplicate_share: estimate_duplicate_share(samples.into_iter().map(|(_, hash)| hash)),
    }
}

pub(super) async fn collect_plans(mesh: &Mesh) -> PlansResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, missing) = fan_out(mesh, nodes, OP_PLAN, Bytes::new()).await;
    let mut plans: Vec<ModelScalingStatus> = rows.into_iter().map(|(_, row)| row).collect();
    plans.sort_by(|a, b| (&a.model, &a.leader).cmp(&(&b.model, &b.leader)));
    PlansResponse { plans, missing }
}

pub(super) async fn collect_workers(mesh: &Mesh) -> WorkersResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, missing) = fan_out(mesh, nodes, OP_WORKER_STATS, Bytes::new()).await;
    let workers = worker_rows(
        &mesh.snapshot(),
        rows.into_iter().map(|(_, row)| row).collect(),
    );
    WorkersResponse { workers, missing }
}

pub(super) async fn collect_quarantine(mesh: &Mesh, op: &str, body: Bytes) -> QuarantineResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, missing) = fan_out(mesh, nodes, op, body).await;
    let (requests, tenants) = rows.into_iter().partition_map(|(_, row)| match row {
        QuarantineEntry::Request(request) => Either::Left(request),
        QuarantineEntry::Tenant(tenant) => Either::Right(tenant),
    });
    QuarantineResponse {
        requests,
        tenants,
        missing,
    }
}

/// Queries every router for the routing decisions it recorded for the request with this ID.
pub(super) async fn explain_request(mesh: &Mesh, request: Bytes) -> ExplainResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, missing) = fan_out(mesh, nodes, OP_EXPLAIN, request).await;
    let with_name = |(router, record): (NodeId, DecisionRecord)| (router.to_string(), record);
    let decisions = rows.into_iter().map(with_name).collect();
    ExplainResponse { decisions, missing }
}

/// Merges the latest `count` decisions across routers, newest first.
pub(super) async fn recent_requests(mesh: &Mesh, count: u32) -> Result<RequestsResponse, RpcError> {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, missing) =
        fan_out::<RecentDecision>(mesh, nodes, OP_RECENT_DECISIONS, encode(&count)?).await;
    let mut requests: Vec<RequestRow> = rows
        .into_iter()
        .map(|(router, (model, age, record))| request_row(&router, &model, age, &record))
        .collect();
    requests.sort_by(|a, b| a.ago_ms.total_cmp(&b.ago_ms));
    requests.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    Ok(RequestsResponse { requests, missing })
}

/// Model, age and record of a routing decision.
type RecentDecision = (ModelId, Duration, DecisionRecord);

pub(super) fn nodes_hosting(mesh: &Mesh, kind: InstanceKind) -> BTreeSet<NodeId> {
    mesh.snapshot()
        .instances(kind)
        .map(|(view, _)| view.record.node.clone())
        .collect()
}

/// Calls `op`, which returns a list of rows, on all `nodes`. Returns every row with its node, and
/// the failures, each sorted by node.
pub(super) async fn fan_out<T: DeserializeOwned>(
    mesh: &Mesh,
    nodes: BTreeSet<NodeId>,
    op: &str,
    body: Bytes,
) -> (Vec<(NodeId, T)>, Vec<NodeFailure>) {
    let call_node = |node: NodeId| async {
        let response = mesh.call(&node, op, body.clone(), CALL_TIMEOUT).await;
        (node, response)
    };
    let responses: BTreeMap<_, _> = futures::stream::iter(nodes.into_iter().map(call_node))
        .buffer_unordered(MAX_CONCURRENT_CALLS)
        .collect()
        .await;

    let decode = |bytes: Bytes| {
        starling_codec::decode::<Vec<T>>(&bytes)
            .map_err(|error| RpcError::internal(error.to_string()))
    };

    let mut rows = Vec::new();
    let mut missing = Vec::new();
    for (node, response) in responses {
        match response.and_then(decode) {
            Ok(node_rows) => rows.extend(node_rows.into_iter().map(|row| (node.clone(), row))),
            Err(error) => missing.push(NodeFailure {
                node: node.to_string(),
                reason: error.to_string(),
            }),
        }
    }

    (rows, missing)
}

/// Decodes `body` as `("NODE/INDEX", argument)` and sends `command` with that argument to worker
/// `INDEX` on node `NODE`, or on the leader of that node's engine group.
async fn forward_to_worker<T, A>(
    mesh: &Mesh,
    command: WorkerCommand<T, A>,
    body: &[u8],
) -> Result<A, RpcError>
where
    T: Serialize + DeserializeOwned,
    A: DeserializeOwned + Send + 'static,
{
    let (worker, argument): (String, T) =
        starling_codec::decode(body).map_err(|error| RpcError::invalid(error.to_string()))?;
    if let Some((node, index)) = worker.rsplit_once('/')
        && let (Ok(node), Ok(index)) = (NodeId::new(node), index.parse())
    {
        let snapshot = mesh.snapshot();
        let has_workers = snapshot
            .instances(InstanceKind::Worker)
            .any(|(view, _)| view.record.node == node);
        let leader = group::leader_of(&snapshot, &node).filter(|_| !has_workers);
        let node = leader.unwrap_or(node);
        if let Some(view) = snapshot.node(&node)
            && view.record.instances.is_empty()
            && let Some(reason) = group::unready_reason(&view.record)
        {
            return Err(RpcError::invalid(format!(
                "{node} has no worker ({reason})"
            )));
        }

        let worker = WorkerId { node, index };
        return admin_endpoints::send(command, &worker, argument, CALL_TIMEOUT).await;
    }
    let reason = format!("invalid worker `{worker}`: expected NODE/INDEX, for example host-a/0");
    Err(RpcError::invalid(reason))
}
