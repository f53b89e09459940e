//! Lifecycle state of an actor, as published to its monitors.

use serde::{Deserialize, Serialize};

/// An actor's status across restarts. Each start attempt begins a new epoch, counted from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActorStatus {
    /// Number of successful starts.
    pub(crate) starts: u64,
    pub(crate) running: bool,
    /// The actor will not be restarted.
    pub(crate) terminated: bool,
    /// Epoch of the latest start attempt, successful or not.
    pub(crate) epoch: u64,
    pub(crate) last_exited_epoch: u64,
    /// Whether the last exit was abnormal.
    pub(crate) failed: bool,
    pub(crate) stop_reason: Option<StopReason>,
}

impl ActorStatus {
    /// Returns whether the given epoch has ended.
    pub(super) fn has_exited(&self, epoch: u64) -> bool {
        self.terminated || self.last_exited_epoch >= epoch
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
    #[serde(other)]
    Unknown,
}
