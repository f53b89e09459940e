//! Restart policy: exponential backoff, with a limit on failures per sliding window.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How a supervisor restarts its children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Delay before the first restart.
    pub min_backoff: Duration,
    /// Cap on the delay, which doubles with each consecutive failure.
    pub max_backoff: Duration,
    /// Uptime after which a child's backoff resets.
    pub healthy_after: Duration,
    /// More failures than this within `window` fail the supervisor itself.
    pub max_failures: usize,
    /// Sliding window for `max_failures`.
    pub window: Duration,
    /// How long a child may take to stop before it is killed.
    pub stop_timeout: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            min_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(10),
            healthy_after: Duration::from_secs(30),
            max_failures: 5,
            window: Duration::from_secs(30),
            stop_timeout: Duration::from_secs(5),
        }
    }
}

impl RestartPolicy {
    /// Restarts with backoff indefinitely and never fails the supervisor.
    pub fn without_escalation() -> Self {
        Self {
            max_failures: usize::MAX,
            ..Self::default()
        }
    }

    /// Returns the restart delay after `consecutive_failures` failures, counting from 1.
    pub fn delay(&self, consecutive_failures: u32) -> Duration {
        let doublings = consecutive_failures.saturating_sub(1).min(20);
        self.min_backoff
            .saturating_mul(1 << doublings)
            .min(self.max_backoff)
    }
}

/// Recent failure times across all children of a supervisor.
#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    times: VecDeque<Instant>,
}

impl FailureLog {
    /// Records a failure and returns whether more than `max_failures` occurred within the window.
    pub(crate) fn record(&mut self, now: Instant, policy: &RestartPolicy) -> bool {
        while self
            .times
            .front()
            .is_some_and(|first| now.saturating_duration_since(*first) > policy.window)
        {
            self.times.pop_front();
        }
        self.times.push_back(now);
        self.times.len() > policy.max_failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_limit() {
        let policy = RestartPolicy::default();
        let delays: Vec<u128> = (1..=9).map(|n| policy.delay(n).as_millis()).collect();
        assert_eq!(
            delays,
            [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]
        );
        assert_eq!(policy.delay(u32::MAX), policy.max_backoff);
    }

    #[test]
    fn only_failures_within_the_window_count() {
        let policy = RestartPolicy {
            max_failures: 2,
            window: Duration::from_secs(10),
            ..RestartPolicy::default()
        };
        let mut log = FailureLog::default();
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        assert!(!log.record(at(0), &policy));
        assert!(!log.record(at(1), &policy));
        assert!(log.record(at(2), &policy));
        assert!(!log.record(at(13), &policy));
    }
}
