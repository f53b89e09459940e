//! Keeps a worker out of routing while its connector registers and is checked, so that its first
//! requests already use the connector. Both continue after a timeout, while the worker serves.

use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartupStage {
    Connection,
    Registration,
    SelfCheck,
}

impl StartupStage {
    fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Connection => 5,
            // Page-locks the host cache at about 0.1 s per GB.
            Self::Registration => 600,
            Self::SelfCheck => 60,
        })
    }
}

#[derive(Debug)]
pub(super) struct StartupGate {
    /// The stage and its deadline. `None` while the gate is open.
    waiting: Option<(StartupStage, Instant)>,
    /// Bounds the total wait for a connector that keeps reconnecting.
    closed_at: Instant,
}

impl StartupGate {
    pub(super) fn new(now: Instant) -> Self {
        let stage = StartupStage::Connection;
        Self {
            waiting: Some((stage, now + stage.timeout())),
            closed_at: now,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.waiting.is_none()
    }

    pub(super) fn open(&mut self) {
        self.waiting = None;
    }

    /// Waits for `stage`, unless that would take a serving worker out of routing.
    pub(super) fn enter(&mut self, stage: StartupStage, is_engine_available: bool, now: Instant) {
        if !is_engine_available {
            self.closed_at = now;
        } else if self.is_open() {
            return;
        }

        let limit = self.closed_at + StartupStage::Registration.timeout();
        self.waiting = Some((stage, limit.min(now + stage.timeout())));
    }

    /// Opens the gate and returns the stage if that has timed out.
    pub(super) fn expire(&mut self, now: Instant) -> Option<StartupStage> {
        Some(self.waiting.take_if(|(_, deadline)| now >= *deadline)?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::StartupStage::{Connection, Registration, SelfCheck};
    use super::*;

    #[test]
    fn hello_replaces_the_short_deadline_with_a_long_one() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut gate = StartupGate::new(start);

        gate.enter(Registration, true, at(1));
        assert_eq!(gate.expire(at(500)), None);
        gate.enter(Registration, true, at(500));
        assert_eq!(gate.expire(at(600)), Some(Registration));
    }

    #[test]
    fn late_connector_holds_up_only_a_worker_that_is_not_serving() {
        let start = Instant::now();
        let late = start + Duration::from_secs(5);
        let mut gate = StartupGate::new(start);
        assert_eq!(gate.expire(late), Some(Connection));

        gate.enter(SelfCheck, true, late);
        assert!(gate.is_open());
        gate.enter(SelfCheck, false, late);
        assert!(!gate.is_open());
    }
}
