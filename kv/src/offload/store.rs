//! Runs the disk tier's manager behind a mutex, with [`READER_THREADS`] disk readers and one writer.
//!
//! The mutex is never held during I/O, and threads are never joined, so a hung read cannot block
//! the engine. If a thread hangs or dies, the affected request times out and recomputes its blocks.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use starling_ids::BlockHash;

use super::aligned_buffer::AlignedBuffer;
use super::cost_model::FetchPlan;
use super::disk::{DiskTier, IndexLog, count_slots};
use super::disk_format::{decode_block, encode_block, slot_bytes};
use super::manager::{DiskManager, ReadError};
use super::reader::TierReader;
use super::tier_slots::{SlotEntry, TierSlots};
use super::{BlockLabel, BlockWrite, DiskError, DiskOptions, OffloadBlockSpec, OffloadStats};
use crate::events::KvEvent;
use crate::pool::EvictedBlock;

/// Number of disk reader threads. A single reader would leave the disk idle between reads.
const READER_THREADS: usize = 4;

/// How long `drop` waits for the I/O threads to exit. The disk tier's directory stays locked until
/// they do.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay between attempts to open a tier doubles from the first of these to the second.
const MIN_REOPEN_DELAY: Duration = Duration::from_millis(100);
const MAX_REOPEN_DELAY: Duration = Duration::from_secs(10);

/// Limit on the tokens of queued writes. Excess blocks are dropped.
const MAX_QUEUED_TOKENS: usize = 1 << 22;

/// Limit on the memory of queued copies, clamped to between 8 and 4,096 blocks.
pub(super) const MAX_WRITE_QUEUE_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct StoreState {
    pub(super) manager: DiskManager,
    pub(super) is_stopping: bool,
    running_threads: usize,
    thread_panicked: bool,
}

#[derive(Debug)]
pub(super) struct SharedStore {
    spec: OffloadBlockSpec,
    options: DiskOptions,
    opened_at: Instant,
    state: Mutex<StoreState>,
    /// Signaled when a read is queued and on shutdown.
    pub(super) read_ready: Condvar,
    /// Signaled when a write is queued and on shutdown.
    write_ready: Condvar,
    /// Signaled when a read or write completes or a thread exits.
    progress: Condvar,
    /// Until this is set, the manager has no blocks and takes no writes.
    disk: OnceLock<DiskTier>,
}

/// The disk tier of one engine.
#[derive(Debug)]
pub struct DiskStore {
    shared: Arc<SharedStore>,
}

impl DiskStore {
    /// Opens the store and recovers the blocks persisted on disk.
    pub fn open(options: &DiskOptions, spec: OffloadBlockSpec) -> Result<Self, DiskError> {
        let opened = DiskTier::open(options, &spec);
        options.report(&opened);

        let (disk, index, slots) = opened?;
        let manager = DiskManager::with_slots(spec, slots);
        Ok(Self::start(options, spec, manager, Some((disk, index))))
    }

    /// Like [`Self::open`], but a full disk, a locked directory or another error that may pass
    /// leaves the store empty until a later attempt succeeds. Fails only if no block fits.
    pub fn open_or_retry(options: &DiskOptions, spec: OffloadBlockSpec) -> Result<Self, DiskError> {
        Self::open(options, spec).or_else(|_| {
            let slots = TierSlots::new(count_slots(options, &spec)?, &[]);
            let mut manager = DiskManager::with_slots(spec, slots);
            manager.suspend_writes();
            Ok(Self::start(options, spec, manager, None))
        })
    }

    fn start(
        options: &DiskOptions,
        spec: OffloadBlockSpec,
        manager: DiskManager,
        files: Option<(DiskTier, IndexLog)>,
    ) -> Self {
        let (disk, index) = files.unzip();
        let state = StoreState {
            manager,
            is_stopping: false,
            running_threads: 0,
            thread_panicked: false,
        };
        let shared = Arc::new(SharedStore {
            spec,
            options: options.clone(),
            opened_at: Instant::now(),
            state: Mutex::new(state),
            read_ready: Condvar::new(),
            write_ready: Condvar::new(),
            progress: Condvar::new(),
            disk: disk.map(OnceLock::from).unwrap_or_default(),
        });

        let store = Self { shared };
        for number in 0..READER_THREADS {
            store.start_thread(format!("kv-read-{number}"), read_loop);
        }
        store.start_thread("kv-write".to_owned(), move |shared| {
            if let Some(index) = index.or_else(|| reopen(shared)) {
                write_loop(shared, index);
            }
        });
        store
    }

    /// A spawn failure is only logged: fetches then time out, as with a slow disk.
    fn start_thread(&self, name: String, run: impl FnOnce(&SharedStore) + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        shared.lock().running_threads += 1;
        let guarded = move || {
            let guard = ThreadGuard(shared);
            run(&guard.0);
        };

        if let Err(error) = thread::Builder::new().name(name).spawn(guarded) {
            tracing::error!(%error, "failed to spawn disk tier I/O thread");
        }
    }

