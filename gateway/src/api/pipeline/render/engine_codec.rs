//! Has an engine render a chat, which then runs on token IDs like any other request.

use std::sync::Arc;

use starling_ids::TokenId;
use starling_protocol::codec::Rendering;
use starling_protocol::generate::{GenerateError, GenerateSpec};

use super::chat::PROMPT_FIELD;
use super::media::PromptResolver;
use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through::constraints::check_for_xgrammar;
use crate::api::pass_through::request::{body_bytes, build_render_spec};
use crate::chat::codec::rendering;
use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::parse::MessageParserConfig;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::render::PromptError;
use crate::chat::request::generate_spec::build_spec;
use crate::chat::request::tools::ToolChoice;
use crate::chat::request::{ChatRequest, CommonParams};
use crate::error::RequestError;

/// What the gateway's codec has made of a chat and of its [outline](rendering::outline).
pub(super) struct OwnRendering {
    pub(super) spec: GenerateSpec,
    pub(super) outline_prompt: Vec<TokenId>,
}

/// Prepares `chat` for the engine's codec. With `own`, `chat` is the outline.
pub(super) async fn preprocess(
    chat: ChatRequest,
    own: Option<OwnRendering>,
    permit: &mut AdmissionPermit,
    resolver: &PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    let is_call_named = matches!(chat.tools.choice, ToolChoice::Named(_));
    let (mut rendering, params) = request_rendering(chat, permit, resolver).await?;

    let model = Arc::clone(resolver.model);
    let job = move || {
        let is_tag = !rendering.sampling_params()["structured_outputs"]["structural_tag"].is_null();
        if let Some(param) = params.structured_output.as_ref().filter(|_| is_tag) {
            check_for_xgrammar(param)?;
        }

        let prompt = std::mem::take(&mut rendering.token_ids);
        let mut spec = match own {
            Some(own) if own.outline_prompt == prompt => own.spec,
            Some(_) => {
                let reason = "the engine renders them differently".to_owned();
                return Err(PromptError::Rejected(reason).into());
            }
            None => build_spec(&params, &model.card, prompt, PROMPT_FIELD, rand::random())?,
        };
        rendering::apply(rendering, &params, &mut spec);
        Ok::<_, RequestError>((spec, params))
    };
    let pool = &resolver.app.pool;
    let (spec, params) = pool
        .run(permit.tenant(), permit.body_bytes(), job)
        .await??;
    permit.set_memory(params.generation_bytes(spec.prompt.len()) + body_bytes(&spec))?;

    Ok(PreprocessedRequest {
        tokenizer: None,
        params,
        specs: vec![spec],
        prompt_field: PROMPT_FIELD,
        kind: CompletionKind::Chat,
        parser_config: MessageParserConfig::default(),
        prompt_outputs: Vec::new(),
        ends_calls_with_stop: is_call_named && resolver.meta.api_adapter.is_none(),
    })
}

/// Returns an engine's rendering of `chat`, and the chat's parameters.
pub(super) async fn request_rendering(
    chat: ChatRequest,
    permit: &mut AdmissionPermit,
    resolver: &PromptResolver<'_>,
) -> Result<(Rendering, CommonParams), RequestError> {
    let PromptResolver { app, model, .. } = *resolver;
    // A rendering is refunded, so invalid parameters must fail before it.
    build_spec(&chat.params, &model.card, vec![0], PROMPT_FIELD, 0)?;

    let mut neutralizer = app
        .tokenizers
        .get_neutralizer(&*app.backend, &model.card)
        .await?;
    let tokenizer = app.tokenizers.get_with_engine_template(model);
    let served = Arc::clone(model);
    let job = move || {
        build_render_spec(
            chat,
            &served.card,
            &served.codec,
            tokenizer.as_deref(),
            &mut neutralizer,
        )
        .map(|built| (built, neutralizer))
    };
    let ((spec, params), neutralizer) = app
        .pool
        .run(permit.tenant(), permit.body_bytes(), job)
        .await??;
    permit.add_memory(body_bytes(&spec))?;

    let bytes = spec.codec.pass_through().map_or(0, |call| call.body.len());
    let tenant = &resolver.meta.identity.tenant;
    let slot = app
        .renderings
        .acquire(tenant, &model.card.id, bytes, model.workers)
        .await;
    let document = resolver.call_engine(permit, spec).await?;
    drop(slot);

    let cost = document.len();
    let job = move || {
        let mut rendering: Rendering = serde_json::from_slice(&document)?;
        neutralizer.restore(&mut rendering.token_ids);
        Ok::<_, serde_json::Error>(rendering)
    };
    let rendering = app.pool.run(permit.tenant(), cost, job).await?;
    let malformed = |_| GenerateError::Internal("the engine's rendering is malformed".into());
    Ok((rendering.map_err(malformed)?, params))
}
