//! Tracks each sequence's blocks in the host cache and runs the engine's save and load jobs.
//!
//! A sequence runs one copy at a time, so its block table only changes between copies. The copies
//! run in the transfer actors of the engine's devices. Disk reads and checksums have threads here,
//! and no job waits for a checksum.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, SequenceId, TokenId};
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskStore, HostCache};
use starling_kv::pool::BlockId;
use starling_kv_direct::{CopyKind, DirectError, HostPinner};
use starling_kv_transport::{BlockSink, HeldBlocks, KvMemory};
use starling_metrics::Metric;

use super::block_table::{BlockTable, SequenceBlock};
use super::idle::IdleSequences;
use super::write_back::{Residence, WriteBack};
use crate::copy::block_copier::{
    BlockCopier, BlockMapping, ChecksumThread, EnginePart, is_corrupt, read_verified,
};
use crate::copy::copy_queues::CopyQueues;
use crate::copy::copy_thread::{CopyThread, Waker};
use crate::error::ConnectorError;
use crate::session::connection::{Connection, Job, JobKind};
use crate::session::messages::{LoadablePrefix, SaveKind};

/// Time limit for reading a load's blocks: a base and an allowance per block. Both are less than the
/// connector's, so that a slow disk does not end the session.
const DISK_READ_TIMEOUT: Duration = Duration::from_secs(3);
const DISK_READ_TIME_PER_BLOCK: Duration = Duration::from_millis(5);
/// How long the blocks of an ended sequence wait for the engine's final save.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A background save holds the engine's blocks, so one that would start later than this is skipped.
const MAX_SAVE_DELAY: Duration = Duration::from_secs(2);
/// A flush copies a whole sequence, which may be this many times as long as the load that it serves.
const MAX_FLUSH_RATIO: usize = 8;
/// Number of LRU refreshes of idle sequences' checkpoints per turnover of the host cache.
const CHECKPOINT_REFRESHES: u64 = 8;
/// Spreads such a refresh over several saves, so that it does not delay token streams.
const MAX_REFRESHES_PER_SAVE: usize = 64;

struct SequenceState {
    table: BlockTable,
    jobs: VecDeque<Arc<Job>>,
    is_copying: bool,
    /// The job that was started last.
    current_job: Weak<Job>,
    /// Whether a decode worker waits for the saves.
    is_handed_off: bool,
    direct: Option<DirectTransfer>,
    /// Cleared when the engine finishes the sequence or disconnects, or a save is incomplete.
    expects_saves: bool,
    /// When the worker stopped serving the sequence.
    ended_at: Option<Instant>,
    /// `None` if the host cache must have all of the sequence's blocks.
    write_back: Option<WriteBack>,
    /// Whether the running copy is a flush or a write-back.
    is_copy_full_save: bool,
    /// Whether the engine may load blocks that only another sequence has, on the device.
    may_need_flush: bool,
    /// Whether no later request is expected to continue it.
    is_transient: bool,
}

impl SequenceState {
    fn residence(&self) -> Option<Residence> {
        Some(self.write_back.as_ref()?.residence)
    }

    fn set_residence(&mut self, residence: Residence) {
        if let Some(write_back) = &mut self.write_back {
            write_back.residence = residence;
        }
    }

    fn is_on_device(&self) -> bool {
        let awaits_hand_off = self.is_handed_off && self.ended_at.is_none();
        !awaits_hand_off
            && self
                .write_back
                .as_ref()
                .is_some_and(WriteBack::is_on_device)
    }

    /// Returns whether the connector has sent a flush or a write-back that has not ended.
    fn has_full_save(&self) -> bool {
        let mut queued = self.jobs.iter();
        self.is_copy_full_save || queued.any(|job| job.request.save != SaveKind::Incremental)
    }

    fn is_flushing(&self, now: Instant) -> bool {
        self.has_full_save() || (self.write_back.as_ref()).is_some_and(|it| it.awaits_flush(now))
    }

    /// Records that the engine has the prompt's cached blocks, which replace the session's last turn.
    fn start_running(&mut self, cache: &mut HostCache) {
        if self.residence() == Some(Residence::Queued) {
            self.set_residence(Residence::Running);
            self.table.pin_prefix(cache, self.table.num_tokens());
            cache.demote_replaced_branch(self.table.prefix());
        }
    }

    /// Gives up the host copies of blocks that the device keeps.
    fn demote_duplicates(&mut self, cache: &mut HostCache) {
        if self.is_on_device() && !self.is_copying && self.jobs.is_empty() {
            self.table.demote(cache);
            if self.residence() == Some(Residence::Idle) {
                self.table.release_leaves(cache);
            }
        }
    }

    /// Returns how many leading blocks of `prefix` a flush or a write-back would save.
    fn count_shared(&self, prefix: &[BlockHash]) -> usize {
        let write_back = self.write_back.as_ref();
        let write_back =
            write_back.filter(|it| it.residence != Residence::Evicted || self.has_full_save());
        write_back.map_or(0, |it| it.count_shared(self.table.full_hashes(), prefix))
    }

    /// Returns whether nothing happens to the sequence until it is flushed or evicted.
    fn is_at_rest(&self, now: Instant) -> bool {
        self.residence() == Some(Residence::Idle)
            && self.ended_at.is_some()
            && !self.is_copying
            && self.jobs.is_empty()
            && !self.is_flushing(now)
    }