    /// Updates the recency of `chain`, a request's block hashes in prompt order.
    pub fn record_access(&self, chain: &[BlockHash]) {
        self.shared.lock().manager.record_access(chain);
    }

    /// Makes a block the first to be evicted. Returns false if the tier does not have it.
    pub(super) fn demote(&self, hash: BlockHash) -> bool {
        self.shared.lock().manager.slots.demote(hash)
    }

    /// Returns whether one more write would evict a block.
    pub(super) fn is_full(&self) -> bool {
        let manager = &self.shared.lock().manager;
        manager.slots.len() + manager.stats.pending_writes as usize
            >= manager.slots.capacity as usize
    }

    /// Returns whether the tier has the block, without updating its recency.
    pub fn contains(&self, hash: BlockHash) -> bool {
        self.shared.lock().manager.contains(hash)
    }

    /// Feeds a prefill measurement to the cost model.
    pub fn record_prefill(&self, tokens: usize, elapsed: Duration) {
        let mut state = self.shared.lock();
        state.manager.cost_model.record_prefill(tokens, elapsed);
    }

    /// Decides how many leading blocks of `chain` are faster to fetch than to recompute.
    pub fn plan_fetch(&self, chain: &[BlockHash]) -> Option<FetchPlan> {
        let now = self.shared.now();
        self.shared.lock().manager.plan_fetch(chain, now)
    }

    /// Returns a read handle, which other threads may use.
    pub fn reader(&self) -> TierReader {
        TierReader::new(Arc::clone(&self.shared))
    }

    /// Queues a block without waiting, unless the tier has it or the queue is full.
    pub fn write(&self, block: BlockWrite) {
        let max_queued = MAX_QUEUED_TOKENS / self.shared.spec.block_size;
        if self.should_write(block.label.hash, max_queued) {
            self.shared.lock().manager.queue_write(block);
            self.shared.write_ready.notify_one();
        }
    }

    /// Queues the blocks that the tier lacks, however long the queue is. The caller bounds them.
    pub(super) fn write_all(&self, blocks: impl Iterator<Item = BlockWrite>) {
        let now = self.shared.now();
        let manager = &mut self.shared.lock().manager;
        for block in blocks {
            if manager.should_write(block.label.hash, usize::MAX, now) {
                manager.queue_write(block);
            }
        }
        self.shared.write_ready.notify_one();
    }

    /// Like [`Self::write`], for a block that is about to be overwritten. Calls `copy` for its bytes
    /// at once, so only a few such blocks can be queued.
    pub fn write_copy(&self, block: EvictedBlock, copy: impl FnOnce() -> Option<Vec<u8>>) {
        let block_bytes = self.shared.spec.block_bytes;
        let max_queued = (MAX_WRITE_QUEUE_BYTES / block_bytes.max(1)).clamp(8, 4_096);
        if !self.should_write(block.hash, max_queued) {
            return;
        }

        if let Some(bytes) = copy().filter(|bytes| bytes.len() == block_bytes) {
            self.write(BlockWrite {
                label: BlockLabel {
                    hash: block.hash,
                    parent: block.parent,
                },
                tokens: block.tokens,
                source: Box::new(move |buffer: &mut [u8]| {
                    buffer.copy_from_slice(&bytes);
                    true
                }),
            });
        }
    }

    fn should_write(&self, hash: BlockHash, max_queued: usize) -> bool {
        let mut state = self.shared.lock();
        state
            .manager
            .should_write(hash, max_queued, self.shared.now())
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&self) -> Vec<KvEvent> {
        self.shared.lock().manager.take_events()
    }

    /// Lists the stored blocks in one [bucket](crate::bucket_map).
    pub fn list_bucket(&self, bucket: usize) -> Vec<BlockHash> {
        self.shared.lock().manager.list_bucket(bucket)
    }

    /// Returns a snapshot of the statistics.
    pub fn stats(&self) -> OffloadStats {
        let now = self.shared.now();
        self.shared.lock().manager.stats(now)
    }

    /// Returns whether an I/O thread panicked or the state's mutex is poisoned. If so, the store
    /// must be reopened.
    pub fn has_failed(&self) -> bool {
        self.shared
            .state
            .lock()
            .map_or(true, |state| state.thread_panicked)
    }

    /// Finishes the queued writes and shuts down. Blocks not written within `timeout` are lost.
    pub fn close(self, timeout: Duration) {
        let is_flushed = |state: &StoreState| state.manager.stats.pending_writes == 0;
        if !self.shared.wait_until(timeout, is_flushed) {
            let pending = self.stats().pending_writes;
            tracing::warn!(pending, "timed out flushing KV blocks to disk");
        }
    }

    /// Asserts that no slot has leaked, for tests. No write may be pending.
    pub fn check_invariants(&self) {
        self.shared.lock().manager.slots.check_invariants();
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        self.shared.lock().is_stopping = true;
        self.shared.read_ready.notify_all();
        self.shared.write_ready.notify_all();

        let has_stopped = |state: &StoreState| state.running_threads == 0;
        if self.shared.wait_until(SHUTDOWN_TIMEOUT, has_stopped) {
            // Unlock explicitly, because an exiting thread may briefly keep the lock file open.
            if let Some(disk) = self.shared.disk.get() {
                disk.unlock();
            }
        } else {
            tracing::warn!("disk tier I/O threads did not stop in time; detaching them");
        }
    }
}

