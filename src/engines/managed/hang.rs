//! Detects a managed engine whose process lives on but no longer serves.
//!
//! A worker leaves routing when its engine stalls or fails its health checks, and returns when a
//! probe request completes. An engine that stays away for too long will not come back by itself.

use std::sync::Arc;
use std::time::Duration;

use starling_actors::worker::context::WorkerContext;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Covers two probe requests, the second with twice the time.
const STALL_TIMEOUTS_TO_HANG: u32 = 3;

/// The workers that use the engine.
#[derive(Clone, Default)]
pub(super) struct EngineUsers {
    pub(super) workers: Vec<Arc<WorkerContext>>,
    pub(super) stall_timeout: Duration,
}

/// Resolves when an engine that has served has been unavailable for the returned time. An engine that
/// is still loading its model is never hung.
pub(super) async fn wait_for_hang(users: watch::Receiver<EngineUsers>) -> Duration {
    let mut last_served = None;
    loop {
        sleep(CHECK_INTERVAL).await;

        let users = users.borrow();
        let timeout = users.stall_timeout * STALL_TIMEOUTS_TO_HANG;
        // An operator may restart the engine of a drained worker, and undrain it while it loads.
        if users.workers.iter().all(|worker| worker.is_draining()) {
            last_served = None;
        } else if !users.workers.iter().any(|worker| worker.is_warming()) {
            last_served = Some(Instant::now());
        } else if last_served.is_some_and(|at| at.elapsed() >= timeout) {
            return timeout;
        }
    }
}
