//! Decides when the engine processes a generation request, and prepares the request for it.

use std::sync::Arc;

use starling_protocol::generate::GenerateError;
use starling_protocol::model::ServedModel;
use starling_protocol::pass_through::ProcessingMode;
use starling_protocol::structured_output::schema::names_unsupported_keyword;

use super::constraints::check_for_xgrammar;
use super::fields::ForwardedRequest;
use super::request::{body_bytes, build_generation_specs};
use crate::admit::admission::AdmissionPermit;
use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::parse::MessageParserConfig;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::render::PromptError;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::request::generation::GenerationRequest;
use crate::chat::validate::invalid_value;
use crate::error::RequestError;
use crate::state::AppState;

/// Returns whether the engine should process a request on which the gateway failed with `error`.
pub(crate) fn should_fall_back(mode: ProcessingMode, error: &RequestError) -> bool {
    use PromptError::{
        Media, Model, NoTemplate, UnsupportedReasoningFormat, UnsupportedToolFormat,
    };
    match error {
        _ if mode == ProcessingMode::Gateway => false,
        RequestError::Prompt(error) => {
            matches!(
                error,
                Media
                    | Model { .. }
                    | NoTemplate
                    | UnsupportedReasoningFormat
                    | UnsupportedToolFormat
            )
        }
        // The engine's chat endpoint would ignore the keyword.
        RequestError::Generate(GenerateError::Invalid { message, .. })
            if names_unsupported_keyword(message) =>
        {
            false
        }
        // The worker rejected a constraint that the engine's chat endpoint may support. Every
        // engine accepts `response_format` and tools, and vLLM can apply a Lark grammar after
        // reasoning.
        RequestError::Generate(GenerateError::Invalid {
            param: Some(param), ..
        }) => {
            param.starts_with("response_format")
                || param.starts_with("tool")
                || param.ends_with("grammar")
        }
        _ => false,
    }
}

/// Prepares a validated request for the engine.
pub(crate) async fn preprocess(
    app: &AppState,
    permit: &mut AdmissionPermit,
    model: &Arc<ServedModel>,
    request: GenerationRequest,
) -> Result<PreprocessedRequest, RequestError> {
    let card = &model.card;
    if card.processing == ProcessingMode::Pooling {
        let rule = format!(
            "must be one that generates text, not `{}`; use /v1/embeddings, /v1/rerank, /v1/score or /v1/classify",
            card.id
        );
        return Err(invalid_value("model", rule).into());
    }

    let (kind, prompt_field) = match request {
        GenerationRequest::Chat(_) => (CompletionKind::Chat, "messages"),
        GenerationRequest::Completion(_) => (CompletionKind::Text, "prompt"),
    };
    let mut neutralizer = match kind {
        CompletionKind::Chat => app.tokenizers.get_neutralizer(&*app.backend, card).await?,
        CompletionKind::Text => Neutralizer::default(),
    };
    let tokenizer = app.tokenizers.get_with_engine_template(model);

    let model = Arc::clone(model);
    let limits = app.config.limits;
    let cost = permit.body_bytes();
    let job = move || {
        let ServedModel { card, codec, .. } = &*model;
        let mut request = match request {
            GenerationRequest::Chat(chat) => ForwardedRequest::try_from(*chat)?,
            GenerationRequest::Completion(text) => ForwardedRequest::try_from(*text)?,
        };
        let size = request.fields.size_as_text(&request.prompts, cost);
        request.fields.check_text_size(size)?;
        request.check_vocabulary(card)?;
        // Nothing shows whether the engine's parsers put the schema into a structural tag.
        if let Some(param) = &request.params.structured_output {
            check_for_xgrammar(param)?;
        }
        if let Some(tokenizer) = tokenizer {
            request.fields.fit_template_kwargs(&tokenizer);
        }
        if codec.refuses_template_kwargs {
            request.fields.remove_derived_kwargs();
        }
        request.fields.neutralize(&mut neutralizer);
        build_generation_specs(&mut request, card, &limits, rand::random())
            .map(|specs| (specs, request.params))
    };
    let (specs, params) = app.pool.run(permit.tenant(), cost, job).await??;

    let sizes = specs
        .iter()
        .map(|spec| params.generation_bytes(spec.prompt.len()) + body_bytes(spec));
    permit.set_memory(sizes.sum())?;

    Ok(PreprocessedRequest {
        tokenizer: None,
        params,
        specs,
        prompt_field,
        kind,
        parser_config: MessageParserConfig::default(),
        prompt_outputs: Vec::new(),
        ends_calls_with_stop: false,
    })
}
