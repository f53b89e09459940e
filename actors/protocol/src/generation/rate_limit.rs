//! The status of a tenant's token rate limit.

use std::time::Duration;

/// One gateway's view of a tenant's rate limit. Gateways lease quota from a shared server, so this
/// view misses what others have leased since the server's last response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RateLimitStatus {
    /// Tokens per minute.
    pub limit: u64,
    /// Tokens that could be spent now.
    pub remaining: u64,
    /// Time until the full burst allowance is available again.
    pub reset: Duration,
}
