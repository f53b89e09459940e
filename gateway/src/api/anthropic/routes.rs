//! `POST /v1/messages` and `POST /v1/messages/count_tokens`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use hyper::Request;
use serde_json::json;
use starling_ids::ModelId;
use starling_protocol::pass_through::EngineApi;

use super::request::{MessagesRequest, translate};
use crate::RequestLimits;
use crate::admit::admission::AdmissionPermit;
use crate::api::openai::unary;
use crate::api::pass_through::request::UnaryRequest;
use crate::api::pipeline::admit::{ReceivedRequest, resolve_model};
use crate::api::pipeline::render::chat::{is_rendered_by_gateway, tokenize_chat};
use crate::api::pipeline::source::ApiRequest;
use crate::api::{pass_through, pipeline};
use crate::chat::request::ChatRequest;
use crate::chat::request::tokenize::{TokenizerInput, TokenizerRequest};
use crate::error::RequestError;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

pub(crate) fn routes() -> Router<Arc<AppState>> {
    Router::new()
        .route("/v1/messages", pipeline::post(Route::Messages, parse))
        .route("/v1/messages/count_tokens", post(count_tokens))
}

fn parse(body: &[u8], limits: &RequestLimits) -> Result<ApiRequest, RequestError> {
    let MessagesRequest {
        chat,
        paths,
        adapter,
    } = translate(body, limits)?;
    Ok(ApiRequest::translated(chat, paths, adapter))
}

async fn count_tokens(
    app: State<Arc<AppState>>,
    context: Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::CountTokens);
    let counting = async {
        let arrived_at = permit.arrived_at();
        let receiving = ReceivedRequest::receive(&app, &mut permit, request);
        let received = app.with_timeout(arrived_at, receiving).await?;
        let MessagesRequest { chat, paths, .. } = read(&app, &mut permit, &received.body).await?;
        let count = Box::pin(count(&app, &context, &mut permit, received, chat)).await;
        count.map_err(|error| paths.attribute(error))
    };

    match counting.await {
        Ok(tokens) => json_response::ok(json!({"input_tokens": tokens}).to_string().into(), permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

async fn read(
    app: &AppState,
    permit: &mut AdmissionPermit,
    body: &Bytes,
) -> Result<MessagesRequest, RequestError> {
    let limits = app.config.limits.request;
    let body = body.clone();
    let job = move || translate(&body, &limits);
    let parsing = app.pool.run(permit.tenant(), permit.body_bytes(), job);
    let request = app.with_timeout(permit.arrived_at(), parsing).await??;
    permit.set_memory(request.chat.heap_bytes())?;
    Ok(request)
}

async fn count(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    mut received: ReceivedRequest,
    mut chat: ChatRequest,
) -> Result<usize, RequestError> {
    let id = resolve_model(
        app,
        context,
        permit,
        &chat.params.model,
        &mut received.routing,
    )
    .await?;
    let model = app.served_model(id.as_str())?;

    if is_rendered_by_gateway(&chat, &model) {
        let params = &mut chat.params;
        params.cache_salt = received.caller.cache_salt(params.cache_salt.as_deref());
        params.max_tokens = None;

        let arrived_at = permit.arrived_at();
        let mode = model.card.processing;
        let tokenizing = Box::pin(tokenize_chat(app, permit, chat, model.card));
        match app.with_timeout(arrived_at, tokenizing).await {
            Err(error) if pass_through::should_fall_back(mode, &error) => {}
            prompt => return Ok(prompt?.len()),
        }
        chat = read(app, permit, &received.body).await?.chat;
    }
    Box::pin(count_in_engine(app, context, permit, received, chat, id)).await
}

/// Part of an engine's response to `/tokenize`.
#[derive(serde::Deserialize)]
struct TokenCount {
    count: usize,
}

async fn count_in_engine(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    received: ReceivedRequest,
    chat: ChatRequest,
    model: ModelId,
) -> Result<usize, RequestError> {
    let request = TokenizerRequest {
        model: Some(model.into()),
        input: TokenizerInput::Chat(Box::new(chat)),
        return_token_strs: false,
    };
    let limits = app.config.limits.request;
    let build = move |body: &[u8]| {
        UnaryRequest::from_tokenizer_request(EngineApi::Tokenize, request, body.len(), &limits)
    };
    let document = unary::call_engine(app, context, permit, received, build).await?;

    let cost = document.len();
    let job = move || serde_json::from_slice::<TokenCount>(&document);
    let parsing = app.pool.run(permit.tenant(), cost, job);
    let parsed = app.with_timeout(permit.arrived_at(), parsing).await?;
    Ok(parsed.map_err(|_| unary::malformed_response())?.count)
}
