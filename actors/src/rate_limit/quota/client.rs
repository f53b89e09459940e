//! The gateway's side of the distributed token bucket.
//!
//! A gateway leases batches of tokens from the tenant's quota server and spends them locally. A
//! balance may go negative, and the next lease repays that debt.

use std::collections::HashMap;
use std::time::Duration;

use starling_protocol::rate_limit::RateLimitStatus;

use super::{
    LEASE_TTL, LeaseRequest, OVERDRAFT_SECS, QuotaLease, TokenBucket, burst_capacity, evict_oldest,
};

/// Maximum tenants tracked. The least recently used is evicted and forfeits its lease.
pub const MAX_TENANTS: usize = 16_384;

/// The lease size doubles if a lease is exhausted sooner than this.
const TARGET_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Output length assumed until a request completes.
const INITIAL_OUTPUT_ESTIMATE: f64 = 128.0;
const OUTPUT_EWMA_ALPHA: f64 = 0.05;

/// The result of trying to charge a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChargeOutcome {
    /// The request was charged and may proceed.
    Charged,
    /// The lease is exhausted. The caller must renew it and retry.
    NeedsLease {
        /// Tokens to repay before another request is admitted.
        debt: u64,
        /// Tokens to request, including `debt`.
        requested: u64,
    },
    /// The quota is exhausted. The caller may retry after this delay.
    Denied(Duration),
}

/// The most output that one choice can generate.
#[derive(Debug, Clone, Copy)]
pub struct OutputLimit {
    /// The request's `max_tokens`.
    pub tokens: u64,
    /// Whether `tokens` is all that remains of the context window, as when the request omits
    /// `max_tokens`.
    pub fills_context: bool,
}

#[derive(Debug, Default)]
struct Account {
    /// Unspent leased tokens; negative when in debt.
    balance: i64,
    /// The part of the debt that running requests generated beyond their reservations.
    overdraft: u64,
    /// When tokens were last charged.
    charged_at: Duration,
    expires_at: Duration,
    denied_until: Duration,
    /// The rate limit that `denied_until` was computed for.
    per_minute: u64,
    /// Request time and size of the last lease.
    last_lease: Option<(Duration, u64)>,
    /// Tokens charged since the last lease.
    spent: u64,
    /// Replaces the server's bucket while the server is unreachable. Kept between outages, because
    /// otherwise each outage would start with a full bucket.
    fallback_bucket: Option<TokenBucket>,
    mean_output_tokens: f64,
    last_used: Duration,
    /// Time and value of the server's last reported bucket level.
    server_remaining: Option<(Duration, u64)>,
}

impl Account {
    fn debt(&self) -> u64 {
        self.balance.min(0).unsigned_abs()
    }

    /// Discards the unused tokens of an expired lease.
    fn expire(&mut self, now: Duration) {
        if now >= self.expires_at {
            self.balance = self.balance.min(0);
        }
    }

    fn charge(&mut self, tokens: u64, now: Duration) {
        self.balance = self.balance.saturating_sub_unsigned(tokens);
        self.spent = self.spent.saturating_add(tokens);
        self.charged_at = now;
    }

    /// Sizes the next lease from recent usage, so a busy client renews about once per
    /// [`TARGET_RENEWAL_INTERVAL`] and an idle one holds few tokens.
    fn next_lease_size(&self, now: Duration) -> u64 {
        match self.last_lease {
            Some((requested_at, tokens))
                if now.saturating_sub(requested_at) < TARGET_RENEWAL_INTERVAL =>
            {
                tokens.saturating_mul(2).max(self.spent)
            }
            Some(_) if now < self.expires_at => self.spent,
            _ => 0,
        }
    }
}

/// One gateway's leased quota for all tenants.
#[derive(Debug, Default)]
pub struct QuotaClient {
    accounts: HashMap<String, Account>,
}

impl QuotaClient {
    /// Records the tenant's current rate limit. A change ends the backoff computed for the previous
    /// one.
    pub fn set_limit(&mut self, tenant: &str, per_minute: u64, now: Duration) {
        let account = self.account(tenant, now);
        if std::mem::replace(&mut account.per_minute, per_minute) != per_minute {
            account.denied_until = Duration::ZERO;
        }
    }

