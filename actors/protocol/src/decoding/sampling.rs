//! Sampling parameters and their model defaults, stop conditions, sampled tokens and finish
//! reasons.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_ids::TokenId;

use crate::extra_params::ExtraParams;
use crate::routed_experts::RoutedExpertsParams;

/// Maximum log-probabilities for one prompt, counting each token and each alternative. At up to 14
/// bytes each, they fit in one 8 MiB frame.
pub const MAX_PROMPT_LOGPROBS: usize = 1 << 19;

/// Token sampling parameters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// Softmax temperature, from 0 to 2; 0 selects greedy decoding.
    pub temperature: f32,
    /// Cumulative probability kept by nucleus sampling, in (0, 1].
    pub top_p: f32,
    /// Keeps the k most likely tokens; 0 keeps all.
    pub top_k: u32,
    /// Drops tokens below this fraction (0 to 1) of the highest probability.
    pub min_p: f32,
    /// Makes sampling reproducible: the random value at position `i` depends only on `(seed, i)`.
    pub seed: u64,
    /// Penalty in (0, 2] for tokens in the prompt or output; 1 disables it. Divides positive logits
    /// and multiplies negative ones.
    pub repetition_penalty: f32,
    /// Penalty from -2 to 2, subtracted once from the logit of each token already in the output.
    pub presence_penalty: f32,
    /// Penalty from -2 to 2, subtracted from a token's logit for each occurrence in the output.
    pub frequency_penalty: f32,
    /// `(token, bias)` pairs. Each bias, from -100 to 100, is added to the token's logit.
    pub logit_bias: Vec<(TokenId, f32)>,
    /// `Some(k)` reports the log-probabilities of each prompt token and of the top `k` tokens at its
    /// position. The engine then computes the whole prompt instead of reading cached blocks.
    pub prompt_logprobs: Option<u8>,
    /// Engine-specific parameters.
    pub extra: ExtraParams,
    /// Whether `seed` was generated because the client gave none. Seeded requests take a slower
    /// sampling path, so remote engines receive such a seed only if a failover may need it.
    pub is_seed_generated: bool,
    /// Reports the routed experts when the sequence ends.
    pub routed_experts: Option<RoutedExpertsParams>,
    /// The parameters that only hold the model's defaults, which an engine's flags may replace.
    pub omitted: OmittedParams,
}

/// A set of the fields of [`SamplingDefaults`], with one bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OmittedParams(u8);

impl OmittedParams {
    /// Returns the fields that `given` does not set.
    pub fn of(given: SamplingDefaults) -> Self {
        let flags = [
            given.temperature.is_none(),
            given.top_p.is_none(),
            given.top_k.is_none(),
            given.min_p.is_none(),
            given.repetition_penalty.is_none(),
        ];
        let bits = flags.into_iter().rev().map(u8::from);
        Self(bits.fold(0, |set, bit| (set << 1) | bit))
    }

    /// Iterates over the names of the fields.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let names = [
            "temperature",
            "top_p",
            "top_k",
            "min_p",
            "repetition_penalty",
        ];
        let indexed = names.into_iter().enumerate();
        indexed.filter_map(move |(bit, name)| ((self.0 >> bit) & 1 == 1).then_some(name))
    }
}

impl SamplingParams {
    /// Returns parameters for greedy decoding without penalties.
    pub fn greedy() -> Self {
        Self {
            temperature: 0.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            seed: 0,
            repetition_penalty: 1.0,
            presence_penalty: 0.0,
            frequency_penalty: 0.0,
            logit_bias: Vec::new(),
            prompt_logprobs: None,
            extra: ExtraParams::default(),
            is_seed_generated: false,
            routed_experts: None,
            omitted: OmittedParams::default(),
        }
    }

    /// Returns whether an engine that reports no routed experts must reject the request.
    pub fn requires_routed_experts(&self) -> bool {
        self.routed_experts.is_some_and(|params| params.is_required)
    }

    /// Returns whether sampling may treat output tokens differently from prompt tokens.
    pub fn depends_on_output(&self) -> bool {
        self.presence_penalty != 0.0 || self.frequency_penalty != 0.0 || !self.extra.is_empty()
    }
}

