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
    /// For inference requests, with one deposit per request: 20% of requests plus 5/s, burst 50.
    pub const INFERENCE: Self = Self { deposits_per_retry: 5.0, retries_per_second: 5.0, burst: 50.0 };
    /// For endpoint calls, with one deposit per success: 10% of successes, burst 10.
    pub const RPC: Self = Self { deposits_per_retry: 10.0, retries_per_second: 0.0, burst: 10.0 };
}

/// Limits retries to a fraction of the traffic. `now` is the time since any fixed origin.
#[derive(Debug, Clone)]
pub struct RetryBudget {
    config: RetryBudgetConfig,
    /// Measured in deposits, so that deposits add up without rounding error.
    balance: f64,
    refilled_at: Duration,
}

impl RetryBudget {
    /// Creates a full budget.
    #[must_use]
    pub fn new(config: RetryBudgetConfig) -> Self {
        Self { config, balance: config.burst * config.deposits_per_retry, refilled_at: Duration::ZERO }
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

    fn refill(&mut self, now: Duration) {
        let RetryBudgetConfig { deposits_per_retry, retries_per_second, burst } = self.config;
        let retries = now.saturating_sub(self.refilled_at).as_secs_f64() * retries_per_second;
        self.refilled_at = self.refilled_at.max(now);
        self.balance = (self.balance + retries * deposits_per_retry).min(burst * deposits_per_retry);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SHARE: f64 = 0.2;
    const FLOOR_PER_S: f64 = 5.0;
    const SAVED: f64 = 50.0;

    #[test]
    fn an_outage_is_not_multiplied() {
        let mut retries = RetryBudget::new(RetryBudgetConfig::INFERENCE);
        let (mut requests, mut tries) = (0u32, 0u32);
        // 1,000 requests a second for a minute, and each of them would try twice more.
        for at in 0..60_000u64 {
            retries.deposit(Duration::from_millis(at));
            requests += 1;
            tries += (0..2).filter(|_| retries.try_withdraw(Duration::from_millis(at))).count() as u32;
        }
        let most = SAVED + f64::from(requests) * SHARE + 60.0 * FLOOR_PER_S;
        assert!(f64::from(tries) <= most, "{tries} tries for {requests} requests");
        assert!(f64::from(tries) > most * 0.95, "the budget is there to be used: {tries}");
    }

    #[test]
    fn a_few_requests_may_be_retried_as_often_as_they_like() {
        let mut retries = RetryBudget::new(RetryBudgetConfig::INFERENCE);
        for at in 0..1_000u64 {
            let now = Duration::from_secs(at);
            retries.deposit(now);
            assert!(retries.try_withdraw(now) && retries.try_withdraw(now));
        }
    }

    proptest! {
        #[test]
        fn tries_stay_within_the_bound(steps in proptest::collection::vec((any::<bool>(), 0u64..200), 0..400)) {
            let (mut retries, mut now) = (RetryBudget::new(RetryBudgetConfig::INFERENCE), Duration::ZERO);
            let (mut requests, mut tries) = (0.0, 0.0);
            for (request, passes) in steps {
                now += Duration::from_millis(passes);
                if request {
                    retries.deposit(now);
                    requests += 1.0;
                } else if retries.try_withdraw(now) {
                    tries += 1.0;
                }
                prop_assert!(tries <= SAVED + requests * SHARE + now.as_secs_f64() * FLOOR_PER_S + 1e-6);
            }
        }
    }

    #[test]
    fn retries_are_a_tenth_of_the_successes_once_the_savings_are_gone() {
        let mut budget = RetryBudget::new(RetryBudgetConfig::RPC);
        assert_eq!((0..100).filter(|_| budget.try_withdraw(Duration::ZERO)).count(), 10);
        (0..55).for_each(|_| budget.deposit(Duration::ZERO));
        assert_eq!((0..100).filter(|_| budget.try_withdraw(Duration::ZERO)).count(), 5);
        (0..10_000).for_each(|_| budget.deposit(Duration::ZERO));
        assert_eq!((0..100).filter(|_| budget.try_withdraw(Duration::ZERO)).count(), 10);
    }
}
