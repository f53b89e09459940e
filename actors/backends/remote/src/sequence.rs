//! State of one sequence running on a remote server.
//!
//! Enforces the engine contract regardless of server behavior: token IDs are in the vocabulary,
//! token limits and stop tokens apply, and a stopped output ends with its stop token.

use std::time::Instant;

use starling_engine::stall::StallTimer;
use starling_engine::{SequenceDelta, SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SampledToken};

use crate::protocol::types::{ResponseChunk, StreamEnd};

#[derive(Debug)]
pub(crate) struct RemoteSequence {
    pub(crate) request: SequenceRequest,
    pub(crate) num_output_tokens: u32,
    /// Cached prompt tokens, as reported by the server or estimated from KV events.
    pub(crate) num_cached_tokens: u32,
    /// Whether the server reported `num_cached_tokens`.
    pub(crate) cached_reported: bool,
    /// A reported count to include in the next delta.
    pending_cached_tokens: Option<u32>,
    pub(crate) sent_at: Instant,
    /// `None` until the first token arrives.
    pub(crate) last_token_at: Option<Instant>,
    /// Time since the last chunk.
    pub(crate) stall_timer: StallTimer,
}

#[derive(Debug)]
pub(crate) struct ChunkOutcome {
    /// `None` if the chunk has neither tokens nor a finish reason.
    pub(crate) delta: Option<SequenceDelta>,
    pub(crate) error: Option<SequenceError>,
}

impl RemoteSequence {
    pub(crate) fn new(request: SequenceRequest, num_cached_tokens: u32, now: Instant) -> Self {
        Self {
            request,
            num_output_tokens: 0,
            num_cached_tokens,
            cached_reported: false,
            pending_cached_tokens: None,
            sent_at: now,
            last_token_at: None,
            stall_timer: StallTimer::default(),
        }
    }

    pub(crate) fn num_blocks(&self, block_size: usize) -> u64 {
        (self.request.prompt.len() + self.num_output_tokens as usize).div_ceil(block_size.max(1))
            as u64
    }

    /// Validates a response chunk and converts it to a delta.
    pub(crate) fn apply_chunk(
        &mut self,
        chunk: ResponseChunk,
        eos: &[TokenId],
        vocab: u32,
    ) -> ChunkOutcome {
        self.stall_timer.reset();
        let ResponseChunk {
            mut tokens,
            cached_tokens,
            end,
        } = chunk;
        if let Some(invalid) = tokens.iter().find(|token| token.id >= vocab) {
            let reason = format!(
                "the server returned token {} but the vocabulary size is {vocab}; check that --model matches the server",
                invalid.id
            );
            return self.fail(SequenceError::Unavailable(reason));
        }
        let finish = match self.truncate_at_stop(&mut tokens) {
            Some(finish) => Some(finish),
            None => match end {
                None => None,
                Some(StreamEnd::Length) => Some(FinishReason::Length),
                Some(StreamEnd::Stop { has_stop_token }) => {
                    // A stopped output must end with a stop token.
                    if !has_stop_token && let Some(eos) = eos.first() {
                        tokens.push(SampledToken {
                            id: *eos,
                            logprob: None,
                            top: Vec::new(),
                        });
                    }
                    Some(FinishReason::Stop)
                }
                Some(StreamEnd::Error(error)) => return self.fail(error),
            },
        };
        self.num_output_tokens = self
            .num_output_tokens
            .saturating_add(u32::try_from(tokens.len()).unwrap_or(u32::MAX));
        let cached = cached_tokens
            .map(|cached| cached.min(u32::try_from(self.request.prompt.len()).unwrap_or(u32::MAX)));
        if let Some(cached) = cached {
            self.num_cached_tokens = cached;
            self.cached_reported = true;
            self.pending_cached_tokens = Some(cached);
        }
        if tokens.is_empty() && finish.is_none() {
            return ChunkOutcome {
                delta: None,
                error: None,
            };
        }
        let delta = SequenceDelta {
            id: self.request.id,
            tokens,
            cached_tokens: self.pending_cached_tokens.take(),
            finish,
        };
        ChunkOutcome {
            delta: Some(delta),
            error: None,
        }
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
        let stop_index = tokens
            .iter()
            .enumerate()
            .position(is_stop)
            .filter(|index| *index < remaining);
        if let Some(index) = stop_index {
            tokens.truncate(index + 1);
            return Some(FinishReason::Stop);
        }
        let exceeds_limit = tokens.len() > remaining;
        tokens.truncate(remaining);
        exceeds_limit.then_some(FinishReason::Length)
    }

    fn fail(&self, error: SequenceError) -> ChunkOutcome {
        let id = self.request.id;
        let finish = Some(FinishReason::Error);
        let delta = SequenceDelta {
            id,
            tokens: Vec::new(),
            cached_tokens: None,
            finish,
        };
        ChunkOutcome {
            delta: Some(delta),
            error: Some(error),
        }
    }
}
