//! Shared handle for reading the indexer's output without going through its mailbox.
//!
//! Prefix lookups run concurrently on the caller's thread, and worker status is read from a watch
//! channel. Only the indexer writes to either. The router reports the prompts that it has routed in
//! messages to the indexer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::index::{CacheOwner, Overlap, Precision, PrefixIndex, TierSizes};
use starling_protocol::load::LoadReport;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};

use super::message::{IndexerMsg, IndexerSender};
use crate::handle_slot::HandleSlot;

/// A worker that sends no event for this long is unhealthy and used only as a last resort.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// A worker whose engine heartbeat is this old is unhealthy.
pub(super) const STALL_THRESHOLD_MS: u64 = 10_000;

/// How long a newly discovered worker counts as healthy before its first event.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A reader that falls further behind reads every worker's latest report instead.
pub(super) const MAX_UNREAD_REPORTS: usize = 1_024;

/// A worker's load and health at the time of a query.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexedWorker {
    /// The latest load report and its arrival time on [`IndexHandle::now`]'s clock.
    pub report: Option<(Duration, LoadReport)>,
    /// Whether the worker is responsive and neither stalled nor draining. Newly discovered workers
    /// count as healthy.
    pub is_healthy: bool,
}

/// The status that the indexer publishes for one worker. Times are on [`IndexHandle::now`]'s clock.
#[derive(Debug)]
pub(super) struct PublishedStatus {
    pub(super) incarnation: Incarnation,
    pub(super) discovered_at: Duration,
    pub(super) connected: bool,
    pub(super) last_event_at: Option<Duration>,
    pub(super) report: Option<(Duration, LoadReport)>,
    /// Whether a complete snapshot of the worker's cache has been indexed.
    pub(super) synced: bool,
    /// Whether the worker's cache is estimated from routing decisions instead of KV events.
    pub(super) approximate: bool,
}

impl PublishedStatus {
    pub(super) fn is_healthy(&self, now: Duration) -> bool {
        let Some(last_event_at) = self.last_event_at else {
            return now.saturating_sub(self.discovered_at) < FIRST_EVENT_TIMEOUT;
        };
        let is_serving = self.report.as_ref().is_none_or(|(_, report)| {
            !report.draining && report.heartbeat_age_ms < STALL_THRESHOLD_MS
        });
        self.connected && is_serving && now.saturating_sub(last_event_at) < EVENT_TIMEOUT
    }
}

/// A load report with its sender and arrival time.
pub(crate) type ReceivedReport = (WorkerId, Incarnation, Duration, LoadReport);

/// Read access to the prefix index and worker status. Remains valid across indexer restarts.
#[derive(Debug)]
pub struct IndexHandle {
    created_at: Instant,
    pub(super) index: PrefixIndex,
    /// Counts the frames of snapshots, which shows that a warm-up is advancing.
    pub(super) num_snapshot_frames: AtomicU64,
    pub(super) statuses: watch::Sender<HashMap<WorkerId, PublishedStatus>>,
    /// Names the sender of each new load report.
    pub(super) reporters: broadcast::Sender<WorkerId>,
    pub(super) indexer: Arc<HandleSlot<IndexerSender>>,
}

