//! Turns a worker's KV events into updates of the routers' indexes, and fans them out without
//! blocking.
//!
//! A subscription starts with a snapshot. A subscriber whose queue overflows is disconnected, so
//! updates are never dropped silently. For anti-entropy, the publisher periodically *audits* what it
//! has published against the engine's cache, a few buckets between two steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_engine::CacheInventory;
use starling_kv::bucket_map::NUM_BUCKETS;
use starling_kv::events::KvEvent;
use starling_kv::index::{CacheSummary, IndexUpdate};
use starling_metrics::Metric;
use tokio::sync::mpsc;

use crate::worker::engine_handle::command::Subscription;
use crate::worker::engine_handle::kv_cache_stats::InventorySummary;

/// Steps whose updates may wait for a subscriber. This outlasts the snapshots of a large fleet.
const MAX_QUEUED_STEPS: usize = 16_384;
/// Maximum subscribers per worker. Each router node subscribes once.
const MAX_SUBSCRIBERS: usize = 256;

/// Time between audits while the engine is active.
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);
/// An audit pauses once it has listed this many blocks, which takes well under a millisecond.
const AUDIT_STEP_BLOCKS: usize = 8_192;
const AUDIT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct KvEventPublisher {
    /// If set, subscribers receive only an empty snapshot.
    is_disabled: bool,
    published: CacheSummary,
    subscribers: Vec<mpsc::Sender<Arc<[IndexUpdate]>>>,
    /// Whether the cache may have changed since the last audit began.
    is_dirty: bool,
    audit: Option<Audit>,
    next_audit_step: Option<Instant>,
}

/// A pass over the engine's cache.
#[derive(Debug, Default)]
struct Audit {
    next_bucket: usize,
    inventory: InventorySummary,
    num_repaired: usize,
}

impl KvEventPublisher {
    pub(crate) fn new(is_disabled: bool) -> Self {
        Self {
            is_disabled,
            published: CacheSummary::default(),
            subscribers: Vec::new(),
            // A disk tier starts with blocks that no event announces.
            is_dirty: true,
            audit: None,
            next_audit_step: None,
        }
    }

    /// Returns `None` at the subscriber limit.
    pub(crate) fn subscribe(&mut self) -> Option<Subscription> {
        self.subscribers.retain(|queue| !queue.is_closed());
        if self.subscribers.len() >= MAX_SUBSCRIBERS {
            return None;
        }

        let (sender, updates) = mpsc::channel(MAX_QUEUED_STEPS);
        self.subscribers.push(sender);
        Some(Subscription {
            snapshot: self.published.snapshot(),
            updates,
        })
    }

    /// Sends one step's events to all subscribers.
    pub(crate) fn publish(&mut self, events: &[KvEvent]) {
        if events.is_empty() || self.is_disabled {
            return;
        }

        self.is_dirty = true;
        for event in events {
            self.published.apply(event);
        }
        self.send_updates();
    }

    /// Records engine activity, which may have changed the cache without an event.
    pub(crate) fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Starts an audit at once, because the engine has gained a tier that may hold blocks already.
    pub(crate) fn restart_audit(&mut self) {
        self.is_dirty = true;
        self.audit = None;
        self.next_audit_step = None;
    }

    /// Returns the time until [`Self::audit`] is due, or `None` if nothing has changed.
    pub(crate) fn time_until_audit(&self, now: Instant) -> Option<Duration> {
        let is_needed = (self.is_dirty || self.audit.is_some()) && !self.is_disabled;
        let due_at = self.next_audit_step.unwrap_or(now);
        is_needed.then(|| due_at.saturating_duration_since(now))
    }

    /// Compares the next buckets with those that `list_bucket` returns, and publishes the differences.
    /// Pending events must be published first. Returns a description of the cache after the last bucket.
    pub(crate) fn audit(
        &mut self,
        list_bucket: impl Fn(usize) -> CacheInventory,
        now: Instant,
    ) -> Option<InventorySummary> {
        let mut audit = self.audit.take().unwrap_or_else(|| {
            self.is_dirty = false;
            Audit::default()
        });

        let mut num_listed = 0;
        while audit.next_bucket < NUM_BUCKETS && num_listed < AUDIT_STEP_BLOCKS {
            let blocks = list_bucket(audit.next_bucket);
            // The disk tier has its own writer, and differs whenever that is ahead of the events.
            let [device, host, _disk] = self.published.reconcile(audit.next_bucket, &blocks);
            audit.num_repaired += device + host;
            audit.inventory.add(&blocks);
            audit.next_bucket += 1;
            num_listed += blocks.len();
        }
        self.send_updates();

        if audit.next_bucket < NUM_BUCKETS {
            self.next_audit_step = Some(now + AUDIT_PAUSE);
            self.audit = Some(audit);
            return None;
        }

        self.next_audit_step = Some(now + AUDIT_INTERVAL);
        if audit.num_repaired > 0 {
            metrics::counter!(Metric::IndexRepairs.name()).increment(audit.num_repaired as u64);
            tracing::warn!(
                blocks = audit.num_repaired,
                "the KV events differed from the engine's cache; corrected the routers' indexes"
            );
        }
        Some(audit.inventory)
    }

