//! Applies worker events to the prefix index and publishes worker status. Performs no I/O.
//!
//! A stream starts with a snapshot of the worker's cache, which is built out of sight of lookups and
//! then replaces the previous one. A worker that loses its stream thus keeps its blocks until the
//! next snapshot is complete.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::index::{CacheOwner, Precision, TierSizes};
use starling_metrics::Metric;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::{CacheUpdates, WorkerEvent};

use super::approx_index::ApproxIndex;
use super::handle::{IndexHandle, PublishedStatus};
use super::message::SubscriptionToken;

/// Time between the snapshots that raise the index's precision. A worker counts as unhealthy while it
/// reconnects, so they are spread out.
const REFINEMENT_INTERVAL: Duration = Duration::from_millis(200);
/// On a worker with KV events, the estimate has only the pass-through prompts, so it misses the
/// evictions that other requests cause. It is dropped after this time without such a prompt.
const PARTIAL_ESTIMATE_TTL: Duration = Duration::from_secs(120);

/// Why an event could not be applied. Every error except `StaleSubscription` requires
/// resubscribing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("the subscription was replaced or the worker was removed")]
    StaleSubscription,
    #[error("received the load report of another worker, {0}")]
    WrongWorker(WorkerId),
    #[error("the index has room for a more precise snapshot")]
    SnapshotNeeded,
}

#[derive(Debug)]
struct TrackedWorker {
    token: SubscriptionToken,
    incarnation: Incarnation,
    /// The cache that lookups see; `None` until the first snapshot is complete.
    cache: Option<CacheOwner>,
    /// The cache into which the current subscription's snapshot goes, until that is complete.
    snapshot: Option<CacheOwner>,
    /// Cache contents estimated from routed prompts. `None` until a prompt is recorded.
    estimate: Option<(CacheOwner, ApproxIndex)>,
    /// When the last prompt was added to `estimate`.
    estimated_at: Duration,
}

/// The only writer of the prefix index, owned by the indexer actor.
#[derive(Debug)]
pub(super) struct IndexWriter {
    handle: Arc<IndexHandle>,
    workers: HashMap<WorkerId, TrackedWorker>,
    last_token: SubscriptionToken,
    /// The precision that was last logged.
    precision: Precision,
    next_refinement: Duration,
}

impl IndexWriter {
    /// Takes over `handle`, discarding whatever a previous writer left in it.
    pub(super) fn new(handle: Arc<IndexHandle>) -> Self {
        handle.statuses.send_modify(HashMap::clear);
        handle.index.clear();
        let mut writer = Self {
            handle,
            workers: HashMap::new(),
            last_token: SubscriptionToken(0),
            precision: Precision::FULL,
            next_refinement: Duration::ZERO,
        };
        writer.maintain_index();
        writer
    }

    /// Adds a worker and returns the token of its first subscription.
    pub(super) fn add_worker(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        approximate: bool,
    ) -> SubscriptionToken {
        self.remove_worker(worker);
        self.last_token.0 += 1;
        let tracked = TrackedWorker {
            token: self.last_token,
            incarnation,
            cache: None,
            snapshot: None,
            estimate: None,
            estimated_at: Duration::ZERO,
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
        };
        self.handle.statuses.send_modify(|statuses| {
            statuses.insert(worker.clone(), status);
        });

        self.last_token
    }

    /// Removes a worker and its blocks.
    pub(super) fn remove_worker(&mut self, worker: &WorkerId) {
        let Some(tracked) = self.workers.remove(worker) else {
            return;
        };
        self.handle.statuses.send_modify(|statuses| {
            statuses.remove(worker);
        });

        let estimate = tracked.estimate.map(|(owner, _)| owner);
        for owner in [tracked.cache, tracked.snapshot, estimate]
            .into_iter()
            .flatten()
        {
            self.handle.index.remove_cache(owner);
        }
        self.maintain_index();
    }

