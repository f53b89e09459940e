//! Admin RPC handlers.
//!
//! Cluster-wide queries fan out to at most [`MAX_CONCURRENT_CALLS`] nodes at a time. Nodes that
//! fail or exceed [`CALL_TIMEOUT`] are listed alongside the partial result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_actors::client::ClusterClient;
use starling_actors::kv_cache_stats::CacheTierStats;
use starling_actors::planner::status::ModelScalingStatus;
use starling_actors::worker::admin_endpoints;
use starling_actors::worker::admin_endpoints::WorkerCommand;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_engine::simulated::faults::InjectedFault as EngineFault;
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::decision::DecisionRecord;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints::{OP_CACHES, OP_EXPLAIN, OP_PLAN, OP_RECENT_DECISIONS};

use super::op;
use super::responses::{
    ActorRow, ActorsResponse, CachesResponse, ExplainResponse, NodeFailure, PlansResponse,
    RequestRow, RequestsResponse, actor_rows, instance_rows, node_rows, request_row,
};

const MAX_CONCURRENT_CALLS: usize = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

type ResponseFuture = BoxFuture<'static, Result<Bytes, RpcError>>;

/// Registers all admin operations on the mesh.
pub fn serve(mesh: &Mesh, client: ClusterClient) {
    register(mesh, op::NODES, |mesh, _| {
        Box::pin(async move {
            encode(&node_rows(
                &mesh.snapshot(),
                mesh.node(),
                mesh.conflicting_address(),
            ))
        })
    });
    register(mesh, op::INSTANCES, move |mesh, _| {
        Box::pin(std::future::ready(encode(&instance_rows(
            &mesh.snapshot(),
            &client.catalog(),
        ))))
    });
    register(mesh, op::ACTORS_LOCAL, |mesh, _| {
        Box::pin(async move { encode(&local_actors(&mesh)) })
    });
    register(mesh, op::ACTORS, |mesh, _| {
        Box::pin(async move { encode(&collect_actors(&mesh).await) })
    });
    register(mesh, op::CACHES, |mesh, _| {
        Box::pin(async move { encode(&collect_caches(&mesh).await) })
    });
    register(mesh, op::PLAN, |mesh, _| {
        Box::pin(async move { encode(&collect_plans(&mesh).await) })
    });
    register(mesh, op::WHY, |mesh, body| {
        Box::pin(async move { encode(&explain_request(&mesh, body).await) })
    });
    register(mesh, op::REQUESTS, |mesh, body| {
        Box::pin(async move {
            let count: u32 = rmp_serde::from_slice(&body)
                .map_err(|_| RpcError::invalid("the body must be a number of requests"))?;
            encode(&recent_requests(&mesh, count).await?)
        })
    });
    register(mesh, op::ROLE, |mesh, body| {
        Box::pin(async move { set_role(&mesh, &body).await })
    });
    register(mesh, op::DRAIN, |mesh, body| {
        Box::pin(async move { drain_worker(&mesh, &body).await })
    });
    register(mesh, op::FAULT, |mesh, body| {
        Box::pin(async move { set_fault(&mesh, &body).await })
    });
    register(mesh, op::KEYS, |mesh, body| {
        Box::pin(async move { super::key_rotation::handle(&mesh, &body).await })
    });
    register(mesh, op::PANIC, |mesh, body| {
        Box::pin(async move {
            let path: String = rmp_serde::from_slice(&body)
                .map_err(|_| RpcError::invalid("the body must be the path of an actor"))?;
            tracing::warn!(%path, "injecting actor panic on admin request");
            encode(&mesh.actor_registry().inject_panic(&path).await)
        })
    });
}

fn register(
    mesh: &Mesh,
    op: &'static str,
    handler: impl Fn(Mesh, Bytes) -> ResponseFuture + Send + Sync + 'static,
) {
    let handler_mesh = mesh.clone();
    mesh.serve_op(
        op,
        Arc::new(move |_from: NodeId, body: Bytes| handler(handler_mesh.clone(), body)),
    );
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RpcError> {
    let bytes = rmp_serde::to_vec_named(value);
    bytes
        .map(Bytes::from)
        .map_err(|error| RpcError::internal(error.to_string()))
}

fn local_actors(mesh: &Mesh) -> Vec<ActorRow> {
    actor_rows(mesh.node(), &mesh.actor_registry().snapshot())
}

/// Lists the actors of all nodes, sorted by node and path.
pub(super) async fn collect_actors(mesh: &Mesh) -> ActorsResponse {
    let members = mesh
        .snapshot()
        .nodes
        .iter()
        .map(|view| view.record.node.clone())
        .collect::<BTreeSet<NodeId>>();
    let peers = members
        .into_iter()
        .filter(|node| node != mesh.node())
        .collect();
    let (responses, missing) =
        fan_out::<Vec<ActorRow>>(mesh, peers, op::ACTORS_LOCAL, Bytes::new()).await;
    let mut actors = local_actors(mesh);
    actors.extend(responses.into_iter().flat_map(|(_, rows)| rows));
    actors.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
    ActorsResponse { actors, missing }
}

/// Collects KV cache statistics. The stable sort preserves each worker's tier order.
pub(super) async fn collect_caches(mesh: &Mesh) -> CachesResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Worker);
    let (responses, missing) =
        fan_out::<Vec<CacheTierStats>>(mesh, nodes, OP_CACHES, Bytes::new()).await;
    let mut caches: Vec<CacheTierStats> =
        responses.into_iter().flat_map(|(_, rows)| rows).collect();
    caches.sort_by(|a, b| a.worker.cmp(&b.worker));
    CachesResponse { caches, missing }
}

