//! The reasons for which the queue refuses a request.

use std::time::Duration;

/// Why the queue rejected or dropped a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ShedReason {
    /// The tenant has used its share of the queue.
    TenantShare,
    /// The queue is full and no entry can be displaced.
    Full,
    /// Even by an optimistic estimate, the work ahead would outlast the wait budget.
    PredictedTimeout,
    /// A request of higher priority, or of a tenant with a smaller backlog, displaced this one.
    Displaced,
    /// The wait budget is spent.
    Timeout,
    /// The first token would arrive after the client's timeout.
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
    /// The suggested retry delay, from 1 to 60 seconds.
    pub retry_after: Duration,
}
