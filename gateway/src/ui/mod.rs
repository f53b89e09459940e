//! `GET /ui`: the cluster dashboard and its JSON endpoints.
//!
//! The assets are embedded in the binary and load nothing from other hosts. The JSON endpoints
//! return the same cluster state as the CLI. Once any node uses API keys, they need the `view`
//! scope, and show only the [tenants](crate::VisibleTenants) that the key may see.

mod assets;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use hyper::HeaderMap;

use crate::backend::InspectionQuery;
use crate::error::HttpError;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::AppState;

/// Cluster inspection queries in flight; further queries wait.
pub(crate) const MAX_CONCURRENT_QUERIES: usize = 4;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    assets::routes().route("/ui/data/{*resource}", get(serve_data))
}

async fn serve_data(
    State(app): State<Arc<AppState>>,
    Path(resource): Path<String>,
    headers: HeaderMap,
) -> Response {
    let permit = app.admission.begin_request(Route::Ui);

    let result = async {
        let caller = app.authenticate(&headers)?;
        app.require_view_scope(&caller)?;

        let unknown = || HttpError::UnknownRoute {
            method: "GET".to_owned(),
            path: format!("/ui/data/{resource:.100}"),
        };
        let query = parse_query(&resource).ok_or_else(unknown)?;

        app.with_timeout(permit.arrived_at(), async {
            // The semaphore is never closed.
            let _query_permit = app.inspection_permits.acquire().await.ok();
            let json = app
                .backend
                .inspect(query, app.visible_tenants(&headers))
                .await;
            // A joining node may have learned of API keys during the query.
            app.require_key_file()?;
            Ok(json?)
        })
        .await
    };

    match result.await {
        Ok(json) => json_response::ok(json, permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

fn parse_query(resource: &str) -> Option<InspectionQuery> {
    Some(match resource {
        "status" => InspectionQuery::Status,
        "nodes" => InspectionQuery::Nodes,
        "instances" => InspectionQuery::Instances,
        "workers" => InspectionQuery::Workers,
        "actors" => InspectionQuery::Actors,
        "kv" => InspectionQuery::Caches,
        "plan" => InspectionQuery::Plan,
        "requests" => InspectionQuery::Requests,
        other => match other.split_once('/')? {
            ("traffic", count) => InspectionQuery::Traffic(count.parse().ok()?),
            ("why", request) => InspectionQuery::Why(request.parse().ok()?),
            _ => return None,
        },
    })
}
