//! I/O-free state of the disk tier: block placement, queues and fetch decisions.
//!
//! The write queue is bounded by [`MAX_WRITE_QUEUE_BYTES`]. The read queue has no limit of its own,
//! because callers request only as many blocks as they have space for.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;

use super::cost_model::{FetchCostModel, FetchPlan, FetchQuery};
use super::disk_format::IndexRecord;
use super::tier_slots::{SlotAllocation, SlotEntry, SlotId, TierSlots};
use super::{
    FetchId, FetchResult, OffloadBlockSpec, OffloadStats, OffloadedBlock, TierInventory, TierUsage,
};
use crate::events::KvEvent;
use crate::hash::BuildFoldHasher;
use crate::tier::Tier;

/// Size limit of the disk write queue, clamped to between 8 and 4,096 blocks. Excess blocks are
/// dropped.
pub const MAX_WRITE_QUEUE_BYTES: usize = 64 << 20;

/// The disk is considered unresponsive once a read has been in flight this long.
const DISK_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// How long disk writes are paused after a write error.
const WRITE_ERROR_BACKOFF: Duration = Duration::from_secs(5);

/// A block to read from disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadJob {
    pub(super) id: u64,
    pub(super) fetch_id: FetchId,
    pub(super) index: usize,
    pub(super) hash: BlockHash,
    pub(super) entry: SlotEntry,
}

/// A block to write to disk, and the block evicted from its slot.
#[derive(Debug)]
pub(super) struct WriteJob {
    pub(super) block: Arc<OffloadedBlock>,
    pub(super) slot: SlotId,
    pub(super) evicted: Option<BlockHash>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadError {
    Unreadable,
    Corrupt,
}

#[derive(Debug)]
pub(super) struct DiskManager {
    spec: OffloadBlockSpec,
    disk: TierSlots,
    write_queue: VecDeque<BlockHash>,
    /// Blocks queued or being written. These can still be fetched from memory.
    pending_writes: HashMap<BlockHash, Arc<OffloadedBlock>, BuildFoldHasher>,
    max_queued_writes: usize,
    read_queue: VecDeque<ReadJob>,
    /// Start times by read ID.
    inflight_reads: BTreeMap<u64, Duration>,
    last_read_id: u64,
    pub(super) cost_model: FetchCostModel,
    writes_paused_until: Duration,
    events: Vec<KvEvent>,
    stats: OffloadStats,
}

impl DiskManager {
    pub(super) fn new(spec: OffloadBlockSpec, disk: TierSlots) -> Self {
        let bytes_per_block = (spec.block_bytes + 4 * spec.block_size).max(1);
        Self {
            spec,
            disk,
            write_queue: VecDeque::new(),
            pending_writes: HashMap::default(),
            max_queued_writes: (MAX_WRITE_QUEUE_BYTES / bytes_per_block).clamp(8, 4_096),
            read_queue: VecDeque::new(),
            inflight_reads: BTreeMap::new(),
            last_read_id: 0,
            cost_model: FetchCostModel::default(),
            writes_paused_until: Duration::ZERO,
            events: Vec::new(),
            stats: OffloadStats {
                block_bytes: spec.block_bytes as u64,
                ..OffloadStats::default()
            },
        }
    }

    // Read path.

    /// Updates the recency of a request's blocks.
    pub(super) fn record_access(&mut self, chain: &[BlockHash]) {
        for hash in chain.iter().rev() {
            self.disk.touch(*hash);
        }
    }

    pub(super) fn contains(&self, hash: BlockHash) -> bool {
        self.pending_writes.contains_key(&hash) || self.disk.get(hash).is_some()
    }

    fn count_stored(&self, chain: &[BlockHash]) -> usize {
        let stored = chain.iter().take_while(|hash| self.contains(**hash));
        stored.count()
    }

    /// Decides how many leading blocks of `chain` (consecutive blocks of a prompt) are faster to
    /// fetch than to recompute, and counts the others as skipped.
    pub(super) fn plan_fetch(&mut self, chain: &[BlockHash], now: Duration) -> Option<FetchPlan> {
        let num_blocks = self.count_stored(chain);
        let oldest_read_age = self.oldest_read_age(now);
        let plan = self.cost_model.plan_fetch(FetchQuery {
            num_blocks,
            block_bytes: self.spec.block_bytes,
            block_size: self.spec.block_size,
            queued_reads: self.read_queue.len(),
            oldest_read_age,
            now,
        });
        let skipped = (num_blocks - plan.map_or(0, |plan| plan.blocks)) as u64;
        if oldest_read_age > DISK_STALL_THRESHOLD {
            self.stats.skipped_stalled += skipped;
        } else {
            self.stats.skipped_slow += skipped;
        }
        plan
    }

