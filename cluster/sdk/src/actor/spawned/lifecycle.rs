//! Lifecycle state of an actor, as published to its monitors.

use serde::{Deserialize, Serialize};

/// An actor's status across restarts. Each start attempt begins a new epoch, counted from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActorStatus {
    /// Number of successful starts.
    pub(crate) starts: u64,
    /// Epoch of the latest start attempt, successful or not.
    epoch: u64,
    last_exited_epoch: u64,
    state: RunState,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum RunState {
    #[default]
    Running,
    /// The restart policy decides what follows. If nothing does, this is the reason.
    Exited(StopReason),
    /// A stop was requested, which explains the end however the actor exits.
    Stopping(StopReason),
    /// The actor will not be restarted.
    Terminated(StopReason),
}

impl ActorStatus {
    /// Returns the number of the new epoch.
    pub(super) fn begin_epoch(&mut self) -> u64 {
        if let RunState::Exited(_) = self.state {
            self.state = RunState::Running;
        }
        self.epoch += 1;
        self.epoch
    }

    pub(super) fn end_epoch(&mut self, epoch: u64, outcome: StopReason) {
        if self.state == RunState::Running {
            self.state = RunState::Exited(outcome);
        }
        self.last_exited_epoch = epoch;
    }

    /// The first request gives the reason.
    pub(super) fn request_stop(&mut self, reason: StopReason) {
        if let RunState::Running | RunState::Exited(_) = self.state {
            self.state = RunState::Stopping(reason);
        }
    }

    /// Returns the reason of a stop that was requested and has not completed.
    pub(super) fn requested_stop(&self) -> Option<StopReason> {
        match self.state {
            RunState::Stopping(reason) => Some(reason),
            RunState::Running | RunState::Exited(_) | RunState::Terminated(_) => None,
        }
    }

    pub(super) fn terminate(&mut self) {
        self.state = RunState::Terminated(match self.state {
            RunState::Running => StopReason::Finished,
            RunState::Exited(reason)
            | RunState::Stopping(reason)
            | RunState::Terminated(reason) => reason,
        });
    }

    /// Returns why the actor has terminated, if it has.
    pub(super) fn termination(&self) -> Option<StopReason> {
        match self.state {
            RunState::Terminated(reason) => Some(reason),
            RunState::Running | RunState::Exited(_) | RunState::Stopping(_) => None,
        }
    }

    /// Returns whether the given epoch has ended.
    pub(super) fn has_exited(&self, epoch: u64) -> bool {
        self.termination().is_some() || self.last_exited_epoch >= epoch
    }
}

/// Why an actor terminated permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopReason {
    /// `stop` was called on a handle.
    Requested,
    /// The actor was linked to the actor or node that spawned it, and that owner exited or went
    /// down.
    OwnerExited,
    /// The actor's node shut down gracefully.
    NodeLeaving,
    /// The actor exited normally and its policy calls for no restart.
    Finished,
    /// The actor failed and its policy calls for no restart.
    Failed,
    /// The monitor could not determine the reason, for example because the actor no longer existed.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of an actor that has crashed twice, and runs for the third time.
    fn in_third_epoch() -> ActorStatus {
        let mut status = ActorStatus::default();
        for _ in 0..2 {
            let epoch = status.begin_epoch();
            status.end_epoch(epoch, StopReason::Failed);
        }
        assert_eq!(status.begin_epoch(), 3);
        status
    }

    #[test]
    fn termination_ends_every_epoch() {
        let mut status = in_third_epoch();
        assert_eq!(
            [1, 2, 3].map(|epoch| status.has_exited(epoch)),
            [true, true, false]
        );
        status.terminate();
        assert!(status.has_exited(3));
    }

    #[test]
    fn first_request_to_stop_outranks_the_last_exit() {
        use StopReason::{Failed, Finished, NodeLeaving, OwnerExited};

        for (requests, exit, expected) in [
            (vec![], Finished, Finished),
            (vec![], Failed, Failed),
            (vec![OwnerExited, NodeLeaving], Failed, OwnerExited),
        ] {
            let mut status = in_third_epoch();
            for reason in requests {
                status.request_stop(reason);
            }
            status.end_epoch(3, exit);
            assert_eq!(status.termination(), None);

            status.terminate();
            assert_eq!(status.termination(), Some(expected));
        }
    }
}