impl IndexHandle {
    /// Creates an empty index with a memory budget of `max_bytes`.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            created_at: Instant::now(),
            index: PrefixIndex::new(max_bytes),
            num_snapshot_frames: AtomicU64::new(0),
            statuses: watch::Sender::default(),
            reporters: broadcast::Sender::new(MAX_UNREAD_REPORTS),
            indexer: Arc::default(),
        }
    }

    /// Returns the time since the handle was created. All index timestamps use this clock.
    pub fn now(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// Returns each worker's status, in input order. Untracked workers yield `None`.
    pub fn worker_statuses<'a>(
        &self,
        workers: impl IntoIterator<Item = (&'a WorkerId, Incarnation)>,
    ) -> Vec<Option<IndexedWorker>> {
        let now = self.now();
        let statuses = self.statuses.borrow();
        let status = |(worker, incarnation): (&WorkerId, Incarnation)| {
            let status = statuses
                .get(worker)
                .filter(|status| status.incarnation == incarnation)?;
            Some(IndexedWorker {
                report: status.report.clone(),
                is_healthy: status.is_healthy(now),
            })
        };

        workers.into_iter().map(status).collect()
    }

    /// Returns each tracked worker and whether it is healthy.
    pub(crate) fn worker_health(&self) -> Vec<(WorkerId, bool)> {
        let now = self.now();
        self.statuses
            .borrow()
            .iter()
            .map(|(worker, status)| (worker.clone(), status.is_healthy(now)))
            .collect()
    }

    /// Returns the caches that hold a prefix of `chain`, a prompt's block hashes, with the length
    /// of each match.
    pub(crate) fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap> {
        self.index.overlaps(chain, prompt_tokens as usize)
    }

    pub(crate) fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.index.resolve_owner(owner)
    }

    pub(crate) fn precision(&self) -> Precision {
        self.index.stats().precision
    }

    pub(crate) fn num_snapshot_frames(&self) -> u64 {
        self.num_snapshot_frames.load(Ordering::Relaxed)
    }

    /// Counts the `workers` whose snapshots have yet to be indexed.
    pub(crate) fn count_unsynced<'a>(
        &self,
        workers: impl IntoIterator<Item = (&'a WorkerId, Incarnation)>,
    ) -> usize {
        let statuses = self.statuses.borrow();
        let is_unsynced = |(worker, incarnation): &(&WorkerId, Incarnation)| {
            let status = statuses.get(*worker);
            !status.is_some_and(|status| status.incarnation == *incarnation && status.synced)
        };
        workers.into_iter().filter(is_unsynced).count()
    }

    /// Reports a routed prompt to the indexer if no KV events will describe it.
    ///
    /// The update is asynchronous and is dropped if the indexer is overloaded or restarting, which
    /// can only cost a cache hit. Until it is applied, the router predicts hits from its in-flight
    /// prompts, as it does for workers whose KV events have not arrived yet.
    pub(crate) fn record_routed_prompt(
        &self,
        worker: &WorkerId,
        incarnation: Incarnation,
        hashes: &[BlockHash],
        is_pass_through: bool,
        sizes: TierSizes,
    ) {
        let is_approximate = |status: &PublishedStatus| status.approximate || is_pass_through;
        if !hashes.is_empty()
            && self
                .statuses
                .borrow()
                .get(worker)
                .is_some_and(is_approximate)
        {
            self.send(IndexerMsg::PromptRouted {
                worker: worker.clone(),
                incarnation,
                hashes: hashes.to_vec(),
                sizes,
            });
        }
    }

    fn send(&self, message: IndexerMsg) {
        if let Some(indexer) = self.indexer.get() {
            indexer.send_or_drop(message);
        }
    }
}

/// A position in the stream of load reports.
pub(crate) struct ReportReader {
    reporters: broadcast::Receiver<WorkerId>,
    /// Whether the reader is new or has missed reports.
    is_behind: bool,
}

impl ReportReader {
    pub(crate) fn new(index: &IndexHandle) -> Self {
        Self {
            reporters: index.reporters.subscribe(),
            is_behind: true,
        }
    }

    /// Returns the latest load report of each worker that has reported since the last call.
    pub(crate) fn take_unread(&mut self, index: &IndexHandle) -> Vec<ReceivedReport> {
        let mut unread = HashSet::new();
        loop {
            match self.reporters.try_recv() {
                Ok(worker) => _ = unread.insert(worker),
                Err(TryRecvError::Lagged(_)) => self.is_behind = true,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }

        let statuses = index.statuses.borrow();
        if std::mem::take(&mut self.is_behind) {
            unread.extend(statuses.keys().cloned());
        }
        let latest_report = |worker: WorkerId| {
            let status = statuses.get(&worker)?;
            let (received_at, report) = status.report.clone()?;
            Some((worker, status.incarnation, received_at, report))
        };
        unread.into_iter().filter_map(latest_report).collect()
    }
}

#[cfg(test)]
mod inspection {
    use super::*;

    impl IndexHandle {
        /// Returns the number of indexed (worker, block) pairs.
        pub(crate) fn num_entries(&self) -> usize {
            self.index.stats().num_blocks
        }

        /// Returns how many leading blocks of `chain` the worker has cached.
        pub(crate) fn prefix_depth(&self, worker: &WorkerId, chain: &[BlockHash]) -> usize {
            let overlaps = self.index.overlaps(chain, usize::MAX).into_iter();
            let own = overlaps.filter(|it| self.resolve_owner(it.owner).as_ref() == Some(worker));
            own.map(|overlap| overlap.device as usize)
                .max()
                .unwrap_or(0)
        }

        /// Returns the number of healthy workers whose snapshot has been indexed.
        pub(crate) fn num_synced_workers(&self) -> usize {
            let now = self.now();
            self.statuses
                .borrow()
                .values()
                .filter(|status| status.synced && status.is_healthy(now))
                .count()
        }

        /// Makes one of the indexer's tasks panic.
        pub(crate) fn inject_task_panic(&self) {
            self.send(IndexerMsg::InjectTaskPanic);
        }
    }
}
