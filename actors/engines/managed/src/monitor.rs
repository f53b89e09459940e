//! Follows the workers' verdict on their engine, and reports the failures that restarts will not cure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_actors::worker::context::WorkerContext;
use starling_protocol::phase::WorkerPhase;
use tokio::sync::{mpsc, watch};

use super::LaunchError;
use super::connector_fallback::ConnectorFallback;
use super::run_history::{EngineStatus, Hang, Run, RunHistory};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The workers that use the engine. `None` until the node first starts them.
pub(super) type Workers = Option<Vec<Arc<WorkerContext>>>;

/// The state that outlives the restarts of an engine and of its actor.
pub(super) struct EngineMonitor {
    pub(super) history: RunHistory,
    pub(super) fallback: ConnectorFallback,
    pub(super) workers: watch::Receiver<Workers>,
    pub(super) escalations: mpsc::Sender<LaunchError>,
}

impl EngineMonitor {
    /// Whether the engine has never answered. A crash in a worker's self-check comes later.
    pub(super) fn is_first_start(&self) -> bool {
        self.workers.borrow().is_none()
    }

    /// Checks the engine through the node's workers.
    pub(super) fn check(&self, run: &mut Run, has_printed: bool) -> Option<Hang> {
        let status = match &*self.workers.borrow() {
            None => EngineStatus::Down,
            Some(workers) if run.has_been_down && workers.iter().any(|it| it.needs_restart()) => {
                return Some(Hang::UnknownWeights);
            }
            Some(workers) => {
                let statuses = workers.iter().map(|worker| engine_status(worker));
                statuses.min().unwrap_or(EngineStatus::Exempt)
            }
        };
        self.history
            .observe(run, status, has_printed, Instant::now())
    }

    /// Checks a rank that has no worker. Only its start is timed: such a rank may print nothing,
    /// and the worker of the group's leader detects later hangs.
    pub(super) fn check_follower(&self, run: &mut Run, is_group_serving: bool) -> Option<Hang> {
        let status = if is_group_serving || run.has_served {
            EngineStatus::Serving
        } else {
            EngineStatus::Down
        };
        self.history.observe(run, status, true, Instant::now())
    }

    /// Records the failure of `run`, and escalates it if another restart is futile.
    pub(super) fn record_failure(&self, run: &Run, error: LaunchError) {
        if matches!(error, LaunchError::Hung { hang, .. } if hang.is_in_start()) {
            self.escalate(error);
        } else if self.history.record_failure(run) {
            self.escalate(LaunchError::FailedStarts(Box::new(error)));
        }
    }

    pub(super) fn escalate(&self, error: LaunchError) {
        // A full channel already holds a reason to exit.
        self.escalations.try_send(error).ok();
    }
}

fn engine_status(worker: &WorkerContext) -> EngineStatus {
    match worker.phase() {
        WorkerPhase::Down if worker.is_preparing() => EngineStatus::Preparing,
        WorkerPhase::Down => EngineStatus::Down,
        WorkerPhase::Serving => EngineStatus::Serving,
        _ => EngineStatus::Exempt,
    }
}
