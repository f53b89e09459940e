//! What routers have concluded about workers and requests, as shown to operators.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, RequestId, WorkerId};

/// A way in which a worker's responses can differ from those of its peers.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Symptom {
    /// Requests fail.
    Errors,
    /// Requests stall.
    Delays,
    /// Outputs end early.
    ShortOutputs,
    /// Outputs run to the token limit.
    LongOutputs,
}

/// The state of a worker that outlier detection has ejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ejection {
    /// Why the worker was ejected.
    pub reason: Symptom,
    /// Whether the worker is being probed for readmission.
    pub is_recovering: bool,
}

impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_recovering {
            "recovering from"
        } else {
            "ejected for"
        };
        write!(f, "{state} {}", self.reason.to_string().replace('_', " "))
    }
}

/// One router's view of a worker. Field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerStats {
    /// The worker, as `NODE/INDEX`.
    pub worker: String,
    /// The model that it serves.
    pub model: ModelId,
    /// Requests sent to the worker in the last minute.
    pub requests: u32,
    /// Requests that failed on the worker in the last minute, even if another worker completed them.
    pub errors: u32,
    /// Moving average of the time from dispatch to the first token.
    pub ttft_ms: Option<f64>,
    /// Moving average of the time per output token.
    pub itl_ms: Option<f64>,
    /// Sequences in the batch.
    pub running: u32,
    /// Sequences that wait at the worker.
    pub waiting: u32,
    /// The share of the KV cache that running sequences hold, if its size is known. Blocks that are
    /// only cached do not count.
    pub kv_usage: Option<f64>,
    /// Whether the engine is less than half as fast as the median worker.
    pub is_slow: bool,
    /// Set while the worker is ejected or recovering.
    pub ejection: Option<Ejection>,
    /// The workers from which this one has failed to pull KV blocks, and has no working path yet.
    pub unreachable_sources: Vec<String>,
}

/// A hash of everything in a request that an engine acts on, except for the seed.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Fingerprint(pub u64);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for Fingerprint {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// Which of an engine's code a request runs, whatever its prompt.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RequestShape {
    /// A hash of which optional features the request uses.
    pub features: u64,
    /// A hash of the constraint on the output.
    pub constraint: Option<u64>,
}

/// A request or a tenant that crashes engines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuarantineEntry {
    /// The request is refused.
    Request(QuarantinedRequest),
    /// The tenant may use only some workers.
    Tenant(ConfinedTenant),
}

/// A tenant that keeps crashing a model's engines. Field names are part of the
/// public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfinedTenant {
    /// Identifies the confinement in `starling quarantine --clear`, in hexadecimal.
    pub fingerprint: String,
    /// The tenant; empty for API keys without one.
    pub tenant: String,
    /// The model whose engines crashed. Other models are not affected.
    pub model: ModelId,
    /// The workers whose engines died.
    pub crashed: Vec<WorkerId>,
    /// The only workers that the tenant may use.
    pub confined_to: Vec<WorkerId>,
    /// The longest that the confinement lasts without another crash.
    pub expires_in_secs: u64,
}

/// A request that routers refuse because it crashes engines. Field names are part of the public JSON
/// output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantinedRequest {
    /// The request's [`Fingerprint`] in hexadecimal.
    pub fingerprint: String,
    /// The tenant that the quarantine applies to; empty if anonymous.
    pub tenant: String,
    /// The requested model.
    pub model: ModelId,
    /// The ID of the last request with this fingerprint that crashed an engine.
    pub request: RequestId,
    /// The workers whose engines died, in order.
    pub workers: Vec<WorkerId>,
    /// Time until the quarantine ends.
    pub expires_in_secs: u64,
}
