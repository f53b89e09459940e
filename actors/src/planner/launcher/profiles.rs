//! The kinds of worker that a launcher can start.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::ModelId;
use starling_protocol::disagg::WorkerRole;

/// A node's profiles, and the room that their workers share.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerProfiles {
    /// The GPUs to divide among the workers, as `CUDA_VISIBLE_DEVICES` names them.
    pub gpus: Vec<String>,
    /// Limit on the workers of all profiles.
    pub max_workers: usize,
    /// The profiles by name.
    pub profiles: BTreeMap<String, WorkerProfile>,
}

/// How to start one kind of worker. `Debug` omits the values, which may hold keys.
#[derive(derive_more::Debug, Clone, PartialEq)]
#[debug("WorkerProfile({model})")]
pub struct WorkerProfile {
    /// The name that the worker serves.
    pub model: ModelId,
    /// Its role in disaggregated serving.
    pub role: WorkerRole,
    /// How many of the node's GPUs it takes.
    pub num_gpus: usize,
    /// Its minimum stay, if it takes turns on its GPUs with other workers.
    pub min_stay: Option<Duration>,
    /// The time from its start until it must be ready.
    pub start_timeout: Duration,
    /// Its `--drain-timeout-secs`.
    pub drain_timeout: Duration,
    /// Its settings in flag syntax, by the names of their environment variables.
    pub settings: BTreeMap<String, String>,
    /// Further environment variables.
    pub env: BTreeMap<String, String>,
    /// The engine command, or nothing.
    pub command: Vec<String>,
}
