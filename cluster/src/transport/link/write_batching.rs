//! Adaptive write batching for a link (a multiplexed connection to a peer).
//!
//! A quiet link writes each frame immediately. On a busy link, per-write overhead dominates, so the
//! target batch size grows with the cube of the recent frame rate. No timer is involved: the writer
//! proceeds when the batch is full or no other task is runnable.

use std::time::{Duration, Instant};

/// A link is busy if its last write was more recent than this.
const BUSY_THRESHOLD: Duration = Duration::from_micros(30);
/// Minimum window for measuring the frame rate. It spans several timer ticks, because each tick
/// wakes many senders at once and that burst would inflate the rate.
const RATE_WINDOW: Duration = Duration::from_millis(4);
/// Frame rate up to which frames are written individually. It is half of what one core sustains
/// without batching. Twice this rate gives batches of 8, and ten times gives 1,000.
const UNBATCHED_FRAMES_PER_MS: f64 = 48.0;

#[derive(Debug)]
pub(super) struct WriteBatcher {
    last_write: Instant,
    window_start: Instant,
    frames: usize,
    batch_size: usize,
}

impl WriteBatcher {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_write: now,
            window_start: now,
            frames: 0,
            batch_size: 1,
        }
    }

    pub(super) fn record_write(&mut self, now: Instant, frames: usize) {
        self.last_write = now;
        self.frames += frames;
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= RATE_WINDOW {
            #[allow(clippy::cast_precision_loss)] // frame counts are small
            let frames_per_ms = self.frames as f64 / (elapsed.as_secs_f64() * 1e3);
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            // non-negative; saturation is fine
            let batch_size = (frames_per_ms / UNBATCHED_FRAMES_PER_MS).powi(3).round() as usize;
            self.window_start = now;
            self.frames = 0;
            self.batch_size = batch_size.max(1);
        }
    }

    /// Returns the target frames per write. 1 means write immediately.
    pub(super) fn batch_size(&self, now: Instant) -> usize {
        if now.saturating_duration_since(self.last_write) < BUSY_THRESHOLD {
            self.batch_size
        } else {
            1
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of evenly spaced writes.
    fn simulate_writes(bursts: u32, frames: usize) -> (WriteBatcher, Instant) {
        let start = Instant::now();
        let mut batcher = WriteBatcher::new(start);
        let mut now = start;
        for n in 1..=bursts {
            now = start + Duration::from_secs(1) * n / bursts;
            batcher.record_write(now, frames);
        }
        (batcher, now)
    }

    #[test]
    fn batch_size_grows_with_frame_rate() {
        let batch_size = [0, 1, 48, 96, 480].map(|frames| {
            let (batcher, now) = simulate_writes(1_000, frames);
            batcher.batch_size(now)
        });
        assert_eq!(batch_size, [1, 1, 1, 8, 1_000]);
    }

    #[test]
    fn quiet_link_writes_immediately() {
        let (mut batcher, now) = simulate_writes(1_000, 3_600);
        assert_eq!(batcher.batch_size(now + BUSY_THRESHOLD), 1);
        let later = now + Duration::from_secs(3_600);
        batcher.record_write(later, 1);
        assert_eq!(batcher.batch_size(later), 1);
        assert_eq!(
            WriteBatcher::new(now).batch_size(now),
            1,
            "no rate has been measured yet"
        );
    }
}
