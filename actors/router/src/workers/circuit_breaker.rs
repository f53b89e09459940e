//! A per-worker circuit breaker with exponential backoff.
//!
//! The breaker opens after [`FAILURE_THRESHOLD`] consecutive failures before the first token:
//! connection errors, internal errors, broken streams or timeouts. Overload, draining, client
//! errors and cancellations do not count. While it is open, the worker is selected only if no other
//! is eligible. When half-open, it allows one probe request at a time: a first token closes it, and
//! a failure reopens it for twice as long.

use std::time::Duration;

/// Consecutive failures that open the breaker.
pub const FAILURE_THRESHOLD: u32 = 3;
/// The initial backoff.
pub const MIN_OPEN_DURATION: Duration = Duration::from_secs(1);
/// The maximum backoff.
pub const MAX_OPEN_DURATION: Duration = Duration::from_secs(30);
/// The time after which an unfinished probe no longer blocks the next one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakerState {
    /// Requests go through.
    Closed,
    /// Requests are blocked.
    Open,
    /// One probe request is allowed at a time.
    HalfOpen,
}

impl BreakerState {
    /// Returns the name used in tables and metric labels.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half-open",
        }
    }
}

/// Tracks the failures of one worker since it last started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CircuitBreaker {
    consecutive_failures: u32,
    /// The end and length of the current backoff.
    open: Option<(Duration, Duration)>,
    probe_started_at: Option<Duration>,
}

impl CircuitBreaker {
    /// Returns whether the breaker is closed.
    pub const fn is_closed(&self) -> bool {
        self.open.is_none()
    }

    /// Returns the state at `now`.
    pub fn state(&self, now: Duration) -> BreakerState {
        match self.open {
            None => BreakerState::Closed,
            Some((until, _)) if now < until => BreakerState::Open,
            Some(_) => BreakerState::HalfOpen,
        }
    }

    /// Returns whether a request may be sent.
    pub fn allows(&self, now: Duration) -> bool {
        match self.state(now) {
            BreakerState::Closed => true,
            BreakerState::Open => false,
            BreakerState::HalfOpen => self
                .probe_started_at
                .is_none_or(|since| now.saturating_sub(since) >= PROBE_TIMEOUT),
        }
    }

    /// Records a sent request and returns whether it is the probe.
    pub fn record_dispatch(&mut self, now: Duration) -> bool {
        let is_probe = self.state(now) == BreakerState::HalfOpen && self.allows(now);
        if is_probe {
            self.probe_started_at = Some(now);
        }
        is_probe
    }

    /// Records a first token and returns whether this closed the breaker.
    pub fn record_success(&mut self) -> bool {
        self.consecutive_failures = 0;
        self.probe_started_at = None;
        self.open.take().is_some()
    }

    /// Records a worker failure and returns whether this opened the breaker.
    pub fn record_failure(&mut self, now: Duration) -> bool {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        let backoff = match self.open {
            // Requests that were already in flight do not extend the backoff.
            Some((until, _)) if now < until => return false,
            Some((_, backoff)) => (backoff * 2).min(MAX_OPEN_DURATION),
            None if self.consecutive_failures < FAILURE_THRESHOLD => return false,
            None => MIN_OPEN_DURATION,
        };
        self.open = Some((now + backoff, backoff));
        self.probe_started_at = None;
        true
    }

    /// Allows another probe after an inconclusive one, such as a canceled request.
    pub fn cancel_probe(&mut self) {
        self.probe_started_at = None;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    fn open_breaker() -> CircuitBreaker {
        let mut breaker = CircuitBreaker::default();
        assert!(
            !breaker.record_failure(ms(0))
                && !breaker.record_failure(ms(0))
                && breaker.record_failure(ms(0))
        );
        breaker
    }

    #[test]
    fn opens_after_consecutive_failures_and_allows_one_probe() {
        let mut breaker = open_breaker();
        assert_eq!(breaker.state(ms(999)), BreakerState::Open);
        assert!(!breaker.allows(ms(999)) && breaker.allows(ms(1_000)));

        assert!(
            breaker.record_dispatch(ms(1_000)),
            "the first request is the probe"
        );
        assert!(
            !breaker.allows(ms(1_001)) && !breaker.record_dispatch(ms(1_001)),
            "only one probe is allowed at a time"
        );

        assert!(
            breaker.record_failure(ms(1_100)),
            "a failed probe should reopen the breaker"
        );
        assert!(
            !breaker.allows(ms(3_099)) && breaker.allows(ms(3_100)),
            "the backoff should double"
        );

        assert!(breaker.record_dispatch(ms(3_100)));
        breaker.cancel_probe();
        assert!(breaker.allows(ms(3_101)) && breaker.record_dispatch(ms(3_101)));
        assert!(
            breaker.record_success(),
            "a successful probe should close the breaker"
        );
        assert_eq!(breaker, CircuitBreaker::default());
    }

    #[test]
    fn success_resets_count_and_late_failures_do_not_extend_backoff() {
        let mut breaker = CircuitBreaker::default();
        for now_ms in 0..20 {
            assert!(
                !breaker.record_failure(ms(now_ms))
                    && !breaker.record_failure(ms(now_ms))
                    && !breaker.record_success()
            );
        }
        let mut breaker = open_breaker();
        (0..50).for_each(|now_ms| assert!(!breaker.record_failure(ms(now_ms))));
        assert!(breaker.allows(ms(1_000)));
    }

    #[test]
    fn lost_probe_times_out() {
        let mut breaker = open_breaker();
        assert!(breaker.record_dispatch(ms(1_000)));
        assert!(!breaker.allows(ms(30_999)) && breaker.allows(ms(31_000)));
    }

    proptest! {
        #[test]
        fn probes_are_eventually_allowed_and_never_concurrent(steps in proptest::collection::vec((0u8..4, 0u64..4_000), 0..100)) {
            let mut breaker = CircuitBreaker::default();
            let mut now = ms(0);
            let mut probe_started_at = None::<Duration>;
            for (action, elapsed_ms) in steps {
                now += ms(elapsed_ms);
                match action {
                    0 => {
                        breaker.record_failure(now);
                        if breaker.state(now) == BreakerState::Open { probe_started_at = None; }
                    }
                    1 => { breaker.record_success(); probe_started_at = None; }
                    2 => { breaker.cancel_probe(); probe_started_at = None; }
                    _ if breaker.allows(now) && breaker.record_dispatch(now) => {
                        prop_assert!(probe_started_at.is_none_or(|since| now - since >= PROBE_TIMEOUT));
                        probe_started_at = Some(now);
                    },
                    _ => {}
                }
                prop_assert!(breaker.allows(now + MAX_OPEN_DURATION + PROBE_TIMEOUT));
            }
        }
    }
}