pub(super) async fn collect_plans(mesh: &Mesh) -> PlansResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (responses, missing) =
        fan_out::<Vec<ModelScalingStatus>>(mesh, nodes, OP_PLAN, Bytes::new()).await;
    let mut plans: Vec<ModelScalingStatus> =
        responses.into_iter().flat_map(|(_, rows)| rows).collect();
    plans.sort_by(|a, b| (&a.model, &a.leader).cmp(&(&b.model, &b.leader)));
    PlansResponse { plans, missing }
}

/// Collects a request's decision records from all routers.
pub(super) async fn explain_request(mesh: &Mesh, request: Bytes) -> ExplainResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (responses, missing) =
        fan_out::<Vec<DecisionRecord>>(mesh, nodes, OP_EXPLAIN, request).await;
    let with_router = |(router, records): (NodeId, Vec<DecisionRecord>)| {
        records
            .into_iter()
            .map(|record| (router.to_string(), record))
            .collect::<Vec<_>>()
    };
    ExplainResponse {
        decisions: responses.into_iter().flat_map(with_router).collect(),
        missing,
    }
}

/// Merges the latest `count` decisions across routers, newest first.
pub(super) async fn recent_requests(mesh: &Mesh, count: u32) -> Result<RequestsResponse, RpcError> {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (responses, missing) =
        fan_out::<Vec<RecentDecision>>(mesh, nodes, OP_RECENT_DECISIONS, encode(&count)?).await;
    let with_router = |(router, recent): (NodeId, Vec<RecentDecision>)| {
        recent
            .into_iter()
            .map(|(model, age, record)| request_row(&router, &model, age, &record))
            .collect::<Vec<_>>()
    };
    let mut requests: Vec<RequestRow> = responses.into_iter().flat_map(with_router).collect();
    requests.sort_by(|a, b| a.ago_ms.total_cmp(&b.ago_ms));
    requests.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    Ok(RequestsResponse { requests, missing })
}

/// Model, age and record of a routing decision.
type RecentDecision = (ModelId, Duration, DecisionRecord);

fn nodes_hosting(mesh: &Mesh, kind: InstanceKind) -> BTreeSet<NodeId> {
    mesh.snapshot()
        .instances(kind)
        .map(|(view, _)| view.record.node.clone())
        .collect()
}

/// Calls `op` on all `nodes`. Returns the responses and the failures, each sorted by node.
async fn fan_out<T: DeserializeOwned>(
    mesh: &Mesh,
    nodes: BTreeSet<NodeId>,
    op: &str,
    body: Bytes,
) -> (Vec<(NodeId, T)>, Vec<NodeFailure>) {
    let call_node = |node: NodeId| {
        let mesh = mesh.clone();
        let op = op.to_owned();
        let body = body.clone();
        async move {
            let response = mesh
                .call(&node, &op, body, CALL_TIMEOUT)
                .await
                .and_then(|bytes| {
                    rmp_serde::from_slice(&bytes)
                        .map_err(|error| RpcError::internal(error.to_string()))
                });
            match response {
                Ok(value) => Ok((node, value)),
                Err(error) => Err(NodeFailure {
                    node: node.to_string(),
                    reason: error.to_string(),
                }),
            }
        }
    };
    let responses: Vec<_> = futures::stream::iter(nodes.into_iter().map(call_node))
        .buffer_unordered(MAX_CONCURRENT_CALLS)
        .collect()
        .await;
    let mut successes = Vec::new();
    let mut missing = Vec::new();
    for response in responses {
        match response {
            Ok(success) => successes.push(success),
            Err(failure) => missing.push(failure),
        }
    }
    successes.sort_by(|(a, _), (b, _)| a.cmp(b));
    missing.sort_by(|a, b| a.node.cmp(&b.node));
    (successes, missing)
}

async fn set_role(mesh: &Mesh, body: &[u8]) -> Result<Bytes, RpcError> {
    let previous: WorkerRole = forward_to_worker(admin_endpoints::set_role(mesh), body).await?;
    encode(&previous)
}

async fn drain_worker(mesh: &Mesh, body: &[u8]) -> Result<Bytes, RpcError> {
    let in_flight: u64 = forward_to_worker(admin_endpoints::drain(mesh), body).await?;
    encode(&in_flight)
}

async fn set_fault(mesh: &Mesh, body: &[u8]) -> Result<Bytes, RpcError> {
    let previous: EngineFault =
        forward_to_worker(admin_endpoints::inject_fault(mesh), body).await?;
    encode(&previous)
}

/// Forwards `("NODE/INDEX", argument)` to the worker's node as `(index, argument)`.
async fn forward_to_worker<T, A>(command: WorkerCommand<T, A>, body: &[u8]) -> Result<A, RpcError>
where
    T: Serialize + DeserializeOwned,
    A: DeserializeOwned + Send + 'static,
{
    let invalid = |reason: String| RpcError::invalid(reason);
    let (worker, argument): (String, T) =
        rmp_serde::from_slice(body).map_err(|error| invalid(error.to_string()))?;
    let parts = worker
        .rsplit_once('/')
        .and_then(|(node, index)| Some((NodeId::new(node).ok()?, index.parse().ok()?)));
    let invalid_worker = || {
        invalid(format!(
            "invalid worker `{worker}`: expected NODE/INDEX, for example host-a/0"
        ))
    };
    let (node, index): (NodeId, u16) = parts.ok_or_else(invalid_worker)?;
    admin_endpoints::send(command, &WorkerId { node, index }, argument, CALL_TIMEOUT).await
}
