//! `POST /v1/messages` and `POST /v1/messages/count_tokens`.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use hyper::Request;
use serde_json::json;
use starling_protocol::pass_through::EngineApi;

use crate::admit::admission::AdmissionPermit;
use crate::api::dispatch::{ReceivedRequest, translated};
use crate::api::openai::chat::tokenize_chat;
use crate::api::openai::unary;
use crate::api::translate::Translation;
use crate::api::{anthropic, dispatch, pass_through};
use crate::chat::request::ChatRequest;
use crate::error::RequestError;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

pub(crate) async fn create(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::Messages);
    let result = app
        .with_timeout(permit.arrived_at(), translate(&app, &mut permit, request))
        .await;
    match result {
        Ok((received, translation)) => {
            translated::generate::<ChatRequest>(&app, &context, permit, received, translation).await
        }
        Err(error) => json_response::reject(&error, permit),
    }
}

pub(crate) async fn count_tokens(
    app: State<Arc<AppState>>,
    context: Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::CountTokens);
    let arrived_at = permit.arrived_at();
    let translating = translate(&app, &mut permit, request);
    let (mut received, translation) = match app.with_timeout(arrived_at, translating).await {
        Ok(translated) => translated,
        Err(error) => return json_response::reject(&error, permit),
    };
    received.body = translation.body;
    let response = match count(&app, &context, &mut permit, received).await {
        Ok(document) => json_response::ok(document, permit),
        Err(error) => json_response::reject(&error, permit),
    };
    translated::with_client_field_names(response, &translation.paths)
}

async fn translate(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
) -> Result<(ReceivedRequest, Translation), RequestError> {
    let received = ReceivedRequest::receive(app, permit, request).await?;
    let limits = app.config.limits.request;
    let body = received.body.clone();
    let bytes = body.len();
    let job = move || anthropic::request::translate(&body, &limits);
    Ok((received, app.pool.run(permit.tenant(), bytes, job).await??))
}

/// Part of an engine's response to `/tokenize`.
#[derive(serde::Deserialize)]
struct TokenCount {
    count: usize,
}

async fn count(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    mut received: ReceivedRequest,
) -> Result<Bytes, RequestError> {
    let arrived_at = permit.arrived_at();
    let parsing = dispatch::parse(app, permit, received.body.clone());
    let mut request: ChatRequest = app.with_timeout(arrived_at, parsing).await?;

    let params = &mut request.params;
    params.cache_salt = received.caller.cache_salt(params.cache_salt.as_deref());
    params.max_tokens = None;

    let model = dispatch::resolve_model(app, permit, &params.model, &mut received.routing).await?;
    let card = app.model_card(model.as_str())?;
    let mode = card.processing;

    let preprocessing = tokenize_chat(app, permit, request, card);
    let tokens = match app.with_timeout(arrived_at, preprocessing).await {
        Err(error) if pass_through::should_fall_back(mode, &error) => {
            let model = Some(model.to_string());
            let document =
                unary::call_engine(app, context, permit, received, EngineApi::Tokenize, model)
                    .await?;
            let cost = document.len();
            let job = move || serde_json::from_slice::<TokenCount>(&document);
            let parsing = app.pool.run(permit.tenant(), cost, job);
            let parsed = app.with_timeout(arrived_at, parsing).await?;
            parsed.map_err(|_| unary::malformed_response())?.count
        }
        prompt => prompt?.len(),
    };

    Ok(json!({"input_tokens": tokens}).to_string().into())
}
