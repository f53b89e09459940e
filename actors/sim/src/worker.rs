//! Simulated worker: the production scheduler and block pool over a step latency model.

use std::time::Duration;

use starling_engine::core::CoreEngine;
use starling_engine::simulated::SimBackend;
use starling_engine::{Engine, EngineError, SequenceId, SequenceRequest, StepOutput, SubmitError};
use starling_ids::{Incarnation, WorkerId};
use starling_protocol::load::{EngineLoad, LoadReport};
use starling_router::workers::step_time_model::{StepSample, StepTimeModel};

/// An unchanged load is reported again after this interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Simulated workers never restart.
pub(crate) const WORKER_INCARNATION: Incarnation = Incarnation(1);

/// An engine driven by the virtual clock.
#[derive(Debug)]
pub struct SimWorker {
    /// Identity in the catalog and KV index.
    pub id: WorkerId,
    /// Engine with a simulated backend.
    pub engine: CoreEngine<SimBackend>,
    /// Output of the running step, withheld until the step ends.
    pub current_step: Option<StepOutput>,
    /// Virtual time at which the running step ends.
    pub step_ends_at: Duration,
    /// Time spent in steps.
    pub busy_time: Duration,
    step_time_model: StepTimeModel,
    last_report: Option<(Duration, LoadReport)>,
    admitted: u64,
    /// Admitted sequences that have not been scheduled yet.
    queued: Vec<SequenceId>,
    inflight_prefill_tokens: u64,
}

impl SimWorker {
    /// Creates an idle worker.
    pub fn new(id: WorkerId, engine: CoreEngine<SimBackend>) -> Self {
        Self {
            id,
            engine,
            current_step: None,
            step_ends_at: Duration::ZERO,
            busy_time: Duration::ZERO,
            step_time_model: StepTimeModel::default(),
            last_report: None,
            admitted: 0,
            queued: Vec::new(),
            inflight_prefill_tokens: 0,
        }
    }

    /// Submits a request and returns the number of requests admitted so far, including this one.
    pub fn submit(&mut self, sequence: SequenceRequest) -> Result<u64, SubmitError> {
        let id = sequence.id;
        self.engine.submit(sequence)?;
        self.admitted += 1;
        self.queued.push(id);
        Ok(self.admitted)
    }

    /// Starts a step and returns its duration and the newly scheduled sequences, or `None` if the
    /// worker is idle or mid-step.
    ///
    /// # Errors
    /// Fails if the engine step fails.
    pub fn begin_step(
        &mut self,
        now: Duration,
    ) -> Result<Option<(Duration, Vec<SequenceId>)>, EngineError> {
        if self.current_step.is_some() {
            return Ok(None);
        }
        let before = self.engine.load();
        let output = self.engine.step()?;
        if output.idle {
            return Ok(None);
        }
        let after = self.engine.load();
        let duration = output.simulated_time;
        self.busy_time += duration;
        self.step_ends_at = now + duration;
        self.inflight_prefill_tokens = after.tokens_prefilled - before.tokens_prefilled;
        self.step_time_model.observe(StepSample {
            duration,
            prefill_tokens: self.inflight_prefill_tokens,
            sampled_tokens: after.tokens_generated - before.tokens_generated,
        });
        self.current_step = Some(output);
        let scheduler = self.engine.scheduler();
        let is_scheduled = |id: &SequenceId| {
            scheduler
                .sequence(*id)
                .is_none_or(|sequence| !sequence.blocks().is_empty())
        };
        let started: Vec<SequenceId> = self.queued.extract_if(.., |id| is_scheduled(id)).collect();
        Ok(Some((duration, started)))
    }

    /// Ends the running step and returns its output.
    pub fn end_step(&mut self) -> Option<StepOutput> {
        self.inflight_prefill_tokens = 0;
        self.current_step.take()
    }

    /// Returns the engine load. The engine executes a step as soon as it begins, so its prefill
    /// tokens are added back as pending until the step ends in virtual time.
    pub fn load(&self) -> EngineLoad {
        let mut load = self.engine.load();
        load.prefill_tokens += self.inflight_prefill_tokens;
        load
    }

    /// Returns a load report if the load changed significantly or a heartbeat is due.
    pub fn report(&mut self, now: Duration) -> Option<LoadReport> {
        let report = LoadReport {
            worker: self.id.clone(),
            incarnation: WORKER_INCARNATION,
            draining: false,
            load: self.load(),
            rates: self.step_time_model.rates(),
            heartbeat_age_ms: 0,
            admitted: self.admitted,
            transfer_rate: starling_protocol::disagg::KvTransferRate::default(),
            tiers: None,
        };
        let due = self.last_report.as_ref().is_none_or(|(at, last_report)| {
            now >= *at + HEARTBEAT_INTERVAL || report.differs_significantly(last_report)
        });
        if !due {
            return None;
        }
        self.last_report = Some((now, report.clone()));
        Some(report)
    }
}
