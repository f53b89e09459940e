//! Decides an engine's next step in a weight update.

use serde::{Deserialize, Serialize};
use starling_cluster::discovery::{InstanceKind, Snapshot};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::weights::{
    PAUSE_TICKET_LABEL, RECONCILE_ERROR_LABEL, UpdateStage, WEIGHTS_TAG_LABEL, WeightUpdate,
    WeightsSource, WeightsTag,
};

use crate::catalog::builder::worker_id;

/// What a worker has published of its weights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerProgress {
    /// The worker. Those of one node share an engine.
    pub worker: WorkerId,
    /// The kind of engine, such as `vllm`.
    pub engine: String,
    /// What the worker is doing.
    pub phase: WorkerPhase,
    /// The weights that it has. `None` if they cannot be updated.
    pub tag: Option<WeightsTag>,
    /// Identifies its pause for a trainer.
    pub ticket: Option<u64>,
    /// Why it cannot reach its desired state.
    pub error: Option<String>,
}

impl WorkerProgress {
    /// Lists the workers of `model`.
    pub(super) fn list(snapshot: &Snapshot, model: &ModelId) -> Vec<Self> {
        let instances = snapshot.instances(InstanceKind::Worker);
        instances
            .filter(|(_, instance)| instance.model.as_ref() == Some(model))
            .filter_map(|(view, instance)| {
                let label = |key| instance.labels.get(key).cloned();
                Some(Self {
                    worker: worker_id(view, instance)?,
                    engine: label("engine")?,
                    phase: WorkerPhase::from_labels(&instance.labels)?,
                    tag: label(WEIGHTS_TAG_LABEL).and_then(|tag| WeightsTag::parse(&tag)),
                    ticket: label(PAUSE_TICKET_LABEL).and_then(|ticket| ticket.parse().ok()),
                    error: label(RECONCILE_ERROR_LABEL),
                })
            })
            .collect()
    }

    /// No update waits for a worker that is down or draining. It catches up when it returns.
    pub(super) fn is_present(&self) -> bool {
        !matches!(self.phase, WorkerPhase::Down | WorkerPhase::Draining)
    }

    /// Returns whether the worker has yet to serve the desired weights, and can be expected to.
    pub(super) fn is_pending(&self, update: &WeightUpdate) -> bool {
        let desired = update.desired();
        let can_load = desired.source != WeightsSource::Trainer
            && (update.is_running() || self.error.is_none());
        let is_behind = match self.tag {
            Some(tag) if tag == desired.tag => self.phase == WorkerPhase::Updating,
            Some(_) => can_load,
            None => false,
        };
        self.is_present() && (is_behind || self.ticket.is_some())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    /// Pause for the trainer, or stay paused.
    Pause,
    /// Name the trainer's tensors as the target.
    Commit,
    /// Load the desired weights.
    Load,
    /// The engine has weights that must not be served, and no way to get others.
    StayOut,
}

/// An engine as its own node sees it.
pub(super) struct LocalEngine<'a> {
    pub(super) node: &'a NodeId,
    pub(super) tag: WeightsTag,
    pub(super) ticket: Option<u64>,
}

impl LocalEngine<'_> {
    /// `workers` are all workers of the model.
    pub(super) fn next_step(&self, update: &WeightUpdate, workers: &[WorkerProgress]) -> Step {
        let has_ticket =
            self.ticket.is_some() && update.tickets.get(self.node) == self.ticket.as_ref();
        let may_serve = update.accepts(self.tag);
        let desired = update.desired();
        let can_load = desired.source != WeightsSource::Trainer;
        // An engine that got no call may have its old weights, so the checkpoint is safer.
        let has_tensors = has_ticket && (self.tag == WeightsTag::UNKNOWN || !can_load);
        let is_before =
            |other: &WorkerProgress| other.worker.node < *self.node && other.is_pending(update);

        match update.stage {
            // A trainer may send only some tensors, so the rest must be current.
            UpdateStage::Pausing if may_serve || !can_load => Step::Pause,
            UpdateStage::Paused if has_ticket => Step::Pause,
            UpdateStage::Loading | UpdateStage::Complete if has_tensors => Step::Commit,
            _ if self.tag == desired.tag => Step::Serve,
            _ if !can_load && may_serve => Step::Serve,
            _ if !can_load => Step::StayOut,
            _ if may_serve && update.is_rolling && workers.iter().any(is_before) => Step::Serve,
            _ => Step::Load,
        }
    }
}

/// Returns the final state of an update for which no worker has anything left to do.
pub(super) fn conclude(update: &WeightUpdate, workers: &[WorkerProgress]) -> Option<WeightUpdate> {
    if update.stage != UpdateStage::Loading
        || workers.iter().any(|worker| worker.is_pending(update))
    {
        return None;
    }

    let mut present = workers
        .iter()
        .filter(|worker| worker.is_present())
        .peekable();
    present.peek()?;
    Some(
        if present.any(|worker| worker.tag == Some(update.target.tag)) {
            update.at_stage(UpdateStage::Complete)
        } else {
            update.failed("no worker has the new weights".to_owned())
        },
    )
}