/// Records a thread's exit, including by panic.
struct ThreadGuard(Arc<SharedStore>);

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.running_threads -= 1;
        state.thread_panicked |= thread::panicking();
        drop(state);
        self.0.progress.notify_all();
    }
}

impl SharedStore {
    pub(super) fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn disk(&self) -> &DiskTier {
        let disk = self.disk.get();
        disk.expect("the manager has no job until the tier is open")
    }

    pub(super) fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Returns `false` if `condition` does not hold within `timeout`.
    pub(super) fn wait_until(
        &self,
        timeout: Duration,
        condition: impl Fn(&StoreState) -> bool,
    ) -> bool {
        let state = self.lock();
        let waited = self
            .progress
            .wait_timeout_while(state, timeout, |state| !condition(state));
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        condition(&state)
    }

    /// Waits on `ready` until `take` finds a job. Returns `None` on shutdown.
    fn next_job<T>(
        &self,
        ready: &Condvar,
        take: impl Fn(&mut DiskManager) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.lock();
        while !state.is_stopping {
            if let Some(job) = take(&mut state.manager) {
                return Some(job);
            }
            state = ready.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }
}

fn read_loop(shared: &SharedStore) {
    let next_read = |manager: &mut DiskManager| manager.next_read(shared.now());

    while let Some(job) = shared.next_job(&shared.read_ready, next_read) {
        let read = match shared.disk().read(job.entry.slot) {
            Ok(buffer) => decode_block(buffer, &shared.spec, job.hash, job.entry.checksum)
                .ok_or(ReadError::Corrupt),
            Err(error) => {
                tracing::debug!(%error, "failed to read KV block from disk");
                Err(ReadError::Unreadable)
            }
        };

        let now = shared.now();
        shared.lock().manager.complete_read(&job, now, read);
        shared.progress.notify_all();
    }
}

/// Opens the tier as soon as that is possible. Returns `None` on shutdown.
fn reopen(shared: &SharedStore) -> Option<IndexLog> {
    let mut delay = MIN_REOPEN_DELAY;
    loop {
        let is_running = |state: &mut StoreState| !state.is_stopping;
        let waited = (shared.write_ready).wait_timeout_while(shared.lock(), delay, is_running);
        if waited.unwrap_or_else(PoisonError::into_inner).0.is_stopping {
            return None;
        }

        let opened = DiskTier::open(&shared.options, &shared.spec).map(|(disk, index, slots)| {
            shared.disk.get_or_init(|| disk);
            shared.lock().manager.recover(slots);
            index
        });
        shared.options.report(&opened);
        match opened {
            Ok(index) => return Some(index),
            Err(_) => delay = (2 * delay).min(MAX_REOPEN_DELAY),
        }
    }
}

fn write_loop(shared: &SharedStore, mut index: IndexLog) {
    let mut buffer = AlignedBuffer::new(slot_bytes(&shared.spec));

    while let Some(block) = shared.next_job(&shared.write_ready, DiskManager::next_write) {
        let hash = block.label.hash;
        if let Some(written) = write_block(shared, block, &mut buffer) {
            let logged = written.and_then(|entry| log_write(shared, &mut index, hash, entry));
            if logged.is_err() {
                shared.lock().manager.back_off(shared.now());
            }
            shared.options.report(&logged);
        }

        shared.lock().manager.end_write();
        shared.progress.notify_all();
    }
    index.sync();
}

/// Returns where the block is now, or `None` if it was skipped.
fn write_block(
    shared: &SharedStore,
    block: BlockWrite,
    buffer: &mut AlignedBuffer,
) -> Option<Result<SlotEntry, DiskError>> {
    // The source is read first, so that a block which it has lost evicts nothing.
    let BlockLabel { hash, parent } = block.label;
    let Some(checksum) = encode_block(block, &shared.spec, buffer) else {
        shared.lock().manager.stats.disk.dropped += 1;
        return None;
    };

    let slot = shared.lock().manager.allocate_slot(hash)?;
    if let Err(error) = shared.disk().write(slot, buffer) {
        shared.lock().manager.slots.release(slot);
        return Some(Err(error));
    }

    let entry = SlotEntry {
        slot,
        parent,
        checksum,
    };
    shared.lock().manager.commit_slot(hash, entry);
    Some(Ok(entry))
}

/// Appends a committed write to the index, or rewrites the index if it is torn or too long.
fn log_write(
    shared: &SharedStore,
    index: &mut IndexLog,
    hash: BlockHash,
    entry: SlotEntry,
) -> Result<(), DiskError> {
    let num_blocks = shared.lock().manager.slots.len();
    let logged = if index.needs_rewrite(num_blocks) {
        let entries: Vec<_> = shared.lock().manager.slots.iter().collect();
        index.rewrite(&entries)
    } else {
        index.append(hash, entry)
    };
    logged.map_err(|error| index.describe(error))
}
