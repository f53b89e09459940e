//! State of one sequence running on a remote server.
//!
//! Enforces the engine contract regardless of server behavior: token IDs are in the vocabulary,
//! token limits and stop tokens apply, and a stopped output ends with its stop token.

use std::time::Instant;

use starling_engine::interface::stall::RequestProgress;
use starling_engine::{SequenceDelta, SequenceError, SequenceId, SequenceRequest, StepMeasurement};
use starling_metrics::Metric;
use starling_protocol::extra_params::LOGPROB_TOKEN_IDS;
use starling_protocol::routed_experts::RoutedExperts;
use starling_protocol::sampling::{FinishReason, SampledToken};

use crate::shared::api::resume::ResumeMethod;
use crate::shared::protocol::routed_experts;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{ResponseChunk, StreamEnd};

/// The sequence ID reserved for the requests that probe a stalled server.
pub(crate) const PROBE_ID: SequenceId = SequenceId(u64::MAX);

/// The sequence IDs reserved for the KV connector's self-check.
pub(crate) const SELF_CHECK_IDS: std::ops::Range<u64> = 1 << 62..1 << 63;

pub(crate) fn is_self_check(id: SequenceId) -> bool {
    SELF_CHECK_IDS.contains(&id.0)
}

#[derive(Debug)]
pub(crate) struct RemoteSequence {
    pub(crate) request: SequenceRequest,
    /// For a pass-through request, an estimate until the server reports its usage.
    pub(crate) num_prompt_tokens: u64,
    pub(crate) num_output_tokens: u32,
    /// The tokens at the end of the resumed output that the server has yet to regenerate.
    pub(crate) num_tokens_to_verify: usize,
    /// Whether the next parsed output is the first of a resumed request.
    awaits_replay: bool,
    /// Cached prompt tokens, as reported by the server or estimated from KV events.
    pub(crate) num_cached_tokens: u32,
    /// The cached tokens that the server loads through the KV connector.
    pub(crate) num_loaded_tokens: u32,
    /// Whether the server reported `num_cached_tokens`.
    pub(crate) cached_reported: bool,
    /// Whether the server cannot have much of the prompt cached.
    pub(crate) has_new_prompt: bool,
    /// Whether an earlier sequence was about to compute most of this one's prefill.
    pub(crate) shares_prefill: bool,
    /// Cached token count that the server has reported but that no `SequenceDelta` has carried yet.
    pending_cached_tokens: Option<u32>,
    /// Whether another server computed the prompt.
    pub(crate) is_prefilled_remotely: bool,
    pub(crate) sent_at: Instant,
    /// `None` until the first token arrives.
    pub(crate) last_token_at: Option<Instant>,
    /// The time to the first token, until it is known how many tokens were cached.
    pub(crate) prefill_step: Option<StepMeasurement>,
    /// Whether a chunk has arrived since [`Self::take_progress`].
    has_chunk: bool,
}

impl RemoteSequence {
    pub(crate) fn new(request: SequenceRequest, num_cached_tokens: u32, now: Instant) -> Self {
        Self {
            num_prompt_tokens: request.num_prompt_tokens() as u64,
            awaits_replay: request.resumed_tokens > 0,
            request,
            num_output_tokens: 0,
            num_tokens_to_verify: 0,
            num_cached_tokens,
            num_loaded_tokens: 0,
            cached_reported: false,
            has_new_prompt: false,
            shares_prefill: false,
            pending_cached_tokens: None,
            is_prefilled_remotely: false,
            sent_at: now,
            last_token_at: None,
            prefill_step: None,
            has_chunk: false,
        }
    }

    /// Records how the server was asked to continue the earlier output.
    pub(crate) fn resume(&mut self, method: ResumeMethod) {
        let label: &'static str = method.into();
        metrics::counter!(Metric::EngineResumes.name(), "method" => label).increment(1);

        if method == ResumeMethod::Regenerate {
            self.num_tokens_to_verify = self.request.split_resumed().1.len();
            tracing::info!(
                tokens = self.num_tokens_to_verify,
                "regenerating the output of a resumed request"
            );
        }
    }

    pub(crate) fn num_blocks(&self, block_size: u32) -> u64 {
        let tokens = self.num_prompt_tokens + u64::from(self.num_output_tokens);
        tokens.div_ceil(block_size.into())
    }

    /// Prompt tokens that the server has to compute.
    pub(crate) fn num_prefill_tokens(&self) -> u64 {
        if self.is_prefilled_remotely {
            return 0;
        }
        self.num_prompt_tokens
            .saturating_sub(self.num_cached_tokens.into())
    }

    /// Returns whether most of the time to the first token is spent waiting for KV blocks, which
    /// does not occupy the server.
    pub(crate) fn is_mostly_loaded(&self) -> bool {
        u64::from(self.num_loaded_tokens) > self.num_prefill_tokens()
    }

