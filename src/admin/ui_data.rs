//! Serves admin API responses as JSON for the dashboard.

use bytes::Bytes;
use serde::Serialize;
use starling_actors::client::ClusterClient;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_gateway::{InspectionQuery, VisibleTenants};

use super::queries::{
    collect_actors, collect_caches, collect_plans, collect_status, collect_workers,
    explain_request, list_nodes, recent_requests,
};
use super::responses::instance_rows;
use super::traffic::collect_traffic;

const MAX_RECENT_REQUESTS: u32 = 200;

/// Returns the data for one dashboard view, without the requests and problems of hidden tenants.
///
/// # Errors
/// Fails if serialization fails.
pub(crate) async fn dashboard_json(
    mesh: &Mesh,
    client: &ClusterClient,
    query: InspectionQuery,
    visible: &VisibleTenants,
) -> Result<Bytes, RpcError> {
    match query {
        InspectionQuery::Status => {
            let mut status = Box::pin(collect_status(mesh, client)).await;
            let problems = &mut status.problems;
            problems.retain(|problem| problem.kind != "tenant" || visible.contains(&problem.name));
            to_json(&status)
        }
        InspectionQuery::Nodes => to_json(&list_nodes(mesh)),
        InspectionQuery::Instances => to_json(&instance_rows(&mesh.snapshot(), &client.catalog())),
        InspectionQuery::Workers => to_json(&collect_workers(mesh).await),
        InspectionQuery::Actors => to_json(&collect_actors(mesh).await),
        InspectionQuery::Caches => to_json(&collect_caches(mesh).await),
        InspectionQuery::Plan => to_json(&collect_plans(mesh).await),
        InspectionQuery::Requests => {
            let mut recent = recent_requests(mesh, MAX_RECENT_REQUESTS).await;
            recent.requests.retain(|row| visible.contains(&row.tenant));
            to_json(&recent)
        }
        InspectionQuery::Traffic(count) => to_json(&collect_traffic(mesh, count).await),
        InspectionQuery::Why(request) => {
            let mut found = explain_request(mesh, request).await;
            found
                .decisions
                .retain(|(_, record)| visible.contains(&record.tenant));
            to_json(&found)
        }
    }
}

fn to_json<T: Serialize>(rows: &T) -> Result<Bytes, RpcError> {
    let text = serde_json::to_vec(rows);
    text.map(Bytes::from)
        .map_err(|error| RpcError::internal(error.to_string()))
}
