//! A client's side of a budget: what it has leased, what it owes, when it asks.
//!
//! Called by the client before and after each request of a tenant with a budget. Pure. Bounds: [`TENANTS_MAX`] tenants;
//! the one used longest ago makes way, with what it had leased.

use std::collections::HashMap;
use std::time::Duration;

use super::Bucket;
use super::LEASE;
use super::Lease;
use super::LeaseAsk;
use super::OVERDRAFT_S;
use super::burst;
use starling_protocol::rate_limit::Standing;

/// Tenants remembered.
pub const TENANTS_MAX: usize = 16_384;

/// A lease used up sooner than this was too small.
const BUSY: Duration = Duration::from_secs(1);

/// Answer tokens assumed before one has ended, and the weight of one that has.
const ANSWER_PRIOR: f64 = 128.0;
const ANSWER_PACE: f64 = 0.05;

/// Whether a request may go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spend {
    /// It is paid for.
    Paid,
    /// The lease is used up: ask the owner, then try again.
    Ask {
        /// Tokens that the tenant owes here; more than these are needed before anything is let in.
        owed: u64,
        /// Tokens wanted, these among them.
        want: u64,
    },
    /// The budget is used up; some of it is there again after this.
    Denied(Duration),
}

/// The most output that one choice can generate.
#[derive(Debug, Clone, Copy)]
pub struct OutputLimit {
    /// The request's `max_tokens`.
    pub tokens: u64,
    /// The limit is the rest of the context, as when the client omits `max_tokens`.
    pub fills_context: bool,
}

#[derive(Debug)]
struct Account {
    /// Tokens leased and not spent; below zero what is owed.
    balance: i64,
    /// The part of the debt that running requests generated beyond their reservations.
    overdraft: u64,
    /// When tokens were last charged.
    charged_at: Duration,
    until: Duration,
    denied_until: Duration,
    /// The rate limit that `denied_until` was computed for.
    per_minute: u64,
    /// When the last lease was asked for, and what it brought.
    asked: Option<(Duration, u64)>,
    /// Tokens charged since then, for the size of the next.
    spent: u64,
    /// What it grants itself while no owner answers; kept, so that an owner that comes and goes fills it no faster.
    own: Option<Bucket>,
    answer: f64,
    used: Duration,
    /// What the owner could still grant, and when that was so.
    left: Option<(Duration, u64)>,
}

impl Account {
    fn debt(&self) -> u64 {
        self.balance.min(0).unsigned_abs()
    }

    /// Discards the unused tokens of an expired lease.
    fn expire(&mut self, now: Duration) {
        if now >= self.until {
            self.balance = self.balance.min(0);
        }
    }

    fn charge(&mut self, tokens: u64, now: Duration) {
        self.balance = self.balance.saturating_sub_unsigned(tokens);
        self.spent = self.spent.saturating_add(tokens);
        self.charged_at = now;
    }

