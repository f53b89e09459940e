//! Cluster-wide queries, for the CLI and the dashboard.
//!
//! A query fans out to at most [`MAX_CONCURRENT_CALLS`] nodes at a time. Nodes that fail or exceed
//! [`CALL_TIMEOUT`] are listed alongside the partial result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use itertools::{Either, Itertools};
use serde::de::DeserializeOwned;
use starling_actors::planner::PlannerMessage;
use starling_actors::router::shard::ShardQuery;
use starling_actors::worker::kv_cache_stats::estimate_duplicate_share;
use starling_actors::worker::messages::WorkersMessage;
use starling_cluster::control::{RemoteMessage, Reply};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_ids::NodeId;
use starling_protocol::health::QuarantineEntry;

use super::message::AdminMessage;
use super::responses::{
    ActorRow, ActorsResponse, CachesResponse, NodeFailure, NodeRow, PlansResponse,
    QuarantineResponse, WorkersResponse, actor_rows, node_rows, worker_rows,
};

const MAX_CONCURRENT_CALLS: usize = 16;
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn list_nodes(mesh: &Mesh) -> Vec<NodeRow> {
    node_rows(&mesh.snapshot(), mesh.node(), mesh.conflicting_address())
}

pub(super) fn local_actors(mesh: &Mesh) -> Vec<ActorRow> {
    actor_rows(mesh.node(), &mesh.actor_registry().snapshot())
}

/// Lists the actors of all nodes, sorted by node and path.
pub(super) async fn collect_actors(mesh: &Mesh) -> ActorsResponse {
    let snapshot = mesh.snapshot();
    let members = snapshot.nodes.iter().map(|view| view.record.node.clone());
    let peers = members.filter(|node| node != mesh.node()).collect();
    let (replies, missing) = fan_out(mesh, peers, AdminMessage::LocalActors).await;
    let mut actors = local_actors(mesh);
    actors.extend(concat(replies));
    actors.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
    ActorsResponse { actors, missing }
}

/// Collects KV cache statistics from all workers. The sort is stable, so each worker's rows stay in
/// cache tier order.
pub(super) async fn collect_caches(mesh: &Mesh) -> CachesResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Worker);
    let ((replies, missing), (samples, _)) = tokio::join!(
        biased;
        fan_out(mesh, nodes.clone(), WorkersMessage::CacheStats),
        fan_out(mesh, nodes, WorkersMessage::CacheSample),
    );

    let mut caches = concat(replies);
    caches.sort_by(|a, b| a.worker.cmp(&b.worker));
    CachesResponse {
        caches,
        missing,
        duplicate_share: estimate_duplicate_share(concat(samples).into_iter()),
    }
}

pub(super) async fn collect_plans(mesh: &Mesh) -> PlansResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (replies, missing) = fan_out(mesh, nodes, PlannerMessage::Statuses).await;
    let mut plans = concat(replies);
    plans.sort_by(|a, b| (&a.model, &a.leader).cmp(&(&b.model, &b.leader)));
    PlansResponse { plans, missing }
}

pub(super) async fn collect_workers(mesh: &Mesh) -> WorkersResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (replies, missing) = fan_out(mesh, nodes, ShardQuery::WorkerStats).await;
    let workers = worker_rows(&mesh.snapshot(), concat(replies));
    WorkersResponse { workers, missing }
}

/// Merges the entries that the routers return for `query`.
pub(super) async fn collect_quarantine(
    mesh: &Mesh,
    query: impl FnOnce(Reply<Vec<QuarantineEntry>>) -> ShardQuery + Copy,
) -> QuarantineResponse {
    let nodes = nodes_hosting(mesh, InstanceKind::Router);
    let (replies, missing) = fan_out(mesh, nodes, query).await;
    let entries = concat(replies).into_iter();
    let (requests, tenants) = entries.partition_map(|entry| match entry {
        QuarantineEntry::Request(request) => Either::Left(request),
        QuarantineEntry::Tenant(tenant) => Either::Right(tenant),
    });
    QuarantineResponse {
        requests,
        tenants,
        missing,
    }
}

pub(super) fn nodes_hosting(mesh: &Mesh, kind: InstanceKind) -> BTreeSet<NodeId> {
    mesh.snapshot()
        .instances(kind)
        .map(|(view, _)| view.record.node.clone())
        .collect()
}

/// Sends a message to all `nodes`. Returns the replies and the failures, each sorted by node.
pub(super) async fn fan_out<M: RemoteMessage, T: DeserializeOwned>(
    mesh: &Mesh,
    nodes: BTreeSet<NodeId>,
    message: impl FnOnce(Reply<T>) -> M + Copy,
) -> (Vec<(NodeId, T)>, Vec<NodeFailure>) {
    fan_out_within(mesh, nodes, message, CALL_TIMEOUT).await
}

/// Like [`fan_out`], with another `timeout` for each node.
pub(super) async fn fan_out_within<M: RemoteMessage, T: DeserializeOwned>(
    mesh: &Mesh,
    nodes: BTreeSet<NodeId>,
    message: impl FnOnce(Reply<T>) -> M + Copy,
    timeout: Duration,
) -> (Vec<(NodeId, T)>, Vec<NodeFailure>) {
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(async move {
            let result = mesh.call(&node, message, timeout).await;
            (node, result)
        });
    }
    let results: BTreeMap<_, _> = futures::stream::iter(calls)
        .buffer_unordered(MAX_CONCURRENT_CALLS)
        .collect()
        .await;

    let mut replies = Vec::new();
    let mut missing = Vec::new();
    for (node, result) in results {
        match result {
            Ok(reply) => replies.push((node, reply)),
            Err(error) => missing.push(NodeFailure {
                node: node.to_string(),
                reason: error.to_string(),
            }),
        }
    }
    (replies, missing)
}

fn concat<T>(replies: Vec<(NodeId, Vec<T>)>) -> Vec<T> {
    replies.into_iter().flat_map(|(_, rows)| rows).collect()
}
