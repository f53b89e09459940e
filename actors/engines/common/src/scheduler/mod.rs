//! Continuous-batching scheduler with chunked prefill, prefix caching and preemption by
//! recomputation.
//!
//! Each step calls [`Scheduler::schedule`], runs the model, then calls
//! [`Scheduler::update_from_output`]. Sequences are submitted and canceled between steps.
//! [`EngineLimits`] bounds the queue and the sequences and tokens per step.
//!
//! Sequences are ordered by priority (lowest value first), then by arrival. The running sequence
//! that comes first in this order may preempt all others, which guarantees progress.

mod admission;
mod migration;
mod onboard;
mod schedule;
mod sequence;
#[cfg(test)]
mod tests;
mod transfer_blocks;
mod update_from_output;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use itertools::chain;
use onboard::PendingFetch;
pub use onboard::{FetchRequest, OffloadLookup, OnboardTarget};
pub use schedule::{ScheduledChunk, SchedulerOutput};
use sequence::PriorityKey;
pub use sequence::Sequence;
use starling_ids::{BlockHash, TokenId};
use starling_kv::pool::BlockPool;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, EngineLimits};
pub use update_from_output::{SampleOutcome, SequenceUpdate};

use crate::error::SubmitError;
use crate::interface::{SequenceId, SequenceRequest};

/// Cumulative token and preemption counters.
#[derive(Debug, Clone, Copy, Default)]
struct SchedulerStats {
    generated: u64,
    prefilled: u64,
    cached: u64,
    recomputed: u64,
    preemptions: u64,
}

/// Owns an engine's sequences and block pool, and decides what each step computes.
#[derive(Debug)]
pub struct Scheduler {
    limits: EngineLimits,
    context_length: usize,
    vocab_size: u32,
    eos_ids: Vec<TokenId>,
    pool: BlockPool,
    sequences: HashMap<SequenceId, Sequence>,
    waiting: BTreeSet<PriorityKey>,
    running: BTreeSet<PriorityKey>,
    /// Admitted sequences waiting for offloaded KV blocks to be fetched from host memory or disk.
    fetching: BTreeMap<PriorityKey, PendingFetch>,
    last_fetch_id: u64,
    /// Prompt blocks that an admitted sequence has yet to compute, mapped to that sequence. Other
    /// sequences with the same prefix wait for them instead of computing them too.
    inflight_blocks: HashMap<BlockHash, SequenceId>,
    arrival_counter: u64,
    stats: SchedulerStats,
    /// Blocks pinned or reserved by KV transfers.
    num_transfer_blocks: usize,
}

impl Scheduler {
    /// Creates an empty scheduler. The token budget is raised if needed to fit one token per
    /// running sequence.
    pub fn new(capabilities: &Capabilities) -> Self {
        let mut limits = capabilities.limits.clone();
        limits.max_num_seqs = limits.max_num_seqs.max(1);
        limits.max_num_batched_tokens = limits.max_num_batched_tokens.max(limits.max_num_seqs);
        let card = &capabilities.card;
        Self {
            pool: BlockPool::new(limits.kv_blocks, card.block_size as usize),
            context_length: card.context_length as usize,
            vocab_size: card.vocab_size,
            eos_ids: card.eos_ids.clone(),
            limits,
            sequences: HashMap::new(),
            waiting: BTreeSet::new(),
            running: BTreeSet::new(),
            fetching: BTreeMap::new(),
            last_fetch_id: 0,
            inflight_blocks: HashMap::new(),
            arrival_counter: 0,
            stats: SchedulerStats::default(),
            num_transfer_blocks: 0,
        }
    }

    /// Validates and queues a sequence. Rejection leaves the scheduler unchanged.
    pub fn submit(&mut self, request: &SequenceRequest) -> Result<(), SubmitError> {
        self.validate(request)?;
        // IDs must be unique. If one is reused, cancel the old sequence to avoid leaking its
        // blocks.
        self.cancel(request.id);
        self.arrival_counter += 1;
        let mut sequence = Sequence::new(request, self.arrival_counter, self.pool.block_size());
        sequence.set_expected_cache_hit(self.find_cached_blocks(&sequence).len());
        self.waiting.insert(sequence.key());
        self.sequences.insert(request.id, sequence);
        Ok(())
    }

