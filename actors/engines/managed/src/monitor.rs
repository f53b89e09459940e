//! Feeds an engine's [`Watchdog`], and reports the failures that restarts will not cure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_actors::worker::context::WorkerContext;
use starling_protocol::phase::WorkerPhase;
use tokio::sync::mpsc;

use super::LaunchError;
use super::watchdog::{EngineStatus, EngineTimeouts, Hang, Watchdog};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The state that outlives the restarts of an engine and of its actor.
pub struct EngineMonitor {
    pub(super) timeouts: EngineTimeouts,
    watchdog: Mutex<Watchdog>,
    /// `None` until the node first starts its workers.
    workers: Mutex<Option<Vec<Arc<WorkerContext>>>>,
    escalations: mpsc::Sender<LaunchError>,
}

impl EngineMonitor {
    pub(super) fn new(timeouts: EngineTimeouts, escalations: mpsc::Sender<LaunchError>) -> Self {
        Self {
            timeouts,
            watchdog: Mutex::new(Watchdog::new(timeouts)),
            workers: Mutex::default(),
            escalations,
        }
    }

    /// Sets the workers that use the engine.
    pub fn set_workers(&self, workers: &[Arc<WorkerContext>]) {
        *self.workers.lock() = Some(workers.to_vec());
    }

    /// Whether the engine has never answered. A crash in a worker's self-check comes later.
    pub(super) fn is_first_start(&self) -> bool {
        self.workers.lock().is_none()
    }

    pub(super) fn begin_run(&self) {
        self.watchdog.lock().begin_run();
    }

    /// Checks the engine through the node's workers.
    pub(super) fn check(&self, has_printed: bool) -> Option<Hang> {
        let status = match &*self.workers.lock() {
            None => EngineStatus::Down,
            Some(workers) => {
                let statuses = workers.iter().map(|worker| engine_status(worker));
                statuses.min().unwrap_or(EngineStatus::Exempt)
            }
        };
        self.watchdog
            .lock()
            .observe(status, has_printed, Instant::now())
    }

    /// Checks a rank that has no worker. Only its start is timed: such a rank may print nothing,
    /// and the group's leader detects later hangs.
    pub(super) fn check_follower(&self, is_group_serving: bool) -> Option<Hang> {
        let mut watchdog = self.watchdog.lock();
        let status = if is_group_serving || watchdog.has_served() {
            EngineStatus::Serving
        } else {
            EngineStatus::Down
        };
        watchdog.observe(status, true, Instant::now())
    }

    /// Records the failure of the current run, and escalates it if the watchdog gives up.
    pub(super) fn record_failure(&self, error: LaunchError) {
        if matches!(error, LaunchError::Hung { hang, .. } if hang.is_in_start()) {
            self.escalate(error);
        } else if self.watchdog.lock().record_failure() {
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
