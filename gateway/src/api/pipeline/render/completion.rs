//! Tokenizes the prompts of a text completion.

use starling_protocol::model::ModelCard;
use starling_protocol::sampling::OmittedParams;

use super::prompt_output::{self, PromptTexts};
use crate::admit::admission::AdmissionPermit;
use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::parse::MessageParserConfig;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::render::prompt_options::{PromptOptions, PromptTokens};
use crate::chat::render::{EncodeOptions, ModelTokenizer, WorkBudget};
use crate::chat::request::generate_spec::build_spec;
use crate::chat::request::{CompletionRequest, PromptInput};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::RequestError;
use crate::state::AppState;

const PROMPT_FIELD: &str = "prompt";

pub(super) async fn render(
    request: Box<CompletionRequest>,
    app: &AppState,
    permit: &mut AdmissionPermit,
    card: &ModelCard,
) -> Result<PreprocessedRequest, RequestError> {
    let CompletionRequest {
        prompts,
        mut params,
    } = *request;
    let tokenizer = app.tokenizers.get(&*app.backend, card).await?;
    let omitted = OmittedParams::of(params.sampling);
    params.sampling = params.sampling.or(tokenizer.sampling_defaults());

    let job_tokenizer = tokenizer.clone();
    let context_length = card.context_length as usize;
    let mut options = BatchOptions {
        encode: EncodeOptions {
            context_length: params.prompt.tokenization_limit(context_length),
            cache_salt: params.cache_salt.clone(),
            budget: WorkBudget::default(),
        },
        prompt: params.prompt,
        context_length,
        max_prompt_tokens: params.max_prompt_tokens(context_length),
        max_echo_bytes: params
            .output
            .echo
            .then_some(app.config.limits.max_body_size),
    };
    let job = move |budget: &WorkBudget| {
        options.encode.budget = budget.clone();
        tokenize(&job_tokenizer, prompts, &options)
    };
    let prompts = app.pool.run_for_model(Some(permit), card, job).await??;

    let sizes = prompts
        .iter()
        .map(|(prompt, _)| params.generation_bytes(prompt.ids.len()));
    permit.set_memory(sizes.sum())?;

    let mut seed = rand::random::<u64>();
    let mut specs = Vec::with_capacity(prompts.len());
    let mut prompt_outputs = Vec::new();
    for (prompt, texts) in prompts {
        prompt_outputs.extend(prompt_output::prepare(&params, permit, &prompt, texts)?);
        let mut spec = build_spec(&params, card, prompt.ids, PROMPT_FIELD, seed)?;
        spec.sampling.omitted = omitted;
        specs.push(spec);
        // Choice `i` samples with `seed + i`, so advance by `n` to keep all seeds distinct. If
        // the client set `seed`, `build_spec` uses that for every prompt instead.
        seed = seed.wrapping_add(params.choices.into());
    }

    Ok(PreprocessedRequest {
        tokenizer: Some(tokenizer),
        params,
        specs,
        prompt_field: PROMPT_FIELD,
        kind: CompletionKind::Text,
        parser_config: MessageParserConfig::default(),
        prompt_outputs,
        ends_calls_with_stop: false,
    })
}

struct BatchOptions {
    encode: EncodeOptions,
    prompt: PromptOptions,
    context_length: usize,
    max_prompt_tokens: usize,
    /// Enables echo and bounds its total size, since token IDs can decode to far more text than the
    /// body held.
    max_echo_bytes: Option<usize>,
}

/// Tokenizes a batch, stopping at the first prompt that exceeds the context length.
fn tokenize(
    model: &ModelTokenizer,
    inputs: Vec<PromptInput>,
    options: &BatchOptions,
) -> Result<Vec<(PromptTokens, PromptTexts)>, RequestError> {
    let context = options.context_length;
    let mut batch = Vec::with_capacity(inputs.len());
    let mut echo_bytes = 0;

    for input in inputs {
        let (mut prompt, text) = match input {
            PromptInput::Text(text) => {
                let ids = model.encode_completion(&text, &options.encode)?;
                (
                    options.prompt.text_tokens(ids, model.added_bos()),
                    Some(text),
                )
            }
            PromptInput::Tokens(ids) => (ids.into(), None),
        };

        options
            .prompt
            .truncate(&mut prompt, options.max_prompt_tokens);
        let ids = &prompt.ids;
        if ids.len() >= context {
            return Err(ValidationError::PromptTooLong {
                param: PROMPT_FIELD,
                prompt: ids.len(),
                context,
            }
            .into());
        }

        let mut texts = PromptTexts::default();
        if let Some(max) = options.max_echo_bytes {
            texts.echo = match text {
                Some(text) if !prompt.is_truncated => text,
                _ => model.decode(
                    &ids[usize::from(prompt.has_added_bos)..],
                    &options.encode.budget,
                )?,
            };
            echo_bytes += texts.echo.len();
            if echo_bytes > max {
                let rule =
                    format!("may repeat at most {max} bytes (--max-body-size); send fewer prompts");
                return Err(invalid_value("echo", rule).into());
            }
        }

        batch.push((prompt, texts));
    }

    Ok(batch)
}
