//! The scheduler's settings.

use crate::router::scheduling::mechanisms::MechanismModes;
use crate::router::workers::saturation_thresholds::AdmissionThresholds;

/// The default capacity of a queue, and its bounds. An engine alone queues any burst, so the least
/// capacity holds all the requests that a gateway admits by default.
const CAPACITY_PER_WORKER: usize = 64;
const MIN_CAPACITY: usize = 16_384;
const MAX_CAPACITY: usize = 65_536;

/// The order of requests within a tenant and priority. Ties are FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum QueueOrder {
    /// Earliest deadline first, favoring cached prompts so that they run before eviction. The sort
    /// key is `deadline + min(10 * prefill_time, reorder_window, max_wait / 4)`.
    #[default]
    Cached,
    /// Earliest deadline first.
    Deadline,
    /// Shortest prefill on arrival first. Improves median latency at the expense of long prompts.
    ShortestMiss,
}

/// Settings of each model version's queue, and of the mechanisms that act on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueConfig {
    /// Maximum requests that wait for a worker; 0 rejects requests as soon as all workers are
    /// saturated. As many agents may wait for KV memory, and a named tenant may use half of either.
    /// `None` derives it from the number of workers.
    pub capacity: Option<usize>,
    /// The wait budget in milliseconds, from a request's arrival at the gateway.
    pub max_wait_ms: u64,
    /// The wait target: the time in milliseconds after which a held agent takes the place of a
    /// resident. `None` derives it from the workers' speed and cache size.
    pub max_session_wait_ms: Option<u64>,
    /// The order of requests within a tenant.
    pub order: QueueOrder,
    /// For [`QueueOrder::Cached`]: a request never overtakes one of the same tenant and priority whose
    /// deadline is earlier by more than this.
    pub reorder_window_ms: u64,
    /// The inter-token latency, in milliseconds, beyond which batches may not slow other requests.
    pub itl_target_ms: u32,
    /// The load at which a worker is saturated.
    pub thresholds: AdmissionThresholds,
    /// Which mechanisms act.
    pub mechanisms: MechanismModes,
}

impl QueueConfig {
    pub(crate) fn capacity_for(&self, num_workers: usize) -> usize {
        let default = (CAPACITY_PER_WORKER * num_workers).clamp(MIN_CAPACITY, MAX_CAPACITY);
        self.capacity.unwrap_or(default)
    }
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            capacity: None,
            max_wait_ms: 300_000,
            max_session_wait_ms: None,
            order: QueueOrder::Cached,
            reorder_window_ms: 10_000,
            itl_target_ms: 50,
            thresholds: AdmissionThresholds::default(),
            mechanisms: MechanismModes::default(),
        }
    }
}