    /// Charges `tokens` if the tenant's balance is positive.
    pub fn try_charge(&mut self, tenant: &str, tokens: u64, now: Duration) -> ChargeOutcome {
        let account = self.account(tenant, now);
        account.expire(now);
        if account.balance > 0 {
            account.charge(tokens, now);
            return ChargeOutcome::Charged;
        }
        if now < account.denied_until {
            return ChargeOutcome::Denied(account.denied_until - now);
        }
        let debt = account.balance.unsigned_abs();
        let size = account.next_lease_size(now).max(tokens).max(1);
        ChargeOutcome::NeedsLease {
            debt,
            requested: debt.saturating_add(size),
        }
    }

    /// Credits a granted lease, and backs off if the balance is still not positive.
    pub fn apply_lease(&mut self, tenant: &str, lease: QuotaLease, requested_at: Duration) {
        let account = self.account(tenant, requested_at);
        account.expire(requested_at);
        account.overdraft = account.overdraft.saturating_sub(lease.tokens);
        account.balance = account.balance.saturating_add_unsigned(lease.tokens);
        account.server_remaining = Some((requested_at, lease.remaining));
        // Time the lease from when it was requested, so that it never lasts more than `LEASE_TTL`
        // after the server granted it.
        account.expires_at = requested_at + LEASE_TTL;
        account.last_lease = Some((requested_at, lease.tokens));
        account.spent = 0;
        if account.balance <= 0 {
            let retry_ms = lease.retry_after_ms.clamp(100, 60_000);
            account.denied_until = requested_at + Duration::from_millis(retry_ms);
        }
    }

    /// Grants a lease from this gateway's equal share of the rate when the server is unreachable.
    pub fn grant_local_share(
        &mut self,
        tenant: &str,
        per_minute: u64,
        gateways: usize,
        now: Duration,
    ) {
        let share = per_minute as f64 / gateways.max(1) as f64;
        let account = self.account(tenant, now);
        let bucket = account
            .fallback_bucket
            .get_or_insert_with(|| TokenBucket::new(share, now));
        let overflow = bucket
            .refill(share, now)
            .min(now.saturating_sub(account.charged_at).as_secs_f64() * share / 60.0);
        let available = bucket.level.floor().max(0.0) as u64;
        bucket.try_take(available);
        let lease = QuotaLease {
            tokens: available + account.debt().min(overflow as u64),
            retry_after_ms: 1_000,
            remaining: 0,
        };
        self.apply_lease(tenant, lease, now);
    }

    /// Estimates the tenant's remaining quota and the time until it is fully refilled.
    pub fn status(&self, tenant: &str, per_minute: u64, now: Duration) -> RateLimitStatus {
        let rate = per_minute as f64;
        let capacity = burst_capacity(rate);
        let account = self.accounts.get(tenant);
        let available = account.map_or(capacity, |account| {
            // The balance is under 2^52, so the cast is exact.
            let local_balance = if now < account.expires_at {
                account.balance
            } else {
                account.balance.min(0)
            } as f64;
            let server_balance = account.server_remaining.map_or(capacity, |(at, level)| {
                let refill = now.saturating_sub(at).as_secs_f64() * rate / 60.0;
                (level as f64 + refill).min(capacity)
            });
            local_balance + server_balance
        });

        let denied =
            account.is_some_and(|account| account.balance <= 0 && now < account.denied_until);
        let remaining = if denied {
            0.0
        } else {
            available.clamp(0.0, capacity)
        };

        let reset_secs = (capacity - available).max(0.0) * 60.0 / rate.max(1.0);
        RateLimitStatus {
            limit: per_minute,
            remaining: remaining.floor() as u64,
            reset: Duration::from_secs_f64(reset_secs.min(86_400.0)),
        }
    }

    /// Returns the EWMA of the tenant's output length, capped at `max_tokens`.
    pub fn expected_output_tokens(&mut self, tenant: &str, max_tokens: u64, now: Duration) -> u64 {
        (self.account(tenant, now).mean_output_tokens.ceil() as u64).min(max_tokens)
    }

