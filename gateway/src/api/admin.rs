//! `POST /admin/...`: authorizes commands for adapters, aliases and weights, which the backend runs.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::post;

use crate::admit::auth::identity::Scope;
use crate::error::HttpError;
use crate::http::json_response;
use crate::metrics::{Route, StatusClass};
use crate::state::AppState;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    Router::new()
        .route("/admin/adapters/add", post(serve))
        .route("/admin/adapters/remove", post(serve))
        .route("/admin/adapters/list", post(serve))
        .route("/admin/aliases/set", post(serve))
        .route("/admin/aliases/remove", post(serve))
        .route("/admin/aliases/list", post(serve))
        .route("/admin/weights/update", post(serve))
        .route("/admin/weights/reset", post(serve))
        .route("/admin/weights/abort", post(serve))
        .route("/admin/weights/status", post(serve))
}

async fn serve(State(app): State<Arc<AppState>>, request: Request) -> Response {
    let mut permit = app.admission.begin_request(Route::Admin);
    let path = request.uri().path().to_owned();

    // Only a presented key counts: an in-process request carries the scopes of its tenant.
    let caller = match app.authenticate(request.headers()) {
        Ok(caller) if caller.scopes.contains(&Scope::Admin) => caller,
        Ok(_) => return json_response::reject(&HttpError::MissingAdminScope.into(), permit),
        Err(error) => return json_response::reject(&error.into(), permit),
    };

    // Requests that wait for an update may fill the gateway, and `abort` must still be admitted.
    app.admit(&mut permit, &caller, &request).ok();
    let body = match app.read_body(&mut permit, request).await {
        Ok(body) => body,
        Err(error) => return json_response::reject(&error.into(), permit),
    };

    match app.backend.administer(&caller.tenant, &path, &body).await {
        Ok(json) => json_response::ok(json, permit),
        Err(error) => {
            permit.set_outcome(StatusClass::from_status(error.status.as_u16()));
            error.to_response()
        }
    }
}
