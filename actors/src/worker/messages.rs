//! The messages through which the planner and the admin API control the workers of a node.

use serde::{Deserialize, Serialize};
use starling_cluster::control::{RemoteMessage, Reply};
use starling_engine::simulated::faults::InjectedFault;
use starling_protocol::disagg::WorkerRole;

use super::kv_cache_stats::CacheTierStats;

/// A message for a node's workers. A leading `u16` selects one of them by its index.
#[derive(Debug, Serialize, Deserialize)]
pub enum WorkersMessage {
    /// Returns the KV cache statistics of each worker and tier.
    CacheStats(Reply<Vec<CacheTierStats>>),
    /// Returns a sample of the block hashes that the workers hold in memory.
    CacheSample(Reply<Vec<u64>>),
    /// Changes a worker's role, and returns the previous one.
    SetRole(u16, WorkerRole, Reply<WorkerRole>),
    /// Drains a worker, and returns its number of in-flight requests.
    Drain(u16, Reply<u64>),
    /// Ends a [`Self::Drain`].
    Undrain(u16, Reply<()>),
    /// Like [`Self::Drain`], but also marks the worker's status as scaling down, so that any planner
    /// can complete the removal. An unfinished handover of the cache counts as one request.
    DrainForRemoval(u16, Reply<u64>),
    /// Injects a fault into a simulated engine, and returns the previous fault.
    InjectFault(u16, InjectedFault, Reply<InjectedFault>),
}

impl RemoteMessage for WorkersMessage {
    const ACTOR: &'static str = "workers";
}
