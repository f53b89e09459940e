//! `POST /v1/completions`.

use starling_ids::TokenId;
use starling_protocol::model::ModelCard;

use super::dispatch::ApiRequest;
use crate::admission::AdmissionPermit;
use crate::error::RequestError;
use crate::generation::response::PreprocessedRequest;
use crate::metrics::Route;
use crate::openai::generate_spec::build_spec;
use crate::openai::json_writer;
use crate::openai::request::{CompletionRequest, PromptInput};
use crate::openai::response::CompletionKind;
use crate::openai::validate::{ValidationError, invalid_value};
use crate::postprocess::MessageParserConfig;
use crate::preprocess::{EncodeOptions, ModelTokenizer};
use crate::state::AppState;
use crate::state::version_affinity::ConversationKey;

const PROMPT_FIELD: &str = "prompt";

impl ApiRequest for CompletionRequest {
    const ROUTE: Route = Route::Completions;

    fn conversation_key(&self, tenant: &str) -> ConversationKey {
        ConversationKey::from_prompt((tenant, &self.params.model), &self.prompts)
    }

    async fn preprocess(
        self,
        app: &AppState,
        permit: &mut AdmissionPermit,
        card: ModelCard,
    ) -> Result<PreprocessedRequest, RequestError> {
        let bytes = permit.body_bytes();
        let mut params = self.params;
        let tokenizer = app.tokenizers.get(&*app.backend, &card).await?;
        params.sampling = params.sampling.or(tokenizer.sampling_defaults());
        let job_tokenizer = tokenizer.clone();
        let options = EncodeOptions {
            context_length: card.context_length as usize,
            cache_salt: params.cache_salt.clone(),
        };
        let max_echo_bytes = self.echo.then_some(app.config.limits.max_body_size);
        let job = move || tokenize(&job_tokenizer, self.prompts, &options, max_echo_bytes);
        let TokenizedBatch { prompts, echo } = app.pool.run(permit.tenant(), bytes, job).await??;
        // Every choice holds a copy of its echoed prompt, and the response holds another.
        let echo_sizes = echo
            .iter()
            .map(|text| params.choices as usize * (text.len() + json_writer::escaped_len(text)));
        let generation_sizes = prompts.iter().map(|ids| params.generation_bytes(ids.len()));
        permit.set_memory(generation_sizes.chain(echo_sizes).sum())?;
        let mut seed = rand::random::<u64>();
        let mut specs = Vec::with_capacity(prompts.len());
        for prompt in prompts {
            specs.push(build_spec(&params, &card, prompt, PROMPT_FIELD, seed)?);
            // Choice `i` samples with `seed + i`, so advance by `n` to keep all seeds distinct. If
            // the client set `seed`, `build_spec` uses that for every prompt instead.
            seed = seed.wrapping_add(params.choices.into());
        }
        Ok(PreprocessedRequest {
            tokenizer,
            params,
            specs,
            prompt_field: PROMPT_FIELD,
            kind: CompletionKind::Text,
            parser_config: MessageParserConfig::default(),
            echo,
        })
    }
}

#[derive(Default)]
struct TokenizedBatch {
    prompts: Vec<Vec<TokenId>>,
    /// The text of each prompt; empty without `echo`.
    echo: Vec<String>,
}

/// Tokenizes a batch, stopping at the first prompt that exceeds the context length.
///
/// `max_echo_bytes` enables echo and bounds its total size, since token IDs can decode to far more
/// text than the body held.
fn tokenize(
    model: &ModelTokenizer,
    prompts: Vec<PromptInput>,
    options: &EncodeOptions,
    max_echo_bytes: Option<usize>,
) -> Result<TokenizedBatch, RequestError> {
    let context = options.context_length;
    let mut batch = TokenizedBatch::default();
    let mut echo_bytes = 0;
    for prompt in prompts {
        let (ids, text) = match prompt {
            PromptInput::Text(text) => (model.encode_completion(&text, options)?, Some(text)),
            PromptInput::Tokens(ids) => (ids, None),
        };
        if ids.len() >= context {
            return Err(ValidationError::PromptTooLong {
                param: PROMPT_FIELD,
                prompt: ids.len(),
                context,
            }
            .into());
        }
        if let Some(max) = max_echo_bytes {
            let text = text.map_or_else(|| model.decode(&ids), Ok)?;
            echo_bytes += text.len();
            if echo_bytes > max {
                let rule =
                    format!("may repeat at most {max} bytes (--max-body-size); send fewer prompts");
                return Err(invalid_value("echo", rule).into());
            }
            batch.echo.push(text);
        }
        batch.prompts.push(ids);
    }
    Ok(batch)
}
