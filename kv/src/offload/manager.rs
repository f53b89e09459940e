//! I/O-free state of the disk tier: block placement, queues and fetch decisions.
//!
//! Each write states the queue length at which it is dropped. The read queue has no limit of its
//! own, because callers request only as many blocks as they have space for.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use starling_ids::BlockHash;

use super::cost_model::{FetchCostModel, FetchPlan, ReadBacklog};
use super::tier_slots::{SlotEntry, SlotId, TierSlots};
use super::{BlockLabel, BlockWrite, OffloadBlockSpec, OffloadStats, OffloadedBlock, TierUsage};
use crate::events::{EventLog, KvEvent};
use crate::tier::Tier;

/// The disk is considered unresponsive once a read has been in flight this long.
const DISK_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// How long disk writes are paused after a write error.
const WRITE_ERROR_BACKOFF: Duration = Duration::from_secs(5);

/// Set when a read ends, to `None` if the block was evicted, unreadable or corrupt.
pub(super) type ReadResult = OnceLock<Option<Arc<OffloadedBlock>>>;

/// A block to read from disk.
#[derive(Debug)]
pub(super) struct ReadJob {
    pub(super) hash: BlockHash,
    pub(super) entry: SlotEntry,
    /// Zero while the job is queued.
    started_at: Duration,
    result: Weak<ReadResult>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadError {
    Unreadable,
    Corrupt,
}

/// The bookkeeping of one disk tier. Times are on the caller's clock.
#[derive(Debug)]
pub struct DiskManager {
    /// Decides between reading and recomputing. The caller feeds it prefill measurements.
    pub cost_model: FetchCostModel,
    pub(super) slots: TierSlots,
    /// The counters, and the number of pending writes.
    pub(super) stats: OffloadStats,
    write_queue: VecDeque<BlockWrite>,
    writes_paused_until: Duration,
    read_queue: VecDeque<ReadJob>,
    /// The [announced](super::BlockReadStream::announce) reads that are not queued yet.
    pub(super) num_upcoming_reads: usize,
    /// The start times of the reads in flight.
    inflight_reads: Vec<Duration>,
    events: EventLog,
}

impl DiskManager {
    /// Creates an empty tier of `num_slots` blocks, which may be none.
    pub fn new(spec: OffloadBlockSpec, num_slots: u32) -> Self {
        Self::with_slots(spec, TierSlots::new(num_slots, &[]))
    }

    pub(super) fn with_slots(spec: OffloadBlockSpec, slots: TierSlots) -> Self {
        Self {
            cost_model: FetchCostModel::new(spec.block_bytes, spec.block_size),
            slots,
            stats: OffloadStats::default(),
            write_queue: VecDeque::new(),
            writes_paused_until: Duration::ZERO,
            read_queue: VecDeque::new(),
            num_upcoming_reads: 0,
            inflight_reads: Vec::new(),
            events: EventLog::default(),
        }
    }

    /// Drops all writes until [`Self::recover`], because the tier's files are not open.
    pub(super) fn suspend_writes(&mut self) {
        self.writes_paused_until = Duration::MAX;
    }

    /// Takes and announces the blocks of a tier that has opened late, and resumes its writes.
    pub(super) fn recover(&mut self, slots: TierSlots) {
        for (hash, entry) in slots.iter() {
            self.events.record_stored(entry.parent, hash);
        }
        self.slots = slots;
        self.writes_paused_until = Duration::ZERO;
    }

    // Read path.

    /// Marks `chain`, a request's block hashes in prompt order, as used. Later blocks are then
    /// evicted before the prefix that they depend on.
    pub fn record_access(&mut self, chain: &[BlockHash]) {
        for hash in chain.iter().rev() {
            self.slots.touch(*hash);
        }
    }

    /// Returns whether the tier has the block, without updating its recency.
    pub fn contains(&self, hash: BlockHash) -> bool {
        self.slots.get(hash).is_some()
    }

    /// Returns how many leading blocks of `chain` can be read. None can if the disk is stalled.
    pub(super) fn count_readable(&mut self, chain: &[BlockHash], now: Duration) -> usize {
        let stored = chain.iter().take_while(|hash| self.contains(**hash));
        let num_blocks = stored.count();
        if self.backlog(now).oldest_read_age <= DISK_STALL_THRESHOLD {
            return num_blocks;
        }

        self.stats.skipped_stalled += num_blocks as u64;
        0
    }

    /// Plans to read the leading blocks of `chain` (consecutive blocks of a prompt), unless
    /// recomputing them is faster.
    pub fn plan_fetch(&mut self, chain: &[BlockHash], now: Duration) -> Option<FetchPlan> {
        let num_blocks = self.count_readable(chain, now);
        let backlog = self.backlog(now);
        let plan = self.cost_model.plan_fetch(num_blocks, backlog, now);
        if plan.is_none() {
            self.stats.skipped_slow += num_blocks as u64;
        }
        plan
    }

    fn backlog(&self, now: Duration) -> ReadBacklog {
        let oldest = self.inflight_reads.iter().min();
        ReadBacklog {
            queued_reads: self.read_queue.len() + self.num_upcoming_reads,
            oldest_read_age: now.saturating_sub(*oldest.unwrap_or(&now)),
        }
    }

    /// Queues a read for [`Self::next_read`], unless the block is missing.
    pub(super) fn queue_read(&mut self, hash: BlockHash) -> Arc<ReadResult> {
        let Some(entry) = self.slots.get(hash) else {
            return Arc::new(ReadResult::from(None));
        };

        let result = Arc::new(ReadResult::new());
        self.read_queue.push_back(ReadJob {
            hash,
            entry,
            started_at: Duration::ZERO,
            result: Arc::downgrade(&result),
        });
        result
    }

