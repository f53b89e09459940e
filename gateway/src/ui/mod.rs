//! `GET /ui`: the cluster dashboard and its JSON endpoints.
//!
//! The assets are embedded in the binary and load nothing from other hosts. The JSON endpoints
//! return the same cluster state as the CLI. With authentication enabled, the API key needs the
//! `view` scope.

mod assets;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use hyper::HeaderMap;

use crate::auth::identity::Scope;
use crate::backend::InspectionQuery;
use crate::error::{HttpError, RequestError};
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
        require_view_scope(&app, &headers)?;
        let unknown = || HttpError::UnknownRoute {
            method: "GET".to_owned(),
            path: format!("/ui/data/{resource:.100}"),
        };
        let query = parse_query(&resource).ok_or_else(unknown)?;
        app.with_timeout(permit.arrived_at(), async {
            // The semaphore is never closed.
            let _query_permit = app.inspection_permits.acquire().await.ok();
            Ok(app.backend.inspect(query).await?)
        })
        .await
    };
    match result.await {
        Ok(json) => json_response::ok(json, permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

/// Checks that the API key has the `view` scope. Always succeeds if authentication is disabled.
fn require_view_scope(app: &AppState, headers: &HeaderMap) -> Result<(), RequestError> {
    let caller = app.authenticate(headers)?;
    let allowed = app.config.api_keys.load().is_empty() || caller.scopes.contains(&Scope::View);
    if allowed {
        Ok(())
    } else {
        Err(HttpError::MissingViewScope.into())
    }
}

fn parse_query(resource: &str) -> Option<InspectionQuery> {
    Some(match resource {
        "nodes" => InspectionQuery::Nodes,
        "instances" => InspectionQuery::Instances,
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
