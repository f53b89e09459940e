//! The engine core. Each step schedules a batch, runs the backend, samples tokens and updates the
//! scheduler.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::index::Tier;
use starling_kv::offload::{
    DiskError, DiskStore, HostCache, OffloadOptions, OffloadStats, TierReader,
};
use starling_kv::pool::BlockId;
use starling_kv_transport::EngineCache;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::routed_experts::ROUTED_EXPERTS_PARAM;
use starling_protocol::sampling::{SampledToken, TokenLogprob};
use starling_protocol::structured_output::StructuredOutputError;

use crate::backend::{Backend, Batch, BatchItem, KvMemory, LogitsRow};
use crate::error::{EngineError, SequenceError, SubmitError, UnavailableError};
use crate::interface::kv_cache::{IncomingBlocks, KvCache, MigratedSequence};
use crate::interface::{
    CacheInventory, DisaggPhase, Engine, SequenceDelta, SequenceId, SequenceRequest, StepOutput,
    Waker,
};
use crate::sampling::{Sampler, SamplingState};
use crate::scheduler::{SampleOutcome, Scheduler, SchedulerOutput};
use crate::structured_output::GrammarCache;

mod offload;

use offload::Offloader;

/// An [`Engine`] that combines the scheduler and sampler with a [`Backend`].
#[derive(Debug)]
pub struct CoreEngine<B> {
    backend: B,
    memory: Option<KvMemory>,
    capabilities: Capabilities,
    scheduler: Scheduler,
    sampler: Sampler,
    sampling_states: HashMap<SequenceId, SamplingState>,
    /// With `None`, structured output requests are rejected.
    grammars: Option<Arc<GrammarCache>>,
    /// `None` if offloading is disabled.
    offloader: Option<Offloader>,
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
            offloader: None,
            memory: backend.memory(),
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
        let sampling = &request.sampling;
        let experts = sampling
            .requires_routed_experts()
            .then_some(ROUTED_EXPERTS_PARAM);
        if let Some(param) = sampling.extra.find_unsupported(&[]).or(experts) {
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
        errors: &mut BTreeMap<SequenceId, SequenceError>,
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
                adapter: sequence.adapter.as_deref(),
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
                errors.insert(item.id, SequenceError::Rejected(reason));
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
                parsed: None,
                prompt_logprobs,
                routed_experts: None,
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
        self.record_access(request.id);
        Ok(())
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        match phase {
            DisaggPhase::Prefill => self.submit(request),
            DisaggPhase::DirectPrefill(_) | DisaggPhase::DirectDecode(_) => {
                Err(SubmitError::UnsupportedTransfer("direct transfer"))
            }
            DisaggPhase::Native(_) => {
                Err(SubmitError::UnsupportedTransfer("native disaggregation"))
            }
        }
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.sampling_states.remove(&id);
        self.scheduler.cancel(id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        if self.disk().is_some_and(DiskStore::has_failed) {
            return Err(EngineError::Step(
                "a KV offloading thread panicked".to_owned(),
            ));
        }

        self.poll_fetches(Duration::ZERO);

        let scheduled = match &mut self.offloader {
            Some(offloader) => self.scheduler.schedule(offloader),
            None => self.scheduler.schedule(&mut ()),
        };
        self.offload_evicted();
        // A fetch from host memory ends at once, and its sequence runs in the next step.
        let is_fetching = self.scheduler.num_fetching() > 0;
        self.start_fetches(&scheduled.fetches);

        if scheduled.items.is_empty() {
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
                started: scheduled.admitted,
                events: self.collect_events(),
                idle: !is_fetching,
                ..StepOutput::default()
            });
        }

        let mut errors = BTreeMap::new();

        let started_at = Instant::now();
        let (sampled, simulated_time) = self.execute_model(&scheduled, &mut errors)?;
        self.record_step(&scheduled, started_at, simulated_time);

        Ok(StepOutput {
            deltas: self.update_from_output(&scheduled, sampled),
            started: scheduled.admitted,
            errors,
            events: self.collect_events(),
            simulated_time,
            ..StepOutput::default()
        })
    }

    fn load(&self) -> EngineLoad {
        self.scheduler.load()
    }

    fn set_simulated_weights(&mut self, weights: u32, adapters: &BTreeMap<String, u32>) {
        self.backend.set_simulated_weights(weights, adapters);
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        Ok(())
    }

    /// Only commands give an idle in-process engine new work.
    fn set_waker(&mut self, _waker: Waker) {}

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        let device = self.scheduler.pool().list_bucket(bucket);
        let offloaded = self
            .host_cache()
            .into_iter()
            .flat_map(|cache| cache.list_bucket(bucket));
        device
            .map(|hash| (Tier::Device, hash))
            .chain(offloaded)
            .collect()
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.collect_events()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        self.memory.as_ref()?;
        Some(self)
    }
}

impl<B: Backend> KvCache for CoreEngine<B> {
    fn memory(&self) -> Option<KvMemory> {
        self.memory.clone()
    }

    fn engine_cache(&self) -> Option<&Arc<EngineCache>> {
        None
    }

    fn groups(&self) -> CacheGroups {
        CacheGroups::dense(self.capabilities().card.block_size as usize)
    }

    fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        self.onboard_prefix(hashes, tokens);
        self.scheduler.pin_prefix(hashes, tokens)
    }

    fn flush_prefix(&mut self, _: &[BlockHash]) -> Option<SequenceId> {
        None
    }

    fn flush_sequence(&mut self, _: SequenceId) {}

    fn is_flushing(&self, _: SequenceId, _: Instant) -> bool {
        false
    }

    fn demote_prefix(&mut self, _: &[BlockHash]) {}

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

    fn commit_blocks(&mut self, seed: HashSeed, tokens: &[TokenId], first: usize, ids: &[BlockId]) {
        // A partial block cannot be cached.
        let num_full = (tokens.len() / self.groups().block_size).saturating_sub(first);
        let (full, partial) = ids.split_at(ids.len().min(num_full));

        self.scheduler.commit_blocks(seed, tokens, first, full);
        self.scheduler.release_blocks(partial);
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        self.scheduler.pin_sequence_blocks(id, from)
    }

    fn poll_cutover(&mut self, _id: SequenceId, _now: Instant) -> bool {
        true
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
        self.record_access(request.id);
        Ok(())
    }

    fn open_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        self.open_offload_tiers(options)
    }

    fn tier_stats(&self) -> Option<OffloadStats> {
        self.host_cache().map(HostCache::stats)
    }

    fn tier_reader(&self) -> Option<TierReader> {
        self.disk().map(DiskStore::reader)
    }

    fn close_tiers(&mut self, timeout: Duration) {
        self.close_offload_tiers(timeout);
    }
}

#[cfg(test)]
mod tests;