    fn is_done(&self, now: Instant) -> bool {
        let expects_saves = match self.residence() {
            Some(Residence::Idle) => return false,
            Some(residence) => residence != Residence::Evicted,
            None => self.expects_saves || matches!(self.direct, Some(DirectTransfer::Export(_))),
        };
        let has_all_saves = |end| !expects_saves || now >= end + FINAL_SAVE_TIMEOUT;
        !self.is_copying && self.ended_at.is_some_and(has_all_saves)
    }
}

/// What a disaggregated sequence does on this engine.
#[derive(Debug)]
pub enum TransferRole {
    /// Computes the prompt, which the decode worker reads from the host cache.
    Prefill,
    /// Computes the prompt, and lends the blocks of every save to a direct transfer.
    DirectPrefill(BlockSink),
    /// Lends the blocks of its first load to a direct transfer, which fills them.
    DirectDecode(BlockSink),
}

/// A sequence's part in a transfer from engine to engine.
enum DirectTransfer {
    /// Gets the blocks of every save.
    Export(BlockSink),
    /// Gets the blocks of the first load. Should it fail, the host cache has `num_cached_tokens`.
    Import {
        sink: BlockSink,
        num_cached_tokens: usize,
    },
    /// The load that the transfer is filling.
    Importing(Weak<Job>),
}

/// A sequence that has `num_shared` leading blocks of a prefix on the device.
struct Holder<'a> {
    id: SequenceId,
    sequence: &'a SequenceState,
    num_shared: usize,
}

/// A block that a job copies, and its place in the engine.
type JobBlock = (SequenceBlock, EnginePart);

enum CopyResult {
    Saved {
        blocks: Vec<(SequenceBlock, BlockId)>,
        is_valid: bool,
    },
    /// Background saves were too far behind.
    SaveSkipped(Vec<BlockId>),
    /// The first `num_read` of `blocks` were read from disk for `load`.
    ReadFromDisk {
        blocks: Vec<(SequenceBlock, BlockId)>,
        num_read: usize,
        load: Arc<Job>,
        load_blocks: Vec<JobBlock>,
    },
    Loaded {
        num_blocks: usize,
        num_full_attention_blocks: usize,
        elapsed: Duration,
    },
    LoadFailed,
}

/// Owns the host cache of one engine, and outlives that engine's restarts.
pub struct BlockManager {
    /// The blocks' hashes, pins and eviction order.
    pub cache: HostCache,
    /// The bytes of the cache's blocks.
    pub memory: KvMemory,
    /// The blocks that failed verification on their way to disk: overwritten, or corrupt.
    skipped_writes: Receiver<BlockId>,
    /// All but those in `idle`.
    sequences: HashMap<SequenceId, SequenceState>,
    /// The sequences that are [at rest](SequenceState::is_at_rest).
    idle: IdleSequences<SequenceState>,
    queues: Option<CopyQueues>,
    /// The current connection, if its connector writes back.
    write_back_connection: Option<Weak<Connection>>,
    /// The count of stored blocks at which all idle checkpoints are refreshed next.
    next_checkpoint_refresh: u64,
    /// The idle sequences that the current refresh has yet to visit.
    unrefreshed: Vec<SequenceId>,
    /// Completes saves and loads.
    completions: CopyThread<(SequenceId, CopyResult)>,
    checksums: ChecksumThread,
    /// Page-locks `memory` for the engine's GPUs.
    pub pinner: HostPinner,
    disk_reads: CopyThread<(SequenceId, CopyResult)>,
}

impl BlockManager {
    /// Starts the threads, which call `waker` when [`Self::poll`] has work.
    pub fn start(
        memory: KvMemory,
        groups: CacheGroups,
        disk: Option<DiskStore>,
        waker: &Waker,
    ) -> io::Result<Self> {
        let host_bytes = memory.region.len() as u64;
        let mut cache = HostCache::new(host_bytes, memory.block_bytes, groups, disk);

        let (skipped, skipped_writes) = sync_channel(cache.pool().available() as usize);
        let host = memory.clone();
        cache.set_block_reader(move |block_id, label, buffer| {
            let is_read = read_verified(&host, block_id, label, buffer);
            if !is_read {
                skipped.try_send(block_id).ok();
            }
            is_read
        });

        let wake = waker.clone();
        Ok(Self {
            pinner: HostPinner::spawn(memory.region.clone(), memory.block_bytes, move || wake())?,
            skipped_writes,
            checksums: ChecksumThread::start(&memory)?,
            cache,
            memory,
            sequences: HashMap::new(),
            idle: IdleSequences::new(),
            queues: None,
            write_back_connection: None,
            next_checkpoint_refresh: 0,
            unrefreshed: Vec::new(),
            completions: CopyThread::start("kv-hand-off", waker.clone())?,
            disk_reads: CopyThread::start("kv-onboard", waker.clone())?,
        })
    }

    /// Prepares for the jobs of a new connection to the engine.
    pub fn connect(&mut self, connection: &Arc<Connection>, now: Instant) {
        self.pinner.pin_for(&connection.copier.path);
        self.queues = Some(CopyQueues::new(&connection.copier.cache, now));
        self.write_back_connection =
            (connection.process.writes_back).then(|| Arc::downgrade(connection));
    }

