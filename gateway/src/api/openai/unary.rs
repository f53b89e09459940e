//! `POST /v1/embeddings`, `POST /v1/rerank`, and other calls that return an engine's JSON document.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use serde_json::value::{RawValue, to_raw_value};
use starling_ids::ModelId;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::pass_through::{EngineApi, ProcessingMode};
use starling_protocol::version_selection;

use crate::GenerationStream;
use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through::request::{UnaryRequest, body_bytes};
use crate::api::pipeline::admit::{ReceivedRequest, resolve_model};
use crate::api::pipeline::encode::SERIALIZE_SPEEDUP;
use crate::api::pipeline::media_urls;
use crate::chat::parse::Usage;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::validate::{MAX_NAME_BYTES, ValidationError, invalid_value};
use crate::error::RequestError;
use crate::generate::call::build_call;
use crate::http::routing_headers::RoutingHeaders;
use crate::state::{AppState, RequestContext};

/// An engine's whole response.
#[derive(Default)]
pub(crate) struct Document {
    pub(crate) bytes: Vec<u8>,
    /// `None` if the engine reports no usage.
    prompt_tokens: Option<u32>,
    output_tokens: u64,
}

/// Routes the request that `parse` makes of the body to an engine, and returns the response.
pub(crate) async fn call_engine(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    received: ReceivedRequest,
    parse: impl FnOnce(&[u8]) -> Result<UnaryRequest, ValidationError> + Send + 'static,
) -> Result<Bytes, RequestError> {
    let ReceivedRequest {
        caller,
        mut routing,
        body,
        priority,
        origin,
    } = received;

    let mut cost = body.len();
    let job = move || parse(&body);
    let arrived_at = permit.arrived_at();
    let parsing = app.pool.run(permit.tenant(), cost, job);
    let mut request = app.with_timeout(arrived_at, parsing).await??;
    permit.release_body();
    permit.set_memory(request.heap_bytes())?;

    request.cache_salt = caller.cache_salt(request.cache_salt.as_deref());
    let identity = caller.request_identity(priority, request.priority)?;

    let api = request.api;
    let name = std::mem::take(&mut request.model);
    let model = resolve_model(app, context, permit, &name, &mut routing).await?;
    let card = select_version(app, &model, &routing, api)?;
    permit.set_model(&model);

    let deadline = routing.timeouts.deadline;
    if let Some(messages) = request.messages_mut()
        && media_urls::has_urls(messages)
    {
        let fetching = Box::pin(media_urls::inline_messages(app, permit, messages, cost));
        cost = app.with_deadline(arrived_at, deadline, fetching).await?;
    }

    let neutralizer = if request.uses_chat_template() {
        let loading = app.tokenizers.get_neutralizer(&*app.backend, &card);
        app.with_deadline(arrived_at, deadline, loading).await?
    } else {
        Neutralizer::default()
    };
    let tokenizer = app.tokenizers.get_loaded(&card);
    let job = move || request.into_spec(&card, tokenizer.as_deref(), neutralizer);
    let converting = app.pool.run(permit.tenant(), cost, job);
    let spec = app
        .with_deadline(arrived_at, deadline, converting)
        .await??;
    permit.set_memory(body_bytes(&spec))?;

    let mut call = build_call(app, context, permit, &identity, &routing, spec, false);
    call.origin = origin;
    let fetching = async {
        let document = fetch_document(app, permit, call, &name).await?;
        if let Some(tokens) = document.prompt_tokens.filter(|_| !api.is_tokenization()) {
            let usage = Usage {
                prompt_tokens: tokens.into(),
                completion_tokens: document.output_tokens,
                ..Usage::default()
            };
            record_usage(context, permit, usage);
        }

        let cost = document.bytes.len() / SERIALIZE_SPEEDUP;
        let job = move || rename_model(document.bytes, &name);
        let renamed = app.pool.run(permit.tenant(), cost, job).await?;
        let (document, id) = renamed.map_err(|_| malformed_response())?;
        context.record.update(|summary| summary.response_id = id);
        Ok(document)
    };
    app.with_deadline(arrived_at, deadline, fetching).await
}

