//! The engine core. Each step schedules a batch, runs the backend, samples tokens and updates the
//! scheduler.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskError, OffloadOptions, OffloadStats, TierInventory, TierReader};
use starling_kv::pool::{BlockSlot, BlockState, ImportOutcome};
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::sampling::{SampledToken, StopParams, TokenLogprob};
use starling_protocol::structured_output::StructuredOutputError;

use crate::backend::{Backend, Batch, BatchItem, ForwardOutput, KvMemory, LogitsRow};
use crate::error::{EngineError, SequenceError, SubmitError};
use crate::interface::{
    CommittedBlocks, Engine, ExportedBlock, IncomingBlocks, MigratedSequence, SequenceDelta,
    SequenceId, SequenceRequest, StepOutput,
};
use crate::sampling::{Sampler, SamplingState};
use crate::scheduler::{SampleOutcome, Scheduler, SchedulerOutput};
use crate::structured_output::GrammarCache;

mod offload;

/// An [`Engine`] that combines the scheduler and sampler with a [`Backend`].
#[derive(Debug)]
pub struct CoreEngine<B> {
    backend: B,
    capabilities: Capabilities,
    scheduler: Scheduler,
    sampler: Sampler,
    sampling_states: HashMap<SequenceId, SamplingState>,
    /// With `None`, structured output requests are rejected.
    grammars: Option<Arc<GrammarCache>>,
    /// Errors of the sequences that failed in the last step.
    errors: HashMap<SequenceId, SequenceError>,
    offloader: offload::Offloader,
}

impl<B: Backend> CoreEngine<B> {
    /// Creates an idle engine. The backend's KV memory must match the block count and block size in
    /// `capabilities`.
    pub fn new(backend: B, capabilities: Capabilities) -> Self {
        Self {
            scheduler: Scheduler::new(&capabilities),
            sampler: Sampler::default(),
            sampling_states: HashMap::new(),
            grammars: None,
            errors: HashMap::new(),
            offloader: offload::Offloader::default(),
            backend,
            capabilities,
        }
    }

    /// Enables structured output.
    #[must_use]
    pub fn with_grammar_cache(self, grammars: Arc<GrammarCache>) -> Self {
        Self {
            grammars: Some(grammars),
            ..self
        }
    }

    /// Returns the scheduler for inspection.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    /// Returns the backend for inspection.
    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// Builds the sampling state and the request to schedule. With structured output, the grammar
    /// decides when the output may end, so the scheduler must honor every EOS token.
    fn prepare_sampling(
        &self,
        request: SequenceRequest,
    ) -> Result<(SamplingState, SequenceRequest), SubmitError> {
        let card = &self.capabilities.card;
        let state = SamplingState::new(&request, &card.eos_ids, card.vocab_size);
        let Some(constraint) = &request.structured_output else {
            return Ok((state, request));
        };
        let grammars = self.grammars.as_ref().ok_or(SubmitError::Unsupported {
            param: "structured_output",
            engine: "custom",
        })?;
        let output_start = request
            .prompt
            .len()
            .saturating_sub(request.resumed_tokens as usize);
        let matcher = grammars.create_matcher(constraint, &request.prompt[output_start..])?;
        let stop = StopParams {
            min_tokens: 0,
            ignore_eos: false,
            ..request.stop
        };
        Ok((
            state.with_matcher(matcher),
            SequenceRequest { stop, ..request },
        ))
    }

    /// Runs the forward pass and samples a token for each item that needs logits, in item order.
    fn execute_model(
        &mut self,
        scheduled: &SchedulerOutput,
    ) -> Result<(Vec<Option<SampledToken>>, Duration), EngineError> {
        let mut batch = Batch {
            items: Vec::with_capacity(scheduled.items.len()),
        };
        for item in &scheduled.items {
            let unknown_sequence =
                || EngineError::Step(format!("scheduled sequence {} is unknown", item.id.0));
            let sequence = self
                .scheduler
                .sequence(item.id)
                .ok_or_else(unknown_sequence)?;
            batch.items.push(BatchItem {
                tokens: &sequence.tokens()[item.start..item.start + item.num_tokens],
                start: item.start,
                blocks: sequence.blocks(),
                needs_logits: item.needs_logits,
            });
        }
        let ForwardOutput {
            rows,
            simulated_time,
        } = self.backend.forward(&batch)?;
        let items_to_sample = scheduled.items.iter().filter(|item| item.needs_logits);
        if rows.len() != items_to_sample.clone().count() {
            return Err(EngineError::Step(format!(
                "backend returned {} logits rows for {} items",
                rows.len(),
                items_to_sample.count()
            )));
        }
        let mut sampled = Vec::with_capacity(rows.len());
        for (item, row) in items_to_sample.zip(rows) {
            let position = item.start + item.num_tokens;
            let token = match self.sampling_states.get_mut(&item.id) {
                Some(state) => sample_token(&mut self.sampler, state, row, position),
                None => Ok(None),
            };
            sampled.push(token.unwrap_or_else(|error| {
                self.errors.insert(
                    item.id,
                    SequenceError::Rejected(SubmitError::from(error).to_string()),
                );
                None
            }));
        }
        Ok((sampled, simulated_time))
    }

