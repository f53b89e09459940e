//! What the page shows, as JSON: the rows of the inspection verbs.
//!
//! Called by the gateway's backend. Bounds: [`REQUESTS`] decisions; who does not answer is named, not waited for.

use bytes::Bytes;
use serde::Serialize;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_gateway::View;
use starling_router::catalog::Catalog;

use super::responses::instance_rows;
use super::responses::node_rows;
use super::handlers::all_actors;
use super::handlers::caches;
use super::handlers::plans;
use super::handlers::requests;
use super::handlers::why;

/// Decisions shown.
const REQUESTS: u32 = 50;

/// One view of the cluster.
///
/// # Errors
/// What was found cannot be written down.
pub(crate) async fn view(mesh: &Mesh, catalog: &Catalog, view: View) -> Result<Bytes, Fault> {
    match view {
        View::Nodes => json(&node_rows(&mesh.snapshot(), mesh.node(), mesh.rival())),
        View::Instances => json(&instance_rows(&mesh.snapshot(), catalog)),
        View::Actors => json(&all_actors(mesh).await),
        View::Caches => json(&caches(mesh).await),
        View::Plan => json(&plans(mesh).await),
        View::Requests => json(&requests(mesh, REQUESTS).await?),
        View::Why(request) => json(&why(mesh, request.to_string().into()).await),
    }
}

fn json<T: Serialize>(rows: &T) -> Result<Bytes, Fault> {
    let text = serde_json::to_vec(rows);
    text.map(Bytes::from).map_err(|error| Fault::new(FaultKind::Internal, error.to_string()))
}