    /// Marks the worker's stream as open, and awaits its snapshot.
    pub(super) fn mark_connected(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<(), ApplyError> {
        let tracked = find_worker(&mut self.workers, worker, token)?;
        let index = &self.handle.index;
        if let Some(unfinished) = tracked.snapshot.replace(index.add_cache(worker.clone())) {
            index.remove_cache(unfinished);
        }
        self.publish(worker, |status| status.connected = true);
        Ok(())
    }

    /// Ends a subscription and returns the token for the next one. Indexed blocks are kept.
    pub(super) fn disconnect(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
    ) -> Result<SubscriptionToken, ApplyError> {
        let tracked = find_worker(&mut self.workers, worker, token)?;
        self.last_token.0 += 1;
        tracked.token = self.last_token;
        if let Some(unfinished) = tracked.snapshot.take() {
            self.handle.index.remove_cache(unfinished);
        }

        // Lookups are as coarse as the coarsest cache, so one that cannot be renewed must go.
        let was_connected = self.handle.statuses.borrow()[worker].connected;
        let is_stuck = |owner: &mut _| !was_connected && self.handle.index.needs_snapshot(*owner);
        if let Some(coarse) = tracked.cache.take_if(is_stuck) {
            self.handle.index.remove_cache(coarse);
        }

        self.publish(worker, |status| status.connected = false);
        Ok(self.last_token)
    }

    pub(super) fn apply(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        event: WorkerEvent,
    ) -> Result<(), ApplyError> {
        match event {
            WorkerEvent::Cache(updates) => self.apply_updates(worker, token, &updates)?,
            WorkerEvent::Load(report) => self.apply_load_report(worker, token, report)?,
        }
        self.maintain_index();
        Ok(())
    }

    fn apply_updates(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        frame: &CacheUpdates,
    ) -> Result<(), ApplyError> {
        let tracked = find_worker(&mut self.workers, worker, token)?;
        let index = &self.handle.index;
        if let Some(owner) = tracked.snapshot.or(tracked.cache) {
            index.update(owner, &frame.updates);
        }
        match tracked.snapshot {
            Some(_) => {
                _ = self
                    .handle
                    .num_snapshot_frames
                    .fetch_add(1, Ordering::Relaxed)
            }
            None => {
                metrics::counter!(Metric::IndexEvents.name()).increment(frame.updates.len() as u64)
            }
        }

        let completed = tracked.snapshot.take_if(|_| frame.ends_snapshot);
        if let Some(owner) = completed {
            index.activate(owner, tracked.cache.replace(owner));
            // The engine may have restarted with an empty cache.
            if let Some((estimate, _)) = tracked.estimate.take() {
                index.remove_cache(estimate);
            }
            metrics::counter!(Metric::IndexResyncs.name()).increment(1);
        }

        self.publish(worker, |status| {
            status.last_event_at = Some(self.handle.now());
            if completed.is_some() {
                status.synced = true;
            }
        });
        Ok(())
    }

    /// Publishes a load report and queues it for the router.
    fn apply_load_report(
        &mut self,
        worker: &WorkerId,
        token: SubscriptionToken,
        report: LoadReport,
    ) -> Result<(), ApplyError> {
        let cache = find_worker(&mut self.workers, worker, token)?.cache;
        if report.worker != *worker {
            return Err(ApplyError::WrongWorker(report.worker));
        }

        let now = self.handle.now();
        self.expire_estimate(worker, now);
        if let Some(owner) = cache {
            let index = &self.handle.index;
            index.set_groups(owner, report.cache_groups.as_ref());
            if now >= self.next_refinement && index.needs_snapshot(owner) {
                self.next_refinement = now + REFINEMENT_INTERVAL;
                return Err(ApplyError::SnapshotNeeded);
            }
        }

        self.publish(worker, |status| {
            status.last_event_at = Some(now);
            status.report = Some((now, report));
        });
        // Sending fails only while no shard runs, and a new shard reads every report.
        self.handle.reporters.send(worker.clone()).ok();
        Ok(())
    }

    /// Adds a routed prompt to the worker's approximate index.
    pub(super) fn record_routed_prompt(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        chain: &[BlockHash],
        sizes: TierSizes,
    ) {
        let tracked = self.workers.get_mut(worker);
        let Some(tracked) = tracked.filter(|tracked| tracked.incarnation == incarnation) else {
            return;
        };

        tracked.estimated_at = self.handle.now();
        let (owner, estimate) = tracked.estimate.get_or_insert_with(|| {
            let owner = self.handle.index.add_cache(worker.clone());
            self.handle.index.activate(owner, None);
            (owner, ApproxIndex::default())
        });
        self.handle
            .index
            .update(*owner, &estimate.insert(chain, sizes));
        self.maintain_index();
    }

    /// Applies [`PARTIAL_ESTIMATE_TTL`]. Load reports are periodic, so it needs no timer.
    fn expire_estimate(&mut self, worker: &WorkerId, now: Duration) {
        if let Some(tracked) = self.workers.get_mut(worker)
            && now >= tracked.estimated_at + PARTIAL_ESTIMATE_TTL
            && !self.handle.statuses.borrow()[worker].approximate
            && let Some((owner, _)) = tracked.estimate.take()
        {
            self.handle.index.remove_cache(owner);
        }
    }

    fn maintain_index(&mut self) {
        self.handle.index.maintain();

        let stats = self.handle.index.stats();
        metrics::gauge!(Metric::IndexBlocks.name()).set(stats.num_blocks as f64);
        metrics::gauge!(Metric::IndexBytes.name()).set(stats.memory_bytes as f64);
        if std::mem::replace(&mut self.precision, stats.precision) != stats.precision {
            tracing::warn!(
                max_error = stats.precision.max_error(),
                "the KV index changed its precision to fit its memory budget, which is an eighth of the node's memory; give the router more memory for more precise cache hits"
            );
        }
    }

    fn publish(&self, worker: &WorkerId, update: impl FnOnce(&mut PublishedStatus)) {
        self.handle
            .statuses
            .send_if_modified(|statuses| statuses.get_mut(worker).map(update).is_some());
    }
}

/// Returns a worker's state if `token` belongs to its current subscription.
fn find_worker<'a>(
    workers: &'a mut HashMap<WorkerId, TrackedWorker>,
    worker: &WorkerId,
    token: SubscriptionToken,
) -> Result<&'a mut TrackedWorker, ApplyError> {
    let tracked = workers.get_mut(worker).filter(|it| it.token == token);
    tracked.ok_or(ApplyError::StaleSubscription)
}

#[cfg(test)]
mod tests;