    /// Returns whether `other` is about to compute more than half of this sequence's prefill.
    pub(crate) fn shares_prefill_with(&self, other: &Self) -> bool {
        let prompt = &self.request.prompt;
        let start = self.num_cached_tokens as usize;
        let Some(half) = prompt.get(start..=start.midpoint(prompt.len())) else {
            return false;
        };

        other.is_prefilling()
            && other.request.hash_seed == self.request.hash_seed
            && other.request.prompt.get(start..start + half.len()) == Some(half)
    }

    /// Returns whether the server has yet to compute the prompt.
    pub(crate) fn is_prefilling(&self) -> bool {
        self.last_token_at.is_none() && !self.is_mostly_loaded()
    }

    pub(crate) fn take_progress(&mut self) -> RequestProgress {
        let is_pending = self.last_token_at.is_none();
        let is_parsed_again =
            self.request.resumed_tokens > 0 && self.request.codec.rendered().is_some();
        RequestProgress {
            id: self.request.id,
            has_chunk: std::mem::take(&mut self.has_chunk),
            pending_prompt_tokens: is_pending.then_some(self.num_prompt_tokens),
            may_buffer: self.request.codec.is_pass_through() || is_parsed_again,
        }
    }

    /// Validates a response chunk and converts it to a delta. Returns `None` if the chunk has
    /// neither output nor a finish reason.
    pub(crate) fn apply_chunk(
        &mut self,
        chunk: ResponseChunk,
        codec: &TextCodec,
    ) -> Result<Option<SequenceDelta>, SequenceError> {
        self.has_chunk = true;
        if self.request.codec.is_pass_through() {
            return self.apply_pass_through(chunk);
        }

        let mut tokens = chunk.tokens;
        let mut parsed = chunk.parsed;
        if let Some(output) = &mut parsed {
            let num_repeated = self.num_tokens_to_verify.min(output.logprobs.len());
            output.logprobs.drain(..num_repeated);
            output.starts_replay = std::mem::take(&mut self.awaits_replay);
        }
        self.skip_regenerated(&mut tokens, chunk.end.as_ref())?;

        let vocab = codec.vocab_size;
        if let Some(invalid) = tokens.iter().find(|token| vocab > 0 && token.id >= vocab) {
            let reason = format!(
                "the server returned token {} but the vocabulary size is {vocab}; check that --model matches the server",
                invalid.id
            );
            return Err(SequenceError::Unavailable(reason));
        }

        // vLLM also lists the sampled token if it is not among the most likely ones.
        if !self.request.sampling.extra.contains(LOGPROB_TOKEN_IDS) {
            truncate_top(&mut tokens, self.request.logprobs.unwrap_or(0));
        }

        let mut prompt_logprobs = chunk.prompt_logprobs;
        if let Some(count) = self.request.sampling.prompt_logprobs
            && self.num_output_tokens == 0
            && !tokens.is_empty()
        {
            self.check_prompt_logprobs(&prompt_logprobs)?;
            truncate_top(&mut prompt_logprobs, count);
            self.pending_cached_tokens = Some(0);
        }

        // Callers expect `FinishReason::Stop` to follow a stop token, so append EOS if the server
        // omitted it. It counts toward the token limit.
        if let Some(StreamEnd::Stop { has_stop_token }) = chunk.end
            && !has_stop_token
            && let Some(eos) = codec.eos_ids.first()
        {
            tokens.push(SampledToken::without_logprobs(*eos));
        }

        let finish = match self.truncate_at_stop(&mut tokens) {
            Some(finish) => Some(finish),
            None => match chunk.end {
                None => None,
                Some(StreamEnd::Length) => Some(FinishReason::Length),
                Some(StreamEnd::Stop { .. }) => Some(FinishReason::Stop),
                Some(StreamEnd::Error(error)) => return Err(error),
            },
        };

        self.num_output_tokens = self
            .num_output_tokens
            .saturating_add(u32::try_from(tokens.len()).unwrap_or(u32::MAX));
        if let Some(cached) = chunk.cached_tokens {
            let cached = cached.min(u32::try_from(self.request.prompt.len()).unwrap_or(u32::MAX));
            self.num_cached_tokens = cached;
            self.cached_reported = true;
            self.pending_cached_tokens = Some(cached);
        }

        if tokens.is_empty() && parsed.is_none() && finish.is_none() {
            return Ok(None);
        }
        Ok(Some(SequenceDelta {
            id: self.request.id,
            tokens,
            cached_tokens: self.pending_cached_tokens.take(),
            finish,
            parsed,
            prompt_logprobs,
            routed_experts: match finish {
                Some(_) => self.check_routed_experts(chunk.routed_experts)?,
                None => None,
            },
        }))
    }

    /// Whether a response shows that the model is running. The HTTP frontend of a hung server can
    /// still tokenize.
    pub(crate) fn runs_model(&self) -> bool {
        let pass_through = self.request.codec.pass_through();
        pass_through.is_none_or(|request| !request.api.is_tokenization())
    }

