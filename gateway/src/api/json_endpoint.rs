//! The handler shared by the pooling, scoring and tokenizer endpoints, which respond with one JSON
//! document.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::MethodRouter;
use hyper::Request;
use starling_protocol::origin::ResponseOrigin;
use starling_protocol::pass_through::EngineApi;

use super::openai::unary;
use super::pass_through::request::UnaryRequest;
use super::pipeline::admit::ReceivedRequest;
use super::pipeline::encode::announce_weights;
use super::tokens::tokenize;
use crate::http::{json_response, rate_limit_headers};
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

/// Serves `POST` requests for `api`, and counts them under `route`.
pub(crate) fn post(route: Route, api: EngineApi) -> MethodRouter<Arc<AppState>> {
    axum::routing::post(move |app, context, request| serve(app, context, request, route, api))
}

async fn serve(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
    route: Route,
    api: EngineApi,
) -> Response {
    let mut permit = app.admission.begin_request(route);
    let arrived_at = permit.arrived_at();
    let mut identity = None;
    let mut origin = ResponseOrigin::default();

    let work = async {
        let receiving = ReceivedRequest::receive(&app, &mut permit, request);
        let received = app.with_timeout(arrived_at, receiving).await?;
        if matches!(api, EngineApi::Tokenize | EngineApi::Detokenize) {
            return tokenize::call_tokenizer(&app, &context, &mut permit, received, api).await;
        }
        identity = Some(received.caller.request_identity(None, None)?);
        origin = received.origin.clone();
        let limits = app.config.limits.request;
        let parse = move |body: &[u8]| UnaryRequest::parse_pooling(api, body, &limits);
        unary::call_engine(&app, &context, &mut permit, received, parse).await
    };

    let mut response = match work.await {
        Ok(document) => announce_weights(json_response::ok(document, permit), &origin),
        Err(error) => json_response::reject(&error, permit),
    };

    if let Some(status) = identity.and_then(|identity| app.backend.rate_limit_status(&identity)) {
        rate_limit_headers::insert(response.headers_mut(), status);
    }
    response
}
