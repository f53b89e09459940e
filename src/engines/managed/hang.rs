//! Detects a managed engine whose process lives on but no longer serves.
//!
//! A worker leaves routing when its engine stalls or fails its health checks, and returns when a
//! probe request completes. An engine that stays away for too long will not come back by itself.

use std::sync::Arc;
use std::time::Duration;

use starling_actors::worker::context::WorkerContext;
use starling_protocol::phase::WorkerPhase;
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
/// is still loading its model, or is paused, asleep or updating, is never hung.
pub(super) async fn wait_for_hang(users: watch::Receiver<EngineUsers>) -> Duration {
    let mut timer = DowntimeTimer::default();
    loop {
        sleep(CHECK_INTERVAL).await;

        let users = users.borrow();
        let timeout = users.stall_timeout * STALL_TIMEOUTS_TO_HANG;
        let engine_phase = |worker: &Arc<WorkerContext>| match worker.phase() {
            // The engine serves the worker's own requests, and can hang in them.
            WorkerPhase::Down if worker.is_preparing() => WorkerPhase::Serving,
            phase => phase,
        };
        let phases: Vec<_> = users.workers.iter().map(engine_phase).collect();
        if timer
            .observe(&phases, Instant::now())
            .is_some_and(|downtime| downtime >= timeout)
        {
            return timeout;
        }
    }
}

#[derive(Default)]
struct DowntimeTimer {
    /// `None` until this run of the engine has served.
    last_up: Option<Instant>,
}

impl DowntimeTimer {
    /// Returns for how long an engine that has served has been down, if it is.
    fn observe(&mut self, phases: &[WorkerPhase], now: Instant) -> Option<Duration> {
        // An operator may restart the engine of a drained worker, and undrain it while it loads.
        if phases.iter().all(|phase| *phase == WorkerPhase::Draining) {
            self.last_up = None;
        } else if phases.contains(&WorkerPhase::Down) {
            return Some(now - self.last_up?);
        } else if self.last_up.is_some() || phases.contains(&WorkerPhase::Serving) {
            self.last_up = Some(now);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliberate_phases_are_not_downtime() {
        let start = Instant::now();
        let mut timer = DowntimeTimer::default();
        let mut observe = |phase, secs| timer.observe(&[phase], start + Duration::from_secs(secs));

        // The pause of the previous run says nothing about an engine that is loading.
        assert_eq!(observe(WorkerPhase::Paused, 0), None);
        assert_eq!(observe(WorkerPhase::Down, 100), None);

        assert_eq!(observe(WorkerPhase::Serving, 200), None);
        assert_eq!(observe(WorkerPhase::Paused, 300), None);
        assert_eq!(observe(WorkerPhase::Asleep, 400), None);
        assert_eq!(observe(WorkerPhase::Updating, 500), None);
        assert_eq!(
            observe(WorkerPhase::Down, 507),
            Some(Duration::from_secs(7))
        );
    }
}
