//! Applies worker events to the prefix index and publishes worker status. Performs no I/O.
//!
//! A stream starts with a snapshot of the worker's cache and continues with sequenced KV events. A
//! sequence gap is repaired by replaying the missing range, or by a new snapshot if replay fails.
//! To detect any remaining drift, workers group their block hashes into buckets and periodically
//! send a digest of each. Only the buckets that differ are resynced. Snapshots and buckets may span
//! several messages, called parts. Blocks with tagged hashes go to a separate index, and are
//! recovered in the same ways.

use std::collections::HashMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use itertools::Itertools;
use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::events::{EventBatch, EventCursor, KvEvent, WrongIncarnation};
use starling_kv::hash::tag::is_tagged;
use starling_kv::index::{BucketContents, CacheId, IndexError, IndexLimits, Tier};
use starling_metrics::Metric;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::{
    BucketPart, CacheDigests, EventPosition, ResyncRequest, SnapshotPart, WorkerEvent,
};

use super::approx_index::ApproxIndex;
use super::handle::{IndexHandle, PublishedStatus};
use super::message::SubscriptionToken;

/// Cache ID that keeps estimated blocks separate from those that KV events and digests describe.
const APPROXIMATE_CACHE: CacheId = CacheId {
    rank: 1,
    tier: Tier::Device,
};

