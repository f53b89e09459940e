//! Cache-aware ordering of the requests within a tenant.
//!
//! Cache contents change while requests wait. Before each dispatch, the first [`RESCORE_HEAD`]
//! requests and a rotating window of [`RESCORE_WINDOW`] others are rescored: their prefill time is
//! estimated again and their position updated. Prefix lookups are cached briefly to bound the load
//! on the index.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{EntryId, FairQueue, QueueAttributes, QueueConfig, effective_priority};
use crate::workers::prefix_hits::PrefixHits;

/// Requests at the head of a tenant's queue that are rescored before every dispatch.
pub const RESCORE_HEAD: usize = 8;
/// Additional requests rescored per dispatch, in rotation.
pub const RESCORE_WINDOW: usize = 16;

/// How long a prefix index lookup is reused. Roughly one engine step, the granularity at which
/// caches change and KV events arrive.
pub(crate) const HIT_CACHE_TTL: Duration = Duration::from_millis(20);
/// A lookup with hits on more than this many workers is not cached, to bound memory (8 bytes per
/// worker).
const MAX_CACHED_HITS: usize = 2_048;

/// The order of requests within a tenant. Ties are FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QueueOrder {
    /// Earliest deadline first, favoring cached prompts so that they run before eviction. The sort
    /// key is `deadline + min(prefill_penalty * prefill_time, reorder_window, max_wait / 4)`.
    #[default]
    Cached,
    /// Earliest deadline first.
    Deadline,
    /// Fewest uncached tokens on arrival first. Improves median latency at the expense of long
    /// prompts.
    ShortestMiss,
}

impl QueueConfig {
    /// Lower keys are dispatched first.
    pub(crate) fn sort_key(&self, attrs: &QueueAttributes, enqueued_at: Duration) -> u64 {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        match self.order {
            _ if attrs.is_preempted => 0,
            QueueOrder::Deadline => micros(attrs.deadline),
            QueueOrder::ShortestMiss => attrs.uncached_tokens,
            QueueOrder::Cached => {
                // Cap the penalty, so that moving the request back does not make it time out in the
                // queue. A client's own timeout has no part in this, or it would move it forward.
                let time_left = attrs.deadline.saturating_sub(enqueued_at);
                let max_penalty = time_left.min(Duration::from_millis(self.max_wait_ms)) / 4;
                let penalty = attrs.prefill_time.saturating_mul(self.prefill_penalty);
                let penalty = penalty.min(self.reorder_window()).min(max_penalty);
                micros(attrs.deadline.saturating_add(penalty))
            }
        }
    }

    pub(crate) fn expires_at(&self, attrs: &QueueAttributes, enqueued_at: Duration) -> Duration {
        let max_wait = Duration::from_millis(self.max_wait_ms);
        let max_wait = max_wait.min(attrs.max_queue_time.unwrap_or(Duration::MAX));
        attrs.deadline.min(enqueued_at + max_wait)
    }

    pub(super) fn max_wait(&self, attrs: &QueueAttributes, arrival: Duration) -> Duration {
        self.expires_at(attrs, arrival).saturating_sub(arrival)
    }

    fn reorder_window(&self) -> Duration {
        Duration::from_millis(self.reorder_window_ms)
    }
}

impl<T> FairQueue<T> {
    /// Returns up to `max_entries` requests of `head`'s tenant to rescore. Returns none if the
    /// order is not cache-aware, or if `head` is being dispatched out of order because it has
    /// waited too long.
    pub(crate) fn rescore_candidates(&mut self, head: EntryId, max_entries: usize) -> Vec<EntryId> {
        if self.config.order != QueueOrder::Cached {
            return Vec::new();
        }
        let Some(entry) = self.entries.get(&head) else {
            return Vec::new();
        };
        let key_span = u64::try_from(self.config.reorder_window().as_micros()).unwrap_or(u64::MAX);
        let head_len = (max_entries * RESCORE_HEAD / (RESCORE_HEAD + RESCORE_WINDOW)).max(1);
        let window_len = max_entries.saturating_sub(head_len);
        self.classes
            .get_mut(&effective_priority(&entry.attrs))
            .and_then(|class| class.tenant_mut(&entry.attrs.tenant))
            .map(|tenant| tenant.rescore_candidates(head, head_len, window_len, key_span))
            .unwrap_or_default()
    }

    /// Returns the request's last prefix lookup unless it has expired.
    pub(crate) fn cached_hits(&self, entry_id: EntryId, now: Duration) -> Option<&PrefixHits> {
        let (cached_at, hits) = self.entries.get(&entry_id)?.cached_hits.as_ref()?;
        (now.saturating_sub(*cached_at) < HIT_CACHE_TTL).then_some(hits)
    }

    pub(crate) fn cache_hits(&mut self, entry_id: EntryId, hits: PrefixHits, now: Duration) {
        if let Some(entry) = self.entries.get_mut(&entry_id) {
            entry.cached_hits = (hits.device.len() <= MAX_CACHED_HITS).then_some((now, hits));
        }
    }

    /// Updates a request's prefill estimate and reorders it.
    pub(crate) fn update_prefill_time(&mut self, entry_id: EntryId, prefill: Duration) {
        let entry = self.entries.get_mut(&entry_id);
        let Some(entry) = entry.filter(|entry| !entry.parked) else {
            return;
        };
        entry.attrs.prefill_time = prefill;
        let old_key = entry.sort_key;
        let key = self.config.sort_key(&entry.attrs, entry.enqueued_at);
        if key != old_key {
            entry.sort_key = key;
            if let Some(class) = self.classes.get_mut(&effective_priority(&entry.attrs)) {
                class.rekey(&entry.attrs, old_key, key, entry_id);
            }
        }
    }
}
