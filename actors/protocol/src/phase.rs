//! A worker's phase, and the instance labels that publish its state.

use serde::{Deserialize, Serialize};

use crate::constraints::Labels;

/// The worker label that holds its [`WorkerPhase`].
pub const PHASE_LABEL: &str = "phase";
/// The worker label that explains a phase other than serving.
pub const PHASE_REASON_LABEL: &str = "phase-reason";
/// The worker label that identifies the weights that its engine has loaded.
pub const WEIGHTS_EPOCH_LABEL: &str = "weights-epoch";
/// The worker label that holds the digest of its engine's model configuration.
pub const CONFIGURATION_LABEL: &str = "model-config";
/// The worker label that holds the status of its engine's KV connector.
pub const KV_CONNECTOR_LABEL: &str = "kv-connector";
/// The worker label that is present if its KV connector restores the grammar and the penalties of a
/// resumed request.
pub const RESUMES_OUTPUT_LABEL: &str = "resumes-output";

/// What a worker is doing. Only serving workers are routable.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::EnumString,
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
    Down,
}

impl WorkerPhase {
    /// Returns the phase that `labels` publish, if this release knows it.
    pub fn from_labels(labels: &Labels) -> Option<Self> {
        labels.get(PHASE_LABEL)?.parse().ok()
    }

    /// Returns whether the engine was stopped on purpose and is expected to resume.
    pub fn is_deliberate(self) -> bool {
        matches!(self, Self::Paused | Self::Asleep | Self::Updating)
    }
}
