//! The client's retry budget and per-worker circuit breakers.
//!
//! Router shards keep their own breakers. The client's breakers apply only when no shard responds
//! and the client selects a worker itself.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use starling_balance::{RetryBudget, RetryBudgetConfig};
use starling_ids::{Incarnation, WorkerId};
use starling_router::workers::circuit_breaker::CircuitBreaker;
use tokio::time::Instant;

/// All breakers are reset when this many workers are tracked.
const MAX_TRACKED_WORKERS: usize = 1_024;

#[derive(Debug)]
struct TrackerState {
    breakers: HashMap<(WorkerId, Incarnation), CircuitBreaker>,
    retry_budget: RetryBudget,
}

#[derive(Debug)]
pub(super) struct FailureTracker {
    clock: fn() -> Instant,
    created_at: Instant,
    state: Mutex<TrackerState>,
}

impl FailureTracker {
    pub(super) fn new(clock: fn() -> Instant) -> Self {
        let state = TrackerState {
            breakers: HashMap::new(),
            retry_budget: RetryBudget::new(RetryBudgetConfig::INFERENCE),
        };
        Self {
            clock,
            created_at: clock(),
            state: Mutex::new(state),
        }
    }

    /// Returns whether the worker's circuit breaker admits a request.
    pub(super) fn allows(&self, worker: &WorkerId, incarnation: Incarnation) -> bool {
        let now = self.now();
        let state = self.state.lock();
        let breaker = state.breakers.get(&(worker.clone(), incarnation));
        breaker.is_none_or(|breaker| breaker.allows(now))
    }

    /// Records a failure before the first token.
    pub(super) fn record_failure(&self, worker: &WorkerId, incarnation: Incarnation) {
        let now = self.now();
        let mut state = self.state.lock();
        if state.breakers.len() >= MAX_TRACKED_WORKERS {
            state.breakers.clear();
        }
        let key = (worker.clone(), incarnation);
        state.breakers.entry(key).or_default().record_failure(now);
    }

    /// Resets the worker's breaker after it produced a first token.
    pub(super) fn record_success(&self, worker: &WorkerId, incarnation: Incarnation) {
        let key = (worker.clone(), incarnation);
        self.state.lock().breakers.remove(&key);
    }

    /// Credits the retry budget for a new request.
    pub(super) fn record_request(&self) {
        let now = self.now();
        self.state.lock().retry_budget.deposit(now);
    }

    /// Withdraws one retry from the budget. Returns `false` if it is exhausted.
    pub(super) fn try_acquire_retry(&self) -> bool {
        let now = self.now();
        self.state.lock().retry_budget.try_withdraw(now)
    }

    fn now(&self) -> Duration {
        (self.clock)() - self.created_at
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;
    use starling_router::workers::circuit_breaker::FAILURE_THRESHOLD;

    use super::*;

    #[test]
    fn new_incarnation_starts_with_a_closed_breaker() {
        let tracker = FailureTracker::new(Instant::now);
        let worker = WorkerId {
            node: NodeId::new("n").expect("name"),
            index: 0,
        };
        (0..FAILURE_THRESHOLD).for_each(|_| tracker.record_failure(&worker, Incarnation(1)));
        assert!(
            !tracker.allows(&worker, Incarnation(1)) && tracker.allows(&worker, Incarnation(2))
        );
        tracker.record_success(&worker, Incarnation(1));
        assert!(
            tracker.allows(&worker, Incarnation(1)) && tracker.state.lock().breakers.is_empty()
        );
    }
}
