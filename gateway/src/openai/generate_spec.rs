//! Converts a validated OpenAI request and its prompt tokens into a [`GenerateSpec`].

use starling_ids::TokenId;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::ModelCard;
use starling_protocol::model::ModelVersion;
use starling_protocol::sampling::SamplingParams;
use starling_protocol::sampling::StopParams;
use super::request::Params;
use super::validate::ValidateError;

/// Where a prompt came from, so that its faults name the field.
#[derive(Debug, Clone, Copy)]
pub struct PromptOrigin {
    /// `messages` or `prompt`.
    pub param: &'static str,
}

/// Joins a checked request and its prompt to what a worker is asked. `seed` is used when the client gave none.
pub fn spec(
    params: &Params,
    card: &ModelCard,
    prompt: Vec<TokenId>,
    origin: PromptOrigin,
    seed: u64,
) -> Result<GenerateSpec, ValidateError> {
    let context = card.context_length as usize;
    let room = context.saturating_sub(prompt.len());
    if room == 0 {
        return Err(ValidateError::Context { param: origin.param, prompt: prompt.len(), context });
    }
    known_tokens(origin.param, &prompt, card.vocab_size)?;
    known_tokens("stop_token_ids", &params.stop_token_ids, card.vocab_size)?;
    for (id, _) in &params.logit_bias {
        known_tokens("logit_bias", &[*id], card.vocab_size)?;
    }
    let tokens_max = match params.tokens_max {
        // No budget means the room that is left.
        None => u32::try_from(room).unwrap_or(u32::MAX),
        Some(budget) if budget.tokens as usize > room => {
            return Err(ValidateError::Room {
                param: budget.param,
                prompt: prompt.len(),
                answer: budget.tokens,
                context,
            });
        }
        Some(budget) => budget.tokens,
    };
    if params.tokens_min > tokens_max {
        return Err(ValidateError::value("min_tokens", format!("must be at most {tokens_max}, the token budget")));
    }
    Ok(GenerateSpec {
        so_far: Vec::new(),
        adapter: None,
        model: card.id.clone(),
        version: Some(ModelVersion::of(card)),
        prompt,
        choices: params.choices,
        sampling: SamplingParams {
            temperature: params.drawing.temperature.unwrap_or(1.0),
            top_p: params.drawing.top_p.unwrap_or(1.0),
            top_k: params.drawing.top_k.unwrap_or(0),
            min_p: params.drawing.min_p.unwrap_or(0.0),
            seed: params.seed.unwrap_or(seed),
            repetition_penalty: params.drawing.repetition_penalty.unwrap_or(1.0),
            presence_penalty: params.presence_penalty,
            frequency_penalty: params.frequency_penalty,
            logit_bias: params.logit_bias.clone(),
        },
        stop: StopParams {
            tokens_max,
            tokens_min: params.tokens_min,
            token_ids: params.stop_token_ids.clone(),
            ignore_eos: params.ignore_eos,
        },
        logprobs: params.logprobs,
        cache_salt: params.cache_salt.clone(),
        guide: params.guide.as_ref().map(|asked| asked.guide.clone()),
    })
}

fn known_tokens(param: &str, ids: &[TokenId], vocab: u32) -> Result<(), ValidateError> {
    match ids.iter().find(|id| **id >= vocab) {
        None => Ok(()),
        Some(id) => {
            Err(ValidateError::value(param, format!("holds token {id}; this model has tokens 0 to {}", vocab - 1)))
        }
    }
}

/// A worker's refusal of the prompt, with the field that the worker could not know.
pub fn name_field(error: GenerateError, origin: PromptOrigin) -> Result<ValidateError, GenerateError> {
    match error {
        GenerateError::ContextLength { prompt, context } => {
            Ok(ValidateError::Context { param: origin.param, prompt, context })
        }
        other => Err(other),
    }
}