    /// Returns whether the host cache omits the device's blocks, because the connector writes back.
    pub fn is_exclusive(&self) -> bool {
        self.write_back_connection.is_some()
    }

    /// See [`CopyQueues::count_turns`].
    pub fn count_copy_turns(&self) -> Vec<Option<u64>> {
        let turns = self.queues.as_ref().map(CopyQueues::count_turns);
        turns.unwrap_or_default()
    }

    /// Pins the request's cached prefix. Returns what the engine can load.
    pub fn add_sequence(
        &mut self,
        id: SequenceId,
        seed: HashSeed,
        prompt: &[TokenId],
        role: Option<TransferRole>,
    ) -> LoadablePrefix {
        let block_size = self.cache.groups.block_size;
        let mut table = BlockTable::new(seed, block_size, prompt);
        // The last token is always computed, to produce logits.
        let max_tokens = prompt.len().saturating_sub(1);
        self.cache.num_lookups += max_tokens.div_ceil(block_size) as u64;

        let blocks = table.blocks(max_tokens);
        let pinned = blocks
            .iter()
            .map_while(|block| table.pin(&mut self.cache, block));
        let num_in_memory = pinned.count();
        let disk_plan = self.cache.disk.as_ref().and_then(|disk| {
            let hashes = table.hashes(max_tokens);
            disk.record_access(&hashes);
            disk.plan_fetch(&hashes[num_in_memory..])
        });

        let num_blocks = num_in_memory + disk_plan.map_or(0, |plan| plan.blocks);
        let num_tokens = max_tokens.min(num_blocks * block_size);
        let hit = self.pin_hit(&mut table, num_tokens);

        // The device may evict an earlier sequence's blocks before it admits this one.
        let prefix = table.full_hashes_within(max_tokens);
        let holder = self.find_holder(prefix).filter(|holder| {
            holder.num_shared * MAX_FLUSH_RATIO >= holder.sequence.table.full_hashes().len()
        });
        let num_on_device = holder.map_or(0, |holder| holder.num_shared);
        let device_hit = self.pin_hit(&mut table, num_on_device * block_size);
        let connection = self.write_back_connection.clone();

        let mut sequence = SequenceState {
            table,
            jobs: VecDeque::new(),
            is_copying: false,
            current_job: Weak::new(),
            is_handed_off: false,
            direct: None,
            expects_saves: true,
            ended_at: None,
            write_back: connection.map(|connection| WriteBack::new(id, connection)),
            is_copy_full_save: false,
            may_need_flush: device_hit > hit,
            is_transient: false,
        };
        let mut loadable = LoadablePrefix {
            num_tokens: hit,
            num_device_tokens: device_hit,
        };
        match role {
            Some(TransferRole::Prefill) => sequence.is_handed_off = true,
            Some(TransferRole::DirectPrefill(sink)) => {
                sequence.direct = Some(DirectTransfer::Export(sink))
            }
            // With all full blocks in the host cache, a remote prefill would save nothing.
            Some(TransferRole::DirectDecode(sink))
                if hit == 0 || hit + block_size <= max_tokens =>
            {
                loadable.num_tokens = max_tokens;
                sequence.direct = Some(DirectTransfer::Import {
                    sink,
                    num_cached_tokens: hit,
                });
            }
            _ => {}
        }

        self.sequences.insert(id, sequence);
        loadable
    }

