//! Converts a validated OpenAI request and its prompt tokens into a [`GenerateSpec`].

use serde::Deserialize;
use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::extra_params::TOKEN_ID_PARAMS;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{ModelCard, ModelVersion};
use starling_protocol::sampling::{OmittedParams, SamplingParams, StopParams};

use super::CommonParams;
use crate::chat::validate::{ValidationError, invalid_value};
use crate::metrics::fallback::Fallback;

/// Validates a request against the model and builds the worker request. `seed` is used if the
/// client sent none. `prompt_field` is the request field to name in errors about the prompt.
pub fn build_spec(
    params: &CommonParams,
    card: &ModelCard,
    prompt: Vec<TokenId>,
    prompt_field: &'static str,
    seed: u64,
) -> Result<GenerateSpec, ValidationError> {
    if prompt.is_empty() {
        return Err(invalid_value(prompt_field, "must not be empty"));
    }

    let context = card.context_length as usize;
    let remaining_context = context.saturating_sub(prompt.len());
    if remaining_context == 0 {
        return Err(ValidationError::PromptTooLong {
            param: prompt_field,
            prompt: prompt.len(),
            context,
        });
    }

    if card.processing.has_tokenizer() {
        check_token_ids(prompt_field, &prompt, card.vocab_size)?;
    }
    check_param_ids(params, card)?;

    let limit = params.max_tokens.unwrap_or(params.default_max_tokens);
    let max_tokens = limit.min(remaining_context as u32);
    if params.max_tokens.is_some() && max_tokens < limit {
        Fallback::MaxTokensLowered.record();
    }
    if params.min_tokens > max_tokens {
        let rule = format!("must be at most {max_tokens}, the output token limit");
        return Err(invalid_value("min_tokens", rule));
    }

    // An engine reports the rows only of a sequence that it has ended itself.
    if let Some(experts) = params.output.routed_experts
        && experts.is_required
        && (params.output.prompt_only || !params.stop_strings.is_empty())
    {
        let rule = "needs a token limit above 0, and `stop_token_ids` instead of `stop`";
        return Err(invalid_value(experts.param(), rule));
    }

    Ok(GenerateSpec {
        partial_outputs: Vec::new(),
        adapter: None,
        adapter_digest: None,
        model: card.id.clone(),
        version: Some(ModelVersion::from_card(card)),
        prompt,
        choices: params.choices,
        sampling: SamplingParams {
            temperature: params.sampling.temperature.unwrap_or(1.0),
            top_p: params.sampling.top_p.unwrap_or(1.0),
            top_k: params.sampling.top_k.unwrap_or(0),
            min_p: params.sampling.min_p.unwrap_or(0.0),
            seed: params.seed.unwrap_or(seed),
            is_seed_generated: params.seed.is_none(),
            repetition_penalty: params.sampling.repetition_penalty.unwrap_or(1.0),
            presence_penalty: params.presence_penalty,
            frequency_penalty: params.frequency_penalty,
            logit_bias: params.logit_bias.clone(),
            prompt_logprobs: params.output.engine_prompt_logprobs(),
            extra: params.extra.clone(),
            routed_experts: params.output.routed_experts,
            omitted: OmittedParams::default(),
        },
        stop: StopParams {
            max_tokens: max_tokens.max(1),
            min_tokens: params.min_tokens,
            token_ids: params.stop_token_ids.clone(),
            ignore_eos: params.ignore_eos,
        },
        logprobs: params.logprobs,
        cache_salt: params.cache_salt.clone(),
        structured_output: params.constraint().cloned(),
        codec: Default::default(),
        media: Vec::new(),
    })
}

/// Checks the token IDs in the sampling parameters, if the vocabulary is known.
pub(crate) fn check_param_ids(
    params: &CommonParams,
    card: &ModelCard,
) -> Result<(), ValidationError> {
    if !card.has_vocabulary() {
        return Ok(());
    }

    check_token_ids("stop_token_ids", &params.stop_token_ids, card.vocab_size)?;
    for (id, _) in &params.logit_bias {
        check_token_ids("logit_bias", &[*id], card.vocab_size)?;
    }
    let mut lists = params.extra.values(TOKEN_ID_PARAMS);
    lists.try_for_each(|(name, list)| check_token_list(name, &list, card.vocab_size))
}

/// Like [`check_token_ids`], for a field that is still JSON.
pub(crate) fn check_token_list(
    param: &str,
    list: &Value,
    vocab_size: u32,
) -> Result<(), ValidationError> {
    let ids = Vec::<TokenId>::deserialize(list).map_err(|_| {
        let rule = format!("must list token IDs of this model's vocabulary of {vocab_size} tokens");
        invalid_value(param, rule)
    })?;
    check_token_ids(param, &ids, vocab_size)
}

/// Checks that the IDs in the field `param` are in the vocabulary.
pub fn check_token_ids(
    param: &str,
    ids: &[TokenId],
    vocab_size: u32,
) -> Result<(), ValidationError> {
    if let Some(id) = ids.iter().find(|id| **id >= vocab_size) {
        let rule = format!(
            "contains token ID {id}, which is outside this model's vocabulary of {vocab_size} tokens"
        );
        return Err(invalid_value(param, rule));
    }
    Ok(())
}
