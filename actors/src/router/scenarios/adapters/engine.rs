//! A continuous-batching engine whose adapters are managed by the workers' slot table.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use starling_protocol::decision::RequestOutcome;
use starling_protocol::load::{EngineLoad, StepRates};
use starling_protocol::model::EngineLimits;
use starling_protocol::routing::RequestProgress;
use starling_protocol::status::WorkerStatus;

use crate::worker::adapters::table::{Demand, LoadedAdapters, SlotChange, SlotTable};

/// Roughly an 8B model on one GPU.
pub(super) const RATES: StepRates = StepRates {
    prefill_ms_per_token: 0.05,
    decode_ms_per_sequence: 0.15,
    step_ms: 10.0,
};
pub(super) const LIMITS: EngineLimits = EngineLimits {
    max_num_seqs: 128,
    max_waiting: 128,
    max_num_batched_tokens: 2_048,
    kv_blocks: 32_768,
};
const UNLOAD_TIME: Duration = Duration::from_millis(10);

#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) index: usize,
    pub(super) arrived_at: Duration,
    pub(super) adapter: String,
    pub(super) load_time: Duration,
    pub(super) prompt_tokens: u32,
    pub(super) output_tokens: u32,
}

struct Sequence {
    job: Job,
    num_uncomputed: u32,
    num_generated: u32,
}

pub(super) struct Engine {
    /// The slot table's time at virtual time zero. Only differences matter.
    epoch: Instant,
    table: SlotTable,
    loaded: LoadedAdapters,
    waiters: Vec<(Job, Duration)>,
    loading: Option<String>,
    change_ends_at: Duration,
    sequences: Vec<Sequence>,
    /// The tokens that the current step computes for each of the first sequences.
    batch: Vec<u32>,
    step_ends_at: Duration,
    tokens_generated: u64,
    pub(super) num_admitted: u64,
    /// The job that caused each load.
    pub(super) loads: Vec<usize>,
    pub(super) progress: Vec<(usize, RequestProgress)>,
}

impl Engine {
    pub(super) fn new(num_slots: usize) -> Self {
        Self {
            epoch: Instant::now(),
            table: SlotTable::default(),
            loaded: LoadedAdapters {
                names: BTreeSet::new(),
                retired: BTreeSet::new(),
                num_slots,
            },
            waiters: Vec::new(),
            loading: None,
            change_ends_at: Duration::ZERO,
            sequences: Vec::new(),
            batch: Vec::new(),
            step_ends_at: Duration::ZERO,
            tokens_generated: 0,
            num_admitted: 0,
            loads: Vec::new(),
            progress: Vec::new(),
        }
    }

    pub(super) fn submit(&mut self, job: Job, now: Duration) {
        if self.try_admit(&job, now) {
            self.progress
                .push((job.index, RequestProgress::Admitted(self.num_admitted)));
        } else {
            self.waiters.push((job, now));
        }
    }

    pub(super) fn advance(&mut self, now: Duration) {
        if !self.waiters.is_empty() && now >= self.change_ends_at {
            self.reconcile(now);
        }
        if now >= self.step_ends_at {
            self.finish_step(now);
            self.start_step(now);
        }
    }

    pub(super) fn status(&self) -> WorkerStatus {
        let names = self.loaded.names.iter();
        WorkerStatus {
            adapters: names.map(|name| (name.clone(), String::new())).collect(),
            num_adapter_slots: self.loaded.num_slots as u32,
            ..WorkerStatus::default()
        }
    }

    pub(super) fn load(&self) -> EngineLoad {
        let backlog = self
            .sequences
            .iter()
            .map(|sequence| u64::from(sequence.num_uncomputed));
        EngineLoad {
            running: self.batch.len() as u32,
            waiting: (self.sequences.len() - self.batch.len()) as u32,
            prefill_tokens: backlog.sum(),
            tokens_generated: self.tokens_generated,
            ..EngineLoad::default()
        }
    }

    fn try_admit(&mut self, job: &Job, now: Duration) -> bool {
        let is_admitted = self.loaded.names.contains(&job.adapter)
            && self.table.try_acquire(&job.adapter, 0, self.epoch + now);
        if is_admitted {
            self.num_admitted += 1;
            self.sequences.push(Sequence {
                job: job.clone(),
                num_uncomputed: job.prompt_tokens,
                num_generated: 0,
            });
        }
        is_admitted
    }

    /// Performs one load or unload at a time, as the reconciler does.
    fn reconcile(&mut self, now: Duration) {
        self.loaded.names.extend(self.loading.take());
        let mut waiters = std::mem::take(&mut self.waiters);
        waiters.retain(|(job, _)| !self.try_admit(job, now));
        self.waiters = waiters;

        let wanted = self
            .waiters
            .iter()
            .find(|(job, _)| !self.loaded.names.contains(&job.adapter));
        let demand = wanted.map(|(_, since)| Demand {
            priority: 0,
            since: self.epoch + *since,
        });
        match self.table.plan(&self.loaded, demand, self.epoch + now) {
            Some(SlotChange::Load) => {
                let (job, _) = wanted.unwrap();
                self.loading = Some(job.adapter.clone());
                self.loads.push(job.index);
                self.change_ends_at = now + job.load_time;
            }
            Some(SlotChange::Unload(name)) => {
                self.loaded.names.remove(&name);
                self.change_ends_at = now + UNLOAD_TIME;
            }
            // No adapter becomes idle within a step.
            None if wanted.is_some() => self.change_ends_at = self.step_ends_at,
            None => {}
        }
    }

    fn finish_step(&mut self, now: Duration) {
        for (sequence, tokens) in self.sequences.iter_mut().zip(self.batch.drain(..)) {
            sequence.num_uncomputed -= tokens;
            if sequence.num_uncomputed > 0 {
                continue;
            }

            let job = &sequence.job;
            self.tokens_generated += 1;
            sequence.num_generated += 1;
            if sequence.num_generated == 1 {
                self.progress.push((job.index, RequestProgress::Prefilled));
            }
            if sequence.num_generated == job.output_tokens {
                let outcome = RequestOutcome {
                    output_tokens: job.output_tokens,
                    ..RequestOutcome::default()
                };
                self.progress
                    .push((job.index, RequestProgress::Completed(outcome)));
                self.table.release(&job.adapter, 0, self.epoch + now);
            }
        }
        self.sequences
            .retain(|sequence| sequence.num_generated < sequence.job.output_tokens);
    }

    fn start_step(&mut self, now: Duration) {
        if self.sequences.is_empty() {
            self.step_ends_at = now;
            return;
        }

        let mut num_tokens = 0;
        for sequence in self.sequences.iter().take(LIMITS.max_num_seqs as usize) {
            let chunk = sequence
                .num_uncomputed
                .min(LIMITS.max_num_batched_tokens - num_tokens);
            self.batch.push(chunk);
            num_tokens += chunk;
        }
        let step_ms = RATES.step_ms
            + RATES.decode_ms_per_sequence * self.batch.len() as f64
            + RATES.prefill_ms_per_token * f64::from(num_tokens);
        self.step_ends_at += Duration::from_secs_f64(step_ms / 1e3);
    }
}
