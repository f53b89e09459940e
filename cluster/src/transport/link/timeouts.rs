//! Link timeouts and keepalive interval.

use std::time::Duration;
use crate::limits;

/// Waits and periods of links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// A link without streams is closed after this long by the side that dialled it, after twice as long by the other.
    pub link_idle: Duration,
    /// A link with streams and nothing received for this long is pinged, and again after each such time.
    pub ping_every: Duration,
    /// A link with streams and nothing received for this long is broken. At least twice `ping_every`.
    pub silence_max: Duration,
    /// Longest TCP connect of a dial.
    pub dial_max: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            link_idle: Duration::from_secs(60),
            ping_every: Duration::from_secs(1),
            silence_max: Duration::from_secs(5),
            dial_max: limits::DIAL_TIME_MAX,
        }
    }
}