    /// Cancels the queued reads whose results were dropped. Reads in flight run to completion.
    pub(super) fn cancel_abandoned_reads(&mut self) {
        self.read_queue.retain(|job| job.result.strong_count() > 0);
    }

    pub(super) fn next_read(&mut self, now: Duration) -> Option<ReadJob> {
        let mut job = self.read_queue.pop_front()?;
        job.started_at = now;
        self.inflight_reads.push(now);
        Some(job)
    }

    /// Completes a read. An unreadable or corrupt block is removed from the tier.
    pub(super) fn complete_read(
        &mut self,
        job: &ReadJob,
        now: Duration,
        read: Result<OffloadedBlock, ReadError>,
    ) {
        let concurrency = self.inflight_reads.len().max(1) as u32;
        let elapsed = now.saturating_sub(job.started_at) / concurrency;
        self.cost_model.record_read(elapsed, now);
        let is_this_read = |started_at: &Duration| *started_at == job.started_at;
        if let Some(index) = self.inflight_reads.iter().position(is_this_read) {
            self.inflight_reads.swap_remove(index);
        }

        // The read of a block that was evicted meanwhile fails through no fault of the disk.
        if let Err(error) = &read
            && self.slots.get(job.hash) == Some(job.entry)
        {
            match error {
                ReadError::Unreadable => self.stats.disk.read_errors += 1,
                ReadError::Corrupt => self.stats.disk.corrupt += 1,
            }
            self.slots.remove(job.hash);
            self.events.record_removed(job.hash);
        }

        if let Some(result) = job.result.upgrade() {
            result.set(read.ok().map(Arc::new)).ok();
        }
    }

    // Write path.

    /// Returns whether to write a block. Refreshes an existing copy's recency.
    pub(super) fn should_write(
        &mut self,
        hash: BlockHash,
        max_queued: usize,
        now: Duration,
    ) -> bool {
        if self.slots.touch(hash) {
            return false;
        }

        let is_dropped = self.write_queue.len() >= max_queued || now < self.writes_paused_until;
        self.stats.disk.dropped += u64::from(is_dropped);
        !is_dropped
    }

    /// The write is pending until [`Self::end_write`].
    pub(super) fn queue_write(&mut self, write: BlockWrite) {
        self.write_queue.push_back(write);
        self.stats.pending_writes += 1;
    }

    pub(super) fn next_write(&mut self) -> Option<BlockWrite> {
        self.write_queue.pop_front()
    }

    pub(super) fn end_write(&mut self) {
        self.stats.pending_writes -= 1;
    }

    /// Reserves a slot for a block, unless the block is stored. One write may have a slot at a time.
    pub(super) fn allocate_slot(&mut self, hash: BlockHash) -> Option<SlotId> {
        if self.slots.touch(hash) {
            return None;
        }

        let (slot, evicted) = self.slots.allocate()?;
        if let Some(evicted) = evicted {
            self.stats.disk.evicted += 1;
            self.events.record_removed(evicted);
        }
        Some(slot)
    }

    /// Stores a block that was written to its reserved slot.
    pub(super) fn commit_slot(&mut self, hash: BlockHash, entry: SlotEntry) {
        self.slots.insert(hash, entry);
        self.stats.disk.stored += 1;
        self.events.record_stored(entry.parent, hash);
    }

    /// After a failed write, drops the queued writes and pauses new ones.
    pub(super) fn back_off(&mut self, now: Duration) {
        let num_dropped = std::mem::take(&mut self.write_queue).len() as u64;
        self.stats.pending_writes -= num_dropped;
        self.stats.disk.dropped += num_dropped;

        self.stats.disk.write_errors += 1;
        self.writes_paused_until = now + WRITE_ERROR_BACKOFF;
    }

    /// Stores a block without data, for simulations. Returns whether that took a write.
    pub fn simulate_write(&mut self, label: BlockLabel) -> bool {
        let Some(slot) = self.allocate_slot(label.hash) else {
            return false;
        };

        let entry = SlotEntry {
            slot,
            parent: label.parent,
            checksum: 0,
        };
        self.commit_slot(label.hash, entry);
        true
    }

    /// Sets the number of blocks that a new read has to wait for, for simulations.
    pub fn simulate_backlog(&mut self, num_blocks: usize) {
        self.num_upcoming_reads = num_blocks;
    }

    // Inventory, events and statistics.

    /// Lists the stored blocks in one [bucket](crate::bucket_map).
    pub fn list_bucket(&self, bucket: usize) -> Vec<BlockHash> {
        self.slots.list_bucket(bucket).collect()
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        let events = self.events.take().into_iter();
        events.map(|event| event.offloaded(Tier::Disk)).collect()
    }

    /// Returns a snapshot of the statistics that concern the disk.
    pub fn stats(&self, now: Duration) -> OffloadStats {
        OffloadStats {
            pending_reads: (self.read_queue.len() + self.inflight_reads.len()) as u64,
            disk_wait_ms: self.cost_model.disk_wait_ms(self.backlog(now)),
            disk: TierUsage {
                block_ms: self.cost_model.block_ms(),
                blocks: self.slots.len() as u64,
                max_blocks: u64::from(self.slots.capacity),
                bytes_per_second: self.cost_model.bytes_per_second(),
                ..self.stats.disk
            },
            ..self.stats
        }
    }
}
