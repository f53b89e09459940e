//! The engine that a node's workers share.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools;
use starling_cluster::mesh::Mesh;
use starling_engine::interface::control::{ControlError, EngineAction, EngineControl};
use starling_engine::simulated::TimingModel;
use starling_engine::simulated::server::SimulatedServer;
use starling_ids::ModelId;
use starling_protocol::desired_state::DesiredState;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::weights::{WeightUpdate, WeightsTag};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::plan::WorkerProgress;
use crate::desired_state::DesiredStore;
use crate::worker::adapters::{AdapterFiles, AdapterSlots};
use crate::worker::config::EngineOptions;
use crate::worker::context::WorkerContext;
use crate::worker::shared_devices::SharedDevices;
use crate::worker::state::WorkerState;

/// Limits an action that reads all weights.
pub(super) const WEIGHTS_TIMEOUT: Duration = Duration::from_secs(1_800);
const ACTION_TIMEOUT: Duration = Duration::from_secs(120);

/// A node's engine, with one worker per data-parallel rank.
#[derive(derive_more::Debug)]
#[debug("ControlledEngine({model})")]
pub struct ControlledEngine {
    pub(super) mesh: Mesh,
    pub(super) model: ModelId,
    pub(super) store: Arc<DesiredStore>,
    /// Never empty.
    pub(super) workers: Vec<Arc<WorkerContext>>,
    pub(super) adapters: Arc<AdapterSlots>,
    pub(super) control: Arc<dyn EngineControl>,
    /// Whether the node started the engine, and restarts it on request.
    pub(super) is_managed: bool,
    /// The devices on which the engine takes turns with others.
    pub(super) shared_devices: Option<SharedDevices>,
    /// Locked during every change to the engine, so that no two overlap.
    pub(super) change_lock: Mutex<()>,
    /// What a gateway or the planner last asked of an engine that shares its devices.
    pub(super) should_sleep: parking_lot::Mutex<Option<bool>>,
}

impl ControlledEngine {
    /// Returns `None` if the engine of `workers` cannot be changed.
    pub(crate) fn new(
        workers: &[Arc<WorkerContext>],
        files: Arc<dyn AdapterFiles>,
        options: &EngineOptions,
    ) -> Option<Arc<Self>> {
        let first = workers.first()?;
        let control = first
            .model
            .control()
            .or_else(|| simulate(workers, options.timing))?;
        let adapters = AdapterSlots::new(files);
        for worker in workers {
            worker.adapter_slots.get_or_init(|| adapters.clone());
        }

        Some(Arc::new(Self {
            mesh: first.mesh.clone(),
            model: first.model.card().id.clone(),
            store: first.mesh.extension(),
            workers: workers.to_vec(),
            adapters,
            control,
            is_managed: options.is_managed,
            shared_devices: options.shared_devices.clone(),
            change_lock: Mutex::default(),
            should_sleep: parking_lot::Mutex::default(),
        }))
    }

    /// Returns the engine's own phase, which is `Updating` while its ranks disagree.
    pub(super) fn phase(&self) -> WorkerPhase {
        let phases = self
            .states()
            .map(|state| state.engine_phase())
            .collect_vec();
        if phases.contains(&WorkerPhase::Down) {
            return WorkerPhase::Down;
        }
        phases
            .into_iter()
            .all_equal_value()
            .unwrap_or(WorkerPhase::Updating)
    }

    pub(super) fn tag(&self) -> WeightsTag {
        let mut tags = self.states().map(|state| state.weights_tag());
        tags.all_equal_value().unwrap_or(WeightsTag::UNKNOWN)
    }

    pub(super) fn is_idle(&self) -> bool {
        let mut workers = self.workers.iter();
        workers.all(|worker| worker.num_in_flight() == 0)
    }

    pub(super) fn states(&self) -> impl Iterator<Item = Arc<WorkerState>> {
        self.workers.iter().map(|worker| worker.state())
    }

    pub(super) fn list_workers(&self, update: &WeightUpdate) -> Vec<WorkerProgress> {
        WorkerProgress::list_for(&self.mesh.current_snapshot(), &self.model, update)
    }

    pub(super) async fn wait_for_update_end(&self, id: u64) {
        let has_ended = |state: &Arc<DesiredState>| {
            let update = state.weights.get(&self.model);
            update.is_none_or(|update| update.id != id || !update.is_running())
        };
        self.store.watch().wait_for(has_ended).await.ok();
    }

    pub(super) async fn declare(&self, tag: WeightsTag) -> Result<(), ControlError> {
        let action = EngineAction::DeclareWeights(tag);
        self.perform(action).await.map(drop)
    }

    /// Performs `action`, and waits until all workers show its effect.
    pub(super) async fn perform(&self, action: EngineAction) -> Result<String, ControlError> {
        let limit = match action {
            EngineAction::LoadAdapter { .. }
            | EngineAction::UnloadAdapter(_)
            | EngineAction::Sleep
            | EngineAction::Wake
            | EngineAction::Pause => ACTION_TIMEOUT,
            _ => WEIGHTS_TIMEOUT,
        };
        let perform = async {
            let result = self.control.perform(action.clone()).await?;
            join_all(self.workers.iter().map(|worker| confirm(worker, &action))).await;

            if !self.states().all(|state| shows_effect(&state, &action)) {
                return Err(ControlError::Unavailable("the engine went down".to_owned()));
            }
            Ok(result)
        };

        let expired =
            |_| ControlError::Unavailable(format!("the engine did not finish within {limit:?}"));
        timeout(limit, perform).await.map_err(expired)?
    }
}

/// Gives simulated engines a server. Their model cannot own it, because nodes may share a model.
fn simulate(workers: &[Arc<WorkerContext>], timing: TimingModel) -> Option<Arc<dyn EngineControl>> {
    let first = workers.first()?;
    let adapters = first.state().adapters().clone();
    let server = Arc::new(SimulatedServer::new(timing, adapters));
    for worker in workers {
        let switch = worker.faults.as_ref()?;
        switch.attach(server.clone(), worker.id.index);
    }
    Some(server)
}

async fn confirm(worker: &WorkerContext, action: &EngineAction) {
    let is_settled = |state: &Arc<WorkerState>| {
        shows_effect(state, action) || state.engine_phase() == WorkerPhase::Down
    };
    // The sender lives in `worker`, so waiting cannot fail.
    worker.watch_state().wait_for(is_settled).await.ok();
}

fn shows_effect(state: &WorkerState, action: &EngineAction) -> bool {
    match action {
        EngineAction::LoadAdapter { name, .. } => state.adapters().contains_key(name),
        EngineAction::UnloadAdapter(name) => !state.adapters().contains_key(name),
        EngineAction::DeclareWeights(tag) => state.weights_tag() == *tag,
        EngineAction::Pause => state.engine_phase().is_deliberate(),
        EngineAction::Sleep => state.engine_phase() == WorkerPhase::Asleep,
        EngineAction::Resume | EngineAction::Wake => state.is_engine_available(),
        EngineAction::CheckWeights(_) | EngineAction::LoadWeights(_) => true,
    }
}
