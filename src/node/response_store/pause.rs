//! Notices that this process was frozen, and so may have missed deletions.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter than the time after which a peer gives up on a message.
const MIN_PAUSE: Duration = Duration::from_millis(1_500);
/// Time for the other gateways to bring this one's copies up to date.
const RECOVERY: Duration = Duration::from_secs(30);

pub(super) struct PauseDetector(Mutex<Ticks>);

struct Ticks {
    last: Instant,
    recovered_at: Instant,
}

impl PauseDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self(Mutex::new(Ticks {
            last: now,
            recovered_at: now,
        }))
    }

    /// Returns whether there was a pause recently. Must be called every [`TICK_INTERVAL`].
    pub(super) fn tick(&self, now: Instant) -> bool {
        let mut ticks = self.0.lock();
        if now.saturating_duration_since(ticks.last) > MIN_PAUSE {
            ticks.recovered_at = now + RECOVERY;
        }
        ticks.last = now;
        now < ticks.recovered_at
    }
}
