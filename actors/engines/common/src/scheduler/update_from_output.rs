//! Applies a step's results: advances sequences, caches full blocks and checks stop conditions.
//!
//! Blocks are cached only after they are computed. A failed sequence's blocks are discarded.

use starling_ids::TokenId;
use starling_kv::pool::{BlockKey, CommitOutcome};
use starling_protocol::sampling::FinishReason;

use super::{ScheduledChunk, Scheduler, SchedulerOutput, Sequence};
use crate::interface::SequenceId;

/// Result of sampling for one scheduled chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SampleOutcome {
    /// The sampled token.
    Token(TokenId),
    /// Sampling failed, which finishes the sequence with an error.
    Failed,
}

/// Update for a sequence that produced a token or finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SequenceUpdate {
    /// The updated sequence.
    pub id: SequenceId,
    /// Position in submission order.
    pub arrival: u64,
    /// Prompt tokens served from the prefix cache. Set only on the sequence's first update.
    pub cached_tokens: Option<u32>,
    /// Set on the sequence's final update.
    pub finish: Option<FinishReason>,
}

impl Scheduler {
    /// Applies the results of a step. `outcomes` and the returned updates have one entry per item
    /// that needs logits, in item order.
    pub fn update_from_output(
        &mut self,
        scheduled: &SchedulerOutput,
        outcomes: &[SampleOutcome],
    ) -> Vec<SequenceUpdate> {
        let mut outcomes = outcomes.iter().copied();
        let mut updates = Vec::with_capacity(scheduled.items.len());
        for item in &scheduled.items {
            // A missing outcome fails the sequence instead of stalling it.
            let outcome = item
                .needs_logits
                .then(|| outcomes.next().unwrap_or(SampleOutcome::Failed));
            updates.extend(self.update_sequence(item, outcome));
        }
        updates
    }

    fn update_sequence(
        &mut self,
        item: &ScheduledChunk,
        outcome: Option<SampleOutcome>,
    ) -> Option<SequenceUpdate> {
        let mut sequence = self.sequences.remove(&item.id)?;
        sequence.num_computed_tokens = item.start + item.num_tokens;
        sequence.unscored.start = sequence.unscored.start.max(sequence.num_computed_tokens);
        let prefill_end = sequence.prompt_len().min(sequence.num_computed_tokens);
        self.stats.prefilled += prefill_end.saturating_sub(item.start) as u64;

        if outcome != Some(SampleOutcome::Failed) {
            self.cache_full_blocks(&mut sequence);
        }

        let finish = match outcome {
            None => {
                self.sequences.insert(item.id, sequence);
                return None;
            }
            Some(SampleOutcome::Failed) => Some(FinishReason::Error),
            Some(SampleOutcome::Token(token)) => {
                sequence.push(token);
                self.stats.generated += 1;
                self.check_stop(&sequence, token)
            }
        };

        let cached = sequence.cache_hit_blocks.unwrap_or(0) * self.pool.block_size()
            + sequence.partial_block_tokens;
        if sequence.cache_hit_unreported && sequence.resumed_tokens > 0 {
            self.stats.recomputed += (sequence.prompt_len() - 1).saturating_sub(cached) as u64;
        }
        let update = SequenceUpdate {
            id: item.id,
            arrival: sequence.key().arrival,
            cached_tokens: std::mem::take(&mut sequence.cache_hit_unreported)
                .then_some(cached as u32),
            finish,
        };

        match finish {
            None => {
                self.sequences.insert(item.id, sequence);
            }
            Some(reason) => self.free_sequence(&sequence, reason),
        }
        Some(update)
    }

    /// Adds newly filled blocks to the prefix cache, deduplicating against identical cached blocks.
    pub(super) fn cache_full_blocks(&mut self, sequence: &mut Sequence) {
        while !sequence.skip_caching
            && (sequence.num_cached_blocks + 1) * self.pool.block_size()
                <= sequence.num_computed_tokens
        {
            let index = sequence.num_cached_blocks;
            let Some(hash) = sequence.hashes().get(index).copied() else {
                break;
            };

            let key = BlockKey {
                hash,
                parent: sequence.blocks[..index].last().copied(),
                tokens: sequence.tokens_in_block(index),
            };
            match self.pool.commit(sequence.blocks[index], key) {
                CommitOutcome::Stored => {}
                CommitOutcome::Shared(other) => sequence.blocks[index] = other,
                CommitOutcome::Private => {
                    self.clear_inflight_blocks(sequence);
                    sequence.skip_caching = true;
                    break;
                }
            }

            sequence.num_cached_blocks += 1;
            if self.inflight_blocks.get(&hash) == Some(&sequence.id()) {
                self.inflight_blocks.remove(&hash);
            }
        }
    }

    fn check_stop(&self, sequence: &Sequence, token: TokenId) -> Option<FinishReason> {
        let stop = &sequence.stop;
        let is_stop_token =
            stop.token_ids.contains(&token) || (!stop.ignore_eos && self.eos_ids.contains(&token));
        if is_stop_token && sequence.num_output_tokens() > stop.min_tokens as usize {
            return Some(FinishReason::Stop);
        }
        let at_max_len = sequence.tokens().len() >= self.max_model_len();
        (at_max_len || sequence.num_output_tokens() >= stop.max_tokens as usize)
            .then_some(FinishReason::Length)
    }

    /// Releases a finished sequence's blocks. Full blocks stay cached unless the sequence failed.
    fn free_sequence(&mut self, sequence: &Sequence, reason: FinishReason) {
        self.running.remove(&sequence.key());
        self.clear_inflight_blocks(sequence);
        match reason {
            FinishReason::Error => self.pool.discard_all(sequence.blocks()),
            _ => self.pool.release_all(sequence.blocks()),
        }
    }
}
