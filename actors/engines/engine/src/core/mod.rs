//! The engine core. Each step schedules a batch, runs the backend, samples tokens and updates the
//! scheduler.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskError, OffloadOptions, OffloadStats, TierInventory, TierReader};
use starling_kv::pool::BlockId;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::sampling::{SampledToken, TokenLogprob};
use starling_protocol::structured_output::StructuredOutputError;

use crate::backend::{Backend, Batch, BatchItem, KvMemory, LogitsRow};
use crate::error::{EngineError, SequenceError, SubmitError};
use crate::interface::{
    Engine, IncomingBlocks, MigratedSequence, SequenceDelta, SequenceId, SequenceRequest,
    StepOutput,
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
    pub fn with_grammar_cache(mut self, grammars: Arc<GrammarCache>) -> Self {
        self.grammars = Some(grammars);
        self
    }

    /// Returns the scheduler for inspection.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    /// Builds the sampling state. With structured output, also clears `min_tokens` and `ignore_eos`
    /// in `request`: the grammar decides when the output may end, so the scheduler must stop at any
    /// EOS token.
    fn prepare_sampling(
        &self,
        request: &mut SequenceRequest,
    ) -> Result<SamplingState, SubmitError> {
        if let Some(param) = request.sampling.extra.find_unsupported(&[]) {
            let engine = "in-process";
            return Err(SubmitError::Unsupported { param, engine });
        }
        let card = &self.capabilities.card;
        let state = SamplingState::new(request, &card.eos_ids, card.vocab_size);
        let Some(constraint) = &request.structured_output else {
            return Ok(state);
        };
        let grammars = self.grammars.as_ref().ok_or(SubmitError::Unsupported {
            param: "structured_output",
            engine: "custom",
        })?;
        let (_, output) = request.split_resumed();
        let matcher = grammars.create_matcher(constraint, output)?;
        request.stop.min_tokens = 0;
        request.stop.ignore_eos = false;
        Ok(state.with_matcher(matcher))
    }

    /// Runs the forward pass and samples a token for each item that needs logits, in item order.
    fn execute_model(
        &mut self,
        scheduled: &SchedulerOutput,
    ) -> Result<(Vec<Option<SampledToken>>, Duration), EngineError> {
        let mut items = Vec::with_capacity(scheduled.items.len());
        let mut row_targets = Vec::with_capacity(scheduled.items.len());
        for item in &scheduled.items {
            let sequence = self.scheduler.sequence(item.id).ok_or_else(|| {
                EngineError::Step(format!("scheduled sequence {} is unknown", item.id.0))
            })?;
            let prompt_token = sequence.token_to_score(item.start + item.num_tokens);
            let needs_logits = item.needs_logits || prompt_token.is_some();
            if needs_logits {
                row_targets.push((item, prompt_token));
            }
            items.push(BatchItem {
                tokens: &sequence.tokens()[item.start..item.start + item.num_tokens],
                start: item.start,
                blocks: sequence.blocks(),
                needs_logits,
            });
        }
        let output = self.backend.forward(&Batch { items })?;
        if output.rows.len() != row_targets.len() {
            return Err(EngineError::Step(format!(
                "backend returned {} logits rows for {} items",
                output.rows.len(),
                row_targets.len()
            )));
        }
        let mut sampled = Vec::with_capacity(output.rows.len());
        for ((item, prompt_token), row) in row_targets.into_iter().zip(output.rows) {
            let state = self.sampling_states.get_mut(&item.id);
            if let Some(token) = prompt_token {
                if let Some(state) = state {
                    state.score_prompt_token(row, token);
                }
                continue;
            }
            let position = item.start + item.num_tokens;
            let token = match state {
                Some(state) => sample_token(&mut self.sampler, state, row, position),
                None => Ok(None),
            };
            sampled.push(token.unwrap_or_else(|error| {
                let reason = SubmitError::from(error).to_string();
                self.errors.insert(item.id, SequenceError::Rejected(reason));
                None
            }));
        }
        Ok((sampled, output.simulated_time))
    }

    /// Commits the sampled tokens to the scheduler and returns deltas in submission order.
    fn update_from_output(
        &mut self,
        scheduled: &SchedulerOutput,
        sampled: Vec<Option<SampledToken>>,
    ) -> Vec<SequenceDelta> {
        let outcomes: Vec<SampleOutcome> = sampled
            .iter()
            .map(|token| match token {
                Some(token) => SampleOutcome::Token(token.id),
                None => SampleOutcome::Failed,
            })
            .collect();
        let updates = self.scheduler.update_from_output(scheduled, &outcomes);
        let mut deltas: Vec<(u64, SequenceDelta)> = Vec::with_capacity(updates.len());
        for (update, token) in updates.into_iter().zip(sampled) {
            let state = self.sampling_states.get_mut(&update.id);
            let prompt_logprobs = state.map_or_else(Vec::new, SamplingState::take_prompt_logprobs);
            if update.finish.is_some() {
                self.sampling_states.remove(&update.id);
            }
            let delta = SequenceDelta {
                id: update.id,
                tokens: token.into_iter().collect(),
                cached_tokens: update.cached_tokens,
                finish: update.finish,
                pass_through: None,
                prompt_logprobs,
            };
            deltas.push((update.arrival, delta));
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
            let logprob = state.logprobs().map(|_| 0.0);
            let top = match state.logprobs() {
                Some(1..) => vec![TokenLogprob { id, logprob: 0.0 }],
                _ => Vec::new(),
            };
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

    fn submit(&mut self, mut request: SequenceRequest) -> Result<(), SubmitError> {
        let state = self.prepare_sampling(&mut request)?;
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
            let is_fetching = self.scheduler.num_fetching() > 0;
            if is_fetching {
                self.poll_fetches(offload::FETCH_POLL_TIMEOUT);
            } else if !self.scheduler.is_idle() && self.scheduler.num_transfer_blocks() == 0 {
                // Sequences are pending and no KV transfer is holding blocks, so at least one
                // should have been scheduled. This is a scheduler bug: fail the step so that the
                // worker restarts instead of hanging.
                return Err(EngineError::Step(
                    "no pending sequence can be scheduled".to_owned(),
                ));
            }
            return Ok(StepOutput {
                events: self.collect_events(),
                idle: !is_fetching,
                ..StepOutput::default()
            });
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

    fn memory(&self) -> Option<KvMemory> {
        self.backend.memory()
    }

    fn pin_prefix(
        &mut self,
        hashes: &[BlockHash],
        tokens: &[TokenId],
        from: usize,
    ) -> Vec<BlockId> {
        self.scheduler.pin_prefix(hashes, tokens, from)
    }

    fn release_blocks(&mut self, block_ids: &[BlockId]) {
        self.scheduler.release_blocks(block_ids);
    }

    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>> {
        let block_ids = self.scheduler.reserve(blocks);
        // Reserving may have evicted cached blocks. Offload them before the incoming KV transfer
        // overwrites their memory.
        self.offload_evicted();
        block_ids
    }

    fn commit_blocks(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        block_ids: &[BlockId],
    ) {
        self.scheduler.commit_blocks(seed, tokens, first, block_ids);
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        self.scheduler.pin_sequence_blocks(id, from)
    }

    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        self.sampling_states.remove(&id);
        self.scheduler.migrate_out(id, from)
    }

    fn migrate_in(
        &mut self,
        mut request: SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        let state = self.prepare_sampling(&mut request).inspect_err(|_| {
            self.release_blocks(&incoming.received);
            self.release_blocks(&incoming.local);
        })?;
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

#[cfg(test)]
mod tests;
