//! Detects a device that has saves or loads to run and finishes no slice.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use starling_kv_direct::DirectError;
use starling_kv_transport::{EngineCache, JobQueue};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A slice normally takes about a millisecond.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer gap between two checks is a pause of this process, which is no fault of the device.
const MAX_CHECK_GAP: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Default)]
struct RankProgress {
    /// See [`JobQueue::progress`].
    num_turns: Option<u64>,
    stalled_for: Duration,
}

/// Watches the job queues of one connection's cache, and closes them on drop.
pub(super) struct CopyWatchdog {
    /// After the engine has disconnected, only a running copy keeps the cache alive.
    cache: Weak<EngineCache>,
    ranks: Vec<RankProgress>,
    checked_at: Instant,
}

impl CopyWatchdog {
    pub(super) fn new(cache: &Arc<EngineCache>, now: Instant) -> Self {
        Self {
            cache: Arc::downgrade(cache),
            ranks: vec![RankProgress::default(); cache.ranks.len()],
            checked_at: now,
        }
    }

    /// Returns true once per [`CHECK_INTERVAL`] while all devices make progress.
    pub(super) fn check(&mut self, now: Instant) -> Result<bool, DirectError> {
        let elapsed = now.saturating_duration_since(self.checked_at);
        let Some(cache) = self.cache.upgrade().filter(|_| elapsed >= CHECK_INTERVAL) else {
            return Ok(false);
        };
        self.checked_at = now;

        for (rank, queue) in self.ranks.iter_mut().zip(&cache.host_jobs) {
            let previous = std::mem::replace(&mut rank.num_turns, queue.progress());
            if previous.is_some() && previous == rank.num_turns {
                rank.stalled_for += elapsed.min(MAX_CHECK_GAP);
            } else {
                rank.stalled_for = Duration::ZERO;
            }

            if rank.stalled_for >= STUCK_TIMEOUT {
                return Err(DirectError::Stuck);
            }
        }
        Ok(self.ranks.iter().all(|rank| rank.stalled_for.is_zero()))
    }

    /// Cancels all saves and loads. A slice that is being copied still finishes.
    pub(super) fn cancel_copies(&self) {
        if let Some(cache) = self.cache.upgrade() {
            cache.host_jobs.iter().for_each(JobQueue::close);
        }
    }
}

impl Drop for CopyWatchdog {
    fn drop(&mut self) {
        self.cancel_copies();
    }
}