    fn validate(&self, request: &SequenceRequest) -> Result<(), SubmitError> {
        let prompt = request.prompt.len();
        if prompt == 0 {
            return Err(SubmitError::EmptyPrompt);
        }

        let vocab = self.vocab_size;
        let biased_ids = request.sampling.logit_bias.iter().map(|(id, _)| id);
        let mut token_ids = chain!(&*request.prompt, biased_ids, &request.stop.token_ids);
        if let Some(&id) = token_ids.find(|id| **id >= vocab) {
            return Err(SubmitError::UnknownToken { id, vocab });
        }

        let context = self.context_length;
        if prompt >= context {
            return Err(SubmitError::TooLong { prompt, context });
        }

        let blocks = (prompt + 1).div_ceil(self.pool.block_size());
        let pool = self.limits.kv_blocks as usize;
        if blocks > pool {
            return Err(SubmitError::PoolTooSmall { blocks, pool });
        }

        let waiting = self.waiting.len();
        let limit = self.limits.max_waiting as usize;
        // Sequences that the next step can admit do not count against the queue limit.
        if waiting >= limit + self.free_batch_slots() {
            return Err(SubmitError::QueueFull { waiting, limit });
        }

        Ok(())
    }

    /// Aborts a sequence and releases its blocks; full blocks stay cached. Returns false if the
    /// sequence is unknown.
    pub fn cancel(&mut self, id: SequenceId) -> bool {
        let Some(sequence) = self.remove_sequence(id) else {
            return false;
        };
        self.pool.release_all(sequence.blocks());
        true
    }

    /// Removes a sequence from all queues. The caller must release its blocks.
    fn remove_sequence(&mut self, id: SequenceId) -> Option<Sequence> {
        let sequence = self.sequences.remove(&id)?;
        self.waiting.remove(&sequence.key());
        self.running.remove(&sequence.key());
        self.fetching.remove(&sequence.key());
        self.clear_inflight_blocks(&sequence);
        Some(sequence)
    }

    /// Looks up an unfinished sequence.
    pub fn sequence(&self, id: SequenceId) -> Option<&Sequence> {
        self.sequences.get(&id)
    }

    /// True when there is nothing to compute until the next submission.
    pub fn is_idle(&self) -> bool {
        self.sequences.is_empty()
    }

    /// Returns the block pool.
    pub fn pool(&self) -> &BlockPool {
        &self.pool
    }

    /// Returns the block pool, for draining events and clearing blocks between steps.
    pub fn pool_mut(&mut self) -> &mut BlockPool {
        &mut self.pool
    }

    /// Returns queue lengths, KV cache usage and token counters.
    pub fn load(&self) -> EngineLoad {
        let counts = self.pool.counts();
        EngineLoad {
            running: self.num_active() as u32,
            waiting: self.waiting.len() as u32,
            prefill_tokens: self
                .sequences
                .values()
                .map(|sequence| sequence.remaining_prefill_tokens() as u64)
                .sum(),
            blocks_pinned: counts.pinned + counts.filling,
            blocks_cached: counts.ready,
            blocks_total: self.limits.kv_blocks,
            tokens_generated: self.stats.generated,
            tokens_prefilled: self.stats.prefilled,
            tokens_cached: self.stats.cached,
            tokens_recomputed: self.stats.recomputed,
            capacity: None,
        }
    }

    fn free_batch_slots(&self) -> usize {
        (self.limits.max_num_seqs as usize).saturating_sub(self.num_active())
    }

    fn num_active(&self) -> usize {
        self.running.len() + self.fetching.len()
    }

    /// Returns the context length, capped by the KV cache capacity.
    fn max_model_len(&self) -> usize {
        self.context_length
            .min(self.limits.kv_blocks as usize * self.pool.block_size())
    }

    /// Unblocks the sequences waiting for blocks that `sequence` was going to fill.
    fn clear_inflight_blocks(&mut self, sequence: &Sequence) {
        for hash in sequence.uncached_hashes() {
            if self.inflight_blocks.get(hash) == Some(&sequence.id()) {
                self.inflight_blocks.remove(hash);
            }
        }
    }
}
