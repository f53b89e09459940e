//! Timeouts and keepalive interval of links, the multiplexed connections between nodes.

use std::time::Duration;

use crate::limits;

/// Timeouts and keepalive settings for links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkTimeouts {
    /// Time after which the dialer closes a link without streams. The acceptor waits twice as long.
    pub idle_timeout: Duration,
    /// Interval between pings while a link has streams but receives no data.
    pub ping_interval: Duration,
    /// Time without inbound data after which a link with streams fails. At least twice
    /// `ping_interval`.
    pub keepalive_timeout: Duration,
    /// TCP connect timeout.
    pub dial_timeout: Duration,
}

impl Default for LinkTimeouts {
    fn default() -> Self {
        Self {
            idle_timeout: Duration::from_secs(60),
            ping_interval: Duration::from_secs(1),
            keepalive_timeout: Duration::from_secs(5),
            dial_timeout: limits::DIAL_TIMEOUT,
        }
    }
}
