//! Applies worker events to the prefix index and publishes worker status. Performs no I/O.
//!
//! A stream starts with a snapshot of the worker's cache and continues with sequenced KV events. A sequence gap is
//! repaired by replaying the missing range, or by a new snapshot if replay fails. Periodic per-bucket digests detect
//! any remaining drift, and only the buckets that differ are resynced.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use starling_kv::events::EventBatch;
use starling_kv::events::EventCursor;
use starling_kv::events::KvEvent;
use starling_kv::events::WrongIncarnation;
use starling_kv::index::Bucket;
use starling_kv::index::Cache;
use starling_kv::index::IndexError;
use starling_kv::index::IndexLimits;
use starling_kv::index::Tier;
use starling_metrics::Metric;

use super::approx_index::Guesses;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::BucketAsk;
use starling_protocol::worker_events::BucketPart;
use starling_protocol::worker_events::CacheDigests;
use starling_protocol::worker_events::InventoryPart;
use starling_protocol::worker_events::ReadUpTo;
use starling_protocol::worker_events::WorkerNews;
use super::handle::Knowledge;
use super::handle::PublishedStatus;
use super::message::Token;

/// Why a subscription must begin again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unfit {
    /// Another subscription took over, or the worker is not followed any more.
    #[error("the worker is followed by another subscription or not at all")]
    Replaced,
    /// Events are missing.
    #[error("expected event {expected}, got {got}")]
    Gap { expected: u64, got: u64 },
    /// Events came before the inventory was whole.
    #[error("events before the inventory")]
    NoInventory,
    /// They are of another life.
    #[error(transparent)]
    OtherLife(#[from] WrongIncarnation),
    /// The index refuses it.
    #[error(transparent)]
    Refused(#[from] IndexError),
}

#[derive(Debug)]
struct Followed {
    token: Token,
    incarnation: Incarnation,
    /// Parts of an inventory that is not whole yet, by tier.
    parts: [Vec<(Option<BlockHash>, BlockHash)>; Tier::ALL.len()],
    /// How far the events were read; `None` before the inventory is whole.
    cursor: Option<EventCursor>,
    /// Which life of the engine the cursor reads; 0 when it does not say.
    epoch: u64,
    /// The range that is missing was asked for.
    ranged: bool,
    /// Parts of a bucket that is not whole yet.
    bucket: Vec<BlockHash>,
    /// What it may hold, when it tells nothing of its blocks.
    guesses: Option<Guesses>,
}

/// The only writer of the prefix index, owned by the indexer actor.
#[derive(Debug)]
pub(super) struct IndexWriter {
    handle: Arc<Knowledge>,
    workers: HashMap<WorkerId, Followed>,
    last_token: Token,
}

impl IndexWriter {
    /// Takes over `handle`, discarding whatever a previous writer left in it.
    pub(super) fn new(handle: Arc<Knowledge>) -> Self {
        handle.statuses.send_modify(HashMap::clear);
        handle.index.clear();
        let writer = Self { handle, workers: HashMap::new(), last_token: Token(0) };
        writer.gauge();
        writer
    }

    /// Adds a worker and returns the token of its first subscription.
    pub(super) fn follow_as(&mut self, worker: &WorkerId, incarnation: Incarnation, approximate: bool) -> Result<Token, IndexError> {
        self.handle.index.add_worker(worker.clone(), incarnation)?;
        self.last_token.0 += 1;
        let followed = Followed {
            token: self.last_token,
            incarnation,
            parts: Default::default(),
            cursor: None,
            epoch: 0,
            ranged: false,
            bucket: Vec::new(),
            guesses: approximate.then(Guesses::default),
        };
        self.workers.insert(worker.clone(), followed);
        let status = PublishedStatus {
            incarnation,
            since: self.handle.now(),
            connected: false,
            heard: None,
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
    pub(super) fn forget(&mut self, worker: &WorkerId) {
        self.workers.remove(worker);
        self.handle.statuses.send_modify(|statuses| {
            statuses.remove(worker);
        });
        self.handle.index.remove_worker(worker);
        self.gauge();
    }

    /// Marks the worker's stream as open.
    pub(super) fn connected(&mut self, worker: &WorkerId, token: Token) -> Result<(), Unfit> {
        self.worker_mut(worker, token)?;
        self.publish(worker, |status| status.connected = true);
        Ok(())
    }

    /// Ends a subscription and returns the token for the next one. Indexed blocks and the cursor are kept.
    pub(super) fn disconnect(&mut self, worker: &WorkerId, token: Token) -> Result<Token, Unfit> {
        let next_token = Token(self.last_token.0 + 1);
        let followed = self.worker_mut(worker, token)?;
        followed.token = next_token;
        followed.parts = Default::default();
        followed.bucket = Vec::new();
        self.last_token = next_token;
        self.publish(worker, |status| status.connected = false);
        Ok(next_token)
    }

    /// Applies one event. Returns the buckets to request from the worker if its digests differ from the index.
    pub(super) fn apply(&mut self, worker: &WorkerId, token: Token, event: WorkerNews) -> Result<Option<BucketAsk>, Unfit> {
        match event {
            WorkerNews::Inventory(part) => self.inventory(worker, token, part)?,
            WorkerNews::Events(batch) => self.events(worker, token, batch)?,
            WorkerNews::Load(report) => self.load(worker, token, report)?,
            WorkerNews::Bucket(part) => self.bucket(worker, token, part)?,
            WorkerNews::Digests(digests) => return self.digests(worker, token, &digests),
        }
        Ok(None)
    }

    /// How far the events of a worker were read, for the next subscription; `None` when it needs an inventory.
    pub(super) fn read_up_to(&mut self, worker: &WorkerId, token: Token) -> Option<ReadUpTo> {
        let followed = self.worker_mut(worker, token).ok().filter(|followed| followed.epoch > 0)?;
        let cursor = followed.cursor.as_ref()?;
        // A range that did not close the gap is not asked for again.
        let tried = std::mem::replace(&mut followed.ranged, cursor.has_gap());
        (!(tried && cursor.has_gap())).then(|| ReadUpTo { epoch: followed.epoch, seq: cursor.next() })
    }

    /// Takes a part of an inventory; the last one replaces what was known.
    fn inventory(&mut self, worker: &WorkerId, token: Token, part: InventoryPart) -> Result<(), Unfit> {
        let followed = self.record_activity(worker, token)?;
        followed.parts[part.tier as usize].extend(part.blocks);
        if part.more {
            return Ok(());
        }
        let blocks = std::mem::take(&mut followed.parts);
        if let Some(guesses) = &mut followed.guesses {
            // Its cache may be a new one.
            *guesses = Guesses::default();
        }
        let mut cursor = EventCursor::new(followed.incarnation);
        cursor.resynced(part.incarnation, part.seq)?;
        (followed.cursor, followed.epoch) = (Some(cursor), part.epoch);
        self.handle.index.reset(worker, part.incarnation, &blocks[Tier::Device as usize])?;
        for tier in [Tier::Host, Tier::Disk] {
            let (cache, blocks) = (Cache { rank: 0, tier }, &blocks[tier as usize]);
            if !blocks.is_empty() || !self.handle.index.held(worker, cache, None).is_empty() {
                self.handle.index.reset_in(worker, part.incarnation, cache, blocks)?;
            }
        }
        self.publish(worker, |status| status.synced = true);
        metrics::counter!(Metric::IndexResyncs.name()).increment(1);
        self.gauge();
        Ok(())
    }

    /// Applies a batch of events; one that was seen already changes nothing.
    fn events(&mut self, worker: &WorkerId, token: Token, batch: EventBatch) -> Result<(), Unfit> {
        let followed = self.record_activity(worker, token)?;
        let cursor = followed.cursor.as_mut().ok_or(Unfit::NoInventory)?;
        let (expected, got, incarnation) = (cursor.next(), batch.seq, batch.incarnation);
        let ready = cursor.accept(batch)?;
        if ready.resync {
            return Err(Unfit::Gap { expected, got });
        }
        for event in &ready.events {
            self.handle.index.apply(worker, incarnation, event)?;
        }
        metrics::counter!(Metric::IndexEvents.name()).increment(ready.events.len() as u64);
        self.gauge();
        Ok(())
    }

    /// Compares what a cache holds with what is known of it; the buckets to ask for when they differ.
    fn digests(
        &mut self,
        worker: &WorkerId,
        token: Token,
        told: &CacheDigests,
    ) -> Result<Option<BucketAsk>, Unfit> {
        let followed = self.record_activity(worker, token)?;
        let at = followed.cursor.as_ref().ok_or(Unfit::NoInventory)?.next();
        let incarnation = followed.incarnation;
        // A full index has let go of blocks on purpose; asked for, they would push out others.
        let full = self.handle.index.memberships() >= IndexLimits::default().memberships_max / 100 * 99;
        if told.incarnation != incarnation || told.seq != at || full {
            return Ok(None);
        }
        let known = self.handle.index.digests(worker, Cache { rank: 0, tier: told.tier });
        let pairs = known.parts().iter().zip(&told.digests).enumerate();
        let differing = pairs.filter(|(_, (known, told))| known != told).map(|(bucket, _)| bucket);
        let buckets = differing.fold(0, |mask, bucket| mask | 1u64 << bucket);
        if buckets != 0 {
            tracing::warn!(%worker, tier = ?told.tier, buckets = buckets.count_ones(), "its events were not all it did");
        }
        Ok((buckets != 0).then_some(BucketAsk { tier: told.tier, buckets }))
    }

    /// Takes a part of a bucket; the last one replaces what was known of that bucket, and of nothing else.
    fn bucket(&mut self, worker: &WorkerId, token: Token, part: BucketPart) -> Result<(), Unfit> {
        let followed = self.record_activity(worker, token)?;
        let at = followed.cursor.as_ref().ok_or(Unfit::NoInventory)?.next();
        if part.incarnation != followed.incarnation || part.seq != at {
            followed.bucket = Vec::new();
            return Ok(());
        }
        followed.bucket.extend(part.blocks);
        if part.more {
            return Ok(());
        }
        let blocks = std::mem::take(&mut followed.bucket);
        let (cache, right) =
            (Cache { rank: 0, tier: part.tier }, Bucket { bucket: usize::from(part.bucket), blocks: &blocks });
        self.handle.index.repair(worker, part.incarnation, cache, right)?;
        metrics::counter!(Metric::IndexRepairs.name()).increment(1);
        self.gauge();
        Ok(())
    }

    /// A request was given to a worker. Of one that tells nothing of its blocks it is assumed that it keeps the prompt for a
    /// while, within what its pool holds.
    pub(super) fn gave(&mut self, worker: &WorkerId, incarnation: Incarnation, chain: Vec<BlockHash>, blocks_max: u32) {
        let now = self.handle.now();
        let followed = self.workers.get_mut(worker).filter(|followed| followed.incarnation == incarnation);
        let Some(guesses) = followed.and_then(|followed| followed.guesses.as_mut()) else { return };
        let mut gone = guesses.expire(now);
        gone.extend(guesses.expect(&chain, blocks_max as usize, now));
        let next_expiry = guesses.next_expiry();
        self.publish(worker, |status| status.next_expiry = next_expiry);
        self.change(worker, incarnation, &KvEvent::Stored { parent: None, blocks: chain });
        self.change(worker, incarnation, &KvEvent::Removed { blocks: gone });
        self.gauge();
    }

    /// Removes a worker's approximate entries that have expired by `now`.
    pub(super) fn expire_guesses(&mut self, worker: &WorkerId, now: Duration) {
        let Some(Followed { guesses: Some(guesses), incarnation, .. }) = self.workers.get_mut(worker) else { return };
        let incarnation = *incarnation;
        let blocks = guesses.expire(now);
        let next_expiry = guesses.next_expiry();
        self.publish(worker, |status| status.next_expiry = next_expiry);
        if !blocks.is_empty() {
            self.change(worker, incarnation, &KvEvent::Removed { blocks });
        }
    }

    /// A guessed change. One that the index refuses was about a worker that is gone.
    fn change(&self, worker: &WorkerId, incarnation: Incarnation, event: &KvEvent) {
        if let Err(error) = self.handle.index.apply(worker, incarnation, event) {
            tracing::debug!(%worker, %error, "a guess is not kept");
        }
    }

    fn gauge(&self) {
        // Below 2^53, so exact.
        metrics::gauge!(Metric::IndexBlocks.name()).set(self.handle.index.memberships() as f64);
    }

    /// Publishes a load report and queues it for the router.
    fn load(&mut self, worker: &WorkerId, token: Token, report: LoadReport) -> Result<(), Unfit> {
        self.worker_mut(worker, token)?;
        let now = self.handle.now();
        self.publish(worker, |status| {
            status.heard = Some(now);
            status.report = Some((now, report));
        });
        self.handle.unread_reports().insert(worker.clone());
        Ok(())
    }

    /// Like [`Self::worker_mut`], and also publishes that the worker is responsive.
    fn record_activity(&mut self, worker: &WorkerId, token: Token) -> Result<&mut Followed, Unfit> {
        self.worker_mut(worker, token)?;
        self.publish(worker, |status| status.heard = Some(self.handle.now()));
        self.worker_mut(worker, token)
    }

    /// Returns a worker's state if `token` belongs to its current subscription.
    fn worker_mut(&mut self, worker: &WorkerId, token: Token) -> Result<&mut Followed, Unfit> {
        self.workers.get_mut(worker).filter(|followed| followed.token == token).ok_or(Unfit::Replaced)
    }

    fn publish(&self, worker: &WorkerId, update: impl FnOnce(&mut PublishedStatus)) {
        self.handle.statuses.send_if_modified(|statuses| statuses.get_mut(worker).map(update).is_some());
    }
}

#[cfg(test)]
mod tests;
