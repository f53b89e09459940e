//! TODO: describe this module.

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
