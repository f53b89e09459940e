//! Render: takes the typed request, and gives the prompts of one attempt as a
//! [`PreprocessedRequest`].
//!
//! The attempt's [`CodecPath`] decides whether the gateway or an engine applies the chat template and
//! tokenizes. The request is also validated against the attempt's model version here.

pub(crate) mod chat;
mod completion;
mod engine_codec;
pub(super) mod media;
mod prompt_output;

use std::pin::pin;

use starling_telemetry::request_span;

use super::attempts::{Attempt, OutputLimit};
use super::source::RequestSource;
use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through;
use crate::chat::codec::selection::CodecPath;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::request::generation::GenerationRequest;
use crate::error::RequestError;
use media::PromptResolver;

pub(super) async fn render(
    source: &mut RequestSource,
    cache_salt: Option<&str>,
    attempt: &Attempt,
    permit: &mut AdmissionPermit,
    resolver: &mut PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    let PromptResolver { app, meta, .. } = *resolver;
    let _span = request_span!(meta.context.trace_parent.as_deref(), "preprocess");
    let arrived_at = permit.arrived_at();

    let rendering = pin!(async {
        let mut request = source.take(app, permit).await?;
        request.params_mut().cache_salt = cache_salt.map(str::to_owned);
        render_request(request, attempt, permit, resolver).await
    });
    let deadline = meta.routing.timeouts.deadline;
    app.with_deadline(arrived_at, deadline, rendering).await
}

async fn render_request(
    mut request: GenerationRequest,
    attempt: &Attempt,
    permit: &mut AdmissionPermit,
    resolver: &mut PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    let app = resolver.app;
    let model = &attempt.model;

    let params = request.params_mut();
    let mut defaults = model.codec.defaults;
    if let Some(adapter) = resolver.meta.api_adapter {
        adapter.configure(params, &model.codec);
        defaults = adapter.engine_defaults(&model.codec);
    }
    if attempt.limit == OutputLimit::LeftToEngine {
        params.max_tokens = Some(model.card.context_length);
    }
    if attempt.path == CodecPath::PassThrough {
        return Box::pin(pass_through::preprocess(app, permit, model, request)).await;
    }

    if let Some(defaults) = defaults {
        params.apply_engine_defaults(defaults);
    }
    match request {
        GenerationRequest::Chat(chat) => chat::render(chat, attempt.path, permit, resolver).await,
        GenerationRequest::Completion(text) => {
            completion::render(text, app, permit, &model.card).await
        }
    }
}
