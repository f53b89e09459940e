//! Per-sequence sampling state: parameters, penalty counts and grammar matcher.

use std::collections::HashMap;

use starling_ids::TokenId;
use starling_protocol::sampling::{SampledToken, SamplingParams};
use starling_protocol::structured_output::StructuredOutputError;

use super::logprobs;
use crate::backend::LogitsRow;
use crate::interface::SequenceRequest;
use crate::structured_output::GrammarMatcher;

/// Sampling parameters and history of one sequence.
#[derive(Debug, Clone)]
pub struct SamplingState {
    params: SamplingParams,
    logprobs: Option<u8>,
    /// The prompt tokens scored so far.
    prompt_logprobs: Vec<SampledToken>,
    min_tokens: u32,
    vocab_size: u32,
    num_output_tokens: u32,
    stop_token_ids: Vec<TokenId>,
    /// The model's EOS tokens if `ignore_eos` is set.
    ignored_eos_ids: Vec<TokenId>,
    /// Output occurrences per token, 0 for prompt-only tokens. Empty without penalties.
    token_counts: HashMap<TokenId, u32>,
    matcher: Option<GrammarMatcher>,
}

impl SamplingState {
    /// Creates the state for `request`. If the request resumes earlier output, those tokens count
    /// as already sampled.
    pub fn new(request: &SequenceRequest, eos_ids: &[TokenId], vocab_size: u32) -> Self {
        let mut stop_token_ids = request.stop.token_ids.clone();
        let mut ignored_eos_ids = Vec::new();
        let eos = if request.stop.ignore_eos {
            &mut ignored_eos_ids
        } else {
            &mut stop_token_ids
        };
        eos.extend_from_slice(eos_ids);

        let mut state = Self {
            params: request.sampling.clone(),
            logprobs: request.logprobs,
            prompt_logprobs: Vec::new(),
            min_tokens: request.stop.min_tokens,
            vocab_size,
            num_output_tokens: 0,
            stop_token_ids,
            ignored_eos_ids,
            token_counts: HashMap::new(),
            matcher: None,
        };

        let (prompt, output) = request.split_resumed();
        if state.params.prompt_logprobs.is_some() {
            let first = prompt.first().copied().map(SampledToken::without_logprobs);
            state.prompt_logprobs.extend(first);
        }
        if state.has_repetition_penalty() {
            state.token_counts = prompt.iter().map(|token| (*token, 0)).collect();
        }

        output.iter().for_each(|token| state.accept(*token));
        state
    }

    /// Attaches a grammar matcher that has already consumed the resumed output.
    #[must_use]
    pub fn with_matcher(mut self, matcher: GrammarMatcher) -> Self {
        self.matcher = Some(matcher);
        self
    }

    /// Computes the grammar mask for the next token. Must be called before each sample.
    ///
    /// # Errors
    /// Same as [`GrammarMatcher::update_mask`].
    pub fn update_mask(&mut self) -> Result<(), StructuredOutputError> {
        let below_min_tokens = self.num_output_tokens < self.min_tokens;
        let Some(matcher) = &mut self.matcher else {
            return Ok(());
        };
        if !below_min_tokens {
            return matcher.update_mask(&self.ignored_eos_ids);
        }
        matcher.update_mask(&[self.stop_token_ids.as_slice(), &self.ignored_eos_ids].concat())
    }

    /// Returns the request's sampling parameters.
    pub fn params(&self) -> &SamplingParams {
        &self.params
    }

    /// Returns the number of top log probabilities to report, if requested.
    pub fn logprobs(&self) -> Option<u8> {
        self.logprobs
    }

    /// Records the log probabilities of the next prompt token, given the logits that precede it.
    pub(crate) fn score_prompt_token(&mut self, row: LogitsRow<'_>, token: TokenId) {
        let count = self.params.prompt_logprobs.unwrap_or(0);
        self.prompt_logprobs
            .push(logprobs::score(row, token, count));
    }

    pub(crate) fn take_prompt_logprobs(&mut self) -> Vec<SampledToken> {
        std::mem::take(&mut self.prompt_logprobs)
    }

    /// Records a sampled token.
    pub fn accept(&mut self, token: TokenId) {
        self.num_output_tokens += 1;
        if self.has_repetition_penalty() || self.has_count_penalty() {
            *self.token_counts.entry(token).or_insert(0) += 1;
        }
        if let Some(matcher) = &mut self.matcher {
            matcher.accept(token);
        }
    }

    /// Returns `token` or an allowed substitute, for backends that return tokens instead of logits.
    pub fn nearest_allowed(&self, token: TokenId) -> TokenId {
        if let Some(matcher) = &self.matcher {
            return matcher.simulate_token(token);
        }
        let vocab = self.vocab_size.max(1);
        let mut candidates = (0..vocab).map(|step| token.wrapping_add(step) % vocab);
        candidates.find(|id| !self.is_masked(*id)).unwrap_or(token)
    }

    /// Returns whether [`Self::apply`] would modify the logits.
    pub(super) fn changes_logits(&self) -> bool {
        self.masks_stop_tokens()
            || self.matcher.is_some()
            || !self.params.logit_bias.is_empty()
            || ((self.has_repetition_penalty() || self.has_count_penalty())
                && !self.token_counts.is_empty())
    }

    /// Applies penalties, logit bias and masks.
    pub(super) fn apply(&self, logits: &mut [f32]) {
        let params = &self.params;
        for (token, count) in &self.token_counts {
            let Some(logit) = logits.get_mut(*token as usize) else {
                continue;
            };
            if self.has_repetition_penalty() {
                *logit = if *logit > 0.0 {
                    *logit / params.repetition_penalty
                } else {
                    *logit * params.repetition_penalty
                };
            }
            if *count > 0 {
                *logit -= params.presence_penalty + params.frequency_penalty * *count as f32;
            }
        }

        for (token, bias) in &params.logit_bias {
            if let Some(logit) = logits.get_mut(*token as usize) {
                *logit += bias;
            }
        }

        if let Some(matcher) = &self.matcher {
            matcher.apply(logits);
        } else if self.masks_stop_tokens() {
            for token in &self.stop_token_ids {
                if let Some(logit) = logits.get_mut(*token as usize) {
                    *logit = f32::NEG_INFINITY;
                }
            }
        }
    }

    fn has_repetition_penalty(&self) -> bool {
        self.params.repetition_penalty != 1.0
    }

    fn has_count_penalty(&self) -> bool {
        self.params.presence_penalty != 0.0 || self.params.frequency_penalty != 0.0
    }

    fn masks_stop_tokens(&self) -> bool {
        self.num_output_tokens < self.min_tokens && !self.stop_token_ids.is_empty()
    }

    fn is_masked(&self, token: TokenId) -> bool {
        self.masks_stop_tokens() && self.stop_token_ids.contains(&token)
    }
}
