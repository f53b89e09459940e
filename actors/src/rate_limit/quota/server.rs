//! The server side of the distributed token bucket. It grants leases: batches of tokens that a
//! gateway spends locally.

use std::collections::HashMap;
use std::time::Duration;

use super::{LeaseRequest, QuotaLease, TokenBucket, evict_oldest};

/// Maximum tenants tracked. The least recently used is evicted and restarts with a full bucket.
pub const MAX_TENANTS: usize = 16_384;

/// Grants leases from one token bucket per tenant.
#[derive(Debug, Default)]
pub struct QuotaServer {
    buckets: HashMap<String, TokenBucket>,
}

impl QuotaServer {
    /// Grants a lease, taking at most half of the bucket so that one client cannot starve the
    /// others.
    pub fn grant(&mut self, request: &LeaseRequest, now: Duration) -> QuotaLease {
        let per_minute = request.per_minute as f64;
        if !self.buckets.contains_key(&request.tenant) && self.buckets.len() >= MAX_TENANTS {
            evict_oldest(&mut self.buckets, |bucket| bucket.refilled_at);
        }
        let bucket = self
            .buckets
            .entry(request.tenant.clone())
            .or_insert_with(|| TokenBucket::new(per_minute, now));

        // The debt (tokens spent beyond earlier leases) is reported only now. Refill that the full
        // bucket discarded in the meantime would have covered it, so count that as repayment.
        // Otherwise an idle tenant would stay in debt.
        let overflow = bucket
            .refill(per_minute, now)
            .min(request.debt_age.as_secs_f64() * per_minute / 60.0);
        let repaid = request.debt.min(overflow as u64);
        let requested = request.requested.saturating_sub(repaid);

        let available = bucket.level.floor().max(0.0) as u64;
        let taken = requested.min(available.div_ceil(2));
        bucket.try_take(taken);
        let tokens = repaid + taken;

        // Admission needs a positive balance, hence one token more than the debt.
        let shortfall = request.debt.saturating_add(1).saturating_sub(tokens);
        let wait_s = shortfall as f64 * 60.0 / per_minute.max(1.0);
        QuotaLease {
            tokens,
            retry_after_ms: (wait_s.min(600.0) * 1e3).ceil() as u64,
            remaining: bucket.level.floor().max(0.0) as u64,
        }
    }
}
