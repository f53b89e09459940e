//! Builds each step's batch: decodes first, then running prefills, then waiting sequences.
//!
//! No two items write the same block, and a sequence preempted during scheduling is removed from
//! the batch.

use super::sequence::PriorityKey;
use super::{FetchRequest, OffloadLookup, Scheduler};
use crate::interface::SequenceId;

/// Consecutive tokens of one sequence scheduled for a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledChunk {
    /// The scheduled sequence.
    pub id: SequenceId,
    /// Position of the first token.
    pub start: usize,
    /// Chunk length, at least 1.
    pub num_tokens: usize,
    /// Whether the chunk reaches the end of the sequence, so that a token is sampled.
    pub needs_logits: bool,
}

/// The work scheduled for one step.
#[derive(Debug, Clone, Default)]
pub struct SchedulerOutput {
    /// Chunks in batch order.
    pub items: Vec<ScheduledChunk>,
    /// Sequences taken from the waiting queue.
    pub admitted: Vec<SequenceId>,
    /// Sequences returned to the waiting queue.
    pub preempted: Vec<SequenceId>,
    /// Blocks to load from the offload tiers.
    pub fetches: Vec<FetchRequest>,
    /// Tokens left in this step.
    pub(super) token_budget: usize,
}

impl Scheduler {
    /// Schedules the next step. The batch is empty only if the scheduler is idle or blocked on
    /// fetches or transfers.
    pub fn schedule(&mut self, offload: &mut dyn OffloadLookup) -> SchedulerOutput {
        let mut output = SchedulerOutput {
            token_budget: self.limits.max_num_batched_tokens as usize,
            ..SchedulerOutput::default()
        };
        let (decoding, prefilling): (Vec<PriorityKey>, Vec<PriorityKey>) =
            self.running.iter().copied().partition(|key| {
                self.sequences
                    .get(&key.id)
                    .is_some_and(|s| s.num_uncomputed_tokens() == 1)
            });
        for key in decoding.into_iter().chain(prefilling) {
            // An earlier sequence may have preempted this one.
            if self.running.contains(&key) {
                self.schedule_sequence(key, &mut output);
            }
        }
        // A preemption means that running sequences are short of blocks, so admit no new ones in
        // this step.
        if output.preempted.is_empty() {
            self.schedule_waiting(&mut output, offload);
        }
        output
    }

    /// Schedules as many tokens as the token budget and block pool allow.
    pub(super) fn schedule_sequence(&mut self, key: PriorityKey, output: &mut SchedulerOutput) {
        let Some(sequence) = self.sequences.get(&key.id) else {
            return;
        };
        let remaining = sequence.num_uncomputed_tokens();
        let chunk_end = sequence.next_logits_position() + 1;
        let num_new_tokens = chunk_end
            .saturating_sub(sequence.num_computed_tokens)
            .min(output.token_budget);
        if num_new_tokens == 0 {
            return;
        }
        let num_tokens = self.allocate_slots(key, num_new_tokens, output);
        let Some(sequence) = self.sequences.get(&key.id).filter(|_| num_tokens > 0) else {
            return;
        };
        output.token_budget -= num_tokens;
        output.items.push(ScheduledChunk {
            id: key.id,
            start: sequence.num_computed_tokens,
            num_tokens,
            needs_logits: num_tokens == remaining,
        });
    }

    /// Allocates blocks for up to `num_new_tokens` and returns how many tokens fit. With 0, the
    /// sequence skips this step and keeps its blocks.
    ///
    /// Uses free blocks first, then evicts cached blocks, then takes the blocks of migrated
    /// sequences that are still queued, then preempts lower-priority sequences.
    fn allocate_slots(
        &mut self,
        key: PriorityKey,
        num_new_tokens: usize,
        output: &mut SchedulerOutput,
    ) -> usize {
        loop {
            let Some(sequence) = self.sequences.get_mut(&key.id) else {
                return 0;
            };
            while sequence.spare_capacity() < num_new_tokens
                && let Some(block_id) = self.pool.allocate()
            {
                sequence.blocks.push(block_id);
            }

            let capacity = sequence.spare_capacity().min(num_new_tokens);
            if capacity > 0 {
                return capacity;
            }

            if self.reclaim_waiting_blocks() {
                continue;
            }
            let fetching = self.fetching.last_key_value().map(|(key, _)| *key);
            match self.running.last().copied().max(fetching) {
                Some(victim) if victim > key => self.preempt(victim, output),
                _ => return 0,
            }
        }
    }

    /// Requeues a sequence for recomputation. Its full blocks stay cached until evicted.
    fn preempt(&mut self, key: PriorityKey, output: &mut SchedulerOutput) {
        let Some(mut sequence) = self.remove_sequence(key.id) else {
            return;
        };
        self.pool.release_all(&sequence.reset());
        self.sequences.insert(key.id, sequence);
        self.waiting.insert(key);
        for item in output.items.extract_if(.., |item| item.id == key.id) {
            output.token_budget += item.num_tokens;
        }
        output.preempted.push(key.id);
        self.stats.preemptions += 1;
    }
}
