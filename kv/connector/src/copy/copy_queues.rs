//! The queues in which an engine's devices run its saves and loads.

use std::iter::zip;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use starling_kv_transport::{EngineCache, JobQueue};

/// How often the devices' progress is compared, which is as often as a worker checks for stalls.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Follows the job queues of one connection's cache, and closes them on drop.
pub(crate) struct CopyQueues {
    /// After the engine has disconnected, only a running copy keeps the cache alive.
    cache: Weak<EngineCache>,
    turns: Vec<Option<u64>>,
    checked_at: Instant,
}

impl CopyQueues {
    pub(crate) fn new(cache: &Arc<EngineCache>, now: Instant) -> Self {
        Self {
            cache: Arc::downgrade(cache),
            turns: Vec::new(),
            checked_at: now,
        }
    }

    /// Returns each device's [`JobQueue::progress`].
    pub(crate) fn count_turns(&self) -> Vec<Option<u64>> {
        match self.cache.upgrade() {
            Some(cache) => cache.host_jobs.iter().map(JobQueue::progress).collect(),
            None => Vec::new(),
        }
    }

    /// Returns true once per [`CHECK_INTERVAL`] while all devices make progress.
    pub(crate) fn have_advanced(&mut self, now: Instant) -> bool {
        if now < self.checked_at + CHECK_INTERVAL {
            return false;
        }
        self.checked_at = now;

        let turns = self.count_turns();
        let previous = std::mem::replace(&mut self.turns, turns);
        zip(&previous, &self.turns).all(|(before, after)| before.is_none() || before != after)
    }

    /// Cancels all saves and loads. A slice that is being copied still finishes.
    pub(crate) fn close(&self) {
        if let Some(cache) = self.cache.upgrade() {
            cache.host_jobs.iter().for_each(JobQueue::close);
        }
    }
}

impl Drop for CopyQueues {
    fn drop(&mut self) {
        self.close();
    }
}