    /// Commits the sampled tokens to the scheduler and returns deltas in submission order.
    fn update_from_output(
        &mut self,
        scheduled: &SchedulerOutput,
        sampled: Vec<Option<SampledToken>>,
    ) -> Vec<SequenceDelta> {
        let outcomes: Vec<SampleOutcome> = sampled
            .iter()
            .map(|token| {
                token.as_ref().map_or(SampleOutcome::Failed, |token| {
                    SampleOutcome::Token(token.id)
                })
            })
            .collect();
        let updates = self.scheduler.update_from_output(scheduled, &outcomes);
        let mut deltas: Vec<(u64, SequenceDelta)> = Vec::with_capacity(updates.len());
        for (update, token) in updates.into_iter().zip(sampled) {
            if update.finish.is_some() {
                self.sampling_states.remove(&update.id);
            }
            let tokens = token.into_iter().collect();
            let cached_tokens = update.cached_tokens;
            let finish = update.finish;
            deltas.push((
                update.arrival,
                SequenceDelta {
                    id: update.id,
                    tokens,
                    cached_tokens,
                    finish,
                },
            ));
        }
        deltas.sort_unstable_by_key(|(arrival, _)| *arrival);
        deltas.into_iter().map(|(_, delta)| delta).collect()
    }
}

/// Samples one sequence's next token. Returns `None` for non-finite logits, and an error if the
/// grammar matcher fails.
fn sample_token(
    sampler: &mut Sampler,
    state: &mut SamplingState,
    row: LogitsRow<'_>,
    position: usize,
) -> Result<Option<SampledToken>, StructuredOutputError> {
    state.update_mask()?;
    let token = match row {
        LogitsRow::Dense(logits) => match sampler.sample(logits, state, position as u64) {
            Ok(token) => token,
            Err(_) => return Ok(None),
        },
        LogitsRow::Token(id) => {
            let id = state.nearest_allowed(id);
            let logprobs = state.logprobs().map(|k| {
                (
                    0.0,
                    if k > 0 {
                        vec![TokenLogprob { id, logprob: 0.0 }]
                    } else {
                        vec![]
                    },
                )
            });
            let (logprob, top) =
                logprobs.map_or((None, Vec::new()), |(logprob, top)| (Some(logprob), top));
            SampledToken { id, logprob, top }
        }
    };
    state.accept(token.id);
    Ok(Some(token))
}

