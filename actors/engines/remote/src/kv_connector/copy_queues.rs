//! The queues in which an engine's devices run its saves and loads.

use std::iter::zip;
use std::sync::{Arc, Weak};
use std::time::Instant;

use starling_engine::stall::CHECK_INTERVAL;
use starling_kv_transport::{EngineCache, JobQueue};

/// Follows the job queues of one connection's cache, and closes them on drop.
pub(super) struct CopyQueues {
    /// After the engine has disconnected, only a running copy keeps the cache alive.
    cache: Weak<EngineCache>,
    turns: Vec<Option<u64>>,
    checked_at: Instant,
}

impl CopyQueues {
    pub(super) fn new(cache: &Arc<EngineCache>, now: Instant) -> Self {
        Self {
            cache: Arc::downgrade(cache),
            turns: Vec::new(),
            checked_at: now,
        }
    }

    /// Returns each device's [`JobQueue::progress`].
    pub(super) fn count_turns(&self) -> Vec<Option<u64>> {
        match self.cache.upgrade() {
            Some(cache) => cache.host_jobs.iter().map(JobQueue::progress).collect(),
            None => Vec::new(),
        }
    }

    /// Returns true once per [`CHECK_INTERVAL`] while all devices make progress.
    pub(super) fn have_advanced(&mut self, now: Instant) -> bool {
        if now < self.checked_at + CHECK_INTERVAL {
            return false;
        }
        self.checked_at = now;

        let turns = self.count_turns();
        let previous = std::mem::replace(&mut self.turns, turns);
        zip(&previous, &self.turns).all(|(before, after)| before.is_none() || before != after)
    }

    /// Cancels all saves and loads. A slice that is being copied still finishes.
    pub(super) fn close(&self) {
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
