//! One retry budget per tenant, so that a tenant whose requests fail cannot use up another's retries.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_balance::{RetryBudget, RetryBudgetConfig};

/// While this many tenants are retrying, no further tenant may. Bounds the memory.
const MAX_RETRYING_TENANTS: usize = 1_024;

/// `now` is the time since any fixed origin.
#[derive(Debug, Default)]
pub(crate) struct TenantRetryBudgets {
    /// A tenant without an entry has a full budget.
    budgets: BTreeMap<String, RetryBudget>,
}

impl TenantRetryBudgets {
    /// Credits one request.
    pub(crate) fn deposit(&mut self, tenant: &str, now: Duration) {
        if let Some(budget) = self.budgets.get_mut(tenant) {
            budget.deposit(now);
        }
    }

    /// Debits one retry. Returns `false` if the tenant's budget is exhausted, or if too many other
    /// tenants are retrying.
    pub(crate) fn try_withdraw(&mut self, tenant: &str, now: Duration) -> bool {
        if let Some(budget) = self.budgets.get_mut(tenant) {
            return budget.try_withdraw(now);
        }

        self.budgets.retain(|_, budget| !budget.is_full(now));
        if self.budgets.len() >= MAX_RETRYING_TENANTS {
            return false;
        }

        let mut budget = RetryBudget::new(RetryBudgetConfig::INFERENCE);
        let is_allowed = budget.try_withdraw(now);
        self.budgets.insert(tenant.to_owned(), budget);
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: usize = 50;
    const START: Duration = Duration::from_secs(100);

    /// Returns the number of retries that `tenant` got.
    fn exhaust(budgets: &mut TenantRetryBudgets, tenant: &str, now: Duration) -> usize {
        let attempts = 0..2 * BURST;
        attempts
            .filter(|_| budgets.try_withdraw(tenant, now))
            .count()
    }

    #[test]
    fn tenant_cannot_use_the_retries_of_another() {
        let mut budgets = TenantRetryBudgets::default();

        assert_eq!(exhaust(&mut budgets, "hostile", START), BURST);
        assert_eq!(exhaust(&mut budgets, "innocent", START), BURST);
        assert_eq!(exhaust(&mut budgets, "hostile", START), 0);

        (0..10).for_each(|_| budgets.deposit("innocent", START));
        assert_eq!(exhaust(&mut budgets, "hostile", START), 0);
        assert_eq!(exhaust(&mut budgets, "innocent", START), 2);
    }

    #[test]
    fn only_a_full_budget_makes_room_for_another_tenant() {
        let mut budgets = TenantRetryBudgets::default();
        exhaust(&mut budgets, "hostile", START);
        for tenant in 1..MAX_RETRYING_TENANTS {
            assert!(budgets.try_withdraw(&tenant.to_string(), START));
        }
        assert!(!budgets.try_withdraw("late", START));

        let later = START + Duration::from_secs(1);
        assert!(budgets.try_withdraw("late", later));
        assert_eq!(budgets.budgets.len(), 2);
        assert_eq!(exhaust(&mut budgets, "hostile", later), 5);
    }
}