fn record_usage(context: &RequestContext, permit: &AdmissionPermit, usage: Usage) {
    if let Some(metrics) = permit.model_metrics() {
        metrics.prompt_tokens.increment(usage.prompt_tokens);
        metrics.output_tokens.increment(usage.completion_tokens);
    }
    context.record.set_usage(usage);
}

/// Routes `call`. An engine's rejection is attributed to the model `name`.
pub(crate) async fn start_call(
    app: &AppState,
    mut call: GenerateCall,
    name: &str,
) -> Result<GenerationStream, RequestError> {
    // Nothing was tokenized, so the call need not fail if an update replaces the selected version.
    let versions = app.backend.versions(&call.spec.model, &call.constraints);
    let passes_through = |served: &ServedModel| served.card.processing != ProcessingMode::Gateway;
    if versions.iter().all(passes_through) {
        call.spec.version = None;
    }

    app.backend.generate(call).await.map_err(|mut error| {
        if let GenerateError::Invalid { message, .. } = &mut error {
            *message = format!("model `{name}`: {message}");
        }
        error.into()
    })
}

/// Runs `call` and returns the engine's response.
pub(crate) async fn fetch_document(
    app: &AppState,
    permit: &mut AdmissionPermit,
    call: GenerateCall,
    name: &str,
) -> Result<Document, RequestError> {
    let mut frames = start_call(app, call, name).await?;
    let mut document = Document::default();
    while let Some(frame) = frames.try_next().await? {
        if frame.discarded_tokens.is_some() {
            permit.set_memory(permit.memory_bytes() - 2 * document.bytes.len())?;
            document = Document::default();
        }

        let output = frame.parsed.unwrap_or_default();
        // Renaming the model makes a second copy.
        permit.add_memory(2 * output.document.len())?;
        document.bytes.extend_from_slice(&output.document);
        document.prompt_tokens = output.prompt_tokens.or(document.prompt_tokens);
        document.output_tokens += u64::try_from(output.new_tokens).unwrap_or(0);
    }
    Ok(document)
}

pub(crate) fn malformed_response() -> RequestError {
    GenerateError::Internal("the engine's response is malformed".to_owned()).into()
}

/// Picks a version whose engine accepts pass-through requests, in proportion to capacity.
pub(crate) fn select_version(
    app: &AppState,
    model: &ModelId,
    routing: &RoutingHeaders,
    api: EngineApi,
) -> Result<ModelCard, RequestError> {
    let constraints = RoutingConstraints {
        adapter: routing.adapter.clone(),
        ..routing.constraints.clone()
    };
    let mut versions = app.backend.versions(model, &constraints);
    if versions.is_empty() {
        return Err(app.unserved_model_error(model.as_str()));
    }
    version_selection::rank(&mut versions, rand::random());

    let accepts = |served: &ServedModel| {
        served.card.processing != ProcessingMode::Gateway
            || (api == EngineApi::Tokenize && served.codec.renders_prompts)
    };
    let card = versions.into_iter().find(accepts).map(|served| served.card);
    card.ok_or_else(|| {
        let path = api.path();
        let kind = if api.is_audio() {
            "speech-to-text"
        } else if api.scores_labels() {
            "generative"
        } else {
            "pooling"
        };
        let rule = format!(
            "must be one that supports {path}, not `{model}`; serve a {kind} model with --engine-url"
        );
        invalid_value("model", rule).into()
    })
}

/// Replaces the engine's name for the model. All other values keep their exact bytes. Also
/// returns the engine's ID for the document.
pub(crate) fn rename_model(
    document: Vec<u8>,
    name: &str,
) -> serde_json::Result<(Bytes, Option<String>)> {
    let name = to_raw_value(name)?;
    // SGLang's reranking response is an array.
    if document.starts_with(b"[") {
        serde_json::from_slice::<&RawValue>(&document)?;
        return Ok((document.into(), None));
    }
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_slice(&document)?;
    if let Some(model) = members.get_mut("model") {
        *model = &name;
    }
    let mut renamed = Vec::with_capacity(document.len() + name.get().len());
    serde_json::to_writer(&mut renamed, &members)?;

    let id = members
        .get("id")
        .filter(|id| id.get().len() <= MAX_NAME_BYTES);
    let id = id.and_then(|id| serde_json::from_str(id.get()).ok());
    Ok((renamed.into(), id))
}