    /// Returns the output tokens to reserve for one choice at admission. This is `max_tokens`,
    /// unless that fills the context or exceeds the per-minute limit. In that case it is the
    /// tenant's average output length, capped at an eighth of the bucket so that several requests
    /// can run at once.
    pub fn reservation(
        &mut self,
        tenant: &str,
        per_minute: u64,
        limit: OutputLimit,
        now: Duration,
    ) -> u64 {
        if !limit.fills_context && limit.tokens <= per_minute {
            return limit.tokens;
        }
        self.expected_output_tokens(tenant, limit.tokens, now)
            .min((burst_capacity(per_minute as f64) / 8.0).ceil() as u64)
    }

    /// Charges output that a running request generated beyond its reservation.
    pub fn charge_output(&mut self, tenant: &str, tokens: u64, now: Duration) {
        let account = self.account(tenant, now);
        account.expire(now);
        account.charge(tokens, now);
        account.overdraft = account.overdraft.saturating_add(tokens).min(account.debt());
    }

    /// Returns whether running requests have exceeded the limit by so much that they must be
    /// truncated. `share` is this gateway's part of the tenant's tokens per minute.
    pub fn is_overdrawn(&self, tenant: &str, share: u64) -> bool {
        self.accounts
            .get(tenant)
            .is_some_and(|account| account.overdraft as f64 > share as f64 * OVERDRAFT_SECS / 60.0)
    }

    /// Returns whether to request a lease to pay for output generated beyond reservations. That is
    /// due once a second, and before truncating a response.
    pub fn is_renewal_due(&self, tenant: &str, share: u64, now: Duration) -> bool {
        self.accounts.get(tenant).is_some_and(|account| {
            let interval_elapsed = account
                .last_lease
                .is_none_or(|(at, _)| at + TARGET_RENEWAL_INTERVAL <= now);
            account.overdraft > 0 && (interval_elapsed || self.is_overdrawn(tenant, share))
        })
    }

    /// A lease request that repays the debt and leaves a positive balance.
    pub fn lease_request(&mut self, tenant: &str, per_minute: u64, now: Duration) -> LeaseRequest {
        let account = self.account(tenant, now);
        let debt = account.debt();
        LeaseRequest {
            tenant: tenant.to_owned(),
            per_minute,
            requested: debt.saturating_add(1),
            debt,
            debt_age: now.saturating_sub(account.charged_at),
        }
    }

    /// Reconciles a finished request's reserved and actual output tokens and updates the EWMA.
    pub fn settle(&mut self, tenant: &str, reserved: u64, actual: u64, now: Duration) {
        let account = self.account(tenant, now);
        account.mean_output_tokens +=
            (actual as f64 - account.mean_output_tokens) * OUTPUT_EWMA_ALPHA;
        account.balance = account
            .balance
            .saturating_sub_unsigned(actual.saturating_sub(reserved));
        self.refund(tenant, reserved.saturating_sub(actual), now);
    }

    /// Credits unused tokens back to the balance. They stay valid for `LEASE_TTL`, even if the
    /// lease they came from has expired.
    pub fn refund(&mut self, tenant: &str, tokens: u64, now: Duration) {
        if tokens == 0 {
            return;
        }
        let account = self.account(tenant, now);
        account.expire(now);
        account.balance = account.balance.saturating_add_unsigned(tokens);
        account.overdraft = account.overdraft.min(account.debt());
        account.spent = account.spent.saturating_sub(tokens);
        account.expires_at = now + LEASE_TTL;
        account.denied_until = Duration::ZERO;
    }

    fn account(&mut self, tenant: &str, now: Duration) -> &mut Account {
        if !self.accounts.contains_key(tenant) && self.accounts.len() >= MAX_TENANTS {
            evict_oldest(&mut self.accounts, |account| account.last_used);
        }
        let fresh = || Account {
            charged_at: now,
            mean_output_tokens: INITIAL_OUTPUT_ESTIMATE,
            ..Account::default()
        };
        let account = self.accounts.entry(tenant.to_owned()).or_insert_with(fresh);
        account.last_used = account.last_used.max(now);
        account
    }
}