impl<B: Backend> Engine for CoreEngine<B> {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        let (state, request) = self.prepare_sampling(request)?;
        self.scheduler.submit(&request)?;
        self.sampling_states.insert(request.id, state);
        self.offloader
            .record_access(self.scheduler.sequence(request.id));
        Ok(())
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.sampling_states.remove(&id);
        self.scheduler.cancel(id)
    }

    fn take_error(&mut self, id: SequenceId) -> Option<SequenceError> {
        self.errors.remove(&id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        if self.offloader.has_failed() {
            return Err(EngineError::Step(
                "a KV offloading thread panicked".to_owned(),
            ));
        }
        // Errors are only retrievable until the next step.
        self.errors.clear();
        self.discard_stale_evictions();
        self.poll_fetches(Duration::ZERO);
        let scheduled = self.scheduler.schedule(&mut self.offloader);
        self.offload_evicted();
        self.offloader.start_fetches(&scheduled.fetches);
        if scheduled.items.is_empty() {
            if self.scheduler.is_idle() {
                return Ok(StepOutput {
                    events: self.collect_events(),
                    idle: true,
                    ..StepOutput::default()
                });
            }
            if self.scheduler.num_fetching() > 0 {
                self.poll_fetches(offload::FETCH_POLL_TIMEOUT);
                return Ok(StepOutput {
                    events: self.collect_events(),
                    ..StepOutput::default()
                });
            }
            if self.scheduler.num_transfer_blocks() > 0 {
                // Transfers hold the blocks that the first sequence needs. Their leases expire
                // eventually.
                return Ok(StepOutput {
                    events: self.collect_events(),
                    idle: true,
                    ..StepOutput::default()
                });
            }
            // A scheduler invariant is broken. Restarting is better than stalling.
            return Err(EngineError::Step(
                "no pending sequence can be scheduled".to_owned(),
            ));
        }
        let started_at = self.offloader.now();
        let (sampled, simulated_time) = self.execute_model(&scheduled)?;
        self.offloader
            .record_step(&scheduled, started_at, simulated_time);
        let deltas = self.update_from_output(&scheduled, sampled);
        Ok(StepOutput {
            deltas,
            events: self.collect_events(),
            simulated_time,
            ..StepOutput::default()
        })
    }

    fn load(&self) -> EngineLoad {
        self.scheduler.load()
    }

    fn inventory(&self) -> Vec<(Option<BlockHash>, BlockHash)> {
        self.scheduler.pool().inventory()
    }

    fn export_block(&self, hash: BlockHash) -> Option<ExportedBlock> {
        let pool = self.scheduler.pool();
        let slot = pool.slot_of(hash)?;
        let (parent, tokens) = pool.content(slot)?;
        debug_assert!(matches!(
            pool.state(slot),
            BlockState::Ready | BlockState::Pinned(_)
        ));
        Some(ExportedBlock {
            hash,
            parent,
            tokens: tokens.to_vec(),
            layout_digest: self.capabilities.layout_digest,
            bytes: self.backend.read_block(slot),
        })
    }

    fn import_block(&mut self, block: &ExportedBlock) -> Result<Vec<KvEvent>, EngineError> {
        let rejected = |reason: String| EngineError::Block(reason);
        if block.layout_digest != self.capabilities.layout_digest {
            let actual = block.layout_digest;
            let expected = self.capabilities.layout_digest;
            return Err(rejected(format!(
                "layout digest is {actual:016x}, expected {expected:016x}"
            )));
        }
        check_hash(block, &self.capabilities)?;
        self.discard_stale_evictions();
        let pool = self.scheduler.pool_mut();
        let imported = pool
            .import_block(block.hash, block.parent, &block.tokens)
            .map_err(|error| rejected(error.to_string()));
        // Offload the evicted block before its slot is overwritten.
        self.offload_evicted();
        let imported = imported?;
        if let ImportOutcome::Allocated(slot) = imported
            && let Err(error) = self.backend.write_block(slot, &block.bytes)
        {
            // The slot has no valid data and must not be matched. The next step reports the
            // eviction.
            self.scheduler.pool_mut().try_evict(slot);
            return Err(error);
        }
        Ok(self.collect_events())
    }

    fn memory(&self) -> Option<KvMemory> {
        self.backend.memory()
    }

    fn pin_prefix(
        &mut self,
        hashes: &[BlockHash],
        tokens: &[TokenId],
        from: usize,
    ) -> Vec<BlockSlot> {
        self.scheduler.pin_prefix(hashes, tokens, from)
    }

    fn release_blocks(&mut self, slots: &[BlockSlot]) {
        self.scheduler.release_blocks(slots);
    }

    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockSlot>> {
        let slots = self.scheduler.reserve(blocks);
        // Offload the evicted blocks before a transport overwrites them.
        self.offload_evicted();
        slots
    }

    fn commit_blocks(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        slots: &[BlockSlot],
    ) -> CommittedBlocks {
        self.scheduler.commit_blocks(seed, tokens, first, slots)
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockSlot>> {
        self.scheduler.pin_sequence_blocks(id, from)
    }

    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        self.sampling_states.remove(&id);
        self.scheduler.migrate_out(id, from)
    }

    fn migrate_in(
        &mut self,
        request: SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        let (state, request) = match self.prepare_sampling(request) {
            Ok(prepared) => prepared,
            Err(error) => {
                self.release_blocks(&incoming.received);
                self.release_blocks(&incoming.local);
                return Err(error);
            }
        };
        self.scheduler.migrate_in(&request, incoming)?;
        self.sampling_states.insert(request.id, state);
        self.offloader
            .record_access(self.scheduler.sequence(request.id));
        Ok(())
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.collect_events()
    }

    fn clear_cache(&mut self) -> Vec<KvEvent> {
        self.scheduler.pool_mut().clear();
        self.offloader.clear();
        self.collect_events()
    }

    fn open_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        self.open_offload_tiers(options)
    }

    fn tier_inventory(&self) -> Vec<TierInventory> {
        self.offloader.inventory()
    }

    fn tier_stats(&self) -> Option<OffloadStats> {
        self.offloader.stats()
    }

    fn tier_reader(&self) -> Option<TierReader> {
        self.offloader.reader()
    }

    fn close(&mut self, timeout: Duration) {
        self.close_offload_tiers(timeout);
    }
}

/// Verifies a block's hash against its tokens. Root blocks are skipped, because their seed may
/// include an adapter or salt known only to the sender.
fn check_hash(block: &ExportedBlock, capabilities: &Capabilities) -> Result<(), EngineError> {
    let Some(parent) = block.parent else {
        return Ok(());
    };
    let expected =
        starling_kv::hash::block_hash(capabilities.card.hash_seed, Some(parent), &block.tokens);
    if expected == block.hash {
        return Ok(());
    }
    Err(EngineError::Block(format!(
        "block hash is {}, but its tokens hash to {expected}",
        block.hash
    )))
}

#[cfg(test)]
mod tests;
