//! The phase of a worker, which decides whether it takes requests.

use serde::{Deserialize, Serialize};

/// What a worker is doing. Only serving workers are routable.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WorkerPhase {
    /// The worker admits requests.
    Serving,
    /// Generation was paused through the engine's API.
    Paused,
    /// The engine was put to sleep through its API.
    Asleep,
    /// The engine's weights are being replaced or identified.
    Updating,
    /// The worker finishes or migrates its requests, and admits no more.
    Draining,
    /// The engine is starting or has failed.
    #[default]
    Down,
}

impl WorkerPhase {
    /// Returns whether the engine was stopped on purpose and is expected to resume.
    pub fn is_deliberate(self) -> bool {
        matches!(self, Self::Paused | Self::Asleep | Self::Updating)
    }
}