    /// Makes a sequence's blocks the first to be evicted once it has ended. A stream of such sequences
    /// then replaces its own blocks, and leaves those of paused sessions.
    pub fn mark_transient(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_transient = true;
        }
    }

    /// Caches the blocks that a peer has sent: those of `tokens` from block `first` on, then a checkpoint.
    pub fn commit_received(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        ids: &[BlockId],
    ) {
        let mut table = BlockTable::new(seed, self.cache.groups.block_size, tokens);
        table.commit_received(&mut self.cache, &self.memory, first, ids);
        table.release(&mut self.cache);
    }

    /// Lists sequences, among which are the two with the most blocks of `prefix` on the device.
    fn list_holders<'a>(&'a self, prefix: &[BlockHash]) -> impl Iterator<Item = Holder<'a>> {
        let active = self.sequences.iter().map(|(id, sequence)| (*id, sequence));
        let candidates = active.chain(self.idle.nearest(prefix));
        candidates.map(|(id, sequence)| Holder {
            id,
            sequence,
            num_shared: sequence.count_shared(prefix),
        })
    }

    /// Returns the sequence that has the most blocks of `prefix` on the device.
    fn find_holder(&self, prefix: &[BlockHash]) -> Option<Holder<'_>> {
        let holders = self.list_holders(prefix);
        holders.max_by_key(|holder| (holder.num_shared, holder.id.0))
    }

    /// Returns a sequence for a change, after which it may no longer be at rest.
    fn activate(&mut self, id: SequenceId) -> Option<&mut SequenceState> {
        if let Some(sequence) = self.idle.remove(id) {
            self.sequences.insert(id, sequence);
        }
        self.sequences.get_mut(&id)
    }

    /// Returns the number of sequences that each step visits.
    #[cfg(test)]
    pub(crate) fn num_active(&self) -> usize {
        self.sequences.len()
    }

    /// Occupies the thread that reads from disk, until the result is dropped.
    #[cfg(test)]
    pub(crate) fn stall_disk_reads(&self) -> std::sync::mpsc::SyncSender<()> {
        let (guard, released) = sync_channel(0);
        self.disk_reads.submit(move || {
            released.recv().ok();
            (SequenceId(u64::MAX), CopyResult::LoadFailed)
        });
        guard
    }

    /// Starts to save a prefix that only the device has. Returns the sequence that holds it.
    pub fn flush_prefix(&mut self, prefix: &[BlockHash], now: Instant) -> Option<SequenceId> {
        let Holder { id, num_shared, .. } = self.find_holder(prefix)?;
        if num_shared <= self.cache.count_cached(prefix) {
            return None;
        }

        let sequence = self.activate(id)?;
        if !sequence.has_full_save() {
            sequence.write_back.as_mut()?.request_flush(now);
        }
        Some(id)
    }

    /// Starts to save all blocks of a running sequence, including future ones.
    pub fn flush_sequence(&mut self, id: SequenceId, now: Instant) {
        let Some(SequenceState {
            write_back: Some(write_back),
            ..
        }) = self.sequences.get_mut(&id)
        else {
            return;
        };

        // The flush also ends the connector's batching of output blocks.
        if write_back.residence == Residence::Running {
            write_back.request_flush(now);
        }
        if matches!(write_back.residence, Residence::Queued | Residence::Running) {
            write_back.residence = Residence::Exported;
        }
    }

    /// Returns whether a flush is under way. The wait for the engine's reply has a deadline.
    pub fn is_flushing(&self, id: SequenceId, now: Instant) -> bool {
        (self.sequences.get(&id)).is_some_and(|sequence| sequence.is_flushing(now))
    }

    /// Makes a prefix the first to be evicted, because its session has moved to another worker.
    pub fn demote_prefix(&mut self, prefix: &[BlockHash]) {
        self.cache.demote_moved(prefix);

        // Sequences that share equally many blocks only have a system prompt in common with it.
        let num_shared = self.find_holder(prefix).map_or(0, |it| it.num_shared);
        let holders = self.list_holders(prefix);
        let mut holders = holders.filter(|it| it.num_shared == num_shared);
        if let (Some(holder), None) = (holders.next(), holders.next())
            && let Some(write_back) = &holder.sequence.write_back
        {
            write_back.discard_if_replaced(num_shared);
        }
    }

    /// Allocates up to `count` blocks. Copies of the device's blocks are evicted before any other.
    fn allocate(&mut self, count: usize) -> Vec<BlockId> {
        self.demote_if_full(count);
        self.cache.allocate(count)
    }

    /// Demotes the host copies of the device's blocks if fewer than `num_blocks` are free.
    pub fn demote_if_full(&mut self, num_blocks: usize) {
        if num_blocks > self.cache.pool().counts().free as usize {
            for sequence in self.sequences.values_mut() {
                sequence.demote_duplicates(&mut self.cache);
            }
        }
    }

    /// Returns the position of the last checkpoint within `max_tokens`, and pins what the host cache
    /// has of it.
    fn pin_hit(&mut self, table: &mut BlockTable, max_tokens: usize) -> usize {
        let cache = &mut self.cache;
        let disk = cache.disk.as_ref();
        let hashes = table.hashes(max_tokens);
        let hit = cache.groups.longest_hit(&hashes, max_tokens, |hash| {
            cache.pool().find_by_hash(hash).is_some()
                || disk.is_some_and(|disk| disk.contains(hash))
        });

        let parts = cache.groups.checkpoint(&hashes, hit);
        let blocks: Vec<_> = parts
            .map(|part| SequenceBlock::sparse(part, &hashes))
            .collect();
        for block in &blocks {
            table.pin(cache, block);
        }
        hit
    }

    /// Releases the sequence's blocks once its remaining saves are done.
    pub fn end_sequence(&mut self, id: SequenceId, now: Instant) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.ended_at = Some(now);
            if sequence.residence() == Some(Residence::Idle) {
                sequence.demote_duplicates(&mut self.cache);
            }
        }
    }

    /// Ends the wait for a load, because the engine has computed the prompt itself.
    pub fn cancel_import(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence
                .direct
                .take_if(|direct| matches!(direct, DirectTransfer::Import { .. }));
        }
    }

    /// Returns whether the engine is waiting for a direct transfer.
    pub fn is_importing(&self) -> bool {
        self.sequences
            .values()
            .any(|sequence| match &sequence.direct {
                Some(DirectTransfer::Importing(load)) => {
                    load.upgrade().is_some_and(|job| job.is_kept_alive())
                }
                _ => false,
            })
    }

    /// Records that the engine sends no further saves for the sequence.
    pub fn finish_saves(&mut self, id: SequenceId) {
        if let Some(sequence) = self.activate(id) {
            sequence.expects_saves = false;
            sequence.direct = None;
            sequence.set_residence(Residence::Evicted);
        }
    }

    /// Records that the engine has ended the sequence, and keeps its blocks.
    pub fn record_idle(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.expects_saves = false;
            sequence.direct = None;
            sequence.set_residence(Residence::Idle);
            sequence.demote_duplicates(&mut self.cache);
        }
    }

    /// Drops the jobs of an engine that has disconnected.
    pub fn cancel_all_jobs(&mut self) {
        self.queues.iter().for_each(CopyQueues::close);
        self.sequences.extend(self.idle.drain());
        for sequence in self.sequences.values_mut() {
            sequence.expects_saves = false;
            sequence.direct = None;
            sequence.jobs.clear();
            sequence.set_residence(Residence::Evicted);
        }
    }

    /// Returns the leading full-attention blocks of the sequence's first `num_tokens` tokens that
    /// are in the host cache.
    pub fn saved_blocks(&self, id: SequenceId, num_tokens: usize) -> impl Iterator<Item = BlockId> {
        let sequence = self.sequences.get(&id).into_iter();
        sequence.flat_map(move |sequence| sequence.table.pinned_blocks(num_tokens))
    }

    /// Returns whether [`Self::saved_blocks`] may still grow.
    pub fn is_saving(&self, id: SequenceId) -> bool {
        let sequence = self.sequences.get(&id);
        sequence.is_some_and(|sequence| sequence.expects_saves || sequence.is_copying)
    }

    /// Returns whether the sequence has a copy under way.
    pub fn is_copying(&self, id: SequenceId) -> bool {
        self.sequences
            .get(&id)
            .is_some_and(|sequence| sequence.is_copying)
    }

    /// Returns whether the host cache has the checkpoint at `num_tokens`, which is empty unless the
    /// model is hybrid.
    pub fn has_checkpoint(&self, id: SequenceId, num_tokens: usize) -> bool {
        let sequence = self.sequences.get(&id);
        let sequence = sequence.filter(|it| num_tokens <= it.table.num_tokens());
        sequence.is_some_and(|SequenceState { table, .. }| {
            let hashes = table.hashes(num_tokens);
            let mut parts = self.cache.groups.checkpoint(&hashes, num_tokens);
            parts.all(|part| self.cache.pool().find_by_hash(part.hash).is_some())
        })
    }

    /// Returns the blocks of the last checkpoint within `max_tokens` that the host cache has.
    pub fn last_checkpoint(&self, id: SequenceId, max_tokens: usize) -> Vec<BlockId> {
        let Some(SequenceState { table, .. }) = self.sequences.get(&id) else {
            return Vec::new();
        };

        let max_tokens = max_tokens.min(table.num_tokens());
        let hashes = table.hashes(max_tokens);
        let find = |hash| self.cache.pool().find_by_hash(hash);
        let groups = &self.cache.groups;
        let hit = groups.longest_hit(&hashes, max_tokens, |hash| find(hash).is_some());

        let parts = groups.checkpoint(&hashes, hit);
        parts.filter_map(|part| find(part.hash)).collect()
    }

    /// Queues a save or load behind the other jobs of its sequence.
    pub fn add_job(&mut self, job: Job) {
        let id = SequenceId(job.request.sequence);
        let now = job.received_at;
        self.activate(id);
        if job.request.save != SaveKind::Incremental && self.cache.groups.is_hybrid() {
            self.refresh_checkpoints(id);
        }

        if let Some(mut sequence) = self.sequences.remove(&id) {
            if job.kind == JobKind::Save {
                sequence.start_running(&mut self.cache);
                if let Some(write_back) = &mut sequence.write_back {
                    write_back.record_save(&job.request, self.cache.groups.block_size);
                }
            }
            let job = offer_to_transfer(&mut sequence.direct, Arc::new(job));
            // An engine that has lost a checkpoint also reloads the prefix on its device.
            if let Some(load) = job.as_ref().filter(|job| job.kind == JobKind::Load)
                && sequence.may_need_flush
            {
                self.flush_prefix(
                    sequence.table.full_hashes_within(load.request.num_tokens),
                    now,
                );
            }
            sequence.jobs.extend(job);
            self.start_next_job(id, &mut sequence, now);
            self.sequences.insert(id, sequence);
        }
    }

    /// Keeps checkpoints from aging in host memory while their prefixes are on the device.
    fn refresh_checkpoints(&mut self, saving: SequenceId) {
        let host = self.cache.stats().host;
        if host.stored >= self.next_checkpoint_refresh && self.unrefreshed.is_empty() {
            self.next_checkpoint_refresh = host.stored + host.max_blocks / CHECKPOINT_REFRESHES;
            let active = self.sequences.iter();
            let not_at_rest = active.filter(|(_, it)| it.residence() == Some(Residence::Idle));
            let ids = not_at_rest.map(|(id, _)| *id).chain(self.idle.ids());
            self.unrefreshed.extend(ids);
        }

        let first = (self.unrefreshed.len()).saturating_sub(MAX_REFRESHES_PER_SAVE);
        for id in self.unrefreshed.drain(first..).chain([saving]) {
            if let Some(sequence) = self.sequences.get(&id).or(self.idle.get(id)) {
                let checkpoints = sequence.table.find_checkpoints(&self.cache);
                self.cache.record_access(&checkpoints);
            }
        }
    }

    /// Applies finished copies and releases ended sequences. Returns whether a copy finished.
    pub fn poll(&mut self, now: Instant) -> Result<bool, ConnectorError> {
        let threads = [&self.completions, &self.disk_reads];
        let disk = self.cache.disk.as_ref();
        if threads.into_iter().any(CopyThread::has_panicked)
            || self.checksums.has_panicked()
            || disk.is_some_and(DiskStore::has_failed)
        {
            return Err(ConnectorError::CopyThreadPanicked);
        }

        let results = Vec::from_iter(threads.into_iter().flat_map(CopyThread::take_results));
        let has_results = !results.is_empty();
        for (id, result) in results {
            if let Some(mut sequence) = self.sequences.remove(&id) {
                let was_full_save = sequence.is_copy_full_save;
                self.finish_copy(id, &mut sequence, result);
                self.start_next_job(id, &mut sequence, now);
                self.sequences.insert(id, sequence);
                // Loads pin the flushed blocks before the next save can evict them.
                if was_full_save {
                    self.resume_loads(now);
                }
            }
        }

        self.resume_loads(now);

        for (_, mut sequence) in self
            .sequences
            .extract_if(|_, sequence| sequence.is_done(now))
        {
            if let Some(write_back) = &sequence.write_back {
                write_back.record_outcome(sequence.table.prefix().len());
            }
            if sequence.is_transient {
                sequence.table.demote(&mut self.cache);
            }
            sequence.table.release(&mut self.cache);
        }

        for (id, mut sequence) in self.sequences.extract_if(|_, it| it.is_at_rest(now)) {
            sequence.demote_duplicates(&mut self.cache);
            let hashes = sequence.table.full_hashes();
            let chain = hashes[..sequence.count_shared(hashes)].into();
            self.idle.insert(id, chain, sequence);
        }

        // Loads do not hash host memory, so the engine would compute with the wrong bytes.
        if self.find_corrupt_block().is_some() {
            metrics::counter!(Metric::KvConnectorCopyFailures.name(), "kind" => "corrupt")
                .increment(1);
            return Err(ConnectorError::CorruptHostCache);
        }

        self.keep_jobs_alive(now);
        Ok(has_results)
    }

    /// Starts the loads that have waited for another sequence's flush or write-back.
    fn resume_loads(&mut self, now: Instant) {
        let sequences = self.sequences.iter();
        let waiting = sequences.filter(|(_, it)| !it.is_copying && !it.jobs.is_empty());
        for id in Vec::from_iter(waiting.map(|(id, _)| *id)) {
            if let Some(mut sequence) = self.sequences.remove(&id) {
                self.start_next_job(id, &mut sequence, now);
                self.sequences.insert(id, sequence);
            }
        }
    }

    /// Returns whether `job` is a load of blocks that are on their way to host memory.
    fn awaits_write_back(&self, table: &BlockTable, job: &Job, now: Instant) -> bool {
        let prefix = table.full_hashes_within(job.request.num_tokens);
        let saving = self.sequences.values().filter(|it| it.is_flushing(now));
        let mut last_shared = saving.filter_map(|it| prefix[..it.count_shared(prefix)].last());
        job.kind == JobKind::Load
            && last_shared.any(|hash| self.cache.pool().find_by_hash(*hash).is_none())
    }

    /// Rechecks a block that the disk writer skipped. Nothing writes to a block while it is cached.
    fn find_corrupt_block(&self) -> Option<BlockId> {
        let mut skipped = self.skipped_writes.try_iter();
        let block_id = skipped.find(|id| self.cache.pool().content(*id).is_some())?;
        is_corrupt(&self.memory, block_id).then_some(block_id)
    }

    /// Keeps the engine from timing out jobs that wait for their turn, unless a device is stuck.
    fn keep_jobs_alive(&mut self, now: Instant) {
        let queues = self.queues.as_mut();
        if !queues.is_some_and(|queues| queues.have_advanced(now)) {
            return;
        }

        for sequence in self
            .sequences
            .values()
            .filter(|sequence| sequence.is_copying || !sequence.jobs.is_empty())
        {
            let current = sequence.current_job.upgrade();
            for job in current.iter().chain(&sequence.jobs) {
                job.keep_alive_if_due();
            }
        }
    }

    fn start_next_job(&mut self, id: SequenceId, sequence: &mut SequenceState, now: Instant) {
        while !sequence.is_copying
            && (sequence.jobs.front())
                .is_some_and(|job| !self.awaits_write_back(&sequence.table, job, now))
            && let Some(job) = sequence.jobs.pop_front()
        {
            sequence.table.append_output(&job.request.output_tokens);
            let Some(blocks) = resolve_blocks(&sequence.table, &job) else {
                tracing::warn!("the KV connector requested blocks that a sequence does not have");
                continue;
            };

            sequence.current_job = Arc::downgrade(&job);
            match job.kind {
                JobKind::Save => self.start_save(id, sequence, job, blocks),
                JobKind::Load => self.start_disk_read(id, sequence, job, blocks),
            }
        }

        if sequence.residence() == Some(Residence::Idle) {
            sequence.demote_duplicates(&mut self.cache);
        }
    }

    /// Copies the blocks that are not cached yet.
    fn start_save(
        &mut self,
        id: SequenceId,
        sequence: &mut SequenceState,
        job: Arc<Job>,
        mut blocks: Vec<JobBlock>,
    ) {
        let save = job.request.save;
        let is_optional = save == SaveKind::Incremental && sequence.is_on_device();
        let table = &mut sequence.table;
        if save != SaveKind::Incremental {
            table.pin_prefix(&mut self.cache, job.request.num_tokens);
        }
        blocks.retain(|(block, _)| table.pin(&mut self.cache, block).is_none());

        if is_optional && blocks.len() > self.cache.pool().counts().free as usize {
            table.demote(&mut self.cache);
            blocks.retain(|(block, _)| block.is_sparse());
        }
        // After an incomplete save, later blocks cannot be cached for want of their prefix.
        if blocks
            .first()
            .is_some_and(|(block, _)| !table.can_pin(block))
        {
            blocks.retain(|(block, _)| block.is_sparse() && sequence.write_back.is_some());
        }
        if blocks.is_empty() {
            return table.release_superseded(&mut self.cache);
        }

        let block_ids = self.allocate(blocks.len());
        sequence.expects_saves &= block_ids.len() == blocks.len();
        sequence.is_copying = true;
        sequence.is_copy_full_save = save != SaveKind::Incremental;

        let kind = if sequence.is_handed_off || save != SaveKind::Incremental {
            CopyKind::Save
        } else {
            let start_by = job.received_at + MAX_SAVE_DELAY;
            CopyKind::BackgroundSave { start_by }
        };
        let copier = job.connection.copier.clone();
        let path = copier.path.clone();
        let copy = copier.describe(kind, job.step(), map_blocks(blocks.clone(), &block_ids));

        let seal = move |copied| (id, seal(&copier, copied, blocks, block_ids));
        let seal = self.completions.defer(seal);
        path.submit(copy, move |copied| {
            // An engine that has given up may have reused the blocks during the copy.
            let copied = if job.is_held() {
                copied
            } else {
                Err(DirectError::Stopped)
            };
            drop(job);
            seal(copied);
        });
    }

    /// Reads from disk what `load` needs and the host cache lacks, then starts the load.
    fn start_disk_read(
        &mut self,
        id: SequenceId,
        sequence: &mut SequenceState,
        load: Arc<Job>,
        load_blocks: Vec<JobBlock>,
    ) {
        // The host cache also needs the part of the prefix that the engine already has.
        let mut missing = sequence.table.blocks(load.request.num_tokens);
        let sparse = load_blocks.iter().filter(|(_, engine)| engine.group > 0);
        missing.extend(sparse.map(|(block, _)| block.clone()));
        missing.retain(|block| sequence.table.pin(&mut self.cache, block).is_none());

        let hashes: Vec<_> = missing.iter().map(|block| block.label.hash).collect();
        let num_blocks = u32::try_from(load.request.blocks.len()).unwrap_or(u32::MAX);
        let timeout = DISK_READ_TIMEOUT + DISK_READ_TIME_PER_BLOCK * num_blocks;
        let reader = self.cache.disk.as_ref().map(DiskStore::reader);
        let Some(mut stream) = reader.and_then(|reader| reader.read(&hashes, timeout)) else {
            return self.start_load(id, sequence, load, load_blocks);
        };

        let block_ids = self.allocate(stream.num_blocks());
        stream.announce(block_ids.len());
        sequence.is_copying = true;

        self.disk_reads.submit(move || {
            let host = &load.connection.copier.host;
            let read_block = |block_id: &BlockId| {
                let block = stream.next_block()?;
                host.region.write(host.offset(*block_id), &block.bytes)
            };
            let num_read = block_ids.iter().map_while(read_block).count();

            let result = CopyResult::ReadFromDisk {
                blocks: missing.into_iter().zip(block_ids).collect(),
                num_read,
                load,
                load_blocks,
            };
            (id, result)
        });
    }

    fn start_load(
        &mut self,
        id: SequenceId,
        sequence: &mut SequenceState,
        load: Arc<Job>,
        blocks: Vec<JobBlock>,
    ) {
        let table = &mut sequence.table;
        let pinned = blocks
            .iter()
            .map_while(|(block, _)| table.pin(&mut self.cache, block));
        let block_ids: Vec<_> = pinned.collect();
        if let Some((missing, _)) = blocks.get(block_ids.len()) {
            return self.fail_load(table, &load, missing);
        }

        sequence.is_copying = true;
        let num_blocks = blocks.len();
        let num_full_attention_blocks = blocks
            .iter()
            .filter(|(_, engine)| engine.group == 0)
            .count();
        let copier = load.connection.copier.clone();
        let copy = copier.describe(CopyKind::Load, load.step(), map_blocks(blocks, &block_ids));

        let report = self.completions.defer(move |result| (id, result));
        copier.path.submit(copy, move |copied| {
            let result = match copied {
                Ok(elapsed) => {
                    load.mark_loaded();
                    CopyResult::Loaded {
                        num_blocks,
                        num_full_attention_blocks,
                        elapsed,
                    }
                }
                Err(error) => {
                    record_failure("load", &error);
                    CopyResult::LoadFailed
                }
            };
            drop(load);
            report(result);
        });
    }

    /// Offers the engine the longest prefix in host memory that has a checkpoint before `block`. The
    /// offer is sent when `load` is dropped.
    fn fail_load(&mut self, table: &mut BlockTable, load: &Job, block: &SequenceBlock) {
        let block_size = self.cache.groups.block_size;
        let num_blocks = table.pinned_blocks(block.index * block_size).count();
        load.offer_instead(self.pin_hit(table, num_blocks * block_size));
    }

    fn finish_copy(&mut self, id: SequenceId, sequence: &mut SequenceState, result: CopyResult) {
        sequence.is_copying = false;
        sequence.is_copy_full_save = false;
        let table = &mut sequence.table;

        match result {
            CopyResult::Saved { blocks, is_valid } => {
                sequence.expects_saves &= is_valid;
                if is_valid {
                    self.checksums.submit(blocks.iter().map(|(_, id)| *id));
                }
                self.commit(table, &blocks, if is_valid { blocks.len() } else { 0 });
                table.release_superseded(&mut self.cache);
            }
            CopyResult::SaveSkipped(block_ids) => {
                sequence.expects_saves = false;
                self.cache.record_skipped(block_ids.len());
                self.cache.release(&block_ids);
            }
            CopyResult::ReadFromDisk {
                blocks,
                num_read,
                load,
                load_blocks,
            } => {
                self.commit(table, &blocks, num_read);
                self.start_load(id, sequence, load, load_blocks);
            }
            CopyResult::Loaded {
                num_blocks,
                num_full_attention_blocks,
                elapsed,
            } => {
                self.cache
                    .record_load(num_blocks, num_full_attention_blocks, elapsed);
                sequence.start_running(&mut self.cache);
            }
            CopyResult::LoadFailed => {}
        }
    }

    /// Caches the first `num_valid` of the allocated `blocks`, and releases the others.
    fn commit(
        &mut self,
        table: &mut BlockTable,
        blocks: &[(SequenceBlock, BlockId)],
        num_valid: usize,
    ) {
        let (valid, unused) = blocks.split_at(num_valid);
        for (block, block_id) in valid {
            table.commit(&mut self.cache, block, *block_id);
        }
        for (_, block_id) in unused {
            self.cache.release(&[*block_id]);
        }
    }
}