/// Token-level stop conditions. Stop strings are matched by the gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopParams {
    /// Maximum number of tokens to generate; at least 1.
    pub max_tokens: u32,
    /// Stop tokens are suppressed until this many tokens have been generated.
    pub min_tokens: u32,
    /// Stop tokens in addition to the model's EOS tokens. The matched token is included in the
    /// output.
    pub token_ids: Vec<TokenId>,
    /// Whether to continue past EOS tokens.
    pub ignore_eos: bool,
}

/// A token's log-probability before temperature and filtering.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprob {
    /// Vocabulary index.
    pub id: TokenId,
    /// Natural logarithm of the probability.
    pub logprob: f32,
}

/// An output token with optional log-probabilities.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SampledToken {
    /// Vocabulary index.
    pub id: TokenId,
    /// Log-probability, if requested.
    pub logprob: Option<f32>,
    /// The most likely tokens in descending order, if requested.
    pub top: Vec<TokenLogprob>,
}

impl SampledToken {
    /// Creates a token for a request that did not ask for log-probabilities.
    pub fn without_logprobs(id: TokenId) -> Self {
        Self {
            id,
            logprob: None,
            top: Vec::new(),
        }
    }
}

/// Why a sequence ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// An EOS or stop token was sampled. It is the last token of the output.
    Stop,
    /// The output limit or context length was reached.
    Length,
    /// Cancelled by the caller; no further output follows.
    Cancelled,
    /// The engine failed. The client receives an error rather than truncated output.
    Error,
}

/// Optional sampling parameters. Request values override `generation_config.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct SamplingDefaults {
    /// Softmax temperature, from 0 to 2.
    pub temperature: Option<f32>,
    /// Cumulative probability kept by nucleus sampling, in (0, 1].
    pub top_p: Option<f32>,
    /// Number of most likely tokens to keep; 0 keeps all.
    pub top_k: Option<u32>,
    /// Minimum probability relative to the most likely token, from 0 to 1.
    pub min_p: Option<f32>,
    /// Penalty for repeated tokens, in (0, 2]; 1 disables it.
    pub repetition_penalty: Option<f32>,
}

impl SamplingDefaults {
    /// Samples from the model's distribution unchanged.
    pub const NEUTRAL: Self = Self {
        temperature: Some(1.0),
        top_p: Some(1.0),
        top_k: Some(0),
        min_p: Some(0.0),
        repetition_penalty: Some(1.0),
    };

    /// Reads `generation_config.json`, ignoring out-of-range values.
    pub fn from_generation_config(generation: &Value) -> Self {
        let number = |key: &str| generation[key].as_f64().map(|number| number as f32);
        let positive = |max: f32| move |number: &f32| *number > 0.0 && *number <= max;
        Self {
            temperature: number("temperature").filter(|number| (0.0..=2.0).contains(number)),
            top_p: number("top_p").filter(positive(1.0)),
            top_k: generation["top_k"]
                .as_u64()
                .and_then(|count| u32::try_from(count).ok()),
            min_p: number("min_p").filter(|number| (0.0..=1.0).contains(number)),
            repetition_penalty: number("repetition_penalty").filter(positive(2.0)),
        }
    }

    /// Fills unset fields from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            temperature: self.temperature.or(other.temperature),
            top_p: self.top_p.or(other.top_p),
            top_k: self.top_k.or(other.top_k),
            min_p: self.min_p.or(other.min_p),
            repetition_penalty: self.repetition_penalty.or(other.repetition_penalty),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn request_values_override_generation_config() {
        let model_defaults = SamplingDefaults::from_generation_config(
            &json!({"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 7, "eos_token_id": 2}),
        );
        let expected = SamplingDefaults {
            temperature: Some(0.6),
            top_p: Some(0.95),
            top_k: Some(20),
            ..SamplingDefaults::default()
        };
        assert_eq!(model_defaults, expected);

        let client = SamplingDefaults {
            temperature: Some(0.0),
            min_p: Some(0.1),
            ..SamplingDefaults::default()
        };
        assert_eq!(
            client.or(model_defaults),
            SamplingDefaults {
                temperature: Some(0.0),
                min_p: Some(0.1),
                ..expected
            }
        );

        assert_eq!(
            SamplingDefaults::from_generation_config(&Value::Null),
            SamplingDefaults::default()
        );
    }
}
