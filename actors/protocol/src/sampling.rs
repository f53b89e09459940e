//! Sampling parameters and their model defaults, stop conditions, sampled tokens and finish reasons.

use serde_json::Value;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::TokenId;

/// How the next token is chosen. Greedy when `temperature` is 0.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// 0 to 2; 0 is greedy.
    pub temperature: f32,
    /// (0, 1]; nucleus mass.
    pub top_p: f32,
    /// Keep the k likeliest; 0 keeps all.
    pub top_k: u32,
    /// [0, 1]; drop tokens below this share of the likeliest.
    pub min_p: f32,
    /// Same seed, same prompt, same parameters: same tokens. The draw at position i depends on (seed, i) alone.
    pub seed: u64,
    /// (0, 2]; 1 is off; divides positive logits of tokens already in prompt or answer, multiplies negative ones.
    pub repetition_penalty: f32,
    /// [-2, 2]; subtracted once from tokens already in the answer.
    pub presence_penalty: f32,
    /// [-2, 2]; subtracted per occurrence in the answer.
    pub frequency_penalty: f32,
    /// Added to logits; (token, bias in [-100, 100]).
    pub logit_bias: Vec<(TokenId, f32)>,
}

impl SamplingParams {
    /// The likeliest token each time, nothing else.
    #[must_use]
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
        }
    }
}

/// When a sequence ends. Stop *strings* are the gateway's, which holds the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopParams {
    /// At most this many new tokens, at least 1.
    pub tokens_max: u32,
    /// No stop token is chosen before this many.
    pub tokens_min: u32,
    /// Tokens that end the sequence besides the model's own; the one that ends it is reported.
    pub token_ids: Vec<TokenId>,
    /// Go on past the model's end-of-sequence tokens.
    pub ignore_eos: bool,
}

/// A token and how likely it was, natural logarithm, before temperature and filters.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprob {
    /// The token.
    pub id: TokenId,
    /// ln p.
    pub logprob: f32,
}

/// One chosen token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SampledToken {
    /// The token.
    pub id: TokenId,
    /// ln p, when asked for.
    pub logprob: Option<f32>,
    /// The likeliest, best first, when asked for.
    pub top: Vec<TokenLogprob>,
}

/// Why a sequence ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// An end-of-sequence or stop token; it is the last token of the last delta.
    Stop,
    /// Token budget or context used up.
    Length,
    /// Cancelled by the caller; no delta follows.
    Cancelled,
    /// The engine failed on it; the client sees an error, never a short answer.
    Error,
}

/// How answers are to be drawn, as far as somebody says: the makers of a model, for whoever asks for nothing else, or a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Drawing {
    /// 0 to 2.
    pub temperature: Option<f32>,
    /// Above 0, to 1.
    pub top_p: Option<f32>,
    /// 0 keeps all.
    pub top_k: Option<u32>,
    /// 0 to 1.
    pub min_p: Option<f32>,
    /// Above 0, to 2.
    pub repetition_penalty: Option<f32>,
}

impl Drawing {
    /// What `generation_config.json` says. A number that no client could ask for is left out.
    #[must_use]
    pub fn of(generation: &Value) -> Self {
        let number = |key: &str| generation[key].as_f64().map(|number| number as f32);
        let positive = |most: f32| move |number: &f32| *number > 0.0 && *number <= most;
        Self {
            temperature: number("temperature").filter(|number| (0.0..=2.0).contains(number)),
            top_p: number("top_p").filter(positive(1.0)),
            top_k: generation["top_k"].as_u64().and_then(|count| u32::try_from(count).ok()),
            min_p: number("min_p").filter(|number| (0.0..=1.0).contains(number)),
            repetition_penalty: number("repetition_penalty").filter(positive(2.0)),
        }
    }

    /// The same, with what it leaves open as `other` says.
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
    fn makers_of_a_model_say_how_to_draw_and_clients_go_before_them() {
        let makers =
            Drawing::of(&json!({"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 7, "eos_token_id": 2}));
        let said = Drawing { temperature: Some(0.6), top_p: Some(0.95), top_k: Some(20), ..Drawing::default() };
        assert_eq!(makers, said);
        let client = Drawing { temperature: Some(0.0), min_p: Some(0.1), ..Drawing::default() };
        assert_eq!(client.or(makers), Drawing { temperature: Some(0.0), min_p: Some(0.1), ..said });
        assert_eq!(Drawing::of(&Value::Null), Drawing::default());
    }
}