    /// Converts a chunk of a pass-through response, for which the server enforces all limits.
    fn apply_pass_through(
        &mut self,
        chunk: ResponseChunk,
    ) -> Result<Option<SequenceDelta>, SequenceError> {
        let finish = match chunk.end {
            None => None,
            Some(StreamEnd::Length) => Some(FinishReason::Length),
            Some(StreamEnd::Stop { .. }) => Some(FinishReason::Stop),
            Some(StreamEnd::Error(error)) => return Err(error),
        };
        let Some(output) = chunk.parsed else {
            return Ok(None);
        };

        self.num_prompt_tokens = output
            .prompt_tokens
            .map_or(self.num_prompt_tokens, u64::from);
        self.num_output_tokens = self
            .num_output_tokens
            .saturating_add_signed(output.new_tokens);
        self.num_cached_tokens = chunk.cached_tokens.unwrap_or(0);
        self.cached_reported |= chunk.cached_tokens.is_some();
        if !output.document.is_empty() {
            // The prefill is complete, although no token will arrive.
            self.last_token_at = Some(self.sent_at);
        }

        Ok(Some(SequenceDelta {
            id: self.request.id,
            cached_tokens: chunk.cached_tokens,
            finish,
            parsed: Some(output),
            ..SequenceDelta::default()
        }))
    }

    /// Removes the tokens that repeat the earlier output. Fails at the first difference.
    fn skip_regenerated(
        &mut self,
        tokens: &mut Vec<SampledToken>,
        end: Option<&StreamEnd>,
    ) -> Result<(), SequenceError> {
        let prompt = &self.request.prompt;
        let expected = &prompt[prompt.len() - self.num_tokens_to_verify..];
        let count = expected.len().min(tokens.len());
        let differs = tokens
            .drain(..count)
            .zip(expected)
            .any(|(token, id)| token.id != *id);
        self.num_tokens_to_verify -= count;

        let has_finished = matches!(end, Some(StreamEnd::Length | StreamEnd::Stop { .. }));
        if differs || (has_finished && self.num_tokens_to_verify > 0) {
            tracing::warn!("the regenerated output of a resumed request differs");
            return Err(SequenceError::Diverged);
        }
        Ok(())
    }

    fn check_prompt_logprobs(&self, scored: &[SampledToken]) -> Result<(), SequenceError> {
        let covers_prompt = scored
            .iter()
            .map(|token| &token.id)
            .eq(self.request.prompt.iter());
        if covers_prompt && scored.iter().skip(1).all(|token| token.logprob.is_some()) {
            return Ok(());
        }
        let reason = "the server did not return `prompt_logprobs` for the whole prompt";
        Err(SequenceError::Rejected(reason.to_owned()))
    }

    /// Returns the routed experts of a finished sequence, if they were requested.
    fn check_routed_experts(
        &self,
        experts: Option<Box<RoutedExperts>>,
    ) -> Result<Option<Box<RoutedExperts>>, SequenceError> {
        let Some(params) = self.request.sampling.routed_experts else {
            return Ok(None);
        };

        // The last token never passes through the model.
        let num_tokens = self.request.prompt.len() + self.num_output_tokens as usize;
        let num_rows = num_tokens.saturating_sub(params.start as usize + 1);
        let reason = match &experts {
            Some(experts) if !routed_experts::has_rows(experts, num_rows) => {
                "the server's routed experts do not have one row per token"
            }
            None if params.is_required => {
                "routed experts need a server started with --enable-return-routed-experts"
            }
            _ => return Ok(experts),
        };
        Err(SequenceError::Rejected(reason.to_owned()))
    }

    /// Drops tokens that the server generated past a stop token or the token limit.
    fn truncate_at_stop(&self, tokens: &mut Vec<SampledToken>) -> Option<FinishReason> {
        let stop = &self.request.stop;
        let num_output_tokens = self.num_output_tokens as usize;
        let min_tokens =
            (stop.min_tokens as usize).saturating_sub(self.request.resumed_tokens as usize);
        let is_stop = |(index, token): (usize, &SampledToken)| {
            num_output_tokens + index >= min_tokens && stop.token_ids.contains(&token.id)
        };
        let remaining = (stop.max_tokens as usize).saturating_sub(num_output_tokens);
        if let Some(index) = tokens.iter().take(remaining).enumerate().position(is_stop) {
            tokens.truncate(index + 1);
            return Some(FinishReason::Stop);
        }
        let exceeds_limit = tokens.len() > remaining;
        tokens.truncate(remaining);
        exceeds_limit.then_some(FinishReason::Length)
    }
}

fn truncate_top(tokens: &mut [SampledToken], count: u8) {
    for token in tokens {
        token.top.truncate(count.into());
    }
}
