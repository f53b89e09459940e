//! Queue entries and rejection reasons.

use std::sync::Arc;
use std::time::Duration;

use starling_protocol::routing::TimeoutRange;

use crate::workers::prefix_hits::PrefixHits;
use crate::workers::saturation_thresholds::QueueReason;

/// The attributes that determine a request's admission and position in the queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueAttributes {
    /// The tenant name; empty if anonymous.
    pub tenant: Arc<str>,
    /// The tenant's fair-share weight, from 1 to 1,000.
    pub weight: u32,
    /// The priority class. Lower values are dispatched first.
    pub priority: i32,
    /// Prompt tokens to compute, as estimated on arrival.
    pub uncached_tokens: u64,
    /// The estimated prefill time on the best worker.
    pub prefill_time: Duration,
    /// Uncached prompt tokens plus expected output tokens.
    pub cost_tokens: u64,
    /// The deadline on the queue's clock.
    pub deadline: Duration,
    /// Whether the request lost its worker mid-generation. Failovers are always admitted and
    /// precede all classes.
    pub is_failover: bool,
    /// Whether an eligible worker has capacity on arrival. If so, the request is never rejected for
    /// its predicted wait.
    pub has_capacity: bool,
    /// Whether the request was running and had to make room. It is always admitted.
    pub is_preempted: bool,
    /// The wait after which the request could not finish within its client's declared timeout.
    pub max_queue_time: Option<Duration>,
    /// When the tenant's clients have been disconnecting.
    pub learned_timeouts: Option<TimeoutRange>,
    /// The estimated time from dispatch to completion.
    pub service_time: Duration,
}

/// Identifies a queued request. A queue never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId(pub(super) u64);

/// A waiting request.
#[derive(Debug)]
pub struct QueueEntry<T> {
    /// Tenant, priority and cost.
    pub attrs: QueueAttributes,
    /// The arrival time on the queue's clock.
    pub enqueued_at: Duration,
    /// Why the request could not be routed on arrival.
    pub queue_reason: QueueReason,
    /// The caller's data.
    pub payload: T,
    pub(super) sort_key: u64,
    pub(super) parked: bool,
    /// The time and result of the last prefix index lookup.
    pub(super) cached_hits: Option<(Duration, PrefixHits)>,
}

/// Why the queue rejected or dropped a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ShedReason {
    /// The tenant has used its share of the queue.
    TenantShare,
    /// The queue is full and no entry can be displaced.
    Full,
    /// The request would expire before dispatch at the current drain rate.
    PredictedTimeout,
    /// A request of higher priority, or of a tenant with a smaller backlog, displaced this one.
    Displaced,
    /// The maximum queue time elapsed.
    Timeout,
    /// The request could no longer finish within its client's timeout.
    ClientTimeout,
    /// The request's deadline passed.
    Deadline,
}

impl ShedReason {
    /// Returns the metric label value.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// A rejection with a retry hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueRejection {
    /// The cause of the rejection.
    pub reason: ShedReason,
    /// The suggested retry delay, based on the drain rate.
    pub retry_after: Duration,
}

/// The new entry's ID and any displaced entry, or the rejection and the payload.
pub type EnqueueResult<T> = Result<(EntryId, Option<QueueEntry<T>>), (QueueRejection, T)>;
