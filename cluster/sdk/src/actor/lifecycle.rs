//! Lifecycle state of an actor, as published to its monitors.

use serde::Deserialize;
use serde::Serialize;

/// Where an actor is, as its node counts it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Life {
    /// Lives begun.
    pub(crate) starts: u64,
    /// Whether one is under way.
    pub(crate) running: bool,
    /// No other will follow.
    pub(crate) ended: bool,
    /// Lives tried, with those whose start failed; the number of the last one.
    #[serde(default)]
    pub(crate) begun: u64,
    /// The number of the last life that is over.
    #[serde(default)]
    pub(crate) over: u64,
    /// That life ended by a failure.
    #[serde(default)]
    pub(crate) failed: bool,
    /// Why no other follows, when it was told.
    #[serde(default)]
    pub(crate) why: Option<StopReason>,
}

impl Life {
    /// Whether the life of this number is over.
    pub(super) fn is_over(&self, number: u64) -> bool {
        self.ended || self.over >= number
    }
}

/// Why an actor is not started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopReason {
    /// Somebody stopped it.
    Asked,
    /// Its owner has ended, or the owner's node is down.
    OwnerGone,
    /// Its node left the cluster in order.
    Leaving,
    /// It ended by itself and its restart policy leaves it at that.
    Finished,
    /// It failed and its restart policy leaves it at that.
    Failed,
    /// It was gone before anybody could tell.
    Unknown,
}