    /// Disconnects the subscribers whose queue is full.
    fn send_updates(&mut self) {
        let updates: Arc<[IndexUpdate]> = self.published.take_updates().into();
        if !updates.is_empty() {
            self.subscribers
                .retain(|queue| queue.try_send(updates.clone()).is_ok());
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::{BlockHash, NodeId, WorkerId};
    use starling_kv::bucket_map::BucketMap;
    use starling_kv::hash::{HashSeed, block_hashes};
    use starling_kv::index::{PrefixIndex, Tier};
    use tokio::sync::mpsc::error::TryRecvError;

    use super::*;

    fn prompt(token: u32, num_blocks: usize) -> Vec<BlockHash> {
        block_hashes(HashSeed(1), &vec![token; num_blocks], 1)
    }

    fn stored(blocks: Vec<BlockHash>) -> [KvEvent; 1] {
        let parent = None;
        [KvEvent::Stored { parent, blocks }]
    }

    /// Returns the hit of `chain` in an index that has received all of `subscription`.
    fn hit_blocks(mut subscription: Subscription, chain: &[BlockHash]) -> u32 {
        let index = PrefixIndex::new(usize::MAX);
        let node = NodeId::new("n").unwrap();
        let owner = index.add_cache(WorkerId { node, index: 0 });
        index.activate(owner, None);

        index.update(owner, &subscription.snapshot);
        while let Ok(updates) = subscription.updates.try_recv() {
            index.update(owner, &updates);
        }
        let overlaps = index.overlaps(chain, usize::MAX);
        overlaps.first().map_or(0, |overlap| overlap.total)
    }

    #[test]
    fn subscriber_gets_the_earlier_and_the_later_blocks() {
        let chain = prompt(1, 9);
        let mut publisher = KvEventPublisher::new(false);

        publisher.publish(&stored(chain[..4].to_vec()));
        let subscription = publisher.subscribe().unwrap();
        publisher.publish(&stored(chain[4..].to_vec()));

        assert_eq!(subscription.snapshot.len(), 4);
        assert_eq!(hit_blocks(subscription, &chain), 9);
    }

    #[test]
    fn lagging_subscriber_is_disconnected_without_affecting_others() {
        let mut publisher = KvEventPublisher::new(false);
        let [mut slow, mut fast] = [(); 2].map(|()| publisher.subscribe().unwrap().updates);

        for token in 0..=MAX_QUEUED_STEPS as u32 {
            publisher.publish(&stored(prompt(token, 1)));
            fast.try_recv().unwrap();
        }

        assert_eq!(
            std::iter::from_fn(|| slow.try_recv().ok()).count(),
            MAX_QUEUED_STEPS
        );
        assert_eq!(slow.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[test]
    fn closed_subscriptions_do_not_count_against_the_limit() {
        let mut publisher = KvEventPublisher::new(false);
        let mut open = Vec::from_iter((0..MAX_SUBSCRIBERS).map(|_| publisher.subscribe()));
        assert!(publisher.subscribe().is_none());

        open.pop();
        assert!(publisher.subscribe().is_some());
    }

    #[test]
    fn audit_of_a_large_cache_lists_few_blocks_at_a_time_and_publishes_the_unannounced() {
        let chain = prompt(1, 1 << 17);
        let mut cache = BucketMap::default();
        chain.iter().for_each(|hash| _ = cache.insert(*hash, ()));
        let num_listed = std::cell::Cell::new(0);
        let list_bucket = |bucket| {
            let blocks = Vec::from_iter(cache.bucket(bucket).map(|(hash, ())| (Tier::Disk, *hash)));
            num_listed.update(|count| count + blocks.len());
            blocks
        };

        let mut publisher = KvEventPublisher::new(false);
        let subscription = publisher.subscribe().unwrap();
        let mut now = Instant::now();
        while let Some(delay) = publisher.time_until_audit(now) {
            now += delay;
            publisher.audit(list_bucket, now);
            assert!(num_listed.take() < 2 * AUDIT_STEP_BLOCKS);
        }

        assert_eq!(hit_blocks(subscription, &chain), 1 << 17);
        publisher.mark_dirty();
        assert_eq!(publisher.time_until_audit(now), Some(AUDIT_INTERVAL));
    }

    #[test]
    fn disabled_publisher_announces_nothing() {
        let mut publisher = KvEventPublisher::new(true);
        publisher.publish(&stored(prompt(1, 4)));

        assert_eq!(publisher.subscribe().unwrap().snapshot, []);
        assert_eq!(publisher.time_until_audit(Instant::now()), None);
    }
}
