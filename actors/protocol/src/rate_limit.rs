//! The status of a tenant's token rate limit.

use std::time::Duration;

/// How a tenant's budget stands, as one client sees it: what others leased since it last heard of the owner is not in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    /// Tokens per minute.
    pub limit: u64,
    /// Tokens that could be spent now.
    pub remaining: u64,
    /// When as much can be spent at once as ever.
    pub reset: Duration,
}