/// Hands a job's blocks to the sequence's direct transfer, if that wants them. Returns the job if
/// the host cache is to run it.
fn offer_to_transfer(direct: &mut Option<DirectTransfer>, job: Arc<Job>) -> Option<Arc<Job>> {
    match (&mut *direct, job.kind) {
        (Some(DirectTransfer::Export(sink)), JobKind::Save)
            if job.request.save == SaveKind::Incremental =>
        {
            job.keep_alive();
            sink.send(job.clone());
        }
        (
            Some(DirectTransfer::Import {
                sink,
                num_cached_tokens,
            }),
            JobKind::Load,
        ) => {
            // An engine that is short of blocks loads only part of the prompt.
            if job.request.num_tokens > *num_cached_tokens {
                job.offer_instead(*num_cached_tokens);
                job.keep_alive();
                sink.send(job.clone());
                *direct = Some(DirectTransfer::Importing(Arc::downgrade(&job)));
                return None;
            }
            *direct = None;
        }
        _ => {}
    }
    Some(job)
}

/// Labels the leading `blocks`, if they have been `copied` to `block_ids`.
fn seal(
    copier: &BlockCopier,
    copied: Result<Duration, DirectError>,
    blocks: Vec<JobBlock>,
    block_ids: Vec<BlockId>,
) -> CopyResult {
    let is_valid = match copied {
        Ok(_) => map_blocks(blocks.clone(), &block_ids).all(|block| copier.seal(&block).is_some()),
        Err(DirectError::Late) => return CopyResult::SaveSkipped(block_ids),
        Err(error) => {
            record_failure("save", &error);
            false
        }
    };

    let blocks = blocks.into_iter().map(|(block, _)| block);
    let blocks = blocks.zip(block_ids).collect();
    CopyResult::Saved { blocks, is_valid }
}

