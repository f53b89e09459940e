//! The simulated workers' model, and the output that every request must produce.
//!
//! The engine is the production scheduler and block pool over the simulated backend. That backend
//! derives each token from the KV memory of the preceding one, so a misplaced block changes the
//! output.

use std::sync::{Arc, LazyLock};

use starling_engine::simulated::{LatencyCurve, LinearCoefficients, SimulatedModel, TimingModel};
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, KvCache, LoadedModel, ModelOptions,
    SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_ids::TokenId;
use starling_kv::events::KvEvent;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};
use starling_protocol::tokenizer::TokenizerBundle;

use super::executor::{FaultWindow, chance};
use super::history::record;

/// Engines of one model, small enough that a few requests cause queueing, eviction and preemption.
pub(super) static ENGINE_TYPES: LazyLock<[EngineType; 3]> = LazyLock::new(|| {
    [
        EngineType::new(2, 64, 60.0),
        EngineType::new(4, 64, 90.0),
        EngineType::new(4, 128, 40.0),
    ]
});

#[derive(Debug)]
pub(super) struct EngineType {
    model: SimulatedModel,
    pub(super) limits: EngineLimits,
}

impl EngineType {
    fn new(max_num_seqs: u32, kv_blocks: u32, step_ms: f64) -> Self {
        let options = ModelOptions {
            path: None,
            overrides: Default::default(),
            served_name: None,
            kv_bytes: 0,
            max_num_seqs,
            max_waiting: max_num_seqs / 2,
            max_num_batched_tokens: 192,
            identity: Default::default(),
        };

        let timing = TimingModel {
            curve: LatencyCurve::Terms(LinearCoefficients {
                step_ms,
                prefill_token_ms: 0.4,
                ..LinearCoefficients::default()
            }),
            speedup: 1.0,
        };

        let model = SimulatedModel::with_timing(&options, timing).expect("valid options");
        Self {
            model: model.with_blocks(kv_blocks),
            limits: options.limits(kv_blocks),
        }
    }
}

pub(super) fn model_card() -> &'static ModelCard {
    ENGINE_TYPES[0].model.card()
}

/// Returns the output of each choice of `spec` on an engine with an empty cache and no other work.
pub(super) fn expected_output(spec: &GenerateSpec) -> Vec<TokenId> {
    let mut engine = ENGINE_TYPES[0].model.create_engine();
    let request = SequenceRequest {
        id: SequenceId(0),
        prompt: spec.prompt.as_slice().into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: model_card().hash_seed,
        sampling: spec.sampling.clone(),
        stop: spec.stop.clone(),
        logprobs: None,
        priority: 0,
        structured_output: None,
        pass_through: None,
        trace_parent: None,
    };
    engine.submit(request).expect("the request is valid");

    let mut output = Vec::new();
    loop {
        for delta in engine.step().expect("the step succeeds").deltas {
            output.extend(delta.tokens.iter().map(|token| token.id));
            if delta.finish.is_some() {
                return output;
            }
        }
    }
}

/// A model whose engines lose KV events before they are numbered, which only digests reveal.
pub(super) struct LossyModel {
    pub(super) engine_type: &'static EngineType,
    pub(super) event_loss: Arc<FaultWindow>,
}

impl LoadedModel for LossyModel {
    fn card(&self) -> &ModelCard {
        self.engine_type.model.card()
    }

    fn bundle(&self) -> &TokenizerBundle {
        self.engine_type.model.bundle()
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        Box::new(LossyEngine {
            inner: self.engine_type.model.create_engine(),
            event_loss: self.event_loss.clone(),
        })
    }
}

struct LossyEngine {
    inner: Box<dyn Engine>,
    event_loss: Arc<FaultWindow>,
}

impl LossyEngine {
    fn lose_some(&self, events: &mut Vec<KvEvent>) {
        if !events.is_empty() && self.event_loss.is_active() && chance(50) {
            record("engine events lost", events.len());
            events.clear();
        }
    }
}

impl Engine for LossyEngine {
    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        self.inner.submit(request)
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        self.inner.submit_phase(request, phase)
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.inner.cancel(id)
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

    fn inventory(&self) -> CacheInventory {
        self.inner.inventory()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        self.inner.kv()
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let mut output = self.inner.step()?;
        self.lose_some(&mut output.events);
        Ok(output)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.inner.take_events();
        self.lose_some(&mut events);
        events
    }
}
