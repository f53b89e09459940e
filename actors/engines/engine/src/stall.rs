//! Stall detection: distinguishes a hung engine from a slow one by measuring time without progress.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often a [`StallTimer`] is ticked.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Prompts extend the stall timeout only if they are pending within this long after the last
/// progress. Otherwise, new requests to a hung engine would keep postponing detection.
const ALLOWANCE_WINDOW: Duration = Duration::from_secs(1);

/// Maximum extension of the stall timeout for prefill. A stall must be detected before the
/// gateway's default stream idle timeout, so that requests move to another worker instead of timing
/// out.
const MAX_ALLOWANCE: Duration = Duration::from_secs(480);

/// Thresholds for declaring an engine hung.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StallConfig {
    /// Longest time without progress.
    pub timeout: Duration,
    /// Slowest prefill expected of an external server, in tokens per second.
    pub min_prefill_rate: u64,
}

impl Default for StallConfig {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(20),
            min_prefill_rate: 50,
        }
    }
}

impl StallConfig {
    /// Returns how long an external server may take to prefill `tokens`.
    pub fn prefill_allowance(&self, tokens: u64) -> Duration {
        Duration::from_millis(tokens.saturating_mul(1_000) / self.min_prefill_rate.max(1))
            .min(MAX_ALLOWANCE)
    }
}

/// Measures time without progress. It counts ticks instead of reading a clock, so that suspending
/// this process does not look like a stall.
#[derive(Debug, Default)]
pub struct StallTimer {
    time_since_progress: Duration,
    /// The part of `time_since_progress` that had passed at the last pause.
    paused_at: Duration,
    allowance: Duration,
}

impl StallTimer {
    /// Records progress.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records that no work is pending. The next prompts extend the timeout again.
    pub fn pause(&mut self) {
        self.paused_at = self.time_since_progress;
    }

    /// Adds one [`CHECK_INTERVAL`] without progress. `allowance` extends the timeout for pending
    /// prefill.
    pub fn tick(&mut self, allowance: Duration) {
        if self.time_since_progress < self.paused_at + ALLOWANCE_WINDOW {
            self.allowance = self.allowance.max(allowance);
        }
        self.time_since_progress += CHECK_INTERVAL;
    }

    /// Returns the time since the last progress.
    pub fn time_since_progress(&self) -> Duration {
        self.time_since_progress
    }

    /// Whether the time without progress exceeds `timeout` plus the allowance.
    pub fn exceeds(&self, timeout: Duration) -> bool {
        self.time_since_progress > timeout.saturating_add(self.allowance)
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Heartbeat>> = const { RefCell::new(None) };
}

/// Counts the [`report_progress`] calls of one engine thread. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct Heartbeat(Arc<AtomicU64>);

impl Heartbeat {
    /// Starts counting the calling thread's progress.
    pub fn attach_to_current_thread(&self) {
        CURRENT.set(Some(self.clone()));
    }

    /// Returns the number of progress reports so far.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Reports progress on the calling thread. An engine calls this during any step that may outlast
/// the stall timeout.
pub fn report_progress() {
    CURRENT.with_borrow(|heartbeat| {
        if let Some(heartbeat) = heartbeat {
            heartbeat.0.fetch_add(1, Ordering::Relaxed);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds until a stall is declared, given the pending prompt tokens at each
    /// second.
    fn seconds_until_stall(pending_tokens: impl Fn(u64) -> u64) -> u64 {
        let config = StallConfig::default();
        let mut timer = StallTimer::default();
        while !timer.exceeds(config.timeout) {
            timer.tick(
                config.prefill_allowance(pending_tokens(timer.time_since_progress().as_secs())),
            );
        }
        timer.time_since_progress().as_secs()
    }

    #[test]
    fn pending_prefill_extends_the_timeout() {
        assert_eq!(seconds_until_stall(|_| 0), 20);
        assert_eq!(seconds_until_stall(|_| 5_000), 120);
        assert_eq!(seconds_until_stall(|_| 1_000_000), 500);
    }

    #[test]
    fn requests_sent_to_a_hung_engine_do_not_delay_detection() {
        assert_eq!(seconds_until_stall(|second| second.min(100) * 5_000), 20);
    }
}