fn record_failure(kind: &'static str, error: &DirectError) {
    metrics::counter!(Metric::KvConnectorCopyFailures.name(), "kind" => kind).increment(1);
    // The disconnect that stops all copies is logged once.
    if *error != DirectError::Stopped {
        tracing::warn!(kind, %error, "failed to copy KV blocks; the engine recomputes them");
    }
}

/// Names the host blocks that correspond to a job's engine blocks. Returns `None` if one lies
/// outside the sequence or its groups.
fn resolve_blocks(table: &BlockTable, job: &Job) -> Option<Vec<JobBlock>> {
    let groups = &job.connection.copier.groups;
    let num_tokens = job.request.num_tokens;
    let hashes = (num_tokens <= table.num_tokens()).then(|| table.hashes(num_tokens))?;

    let mut resolved = Vec::new();
    for block in &job.request.blocks {
        let engine_part = |part| EnginePart {
            group: block.group,
            part,
            ids: block.ids.clone(),
        };

        let Some(sparse_index) = block.group.checked_sub(1) else {
            hashes.get(block.index)?;
            resolved.push((table.block(block.index, num_tokens), engine_part(0)));
            continue;
        };

        let group = *groups.sparse.get(sparse_index)?;
        if block.index >= group.needed_blocks(num_tokens).end {
            return None;
        }
        let parts = groups.parts(group, block.index, &hashes, num_tokens);
        let parts = parts.map(|part| SequenceBlock::sparse(part, &hashes));
        resolved.extend(parts.zip((0..).map(engine_part)));
    }
    Some(resolved)
}

/// Pairs the leading `blocks` with `host_blocks`.
fn map_blocks(
    blocks: Vec<JobBlock>,
    host_blocks: &[BlockId],
) -> impl Iterator<Item = BlockMapping> {
    let map_block = |((block, engine), host_block): (JobBlock, &BlockId)| BlockMapping {
        label: block.label,
        host_block: *host_block,
        engine,
    };
    blocks.into_iter().zip(host_blocks).map(map_block)
}
