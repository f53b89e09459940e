//! Simulated models whose pace makes the outcome of a test independent of the machine's speed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_engine::simulated::{LatencyCurve, LinearCoefficients, SimulatedModel, TimingModel};
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, KvCache, LoadedModel, ModelOptions,
    SequenceId, SequenceRequest, StepMeasurement, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_kv::events::KvEvent;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, ModelCard};
use starling_protocol::tokenizer::TokenizerBundle;

use crate::tests::harness::TokenGate;

/// The real duration of a step, whatever duration the engine reports.
const STEP_TIME: Duration = Duration::from_millis(2);
/// Shorter sequences, such as a worker's calibration prompts, do not make a gated engine step.
const MIN_GATED_TOKENS: u32 = 32;

/// Returns a model that reports so slow a prefill that copying a block always beats recomputing it,
/// and gets the longest timeout.
pub(super) fn slow_prefill_model(options: &ModelOptions) -> Arc<dyn LoadedModel> {
    let timing = TimingModel {
        curve: LatencyCurve::Terms(LinearCoefficients {
            prefill_token_ms: 20.0,
            ..LinearCoefficients::default()
        }),
        ..TimingModel::default()
    };
    Arc::new(PacedModel {
        inner: SimulatedModel::with_timing(options, timing).expect("simulated model loads"),
        gate: TokenGate::new(),
    })
}

/// Returns a model whose engines stop stepping while their whole batch has reached the gate.
pub(super) fn gated_model(options: &ModelOptions, gate: &TokenGate) -> Arc<dyn LoadedModel> {
    Arc::new(PacedModel {
        inner: SimulatedModel::load(options).expect("simulated model loads"),
        gate: gate.clone(),
    })
}

struct PacedModel {
    inner: SimulatedModel,
    gate: TokenGate,
}

impl LoadedModel for PacedModel {
    fn card(&self) -> &ModelCard {
        self.inner.card()
    }

    fn bundle(&self) -> &TokenizerBundle {
        self.inner.bundle()
    }

    fn can_crash_node(&self) -> bool {
        self.inner.can_crash_node()
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        Box::new(PacedEngine {
            inner: self.inner.create_engine(),
            gate: self.gate.clone(),
            num_output_tokens: HashMap::new(),
        })
    }
}

struct PacedEngine {
    inner: Box<dyn Engine>,
    gate: TokenGate,
    /// Covers the sequences that were submitted here, and not those that migrated here.
    num_output_tokens: HashMap<SequenceId, u32>,
}

impl PacedEngine {
    fn is_held(&self) -> bool {
        let limit = self.gate.limit();
        let counts = self.num_output_tokens.values();
        let batch_size = counts
            .len()
            .min(self.capabilities().limits.max_num_seqs as usize);
        limit < u32::MAX && counts.filter(|count| **count >= limit).count() >= batch_size
    }
}

impl Engine for PacedEngine {
    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        let id = request.id;
        let is_gated = request.stop.max_tokens >= MIN_GATED_TOKENS;
        self.inner.submit(request)?;

        if is_gated {
            self.num_output_tokens.insert(id, 0);
        }
        Ok(())
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        self.inner.submit_phase(request, phase)
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.num_output_tokens.remove(&id);
        self.inner.cancel(id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        if self.is_held() {
            return Ok(StepOutput {
                idle: true,
                ..StepOutput::default()
            });
        }

        let before = self.inner.load();
        let mut output = self.inner.step()?;
        let after = self.inner.load();

        // A sequence that stops producing tokens has migrated away.
        let has_output = |id: &SequenceId| output.deltas.iter().any(|delta| delta.id == *id);
        self.num_output_tokens
            .retain(|id, count| *count == 0 || has_output(id));
        for delta in &output.deltas {
            if delta.finish.is_some() {
                self.num_output_tokens.remove(&delta.id);
            } else if let Some(count) = self.num_output_tokens.get_mut(&delta.id) {
                *count += delta.tokens.len() as u32;
            }
        }

        if !output.simulated_time.is_zero() {
            output.measurements = Some(vec![StepMeasurement {
                duration: std::mem::replace(&mut output.simulated_time, STEP_TIME),
                prefill_tokens: after.tokens_prefilled - before.tokens_prefilled,
                sampled_tokens: after.tokens_generated - before.tokens_generated,
            }]);
        }
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        self.inner.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.inner.check_available()
    }

    fn set_waker(&mut self, waker: Waker) {
        self.inner.set_waker(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        self.inner.list_bucket(bucket)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.inner.take_events()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        self.inner.kv()
    }
}
