//! A test engine that pauses and changes its weights on command, as a remote engine does.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_engine::{
    CacheInventory, ConnectorStatus, DisaggPhase, Engine, EngineError, EngineIdentity, KvCache,
    LoadedModel, SequenceDelta, SequenceError, SequenceId, SequenceRequest, StepOutput,
    SubmitError, UnavailableError, Waker,
};
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, ModelCard};
use starling_protocol::sampling::FinishReason;
use starling_protocol::tokenizer::TokenizerBundle;

use crate::tests::harness::TestModel;

/// What an engine adopts in its next step, and what it has seen.
#[derive(Default)]
pub(super) struct Script {
    /// Sequences make no progress while this is set.
    pub(super) unavailable: Option<UnavailableError>,
    pub(super) identity: EngineIdentity,
    /// Adopted with the next change of `identity`.
    pub(super) weights_version: u64,
    pub(super) connector: Option<ConnectorStatus>,
    pub(super) layout_digest: Option<u64>,
    /// Interrupts the running sequences once.
    pub(super) should_interrupt: bool,
    /// Replaces the error of interrupted sequences.
    pub(super) error: Option<SequenceError>,
    /// Refuses requests without reporting a phase.
    pub(super) should_refuse: bool,
    /// Rejects requests that have earlier output.
    pub(super) cannot_resume: bool,
    /// The number of steps with output that remain, if limited.
    pub(super) steps_left: Option<u32>,
    /// A change that the engine notices only after it has taken another request.
    pub(super) on_submit: Option<fn(&mut Self)>,
    /// Omits the router's probes of a worker that makes no progress.
    pub(super) submitted_seeds: Vec<HashSeed>,
    waker: Option<Waker>,
}

pub(super) struct ScriptedModel {
    model: TestModel,
    scripts: Vec<Arc<Mutex<Script>>>,
}

impl ScriptedModel {
    pub(super) fn new(model: TestModel, num_workers: u16) -> Arc<Self> {
        let scripts = (0..num_workers).map(|_| Arc::default()).collect();
        Arc::new(Self { model, scripts })
    }

    pub(super) fn edit<T>(&self, index: u16, edit: impl FnOnce(&mut Script) -> T) -> T {
        let mut script = self.scripts[usize::from(index)].lock();
        let result = edit(&mut script);
        script.waker.iter().for_each(|wake| wake());
        result
    }
}

impl LoadedModel for ScriptedModel {
    fn card(&self) -> &ModelCard {
        self.model.card()
    }

    fn bundle(&self) -> &TokenizerBundle {
        self.model.bundle()
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        self.create_worker_engine(0)
    }

    fn create_worker_engine(&self, index: u16) -> Box<dyn Engine> {
        let inner = self.model.create_engine();
        Box::new(ScriptedEngine {
            capabilities: Capabilities {
                layout_digest: None,
                ..inner.capabilities().clone()
            },
            inner,
            script: self.scripts[usize::from(index)].clone(),
            identity: EngineIdentity::default(),
            unavailable: None,
            submitted: BTreeSet::new(),
        })
    }
}

struct ScriptedEngine {
    inner: Box<dyn Engine>,
    script: Arc<Mutex<Script>>,
    capabilities: Capabilities,
    identity: EngineIdentity,
    unavailable: Option<UnavailableError>,
    submitted: BTreeSet<SequenceId>,
}

impl ScriptedEngine {
    fn interrupt_all(&mut self, output: &mut StepOutput) {
        for id in std::mem::take(&mut self.submitted) {
            if self.inner.cancel(id) {
                output.deltas.push(SequenceDelta {
                    id,
                    finish: Some(FinishReason::Error),
                    ..SequenceDelta::default()
                });
                output
                    .errors
                    .insert(id, SequenceError::Interrupted("scripted".to_owned()));
            }
        }
    }
}

impl Engine for ScriptedEngine {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        let mut script = self.script.lock();
        if script.should_refuse {
            return Err(SubmitError::Interrupted("scripted".to_owned()));
        }
        if script.cannot_resume && request.resumed_tokens > 0 {
            return Err(SubmitError::Unsupported {
                param: "partial_outputs",
                engine: "scripted",
            });
        }

        // Only probes stop at EOS.
        if request.stop.ignore_eos {
            if let Some(change) = script.on_submit.take() {
                change(&mut script);
            }
            script.submitted_seeds.push(request.hash_seed);
        }

        self.submitted.insert(request.id);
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

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let script = self.script.clone();
        let mut script = script.lock();
        let mut output = StepOutput {
            idle: true,
            ..StepOutput::default()
        };
        self.unavailable.clone_from(&script.unavailable);
        self.capabilities.layout_digest = script.layout_digest;

        if std::mem::take(&mut script.should_interrupt) || script.identity != self.identity {
            self.interrupt_all(&mut output);
            if let Some(scripted) = &script.error {
                for error in output.errors.values_mut() {
                    error.clone_from(scripted);
                }
            }
            self.identity = script.identity.clone();
            output.identity = Some(self.identity.clone());

            self.capabilities.card.weights.version = script.weights_version;
            let epoch = Some(&*self.identity.weights_epoch).filter(|epoch| !epoch.is_empty());
            self.capabilities.card.hash_seed =
                self.inner.capabilities().card.hash_seed.scoped(epoch, None);
        } else if self.unavailable.is_none() && script.steps_left != Some(0) {
            output = self.inner.step()?;
            script.steps_left = script.steps_left.map(|left| left - u32::from(!output.idle));
        }

        output.connector = script.connector.take();
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        self.inner.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.unavailable.clone().map_or(Ok(()), Err)
    }

    fn set_waker(&mut self, waker: Waker) {
        self.script.lock().waker = Some(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        self.inner.list_bucket(bucket)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.inner.take_events()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        None
    }
}
