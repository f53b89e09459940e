//! `GET /ui`: the cluster dashboard and its JSON endpoints.
//!
//! The assets are embedded in the binary and load nothing from other hosts. The JSON endpoints
//! return the same cluster state as the CLI. Once any node uses API keys, they need the `view`
//! scope, and show only the [tenants](crate::VisibleTenants) that the key may see.

mod assets;
mod query;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use hyper::{HeaderMap, Uri};
use starling_batches::{BatchError, PageQuery};

use crate::VisibleTenants;
use crate::api::batches::documents;
use crate::error::{HttpError, RequestError};
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::AppState;

/// Cluster inspection queries in flight; further queries wait.
pub(crate) const MAX_CONCURRENT_QUERIES: usize = 4;
const MAX_LISTED_BATCHES: usize = 50;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    assets::routes().route("/ui/data/{*resource}", get(serve_data))
}

async fn serve_data(
    State(app): State<Arc<AppState>>,
    Path(resource): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let permit = app.admission.begin_request(Route::Ui);

    let result = async {
        let caller = app.authenticate(&headers)?;
        app.require_view_scope(&caller)?;

        if resource == "batches" {
            let listing = list_batches(&app, app.visible_tenants(&headers));
            return app.with_timeout(permit.arrived_at(), listing).await;
        }

        let unknown = || HttpError::UnknownRoute {
            method: "GET".to_owned(),
            path: format!("/ui/data/{resource:.100}"),
        };
        let query = query::parse(&resource, uri.query().unwrap_or_default())?;
        let query = query.ok_or_else(unknown)?;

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

async fn list_batches(app: &AppState, visible: VisibleTenants) -> Result<Bytes, RequestError> {
    let _query_permit = app.inspection_permits.acquire().await.ok();
    app.backend.wait_until_joined().await?;
    app.require_key_file()?;

    let tenant = match &visible {
        VisibleTenants::All => None,
        VisibleTenants::Own(own) => Some(own.as_str()),
        VisibleTenants::None => return Err(HttpError::MissingViewScope.into()),
    };
    let newest = PageQuery {
        after: None,
        limit: MAX_LISTED_BATCHES,
        is_ascending: false,
    };
    let batches = app.config.batches.as_ref().ok_or(BatchError::NoStore)?;
    let list = documents::list(&batches.batches(tenant, newest).await?, |batch| {
        let mut document = documents::batch(batch);
        document["tenant"] = batch.spec.submitter.tenant.clone().into();
        // A tenant's labels are its own data, as its prompts are.
        document["metadata"].take();
        document
    });
    Ok(list.to_string().into())
}