    /// What the next lease should bring: as much as was spent of the last one, twice that when it was used up at once. So a
    /// busy client asks about once in [`BUSY`], and an idle one holds little that others could spend.
    fn next_size(&self, now: Duration) -> u64 {
        match self.asked {
            Some((asked, tokens)) if now.saturating_sub(asked) < BUSY => tokens.saturating_mul(2).max(self.spent),
            Some(_) if now < self.until => self.spent,
            _ => 0,
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Lessee {
    accounts: HashMap<String, Account>,
}

impl Lessee {
    /// Records the tenant's current rate limit. A change ends the backoff computed for the previous one.
    pub fn set_limit(&mut self, tenant: &str, per_minute: u64, now: Duration) {
        let account = self.account(tenant, now);
        if std::mem::replace(&mut account.per_minute, per_minute) != per_minute {
            account.denied_until = Duration::ZERO;
        }
    }

    /// Pays for one request of so many tokens, or says what to do.
    pub fn spend(&mut self, tenant: &str, tokens: u64, now: Duration) -> Spend {
        let account = self.account(tenant, now);
        account.expire(now);
        if account.balance > 0 {
            account.charge(tokens, now);
            return Spend::Paid;
        }
        if now < account.denied_until {
            return Spend::Denied(account.denied_until - now);
        }
        let owed = account.balance.unsigned_abs();
        let size = account.next_size(now).max(tokens).max(1);
        Spend::Ask { owed, want: owed.saturating_add(size) }
    }

    /// The owner answered an ask that was sent at `asked`.
    pub fn leased(&mut self, tenant: &str, lease: Lease, asked: Duration) {
        let account = self.account(tenant, asked);
        account.expire(asked);
        account.overdraft = account.overdraft.saturating_sub(lease.tokens);
        account.balance = account.balance.saturating_add_unsigned(lease.tokens);
        account.left = Some((asked, lease.left));
        // Counted from the question: the owner took the tokens out after it.
        account.until = asked + LEASE;
        (account.asked, account.spent) = (Some((asked, lease.tokens)), 0);
        if account.balance <= 0 {
            let retry_ms = lease.retry_after_ms.clamp(100, 60_000);
            account.denied_until = asked + Duration::from_millis(retry_ms);
        }
    }

    /// Nobody answered: this client's part of the budget, one of so many gateways', is its own to grant.
    pub fn alone(&mut self, tenant: &str, per_minute: u64, gateways: usize, now: Duration) {
        let part = per_minute as f64 / gateways.max(1) as f64;
        let account = self.account(tenant, now);
        let bucket = account.own.get_or_insert_with(|| Bucket::new(part, now));
        let overflow = bucket.fill(part, now).min(now.saturating_sub(account.charged_at).as_secs_f64() * part / 60.0);
        let whole = bucket.level.floor().max(0.0) as u64;
        bucket.take(whole);
        let tokens = whole + account.debt().min(overflow as u64);
        self.leased(tenant, Lease { tokens, retry_after_ms: 1_000, left: 0 }, now);
    }

    /// How a tenant's budget of so many tokens per minute stands.
    #[must_use]
    pub fn standing(&self, tenant: &str, per_minute: u64, now: Duration) -> Standing {
        let rate = per_minute as f64;
        let most = burst(rate);
        let account = self.accounts.get(tenant);
        let there = account.map_or(most, |account| {
            // Below 2^52, so exact.
            let own = if now < account.until { account.balance } else { account.balance.min(0) } as f64;
            let owner = account.left.map_or(most, |(at, left)| {
                (left as f64 + now.saturating_sub(at).as_secs_f64() * rate / 60.0).min(most)
            });
            own + owner
        });
        let denied = account.is_some_and(|account| account.balance <= 0 && now < account.denied_until);
        let remaining = if denied { 0.0 } else { there.clamp(0.0, most) };
        let reset = Duration::from_secs_f64(((most - there).max(0.0) * 60.0 / rate.max(1.0)).min(86_400.0));
        Standing { limit: per_minute, remaining: remaining.floor() as u64, reset }
    }

    /// How many tokens an answer of at most so many usually has.
    pub fn answer_expected(&mut self, tenant: &str, tokens_max: u64, now: Duration) -> u64 {
        (self.account(tenant, now).answer.ceil() as u64).min(tokens_max)
    }

    /// Output tokens to reserve for one choice at admission: its limit, or an estimate if that is open-ended or more
    /// than a minute's budget. The estimate is capped so that eight requests fit a burst.
    pub fn reservation(&mut self, tenant: &str, per_minute: u64, limit: OutputLimit, now: Duration) -> u64 {
        if !limit.fills_context && limit.tokens <= per_minute {
            return limit.tokens;
        }
        self.answer_expected(tenant, limit.tokens, now).min((burst(per_minute as f64) / 8.0).ceil() as u64)
    }

    /// Charges output that a running request generated beyond its reservation.
    pub fn charge_output(&mut self, tenant: &str, tokens: u64, now: Duration) {
        let account = self.account(tenant, now);
        account.expire(now);
        account.charge(tokens, now);
        account.overdraft = account.overdraft.saturating_add(tokens).min(account.debt());
    }

    /// Whether running requests have exhausted the overdraft; `share` is this gateway's part of the tokens per minute.
    #[must_use]
    pub fn is_overdrawn(&self, tenant: &str, share: u64) -> bool {
        self.accounts.get(tenant).is_some_and(|account| account.overdraft as f64 > share as f64 * OVERDRAFT_S / 60.0)
    }

    /// Whether to repay the overdraft now: once a second, and before truncating a response.
    #[must_use]
    pub fn is_renewal_due(&self, tenant: &str, share: u64, now: Duration) -> bool {
        let Some(account) = self.accounts.get(tenant).filter(|account| account.overdraft > 0) else { return false };
        account.asked.is_none_or(|(at, _)| at + BUSY <= now) || self.is_overdrawn(tenant, share)
    }

    /// A lease request that repays the debt and leaves a positive balance.
    pub fn lease_request(&mut self, tenant: &str, per_minute: u64, now: Duration) -> LeaseAsk {
        let account = self.account(tenant, now);
        let owed = account.debt();
        let debt_age = now.saturating_sub(account.charged_at);
        LeaseAsk { tenant: tenant.to_owned(), per_minute, want: owed.saturating_add(1), owed, debt_age }
    }

    /// A request that paid for `expected` answer tokens ended with `real` ones.
    pub fn settle(&mut self, tenant: &str, expected: u64, real: u64, now: Duration) {
        let account = self.account(tenant, now);
        account.answer += (real as f64 - account.answer) * ANSWER_PACE;
        account.balance = account.balance.saturating_sub_unsigned(real.saturating_sub(expected));
        self.refund(tenant, expected.saturating_sub(real), now);
    }

    /// Returns unused tokens. They stay valid for a lease period, even if the request outlived its own lease.
    pub fn refund(&mut self, tenant: &str, tokens: u64, now: Duration) {
        if tokens == 0 {
            return;
        }
        let account = self.account(tenant, now);
        account.expire(now);
        account.balance = account.balance.saturating_add_unsigned(tokens);
        account.overdraft = account.overdraft.min(account.debt());
        account.spent = account.spent.saturating_sub(tokens);
        account.until = now + LEASE;
        account.denied_until = Duration::ZERO;
    }

    fn account(&mut self, tenant: &str, now: Duration) -> &mut Account {
        if !self.accounts.contains_key(tenant) && self.accounts.len() >= TENANTS_MAX {
            let oldest = self.accounts.iter().min_by_key(|(_, account)| account.used).map(|(name, _)| name.clone());
            if let Some(oldest) = oldest {
                self.accounts.remove(&oldest);
            }
        }
        let fresh = || Account {
            balance: 0,
            overdraft: 0,
            charged_at: now,
            until: Duration::ZERO,
            denied_until: Duration::ZERO,
            per_minute: 0,
            asked: None,
            spent: 0,
            own: None,
            answer: ANSWER_PRIOR,
            used: now,
            left: None,
        };
        let account = self.accounts.entry(tenant.to_owned()).or_insert_with(fresh);
        account.used = account.used.max(now);
        account
    }
}
