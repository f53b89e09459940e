//! Gathers the inputs of a status from the routers, the gateways and the workers that no router lists.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;
use starling_actors::client::ClusterClient;
use starling_actors::router::shard::ShardQuery;
use starling_cluster::discovery::{InstanceKind, Routability};
use starling_cluster::mesh::{Extension, Mesh};
use starling_ids::{Incarnation, NodeId};
use tokio::time::Instant;

use super::losses::collect_losses;
use super::message::AdminMessage;
use super::queries::{collect_quarantine, collect_workers, fan_out, nodes_hosting};
use super::status::{ClusterStatus, StatusInputs};
use super::traffic::collect_worker_queues;

/// How long a restarted node without seeds may have to wait for its peers to find it.
const REJOIN_TIME: Duration = Duration::from_secs(15);

/// When the node began to serve the admin API.
pub(super) struct StartTime(Instant);

impl Default for StartTime {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Extension for StartTime {}

/// Queries all nodes concurrently, so that a frozen one costs a single timeout.
pub(super) async fn collect_status(mesh: &Mesh, client: &ClusterClient) -> ClusterStatus {
    let gateways = nodes_hosting(mesh, InstanceKind::Gateway);
    let (workers, quarantine, losses, router_queue, worker_queues, gateway_queues) = tokio::join!(
        Box::pin(collect_workers(mesh)),
        Box::pin(collect_quarantine(mesh, ShardQuery::Quarantine)),
        Box::pin(collect_losses(mesh)),
        Box::pin(collect_router_queue(mesh)),
        Box::pin(collect_worker_queues(
            mesh,
            nodes_with_unroutable_workers(mesh)
        )),
        Box::pin(fan_out(mesh, gateways, AdminMessage::LocalQueue)),
    );
    let (gateway_queues, missing_gateways) = gateway_queues;

    let is_recent = mesh.extension::<StartTime>().0.elapsed() < REJOIN_TIME;
    let inputs = StatusInputs {
        observer: mesh.node(),
        has_just_restarted: is_recent && mesh.incarnation() > Incarnation(1),
        snapshot: &mesh.snapshot(),
        catalog: &client.catalog(),
        workers: &workers.workers,
        losses: &losses,
        missing_routers: &workers.missing,
        missing_gateways: &missing_gateways,
        quarantine: &quarantine.requests,
        confined: &quarantine.tenants,
        gateway_queue: gateway_queues.into_iter().map(|(_, depth)| depth).sum1(),
        router_queue,
        unrouted_queues: &worker_queues,
    };
    inputs.summarize()
}

/// Adds up the routers' current queue depths. `None` if no router responds.
async fn collect_router_queue(mesh: &Mesh) -> Option<u64> {
    let routers = nodes_hosting(mesh, InstanceKind::Router);
    let (replies, _) = fan_out(mesh, routers, ShardQuery::Traffic).await;

    let depths = replies.iter().map(|(_, traffic)| {
        let models = traffic.models.iter();
        models.map(|(_, it)| u64::from(it.queue_depth)).sum::<u64>()
    });
    depths.sum1()
}

/// A worker that is paused or drains may still have a queue, although no router lists it.
fn nodes_with_unroutable_workers(mesh: &Mesh) -> BTreeSet<NodeId> {
    let snapshot = mesh.snapshot();
    let workers = snapshot.instances(InstanceKind::Worker);
    workers
        .filter(|(view, instance)| view.routable(instance) == Routability::No)
        .map(|(view, _)| view.record.node.clone())
        .collect()
}
