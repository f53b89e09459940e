//! Measures how long an engine's thread has made no progress. I/O-free.

use std::time::{Duration, Instant};

use starling_engine::stall::{CHECK_INTERVAL, StallTimer};

/// Watches one step.
#[derive(Debug)]
pub(super) struct Watchdog {
    timer: StallTimer,
    num_heartbeats: u64,
    pub(super) next_check: Instant,
}

impl Watchdog {
    pub(super) fn new(num_heartbeats: u64, now: Instant) -> Self {
        Self {
            timer: StallTimer::default(),
            num_heartbeats,
            next_check: now + CHECK_INTERVAL,
        }
    }

    /// Returns the time since `num_heartbeats` last changed.
    pub(super) fn check(&mut self, num_heartbeats: u64, now: Instant) -> Duration {
        if now >= self.next_check {
            self.next_check = now + CHECK_INTERVAL;
            if std::mem::replace(&mut self.num_heartbeats, num_heartbeats) == num_heartbeats {
                self.timer.tick(Duration::ZERO);
            } else {
                self.timer.reset();
            }
        }
        self.timer.time_since_progress()
    }
}
