//! The status of a tenant's token rate limit.

use std::time::Duration;

/// One client's view of a tenant's rate limit. Excludes quota leased to other clients since the
/// last response from the quota server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RateLimitStatus {
    /// Tokens per minute.
    pub limit: u64,
    /// Tokens that could be spent now.
    pub remaining: u64,
    /// Time until the full burst allowance is available again.
    pub reset: Duration,
}
