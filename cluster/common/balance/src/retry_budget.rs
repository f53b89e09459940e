//! Token-bucket retry budget, which keeps retries from amplifying an outage.

use std::time::Duration;

/// Refill rates and capacity of a [`RetryBudget`].
#[derive(Debug, Clone, Copy)]
pub struct RetryBudgetConfig {
    deposits_per_retry: f64,
    retries_per_second: f64,
    burst: f64,
}

impl RetryBudgetConfig {
    /// For inference, with one deposit per request. Allows retries for 20% of requests plus 5 per
    /// second, in bursts of up to 50.
    pub const INFERENCE: Self = Self {
        deposits_per_retry: 5.0,
        retries_per_second: 5.0,
        burst: 50.0,
    };
    /// For endpoint calls, with one deposit per success. Allows one retry per 10 successes, in
    /// bursts of up to 10.
    pub const RPC: Self = Self {
        deposits_per_retry: 10.0,
        retries_per_second: 0.0,
        burst: 10.0,
    };
}

/// Limits retries to a fraction of the traffic. `now` is the time since any fixed origin.
#[derive(Debug, Clone)]
pub struct RetryBudget {
    config: RetryBudgetConfig,
    /// Counted in deposits rather than in fractions of a retry, to avoid rounding error. One retry
    /// costs `deposits_per_retry`.
    balance: f64,
    refilled_at: Duration,
}

impl RetryBudget {
    /// Creates a full budget.
    pub fn new(config: RetryBudgetConfig) -> Self {
        Self {
            config,
            balance: config.burst * config.deposits_per_retry,
            refilled_at: Duration::ZERO,
        }
    }

    /// Credits one request.
    pub fn deposit(&mut self, now: Duration) {
        self.balance += 1.0;
        self.refill(now);
    }

    /// Debits one retry. Returns `false` if the budget is exhausted.
    pub fn try_withdraw(&mut self, now: Duration) -> bool {
        self.refill(now);
        let allowed = self.balance >= self.config.deposits_per_retry;
        if allowed {
            self.balance -= self.config.deposits_per_retry;
        }
        allowed
    }

    /// Returns whether the budget equals a new one.
    pub fn is_full(&mut self, now: Duration) -> bool {
        self.refill(now);
        self.balance >= self.config.burst * self.config.deposits_per_retry
    }

    fn refill(&mut self, now: Duration) {
        let config = self.config;
        let elapsed = now.saturating_sub(self.refilled_at).as_secs_f64();
        let deposits = elapsed * config.retries_per_second * config.deposits_per_retry;
        self.refilled_at = self.refilled_at.max(now);
        self.balance = (self.balance + deposits).min(config.burst * config.deposits_per_retry);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RETRY_RATIO: f64 = 0.2;
    const RETRIES_PER_SECOND: f64 = 5.0;
    const BURST: f64 = 50.0;

    #[test]
    fn retries_do_not_amplify_an_outage() {
        let mut budget = RetryBudget::new(RetryBudgetConfig::INFERENCE);
        let mut requests = 0u32;
        let mut retries = 0u32;
        // 1,000 requests/s for one minute, each attempting two retries.
        for tick in 0..60_000u64 {
            budget.deposit(Duration::from_millis(tick));
            requests += 1;
            retries += (0..2)
                .filter(|_| budget.try_withdraw(Duration::from_millis(tick)))
                .count() as u32;
        }
        let max_retries = BURST + f64::from(requests) * RETRY_RATIO + 60.0 * RETRIES_PER_SECOND;
        assert!(
            f64::from(retries) <= max_retries,
            "{retries} retries for {requests} requests"
        );
        assert!(
            f64::from(retries) > max_retries * 0.95,
            "budget is underused: {retries} retries"
        );
    }

    #[test]
    fn low_traffic_never_exhausts_the_budget() {
        let mut budget = RetryBudget::new(RetryBudgetConfig::INFERENCE);
        for tick in 0..1_000u64 {
            let now = Duration::from_secs(tick);
            budget.deposit(now);
            assert!(budget.try_withdraw(now) && budget.try_withdraw(now));
        }
    }

    proptest! {
        #[test]
        fn retries_stay_within_budget(steps in proptest::collection::vec((any::<bool>(), 0u64..200), 0..400)) {
            let mut budget = RetryBudget::new(RetryBudgetConfig::INFERENCE);
            let mut now = Duration::ZERO;
            let mut requests = 0.0;
            let mut retries = 0.0;
            for (is_request, elapsed_ms) in steps {
                now += Duration::from_millis(elapsed_ms);
                if is_request {
                    budget.deposit(now);
                    requests += 1.0;
                } else if budget.try_withdraw(now) {
                    retries += 1.0;
                }
                prop_assert!(retries <= BURST + requests * RETRY_RATIO + now.as_secs_f64() * RETRIES_PER_SECOND + 1e-6);
            }
        }
    }

    #[test]
    fn rpc_budget_allows_burst_then_one_retry_per_ten_successes() {
        let mut budget = RetryBudget::new(RetryBudgetConfig::RPC);
        assert_eq!(
            (0..100)
                .filter(|_| budget.try_withdraw(Duration::ZERO))
                .count(),
            10
        );
        (0..55).for_each(|_| budget.deposit(Duration::ZERO));
        assert_eq!(
            (0..100)
                .filter(|_| budget.try_withdraw(Duration::ZERO))
                .count(),
            5
        );
        (0..10_000).for_each(|_| budget.deposit(Duration::ZERO));
        assert_eq!(
            (0..100)
                .filter(|_| budget.try_withdraw(Duration::ZERO))
                .count(),
            10
        );
    }
}