/// Why an event could not be applied. Every error except `StaleSubscription` requires
/// resubscribing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("the subscription was replaced or the worker was removed")]
    StaleSubscription,
    #[error("expected event {expected}, got {actual}")]
    Gap { expected: u64, actual: u64 },
    #[error("received events before a complete snapshot")]
    MissingSnapshot,
    #[error(transparent)]
    WrongIncarnation(#[from] WrongIncarnation),
    #[error(transparent)]
    Index(#[from] IndexError),
}

#[derive(Debug)]
struct TrackedWorker {
    token: SubscriptionToken,
    incarnation: Incarnation,
    /// Blocks of a partially received snapshot, by tier.
    snapshot_parts: [Vec<(Option<BlockHash>, BlockHash)>; Tier::ALL.len()],
    /// Position in the event sequence; `None` until the snapshot is complete.
    cursor: Option<EventCursor>,
    /// Identifies the engine instance that `cursor` refers to and changes on engine restart.
    epoch: Option<u64>,
    /// Whether a replay has been requested for the current sequence gap.
    replay_requested: bool,
    /// Blocks of a partially received bucket.
    bucket_blocks: Vec<BlockHash>,
    /// Cache contents estimated from routed prompts. `None` until a prompt is recorded.
    approx_index: Option<ApproxIndex>,
}

/// The only writer of the prefix index, owned by the indexer actor.
#[derive(Debug)]
pub(super) struct IndexWriter {
    handle: Arc<IndexHandle>,
    workers: HashMap<WorkerId, TrackedWorker>,
    last_token: SubscriptionToken,
    overflow_warning: Once,
}

impl IndexWriter {
    /// Takes over `handle`, discarding whatever a previous writer left in it.
    pub(super) fn new(handle: Arc<IndexHandle>) -> Self {
        handle.statuses.send_modify(HashMap::clear);
        handle.index.clear();
        handle.tagged.clear();
        let writer = Self {
            handle,
            workers: HashMap::new(),
            last_token: SubscriptionToken(0),
            overflow_warning: Once::new(),
        };
        writer.update_metrics();
        writer
    }

    /// Adds a worker and returns the token of its first subscription.
    pub(super) fn add_worker(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        approximate: bool,
    ) -> Result<SubscriptionToken, IndexError> {
        self.handle.index.add_worker(worker.clone(), incarnation)?;
        self.handle.tagged.remove_worker(worker);
        self.last_token.0 += 1;
        let tracked = TrackedWorker {
            token: self.last_token,
            incarnation,
            snapshot_parts: Default::default(),
            cursor: None,
            epoch: None,
            replay_requested: false,
            bucket_blocks: Vec::new(),
            approx_index: None,
        };
        self.workers.insert(worker.clone(), tracked);

        let status = PublishedStatus {
            incarnation,
            discovered_at: self.handle.now(),
            connected: false,
            last_event_at: None,
            report: None,
            synced: false,
            approximate,
            next_expiry: None,
        };
        self.handle.statuses.send_modify(|statuses| {
            statuses.insert(worker.clone(), status);
        });

        Ok(self.last_token)
    }

    /// Removes a worker and its blocks.
    pub(super) fn remove_worker(&mut self, worker: &WorkerId) {
        self.workers.remove(worker);
        self.handle.statuses.send_modify(|statuses| {
            statuses.remove(worker);
        });
        self.handle.index.remove_worker(worker);
        self.handle.tagged.remove_worker(worker);
        self.update_metrics();
    }

    /// Marks the worker's stream as open.
    pub(super) fn mark_connected(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<(), ApplyError> {
        self.worker_mut(worker, token)?;
        self.publish(worker, |status| status.connected = true);
        Ok(())
    }

    /// Ends a subscription and returns the token for the next one. Indexed blocks and the cursor
    /// are kept.
    pub(super) fn disconnect(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<SubscriptionToken, ApplyError> {
        let next_token = SubscriptionToken(self.last_token.0 + 1);
        let tracked = self.worker_mut(worker, token)?;
        tracked.token = next_token;
        tracked.snapshot_parts = Default::default();
        tracked.bucket_blocks = Vec::new();
        self.last_token = next_token;
        self.publish(worker, |status| status.connected = false);
        Ok(next_token)
    }

    /// Applies one event. Returns the buckets to request from the worker if its digests differ from
    /// the index.
    pub(super) fn apply(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        event: WorkerEvent,
    ) -> Result<Option<ResyncRequest>, ApplyError> {
        match event {
            WorkerEvent::Snapshot(part) => self.apply_snapshot(worker, token, part)?,
            WorkerEvent::Events(batch) => self.apply_events(worker, token, batch)?,
            WorkerEvent::Load(report) => self.apply_load_report(worker, token, report)?,
            WorkerEvent::Bucket(part) => self.apply_bucket(worker, token, part)?,
            WorkerEvent::Digests(digests) => return self.compare_digests(worker, token, &digests),
        }
        Ok(None)
    }

    /// Returns the position at which the next subscription resumes, or `None` if it needs a
    /// snapshot.
    pub(super) fn resume_position(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Option<EventPosition> {
        let tracked = self.worker_mut(worker, token).ok()?;
        let (cursor, epoch) = tracked.cursor.as_ref().zip(tracked.epoch)?;

        // Fall back to a snapshot if a replay did not close the gap.
        let already_requested = std::mem::replace(&mut tracked.replay_requested, cursor.has_gap());
        (!(already_requested && cursor.has_gap())).then(|| EventPosition {
            epoch,
            seq: cursor.next_seq(),
        })
    }

    /// Buffers a snapshot part. The last part replaces the worker's indexed blocks.
    fn apply_snapshot(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        part: SnapshotPart,
    ) -> Result<(), ApplyError> {
        let tracked = self.record_activity(worker, token)?;
        tracked.snapshot_parts[part.tier as usize].extend(part.blocks);
        if part.has_more {
            return Ok(());
        }

        let mut blocks = std::mem::take(&mut tracked.snapshot_parts);
        let had_estimate = tracked.approx_index.take().is_some();
        let mut cursor = EventCursor::new(tracked.incarnation);
        cursor.finish_resync(part.incarnation, part.seq)?;
        tracked.cursor = Some(cursor);
        tracked.epoch = Some(part.epoch);

        if had_estimate {
            // The engine may have restarted with an empty cache.
            self.apply_approximate(worker, part.incarnation, &KvEvent::Cleared);
            self.publish(worker, |status| status.next_expiry = None);
        }

        for (tier, blocks) in Tier::ALL.into_iter().zip(&mut blocks) {
            let tagged = blocks.extract_if(.., |(_, hash)| is_tagged(*hash));
            let tagged: Vec<_> = tagged.map(|(_, hash)| hash).collect();
            self.handle.tagged.replace(worker, tier, None, &tagged);
        }

        let index = &self.handle.index;
        index.reset(worker, part.incarnation, &blocks[Tier::Device as usize])?;
        for tier in [Tier::Host, Tier::Disk] {
            let cache = CacheId { rank: 0, tier };
            let blocks = &blocks[tier as usize];
            if !blocks.is_empty() || !index.cached_blocks(worker, cache, None).is_empty() {
                index.reset_cache(worker, part.incarnation, cache, blocks)?;
            }
        }

        self.publish(worker, |status| status.synced = true);
        metrics::counter!(Metric::IndexResyncs.name()).increment(1);
        self.update_metrics();
        Ok(())
    }

    /// Applies a batch of KV events, ignoring duplicates.
    fn apply_events(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        batch: EventBatch,
    ) -> Result<(), ApplyError> {
        let tracked = self.record_activity(worker, token)?;
        let cursor = tracked.cursor.as_mut().ok_or(ApplyError::MissingSnapshot)?;
        let expected = cursor.next_seq();
        let actual = batch.seq;
        let incarnation = batch.incarnation;
        let mut ready = cursor.accept(batch)?;
        if ready.resync {
            return Err(ApplyError::Gap { expected, actual });
        }
        for event in &mut ready.events {
            self.handle.tagged.extract(worker, event);
            if event.blocks_mut().is_none_or(|blocks| !blocks.is_empty()) {
                self.handle.index.apply(worker, incarnation, event)?;
            }
        }
        metrics::counter!(Metric::IndexEvents.name()).increment(ready.events.len() as u64);
        self.update_metrics();
        Ok(())
    }

    /// Compares the worker's digests with the index and returns the buckets to resync.
    fn compare_digests(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        reported: &CacheDigests,
    ) -> Result<Option<ResyncRequest>, ApplyError> {
        let tracked = self.record_activity(worker, token)?;
        let cursor = tracked.cursor.as_ref().ok_or(ApplyError::MissingSnapshot)?;
        let next_seq = cursor.next_seq();
        let incarnation = tracked.incarnation;

        // Digests follow the events that they cover. If the worker has gone idle, no later batch
        // would reveal that some are missing.
        if reported.incarnation == incarnation && reported.seq > next_seq {
            return Err(ApplyError::Gap {
                expected: next_seq,
                actual: reported.seq,
            });
        }

        // A full index evicts blocks, so its digests are expected to differ. Resyncing those blocks
        // would only evict others.
        let is_full = self.handle.index.num_entries()
            >= IndexLimits::default().max_entries / 100 * 99
            || self.handle.tagged.is_truncated(worker, reported.tier);
        if reported.incarnation != incarnation || reported.seq != next_seq || is_full {
            return Ok(None);
        }

        let tier = reported.tier;
        let mut indexed = self.handle.index.digests(worker, CacheId { rank: 0, tier });
        self.handle.tagged.add_digests(worker, tier, &mut indexed);
        let buckets = std::iter::zip(indexed.buckets(), &reported.digests)
            .positions(|(indexed, reported)| indexed != reported)
            .fold(0, |mask, bucket| mask | 1u64 << bucket);
        if buckets != 0 {
            tracing::warn!(%worker, ?tier, buckets = buckets.count_ones(), "KV index digest mismatch; resyncing buckets");
        }
        Ok((buckets != 0).then_some(ResyncRequest { tier, buckets }))
    }

    /// Buffers a bucket part. The last part replaces that bucket in the index.
    fn apply_bucket(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        part: BucketPart,
    ) -> Result<(), ApplyError> {
        let tracked = self.record_activity(worker, token)?;
        let cursor = tracked.cursor.as_ref().ok_or(ApplyError::MissingSnapshot)?;
        if part.incarnation != tracked.incarnation || part.seq != cursor.next_seq() {
            tracked.bucket_blocks = Vec::new();
            return Ok(());
        }

        tracked.bucket_blocks.extend(part.blocks);
        if part.has_more {
            return Ok(());
        }

        let bucket = usize::from(part.bucket);
        let mut blocks = std::mem::take(&mut tracked.bucket_blocks);
        let tagged: Vec<_> = blocks.extract_if(.., |hash| is_tagged(*hash)).collect();
        self.handle
            .tagged
            .replace(worker, part.tier, Some(bucket), &tagged);

        let cache = CacheId {
            rank: 0,
            tier: part.tier,
        };
        let contents = BucketContents {
            bucket,
            blocks: &blocks,
        };
        self.handle
            .index
            .repair(worker, part.incarnation, cache, contents)?;

        metrics::counter!(Metric::IndexRepairs.name()).increment(1);
        self.update_metrics();
        Ok(())
    }

    /// Adds a routed prompt to the worker's approximate index.
    pub(super) fn record_routed_prompt(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        chain: Vec<BlockHash>,
        max_blocks: u32,
    ) {
        let now = self.handle.now();
        let tracked = self
            .workers
            .get_mut(worker)
            .filter(|tracked| tracked.incarnation == incarnation);
        let Some(tracked) = tracked else {
            return;
        };

        let approx_index = tracked.approx_index.get_or_insert_default();
        let mut removed = approx_index.expire(now);
        removed.extend(approx_index.insert(&chain, max_blocks as usize, now));
        let next_expiry = approx_index.next_expiry();
        self.publish(worker, |status| status.next_expiry = next_expiry);

        let stored = KvEvent::Stored {
            parent: None,
            blocks: chain,
        };
        self.apply_approximate(worker, incarnation, &stored);
        self.apply_approximate(worker, incarnation, &KvEvent::Removed { blocks: removed });
        self.update_metrics();
    }

    /// Removes a worker's approximate entries that have expired by `now`.
    pub(super) fn expire_approximate(&mut self, worker: &WorkerId, now: Duration) {
        let Some(tracked) = self.workers.get_mut(worker) else {
            return;
        };
        let Some(approx_index) = &mut tracked.approx_index else {
            return;
        };
        let incarnation = tracked.incarnation;
        let blocks = approx_index.expire(now);
        let next_expiry = approx_index.next_expiry();
        self.publish(worker, |status| status.next_expiry = next_expiry);
        if !blocks.is_empty() {
            self.apply_approximate(worker, incarnation, &KvEvent::Removed { blocks });
            self.update_metrics();
        }
    }

    /// Applies a synthesized event. A failure means that the worker has been removed.
    fn apply_approximate(&self, worker: &WorkerId, incarnation: Incarnation, event: &KvEvent) {
        let index = &self.handle.index;
        if let Err(error) = index.apply_to_cache(worker, incarnation, APPROXIMATE_CACHE, event) {
            tracing::debug!(%worker, %error, "failed to update approximate KV index");
        }
    }

    fn update_metrics(&self) {
        // The count is below 2^53, so the cast is exact.
        metrics::gauge!(Metric::IndexBlocks.name()).set(self.handle.index.num_entries() as f64);

        let num_ignored = self.handle.tagged.take_num_ignored();
        if num_ignored > 0 {
            metrics::counter!(Metric::IndexIgnoredBlocks.name()).increment(num_ignored);
            self.overflow_warning.call_once(|| {
                tracing::warn!("the index of checkpoints and shared stores is full; routing will miss some cache hits");
            });
        }
    }

    /// Publishes a load report and queues it for the router.
    fn apply_load_report(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        report: LoadReport,
    ) -> Result<(), ApplyError> {
        self.worker_mut(worker, token)?;
        let groups = report.cache_groups.as_ref();
        self.handle.tagged.set_groups(worker, groups);

        let now = self.handle.now();
        self.publish(worker, |status| {
            status.last_event_at = Some(now);
            status.report = Some((now, report));
        });
        // Sending fails only while no shard runs, and a new shard reads every report.
        self.handle.reporters.send(worker.clone()).ok();
        Ok(())
    }

    /// Like [`Self::worker_mut`], but also updates the worker's published `last_event_at`.
    fn record_activity(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<&mut TrackedWorker, ApplyError> {
        self.worker_mut(worker, token)?;
        self.publish(worker, |status| {
            status.last_event_at = Some(self.handle.now())
        });
        self.worker_mut(worker, token)
    }

    /// Returns a worker's state if `token` belongs to its current subscription.
    fn worker_mut(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<&mut TrackedWorker, ApplyError> {
        self.workers
            .get_mut(worker)
            .filter(|tracked| tracked.token == token)
            .ok_or(ApplyError::StaleSubscription)
    }

    fn publish(&self, worker: &WorkerId, update: impl FnOnce(&mut PublishedStatus)) {
        self.handle
            .statuses
            .send_if_modified(|statuses| statuses.get_mut(worker).map(update).is_some());
    }
}

#[cfg(test)]
mod tests;
