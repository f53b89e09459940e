//! `POST /tokenize` and `POST /detokenize`, in vLLM's format.

use bytes::Bytes;
use serde::Serialize;
use serde_json::json;
use starling_ids::TokenId;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use starling_protocol::pass_through::EngineApi;

use crate::admit::admission::AdmissionPermit;
use crate::api::models::sole_model;
use crate::api::openai::unary;
use crate::api::pass_through;
use crate::api::pass_through::request::UnaryRequest;
use crate::api::pipeline::admit::{ReceivedRequest, resolve_model};
use crate::api::pipeline::render::chat::{is_rendered_by_gateway, tokenize_chat};
use crate::chat::render::prompt_options::max_tokenize_len;
use crate::chat::render::{EncodeOptions, PromptError, WorkBudget};
use crate::chat::request::generate_spec::check_token_ids;
use crate::chat::request::tokenize::{TokenizerInput, TokenizerRequest};
use crate::chat::validate::invalid_value;
use crate::error::RequestError;
use crate::state::{AppState, RequestContext};

#[derive(Serialize)]
struct TokenizeResponse {
    count: usize,
    max_model_len: u32,
    token_strs: Option<Vec<Option<String>>>,
    tokens: Vec<TokenId>,
}

/// Serves `api`, which is tokenization or detokenization, with the gateway's tokenizer or else the
/// engine's.
pub(crate) async fn call_tokenizer(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    mut received: ReceivedRequest,
    api: EngineApi,
) -> Result<Bytes, RequestError> {
    let arrived_at = permit.arrived_at();
    let limits = app.config.limits.request;
    let body = received.body.clone();
    let job = move || TokenizerRequest::parse(api, &body, &limits);
    let parsing = app.pool.run(permit.tenant(), permit.body_bytes(), job);
    let mut request = app.with_timeout(arrived_at, parsing).await??;
    permit.set_memory(request.heap_bytes())?;

    let name = request.model.take().map_or_else(|| sole_model(app), Ok)?;
    let id = resolve_model(app, context, permit, &name, &mut received.routing).await?;
    let model = app.served_model(id.as_str())?;

    let mode = model.card.processing;
    let is_local = match &request.input {
        TokenizerInput::Chat(chat) => is_rendered_by_gateway(chat, &model),
        TokenizerInput::Text(..) | TokenizerInput::Tokens(_) => mode.has_tokenizer(),
    };
    let unconsumed = if is_local {
        let cache_salt = received.caller.cache_salt(None);
        let converting = Box::pin(convert(app, permit, request, model.card, cache_salt));
        match app.with_timeout(arrived_at, converting).await {
            Ok(document) => {
                permit.set_memory(document.len())?;
                return Ok(Bytes::from(document));
            }
            Err(error) if pass_through::should_fall_back(mode, &error) => None,
            Err(error) => return Err(error),
        }
    } else {
        Some(request)
    };

    let build = move |body: &[u8]| {
        let mut request = match unconsumed {
            Some(request) => request,
            None => TokenizerRequest::parse(api, body, &limits)?,
        };
        request.model = Some(name);
        UnaryRequest::from_tokenizer_request(api, request, body.len(), &limits)
    };
    Box::pin(unary::call_engine(app, context, permit, received, build)).await
}

/// Returns the response document.
async fn convert(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: TokenizerRequest,
    card: ModelCard,
    cache_salt: Option<String>,
) -> Result<String, RequestError> {
    let tokenizer = app.tokenizers.get(&*app.backend, &card).await?;
    let max_model_len = card.context_length;

    // Clients count tokens to find out whether a prompt fits, so longer ones must work.
    let limit = max_tokenize_len(max_model_len as usize);
    let max_tokens = 2 * limit;

    let tokens = match request.input {
        TokenizerInput::Tokens(ids) if ids.len() > max_tokens => {
            return Err(
                invalid_value("tokens", format!("may contain at most {max_tokens} IDs")).into(),
            );
        }
        TokenizerInput::Tokens(ids) => {
            check_token_ids("tokens", &ids, card.vocab_size)?;
            let job = move |budget: &WorkBudget| {
                Ok(json!({"prompt": tokenizer.decode(&ids, budget)?}).to_string())
            };
            return app.pool.run_for_model(Some(permit), &card, job).await?;
        }
        TokenizerInput::Text(text, prompt_options) => {
            let tokenizer = tokenizer.clone();
            let job = move |budget: &WorkBudget| {
                let options = EncodeOptions {
                    context_length: limit,
                    cache_salt,
                    budget: budget.clone(),
                };
                match tokenizer.encode_completion(&text, &options) {
                    Ok(ids) => Ok(prompt_options.text_tokens(ids, tokenizer.added_bos()).ids),
                    Err(PromptError::Empty) => Ok(Vec::new()),
                    Err(error) => Err(error),
                }
            };
            app.pool.run_for_model(Some(permit), &card, job).await??
        }
        TokenizerInput::Chat(mut chat) => {
            chat.params.cache_salt = cache_salt;
            tokenize_chat(app, permit, *chat, card.clone()).await?
        }
    };

    let serialize = move |budget: &WorkBudget| {
        let spelled = if request.return_token_strs {
            &tokens[..]
        } else {
            &[]
        };
        let _memory = tokenizer.reserve_for_decoding(spelled, budget)?;
        let entries = tokens.iter().map(|id| tokenizer.vocabulary_entry(*id));
        let token_strs = request.return_token_strs.then(|| entries.collect());
        Ok::<_, PromptError>(serde_json::to_string(&TokenizeResponse {
            count: tokens.len(),
            max_model_len,
            token_strs,
            tokens,
        }))
    };
    let document = app
        .pool
        .run_for_model(Some(permit), &card, serialize)
        .await??;
    document.map_err(|error| GenerateError::Internal(error.to_string()).into())
}
