//! `POST /v1/responses`, and the routes that read and delete stored responses.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use bytes::Bytes;
use futures::TryStreamExt;
use hyper::Request;
use serde_json::json;

use super::encoder::ResponseTarget;
use super::input_items::PageQuery;
use super::request::{PREVIOUS_RESPONSE_ID, Reference, ResponsesRequest};
use super::store::{ResponseId, ResponseStorage, StoreOperation, StoreRequest};
use crate::admission::AdmissionPermit;
use crate::error::{HttpError, RequestError};
use crate::http::json_response;
use crate::metrics::Route;
use crate::openai::validate::invalid_value;
use crate::routes::dispatch::ReceivedRequest;
use crate::routes::translated;
use crate::state::{AppState, RequestContext};
use crate::translate::Translation;

type Storage = Extension<ResponseStorage>;

pub(crate) fn routes(storage: ResponseStorage) -> Router<Arc<AppState>> {
    Router::new()
        .route("/v1/responses", post(create))
        .route("/v1/responses/{id}", get(retrieve).delete(delete))
        .route("/v1/responses/{id}/input_items", get(input_items))
        .route_layer(Extension(storage))
}

async fn create(
    State(app): State<Arc<AppState>>,
    storage: Storage,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::Responses);
    let arrived_at = permit.arrived_at();
    let work = translate(&app, &storage, &mut permit, request);
    match app.with_timeout(arrived_at, work).await {
        Ok((received, translation)) => {
            translated::generate(&app, &context, permit, received, translation).await
        }
        Err(error) => json_response::reject(&error, permit),
    }
}

async fn translate(
    app: &AppState,
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
) -> Result<(ReceivedRequest, Translation), RequestError> {
    let received = ReceivedRequest::receive(app, permit, request).await?;
    let tenant = received.caller.tenant.clone();
    let limits = app.config.limits;

    let body = received.body.clone();
    let mut bytes = body.len();
    let parse = move || ResponsesRequest::parse(&body, &limits.request);
    let mut request = app.pool.run(permit.tenant(), bytes, parse).await??;
    permit.set_memory(request.heap_bytes)?;

    for reference in request.references_mut() {
        reference.items = resolve(storage, permit, &tenant, reference).await?;
        bytes += reference.items.len();
        let max = limits.max_body_size;
        if bytes > max {
            let rule = format!("expands the request beyond {max} bytes (--max-body-size)");
            return Err(invalid_value(&reference.param, rule).into());
        }
    }
    let store = storage.local.clone().filter(|_| request.store);
    let id = ResponseId::new(store.as_ref().map(|store| store.node()), rand::random());
    let translate = move || request.translate(ResponseTarget { id, tenant, store });
    let translation = app.pool.run(permit.tenant(), bytes, translate).await??;
    Ok((received, translation))
}

/// Fetches the items that `reference` stands for.
async fn resolve(
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    tenant: &str,
    reference: &Reference,
) -> Result<Vec<u8>, RequestError> {
    let target = if reference.param == PREVIOUS_RESPONSE_ID {
        ResponseId::parse(&reference.id).map(|id| (id, StoreOperation::GetConversation))
    } else {
        ResponseId::parse_item_id(&reference.id)
            .map(|(id, position)| (id, StoreOperation::GetItem(position)))
    };
    let not_stored = || RequestError::from(HttpError::NotStored(reference.param.clone()));
    let (id, operation) = target.ok_or_else(not_stored)?;
    let request = StoreRequest {
        id,
        tenant: tenant.to_owned(),
        operation,
    };
    execute(storage, permit, request)
        .await?
        .ok_or_else(not_stored)
}

/// Runs `request` on the gateway that owns the response, and charges the result to `permit`.
async fn execute(
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    request: StoreRequest,
) -> Result<Option<Vec<u8>>, RequestError> {
    if let Some(store) = &storage.local
        && request.id.is_owned_by(store.node())
    {
        let result = store.execute(&request, Instant::now());
        permit.add_memory(result.as_ref().map_or(0, Bytes::len))?;
        return Ok(result.map(Vec::from));
    }

    let Some(call_remote) = &storage.remote else {
        return Ok(None);
    };
    let unreachable = |error: std::io::Error| {
        tracing::warn!(%error, "failed to reach the gateway that stores a response");
        HttpError::StoreUnreachable
    };
    let reply = call_remote(request).await;
    let Some(mut chunks) = reply.map_err(unreachable)? else {
        return Ok(None);
    };
    let mut result = Vec::new();
    while let Some(chunk) = chunks.try_next().await.map_err(unreachable)? {
        permit.add_memory(chunk.len())?;
        result.extend_from_slice(&chunk);
    }
    Ok(Some(result))
}

async fn retrieve(app: State<Arc<AppState>>, storage: Storage, request: Request<Body>) -> Response {
    serve_stored(&app, &storage, request, StoreOperation::GetResponse).await
}

async fn delete(app: State<Arc<AppState>>, storage: Storage, request: Request<Body>) -> Response {
    serve_stored(&app, &storage, request, StoreOperation::Delete).await
}

async fn input_items(
    app: State<Arc<AppState>>,
    storage: Storage,
    request: Request<Body>,
) -> Response {
    serve_stored(&app, &storage, request, StoreOperation::GetInputItems).await
}

async fn serve_stored(
    app: &AppState,
    storage: &ResponseStorage,
    request: Request<Body>,
    operation: StoreOperation,
) -> Response {
    let mut permit = app.admission.begin_request(Route::StoredResponses);
    let arrived_at = permit.arrived_at();
    let work = run_operation(app, storage, &mut permit, request, operation);
    match app.with_timeout(arrived_at, work).await {
        Ok(document) => json_response::ok(document, permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

async fn run_operation(
    app: &AppState,
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
    operation: StoreOperation,
) -> Result<Bytes, RequestError> {
    let caller = app.authenticate(request.headers())?;
    app.admit(permit, &caller, &request)?;

    let uri = request.uri().clone();
    let query = uri.query().unwrap_or_default();
    if query.split('&').any(|pair| pair == "stream=true") {
        return Err(invalid_value("stream", "must be false: events are not stored").into());
    }

    let not_stored = || HttpError::NotStored("response_id".into());
    let id = uri
        .path()
        .split('/')
        .find_map(ResponseId::parse)
        .ok_or_else(not_stored)?;

    let store_request = StoreRequest {
        id,
        tenant: caller.tenant,
        operation,
    };
    let result = execute(storage, permit, store_request)
        .await?
        .ok_or_else(not_stored)?;

    match operation {
        StoreOperation::Delete => {
            let deleted = json!({"id": id.to_string(), "object": "response", "deleted": true});
            Ok(deleted.to_string().into())
        }
        StoreOperation::GetInputItems => {
            let page = PageQuery::parse(query)?;
            let bytes = result.len();
            let select = move || page.select(id, &result).to_string().into();
            app.pool.run(permit.tenant(), bytes, select).await
        }
        _ => Ok(result.into()),
    }
}
