//! The client's retry budgets, and the workers and requests that have failed.
//!
//! Router shards detect outliers and poison requests. The client's own record applies only when no shard responds and
//! the client selects a worker itself.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::health::Fingerprint;

use super::retry_budgets::TenantRetryBudgets;
use crate::router::poison::QUARANTINE_DURATION;

/// A worker is avoided after this many consecutive failures, for a second per failure.
const FAILURE_THRESHOLD: u32 = 3;
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// All failures are forgotten when this many workers are tracked.
const MAX_TRACKED_WORKERS: usize = 1_024;
const MAX_SUSPECTS: usize = 1_024;

#[derive(Debug, Default)]
struct TrackerState {
    /// When each request lost one engine too many.
    suspects: HashMap<Fingerprint, Duration>,
    /// The number of consecutive failures, and the time of the last one.
    failures: HashMap<(WorkerId, Incarnation), (u32, Duration)>,
    retry_budgets: TenantRetryBudgets,
    /// For requests that an engine has called invalid, of which a client can send any number.
    rejection_retry_budgets: TenantRetryBudgets,
}

#[derive(Debug)]
pub(crate) struct FailureTracker {
    created_at: Instant,
    state: Mutex<TrackerState>,
}

impl FailureTracker {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            created_at: now,
            state: Mutex::default(),
        }
    }

    /// Returns whether the worker may be tried.
    pub(crate) fn allows(&self, worker: &WorkerId, incarnation: Incarnation, now: Instant) -> bool {
        let now = now - self.created_at;
        let state = self.state.lock();
        let failures = state.failures.get(&(worker.clone(), incarnation));
        failures.is_none_or(|&(count, last)| {
            count < FAILURE_THRESHOLD
                || now >= last + MAX_BACKOFF.min(Duration::from_secs(count.into()))
        })
    }

    /// Records a failure before the first token.
    pub(crate) fn record_failure(&self, worker: &WorkerId, incarnation: Incarnation, now: Instant) {
        let now = now - self.created_at;
        let mut state = self.state.lock();
        if state.failures.len() >= MAX_TRACKED_WORKERS {
            state.failures.clear();
        }
        let key = (worker.clone(), incarnation);
        let (count, last) = state.failures.entry(key).or_default();
        *count = count.saturating_add(1);
        *last = now;
    }

    /// Forgets the worker's failures after it produced a first token.
    pub(crate) fn record_success(&self, worker: &WorkerId, incarnation: Incarnation) {
        let key = (worker.clone(), incarnation);
        self.state.lock().failures.remove(&key);
    }

    /// Records that a request has failed because it lost too many engines.
    pub(crate) fn record_suspect(&self, fingerprint: Fingerprint, now: Instant) {
        let now = now - self.created_at;
        let suspects = &mut self.state.lock().suspects;
        suspects.retain(|_, at| now < *at + QUARANTINE_DURATION);
        if suspects.len() < MAX_SUSPECTS {
            suspects.insert(fingerprint, now);
        }
    }

    /// Returns whether the request may be routed only by a shard, which can isolate it.
    pub(crate) fn is_suspect(&self, fingerprint: Fingerprint, now: Instant) -> bool {
        let recorded_at = self.state.lock().suspects.get(&fingerprint).copied();
        recorded_at.is_some_and(|at| now - self.created_at < at + QUARANTINE_DURATION)
    }

    /// Credits the tenant's retry budgets for a new request.
    pub(crate) fn record_request(&self, tenant: &str, now: Instant) {
        let now = now - self.created_at;
        let mut state = self.state.lock();
        state.retry_budgets.deposit(tenant, now);
        state.rejection_retry_budgets.deposit(tenant, now);
    }

    /// Withdraws one retry from the tenant's budget. Returns `false` if it is exhausted.
    pub(crate) fn try_acquire_retry(&self, tenant: &str, now: Instant) -> bool {
        let now = now - self.created_at;
        let budgets = &mut self.state.lock().retry_budgets;
        count_if_denied(budgets.try_withdraw(tenant, now))
    }

    /// Like [`Self::try_acquire_retry`], for a request that an engine has called invalid.
    pub(crate) fn try_acquire_rejection_retry(&self, tenant: &str, now: Instant) -> bool {
        let now = now - self.created_at;
        let budgets = &mut self.state.lock().rejection_retry_budgets;
        count_if_denied(budgets.try_withdraw(tenant, now))
    }
}

fn count_if_denied(is_allowed: bool) -> bool {
    if !is_allowed {
        metrics::counter!(Metric::GatewayRetriesDenied.name()).increment(1);
    }
    is_allowed
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    #[test]
    fn new_incarnation_starts_without_failures() {
        let now = Instant::now();
        let tracker = FailureTracker::new(now);
        let worker = WorkerId {
            node: NodeId::new("n").expect("name"),
            index: 0,
        };
        (0..FAILURE_THRESHOLD).for_each(|_| tracker.record_failure(&worker, Incarnation(1), now));
        assert!(
            !tracker.allows(&worker, Incarnation(1), now)
                && tracker.allows(&worker, Incarnation(2), now)
        );
        tracker.record_success(&worker, Incarnation(1));
        assert!(
            tracker.allows(&worker, Incarnation(1), now)
                && tracker.state.lock().failures.is_empty()
        );
    }
}