    /// Returns how many leading blocks can be served to another worker, bypassing the cost model.
    /// None can if the disk is stalled.
    pub(super) fn readable_prefix_len(&mut self, chain: &[BlockHash], now: Duration) -> usize {
        let num_blocks = self.count_stored(chain);
        if self.oldest_read_age(now) <= DISK_STALL_THRESHOLD {
            return num_blocks;
        }
        self.stats.skipped_stalled += num_blocks as u64;
        0
    }

    fn oldest_read_age(&self, now: Duration) -> Duration {
        self.inflight_reads
            .values()
            .min()
            .map_or(Duration::ZERO, |oldest| now.saturating_sub(*oldest))
    }

    /// Starts fetching `chain`; result indices start at `first`. Returns the results for blocks
    /// that are missing or still being written, and queues the rest for [`Self::next_read`].
    pub(super) fn fetch(
        &mut self,
        fetch_id: FetchId,
        first: usize,
        chain: &[BlockHash],
    ) -> Vec<FetchResult> {
        let mut ready = Vec::new();

        for (index, hash) in (first..).zip(chain.iter().copied()) {
            let block = self.pending_writes.get(&hash).cloned();
            if block.is_none()
                && let Some(entry) = self.disk.pin(hash)
            {
                self.last_read_id += 1;
                self.read_queue.push_back(ReadJob {
                    id: self.last_read_id,
                    fetch_id,
                    index,
                    hash,
                    entry,
                });
                continue;
            }

            ready.push(FetchResult {
                fetch_id,
                index,
                block,
            });
        }

        ready
    }

    /// Cancels a fetch's queued reads. In-flight reads run to completion.
    pub(super) fn cancel_fetch(&mut self, fetch_id: FetchId) {
        self.read_queue.retain(|job| {
            if job.fetch_id == fetch_id {
                self.disk.unpin(job.entry.slot);
            }
            job.fetch_id != fetch_id
        });
    }

    pub(super) fn record_timeout(&mut self) {
        self.stats.timeouts += 1;
    }

    pub(super) fn record_fetched(&mut self, num_blocks: usize) {
        self.stats.disk.fetched += num_blocks as u64;
    }

    pub(super) fn next_read(&mut self, now: Duration) -> Option<ReadJob> {
        let job = self.read_queue.pop_front()?;
        self.inflight_reads.insert(job.id, now);
        Some(job)
    }

    /// Completes a read. An unreadable or corrupt block is removed from the tier.
    pub(super) fn complete_read(
        &mut self,
        job: &ReadJob,
        now: Duration,
        read: Result<OffloadedBlock, ReadError>,
    ) -> (FetchResult, Option<IndexRecord>) {
        let concurrency = self.inflight_reads.len().max(1);
        let started_at = self.inflight_reads.remove(&job.id).unwrap_or(now);
        let elapsed =
            now.saturating_sub(started_at) / u32::try_from(concurrency).unwrap_or(u32::MAX);
        self.cost_model
            .record_read(self.spec.block_bytes, elapsed, now);
        self.disk.unpin(job.entry.slot);

        let mut record = None;
        if let Err(error) = read {
            match error {
                ReadError::Unreadable => self.stats.disk.read_errors += 1,
                ReadError::Corrupt => self.stats.disk.corrupt += 1,
            }
            // Remove only the copy that failed: the block may have been written again during the
            // read.
            if self.disk.get(job.hash) == Some(job.entry) {
                self.disk.remove(job.hash);
                self.emit_removed(job.hash);
                record = Some(IndexRecord::Remove(job.hash));
            }
        }

        let result = FetchResult {
            fetch_id: job.fetch_id,
            index: job.index,
            block: read.ok().map(Arc::new),
        };
        (result, record)
    }

    // Write path.

    /// Returns whether to write a block. Refreshes an existing copy's recency.
    pub(super) fn should_offload(&mut self, hash: BlockHash, now: Duration) -> bool {
        if self.disk.capacity() == 0 || self.pending_writes.contains_key(&hash) {
            return false;
        }
        if self.disk.get(hash).is_some() {
            self.disk.touch(hash);
            return false;
        }
        if self.write_queue.len() >= self.max_queued_writes || now < self.writes_paused_until {
            self.stats.disk.dropped += 1;
            return false;
        }
        true
    }

    pub(super) fn record_dropped_writes(&mut self, num_blocks: u64) {
        self.stats.disk.dropped += num_blocks;
    }

    /// Queues a block for writing, unless it is stored or the queue is full.
    pub(super) fn offload(&mut self, block: Arc<OffloadedBlock>, now: Duration) {
        if self.should_offload(block.hash, now) {
            self.write_queue.push_back(block.hash);
            self.pending_writes.insert(block.hash, block);
        }
    }

