//! Bandwidth model of a network link, a host-to-device link or a disk.

use std::time::Duration;

/// Carries KV blocks one at a time, in the order in which they were queued.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    block_time: Duration,
    free_at: Duration,
}

impl Link {
    /// Creates an idle link. `bytes_per_sec` must be positive.
    pub(crate) fn new(block_bytes: u64, bytes_per_sec: f64) -> Self {
        Self {
            block_time: Duration::from_secs_f64(block_bytes as f64 / bytes_per_sec),
            free_at: Duration::ZERO,
        }
    }

    /// Returns the time to carry one block.
    pub(crate) fn block_time(&self) -> Duration {
        self.block_time
    }

    /// Returns the time until the queued blocks have been carried.
    pub(crate) fn backlog(&self, now: Duration) -> Duration {
        self.free_at.saturating_sub(now)
    }

    /// Queues one block and returns its arrival time.
    pub(crate) fn send_block(&mut self, now: Duration) -> Duration {
        self.free_at = self.free_at.max(now) + self.block_time;
        self.free_at
    }
}
