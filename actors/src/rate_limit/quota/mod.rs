//! Distributed token bucket: one server per tenant grants leases (batches of tokens) that clients,
//! the gateways, spend locally.
//!
//! Rendezvous hashing assigns each tenant to a router node, whose bucket holds up to [`BURST_SECS`]
//! seconds of the tenant's rate. Tokens are deducted when leased and expire with the lease. A
//! client admits requests while its balance is positive. The balance may go negative, and the next
//! lease repays the debt.
//!
//! In any `T` seconds, admitted requests cost at most `s * rate * (T + LEASE_TTL) + k * burst + n *
//! (m + 1)` tokens, where:
//!
//! - `s` is the number of concurrent servers, one per network partition. Clients that reach no
//!   server divide the rate evenly among the visible gateways and together count as one more.
//! - `k` is the number of server instances in that window and the preceding lease period. Each
//!   restart or ownership change adds one.
//! - `n` is the number of client instances, including restarts.
//! - `m` is the cost of the largest request.
//!
//! Clocks need not be synchronized. A fast clock raises the rate proportionally.
//!
//! Admission charges the prompt and reserves `max_tokens`; the unused part is refunded. A request
//! without a usable `max_tokens` reserves an estimate and is charged for further output as it is
//! generated. That output may overdraw the bound by [`OVERDRAFT_SECS`] seconds of the rate, shared
//! among the gateways, before responses are truncated.

pub mod client;
pub mod server;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::Hasher;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;
use twox_hash::XxHash3_64;

/// Seconds of a tenant's rate that may be spent at once.
pub const BURST_SECS: f64 = 15.0;

/// How far running requests may exceed the limit, in seconds of the tenant's rate. Together with
/// `BURST_SECS`, this allows one minute's worth of tokens.
pub const OVERDRAFT_SECS: f64 = 45.0;

/// Time after which unspent leased tokens expire.
pub const LEASE_TTL: Duration = Duration::from_secs(10);

/// Ranks router nodes for `tenant` by rendezvous hashing. The first owns the quota.
pub fn rank_owners(tenant: &str, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    let weight = |node: &NodeId| {
        let mut hasher = XxHash3_64::with_seed(1);
        hasher.write(tenant.as_bytes());
        // Neither name can contain NUL, so the separator is unambiguous.
        hasher.write_u8(0);
        hasher.write(node.as_str().as_bytes());
        hasher.finish()
    };
    nodes.sort_by_cached_key(|node| (std::cmp::Reverse(weight(node)), node.clone()));
    nodes
}

/// A client's request for quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// Tenant to charge.
    pub tenant: String,
    /// The tenant's limit in tokens per minute, from the client's API key configuration.
    pub per_minute: u64,
    /// Tokens requested, including `debt`.
    pub requested: u64,
    /// Tokens already spent beyond earlier leases.
    pub debt: u64,
    /// Time since the debt last grew.
    pub debt_age: Duration,
}

/// The server's response to a [`LeaseRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaLease {
    /// Tokens granted, at most the number requested.
    pub tokens: u64,
    /// Milliseconds until the bucket has refilled enough to make the client's balance positive; 0
    /// if this lease already does.
    pub retry_after_ms: u64,
    /// Tokens left in the server's bucket.
    pub remaining: u64,
}

#[derive(Debug, Clone, Copy)]
struct TokenBucket {
    level: f64,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Creates a full bucket.
    fn new(per_minute: f64, now: Duration) -> Self {
        Self {
            level: burst_capacity(per_minute),
            refilled_at: now,
        }
    }

    /// Refills the bucket and returns the tokens that overflowed.
    fn refill(&mut self, per_minute: f64, now: Duration) -> f64 {
        let elapsed = now.saturating_sub(self.refilled_at).as_secs_f64();
        self.refilled_at = self.refilled_at.max(now);
        let level = self.level + elapsed * per_minute / 60.0;
        self.level = level.min(burst_capacity(per_minute));
        level - self.level
    }

    fn try_take(&mut self, tokens: u64) -> bool {
        let enough = self.level >= tokens as f64;
        if enough {
            self.level -= tokens as f64;
        }
        enough
    }
}

/// Removes the least recently used tenant.
fn evict_oldest<T>(tenants: &mut HashMap<String, T>, last_used: impl Fn(&T) -> Duration) {
    if let Some((oldest, _)) = tenants.iter().min_by_key(|(_, state)| last_used(state)) {
        tenants.remove(&oldest.clone());
    }
}

pub(crate) fn burst_capacity(per_minute: f64) -> f64 {
    (per_minute * BURST_SECS / 60.0).max(1.0)
}