    pub(super) fn has_write_capacity(&self) -> bool {
        self.write_queue.len() < self.max_queued_writes
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.pending_writes.is_empty()
    }

    pub(super) fn next_write(&mut self) -> Option<WriteJob> {
        while let Some(hash) = self.write_queue.pop_front() {
            let Some(block) = self.pending_writes.get(&hash).cloned() else {
                continue;
            };

            let (slot, evicted) = match self.disk.allocate(hash) {
                SlotAllocation::Free(slot) => (slot, None),
                SlotAllocation::Replaced(slot, evicted) => {
                    self.stats.disk.evicted += 1;
                    self.emit_removed(evicted);
                    (slot, Some(evicted))
                }
                SlotAllocation::Rejected => {
                    self.stats.disk.rejected += 1;
                    self.pending_writes.remove(&hash);
                    continue;
                }
            };

            return Some(WriteJob {
                block,
                slot,
                evicted,
            });
        }
        None
    }

    /// Completes a write and returns the records to append to the on-disk index. `written` is the
    /// block's checksum, or `None` if the write failed.
    pub(super) fn complete_write(
        &mut self,
        job: &WriteJob,
        now: Duration,
        written: Option<u64>,
    ) -> Vec<IndexRecord> {
        let hash = job.block.hash;
        let parent = job.block.parent;
        self.pending_writes.remove(&hash);

        let mut records: Vec<IndexRecord> =
            job.evicted.map(IndexRecord::Remove).into_iter().collect();
        match written {
            Some(checksum) if self.disk.commit_write(job.slot, parent, checksum) => {
                self.stats.disk.stored += 1;
                self.emit_stored(parent, hash);
                let entry = SlotEntry {
                    slot: job.slot,
                    parent,
                    checksum,
                };
                records.push(IndexRecord::Put(hash, entry));
            }
            Some(_) => {}
            None => {
                self.disk.abort_write(job.slot);
                self.writes_paused_until = now + WRITE_ERROR_BACKOFF;
                self.record_write_error();
            }
        }

        records
    }

    pub(super) fn record_write_error(&mut self) {
        self.stats.disk.write_errors += 1;
    }

    // Inventory, events and statistics.

    pub(super) fn disk_entries(&self) -> Vec<(BlockHash, SlotEntry)> {
        self.disk.iter().collect()
    }

    pub(super) fn disk_len(&self) -> usize {
        self.disk.len()
    }

    pub(super) fn inventory(&self) -> TierInventory {
        let blocks = self.disk.iter().map(|(hash, entry)| (entry.parent, hash));
        (Tier::Disk, blocks.collect())
    }

    pub(super) fn take_events(&mut self) -> Vec<KvEvent> {
        std::mem::take(&mut self.events)
    }

    pub(super) fn stats(&self, now: Duration) -> OffloadStats {
        OffloadStats {
            pending_reads: (self.read_queue.len() + self.inflight_reads.len()) as u64,
            pending_writes: self.pending_writes.len() as u64,
            disk_wait_ms: self.cost_model.disk_wait_ms(
                self.spec.block_bytes,
                self.read_queue.len(),
                self.oldest_read_age(now),
            ),
            disk: TierUsage {
                block_ms: self.cost_model.block_ms(self.spec.block_bytes),
                blocks: self.disk.len() as u64,
                max_blocks: u64::from(self.disk.capacity()),
                bytes_per_second: self.cost_model.bytes_per_second(),
                ..self.stats.disk
            },
            ..self.stats
        }
    }

    fn emit_stored(&mut self, parent: Option<BlockHash>, hash: BlockHash) {
        match self.events.last_mut() {
            Some(KvEvent::OffloadStored { blocks, .. })
                if parent.is_some() && blocks.last().copied() == parent =>
            {
                blocks.push(hash);
            }
            _ => self.events.push(KvEvent::OffloadStored {
                tier: Tier::Disk,
                parent,
                blocks: vec![hash],
            }),
        }
    }

    fn emit_removed(&mut self, hash: BlockHash) {
        match self.events.last_mut() {
            Some(KvEvent::OffloadRemoved { blocks, .. }) => blocks.push(hash),
            _ => self.events.push(KvEvent::OffloadRemoved {
                tier: Tier::Disk,
                blocks: vec![hash],
            }),
        }
    }

    /// Asserts that the slot table and the queues agree and that no slot has leaked.
    pub(super) fn check_invariants(&self) {
        self.disk.check_invariants();
        assert!(self.write_queue.len() <= self.pending_writes.len());
        assert!(self.write_queue.len() <= self.max_queued_writes);

        let idle = self.read_queue.is_empty()
            && self.inflight_reads.is_empty()
            && self.pending_writes.is_empty();
        let busy = self.disk.num_busy();
        assert!(!idle || busy == 0, "{busy} busy slots without I/O");
    }
}
