//! The admin operations that need the model catalog, which a node has once its actors run.

use bytes::Bytes;
use starling_actors::client::ClusterClient;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_protocol::endpoints::OP_QUARANTINE;

use super::handlers::{collect_quarantine, collect_workers, encode, register};
use super::op;
use super::responses::instance_rows;
use super::status::{ClusterStatus, StatusInputs};
use super::traffic::collect_router_queue;

/// Registers [`op::INSTANCES`] and [`op::STATUS`].
pub fn serve_catalog_views(mesh: &Mesh, client: ClusterClient) {
    let status_client = client.clone();
    register(mesh, op::STATUS, move |mesh, _| {
        let client = status_client.clone();
        async move { encode(&Box::pin(collect_status(&mesh, &client)).await?) }
    });
    register(mesh, op::INSTANCES, move |mesh, _| {
        std::future::ready(encode(&instance_rows(&mesh.snapshot(), &client.catalog())))
    });
}

/// Queries only the routers, and concurrently, so that a frozen router costs a single timeout.
pub(super) async fn collect_status(
    mesh: &Mesh,
    client: &ClusterClient,
) -> Result<ClusterStatus, RpcError> {
    let (workers, quarantine, router_queue) = tokio::join!(
        collect_workers(mesh),
        collect_quarantine(mesh, OP_QUARANTINE, Bytes::new()),
        collect_router_queue(mesh),
    );

    let inputs = StatusInputs {
        observer: mesh.node(),
        snapshot: &mesh.snapshot(),
        catalog: &client.catalog(),
        workers: &workers.workers,
        missing_routers: &workers.missing,
        quarantine: &quarantine.requests,
        confined: &quarantine.tenants,
        router_queue: router_queue?,
    };
    Ok(inputs.summarize())
}
