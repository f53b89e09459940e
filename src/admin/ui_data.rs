//! Serves admin API responses as JSON for the dashboard.

use bytes::Bytes;
use serde::Serialize;
use starling_actors::client::ClusterClient;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_gateway::{InspectionQuery, VisibleTenants};

use super::queries::{collect_actors, collect_caches, collect_plans, collect_workers, list_nodes};
use super::records::{explain_request, list_requests, report_usage};
use super::responses::instance_rows;
use super::status_query::collect_status;
use super::traffic::collect_traffic;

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
        InspectionQuery::Requests(mut filter) => {
            filter.tenant = restrict_tenant(filter.tenant, visible)?;
            to_json(&list_requests(mesh, &filter).await)
        }
        InspectionQuery::Usage(mut query) => {
            query.tenant = restrict_tenant(query.tenant, visible)?;
            to_json(&report_usage(mesh, &query).await?)
        }
        InspectionQuery::Traffic(count) => to_json(&collect_traffic(mesh, count).await),
        InspectionQuery::Why(id) => {
            let tenant = restrict_tenant(None, visible)?;
            to_json(&Box::pin(explain_request(mesh, id, tenant)).await)
        }
    }
}

/// Limits a tenant filter to what the API key may view. `None` selects all tenants.
fn restrict_tenant(
    wanted: Option<String>,
    visible: &VisibleTenants,
) -> Result<Option<String>, RpcError> {
    match visible {
        VisibleTenants::All => Ok(wanted),
        VisibleTenants::Own(own) if wanted.is_none_or(|it| it == *own) => Ok(Some(own.clone())),
        _ => Err(RpcError::invalid(
            "this API key may see only its own tenant",
        )),
    }
}

fn to_json<T: Serialize>(rows: &T) -> Result<Bytes, RpcError> {
    let text = serde_json::to_vec(rows);
    text.map(Bytes::from)
        .map_err(|error| RpcError::internal(error.to_string()))
}
