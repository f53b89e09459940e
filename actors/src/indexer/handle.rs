//! Shared handle for reading the indexer's output without going through its mailbox.
//!
//! Prefix lookups run concurrently on the caller's thread, and worker status is read from a watch channel. Only the
//! indexer writes to either. The two updates that originate in the router are sent to the indexer as messages.

use std::collections::HashMap;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use std::time::Instant;

use starling_ids::BlockHash;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use starling_kv::index::Holder;
use starling_kv::index::IndexLimits;
use starling_kv::index::Overlap;
use starling_kv::index::PrefixIndex;
use starling_protocol::load::LoadReport;
use tokio::sync::watch;

use super::message::IndexerMsg;
use super::message::IndexerSender;
use crate::handle_slot::Seat;

/// A worker not heard for this long is not given requests while there are others.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(2);

/// An engine that has not come round for this long is not given requests while there are others.
pub(super) const STUCK_MS: u64 = 10_000;

/// How long a worker that just appeared may stay unheard.
const INTRODUCTION_MAX: Duration = Duration::from_secs(3);

/// What is known of one worker, at the moment of asking.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerStatus {
    /// Leading blocks of the prompt that it holds.
    pub hit_blocks: u32,
    /// Its last report and when it came, on [`Knowledge::now`]'s clock.
    pub report: Option<(Duration, LoadReport)>,
    /// Heard lately, not stuck and not draining; true also for one that just appeared.
    pub sound: bool,
}

/// The status that the indexer publishes for one worker. Times are on [`Knowledge::now`]'s clock.
#[derive(Debug)]
pub(super) struct PublishedStatus {
    pub(super) incarnation: Incarnation,
    /// When the worker was discovered.
    pub(super) since: Duration,
    pub(super) connected: bool,
    /// When the latest event arrived.
    pub(super) heard: Option<Duration>,
    pub(super) report: Option<(Duration, LoadReport)>,
    /// Whether a complete snapshot of the worker's cache has been indexed.
    pub(super) synced: bool,
    /// Whether the worker's cache is estimated from routing decisions instead of KV events.
    pub(super) approximate: bool,
    /// No approximate entry expires before this time.
    pub(super) next_expiry: Option<Duration>,
}

impl PublishedStatus {
    pub(super) fn sound(&self, now: Duration) -> bool {
        let Some(heard) = self.heard else { return now.saturating_sub(self.since) < INTRODUCTION_MAX };
        let works = self.report.as_ref().is_none_or(|(_, report)| !report.draining && report.turn_age_ms < STUCK_MS);
        self.connected && works && now.saturating_sub(heard) < SILENCE_MAX
    }
}

/// A worker's report, the life it is of, and when it came.
pub(crate) type Told = (WorkerId, Incarnation, Duration, LoadReport);

/// Read access to the prefix index and worker status. Remains valid across indexer restarts.
#[derive(Debug)]
pub struct Knowledge {
    began: Instant,
    pub(super) index: PrefixIndex,
    pub(super) statuses: watch::Sender<HashMap<WorkerId, PublishedStatus>>,
    unread_reports: Mutex<HashSet<WorkerId>>,
    pub(super) indexer: Arc<Seat<IndexerSender>>,
}

impl Default for Knowledge {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            index: PrefixIndex::new(IndexLimits::default()),
            statuses: watch::Sender::default(),
            unread_reports: Mutex::default(),
            indexer: Arc::default(),
        }
    }
}

impl Knowledge {
    /// Time since it was made; the clock of all its times.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// What is known of these workers' lives with regard to a prompt, in their order; `None` for one that is not followed.
    /// One look at the index for all of them.
    #[must_use]
    pub fn survey<'a>(
        &self,
        workers: impl IntoIterator<Item = (&'a WorkerId, Incarnation)>,
        hashes: &[BlockHash],
    ) -> Vec<Option<WorkerStatus>> {
        let now = self.now();
        let mut depths: HashMap<(WorkerId, Incarnation), usize> = HashMap::new();
        for found in self.index.matches(hashes, usize::MAX) {
            let deepest = depths.entry((found.worker, found.incarnation)).or_default();
            *deepest = found.depth.max(*deepest);
        }
        let statuses = self.statuses.borrow();
        let status = |(worker, incarnation): (&WorkerId, Incarnation)| {
            let status = statuses.get(worker).filter(|status| status.incarnation == incarnation)?;
            let depth = depths.get(&(worker.clone(), incarnation)).copied().unwrap_or(0);
            let hit_blocks = u32::try_from(depth).unwrap_or(u32::MAX);
            Some(WorkerStatus { hit_blocks, report: status.report.clone(), sound: status.sound(now) })
        };
        workers.into_iter().map(status).collect()
    }

    /// Reports that came since the last time, the newest of each worker.
    pub(crate) fn take_reports(&self) -> Vec<Told> {
        let fresh = std::mem::take(&mut *self.unread_reports());
        if fresh.is_empty() {
            return Vec::new();
        }
        let statuses = self.statuses.borrow();
        let told = |worker: WorkerId| {
            let status = statuses.get(&worker)?;
            let (at, report) = status.report.clone()?;
            Some((worker, status.incarnation, at, report))
        };
        fresh.into_iter().filter_map(told).collect()
    }

    /// A new shard has to hear everything.
    pub(crate) fn repeat_reports(&self) {
        let workers: Vec<_> = self.statuses.borrow().keys().cloned().collect();
        self.unread_reports().extend(workers);
    }

    /// Every worker followed and whether it is sound.
    pub(crate) fn soundness(&self) -> Vec<(WorkerId, bool)> {
        let now = self.now();
        self.statuses.borrow().iter().map(|(worker, status)| (worker.clone(), status.sound(now))).collect()
    }

    /// Who holds leading blocks of a chain, and how many.
    pub(crate) fn overlaps(&self, chain: &[BlockHash]) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        self.index.overlaps(chain, &mut overlaps);
        overlaps
    }

    /// Whose an overlap is.
    pub(crate) fn who(&self, holder: Holder) -> Option<WorkerId> {
        self.index.who(holder).map(|(worker, ..)| worker)
    }

    /// (worker, block) pairs known.
    #[must_use]
    pub fn memberships(&self) -> usize {
        self.index.memberships()
    }

    /// Leading blocks of a chain that a worker holds.
    #[must_use]
    pub fn depth(&self, worker: &WorkerId, chain: &[BlockHash]) -> usize {
        self.index.depth(worker, chain)
    }

    /// Workers whose inventory is here and who are sound.
    #[must_use]
    pub fn heard(&self) -> usize {
        let now = self.now();
        self.statuses.borrow().values().filter(|status| status.synced && status.sound(now)).count()
    }

    /// Whether the inventories of all these lives are here.
    pub(crate) fn covers<'a>(&self, workers: impl IntoIterator<Item = (&'a WorkerId, Incarnation)>) -> bool {
        let statuses = self.statuses.borrow();
        workers.into_iter().all(|(worker, incarnation)| {
            let status = statuses.get(worker).filter(|status| status.incarnation == incarnation);
            status.is_some_and(|status| status.synced)
        })
    }

    /// Reports a routed prompt to the indexer if the worker publishes no KV events.
    ///
    /// The update is asynchronous and is dropped if the indexer is overloaded or restarting, which can only cost a
    /// cache hit.
    pub(crate) fn gave(&self, worker: &WorkerId, incarnation: Incarnation, chain: &[BlockHash], blocks_max: u32) {
        if !chain.is_empty() && self.statuses.borrow().get(worker).is_some_and(|status| status.approximate) {
            self.send(IndexerMsg::PromptRouted {
                worker: worker.clone(),
                incarnation,
                hashes: chain.to_vec(),
                capacity_blocks: blocks_max,
            });
        }
    }

    /// Asks the indexer to remove expired approximate entries, if there are any.
    pub(crate) fn expire_guesses(&self) {
        let now = self.now();
        if self.statuses.borrow().values().filter_map(|status| status.next_expiry).any(|expiry| expiry <= now) {
            self.send(IndexerMsg::ExpireApproximate);
        }
    }

    /// Makes one of the indexer's tasks panic.
    #[cfg(test)]
    pub(crate) fn inject_task_panic(&self) {
        self.send(IndexerMsg::InjectTaskPanic);
    }

    /// Coalescing queue from the indexer to the router: the workers whose latest load report is unread.
    pub(super) fn unread_reports(&self) -> MutexGuard<'_, HashSet<WorkerId>> {
        self.unread_reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, message: IndexerMsg) {
        if let Some(indexer) = self.indexer.now() {
            indexer.send_or_drop(message);
        }
    }
}
