//! Runs the disk tier's manager behind a mutex, with [`READER_THREADS`] disk readers and one writer.
//!
//! The mutex is never held during I/O, and threads are never joined, so a hung read cannot block
//! the engine. If a thread hangs or dies, the affected request times out and recomputes its blocks.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use starling_ids::BlockHash;

use super::aligned_buffer::AlignedBuffer;
use super::cost_model::FetchPlan;
use super::disk::DiskTier;
use super::disk_format::{IndexRecord, decode_block, encode_block};
use super::manager::{DiskManager, ReadError, WriteJob};
use super::reader::TierReader;
use super::{
    DiskError, DiskOptions, FetchId, FetchResult, OffloadBlockSpec, OffloadStats, OffloadedBlock,
    TierInventory,
};
use crate::events::KvEvent;

/// Number of disk reader threads. A single reader would leave the disk idle between reads.
const READER_THREADS: usize = 4;

/// How long `drop` waits for the I/O threads to exit. The disk tier's directory stays locked until
/// they do.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Distinguishes fetch IDs of [`TierReader`] streams from the engine's.
pub(super) const STREAM_ID_BIT: u64 = 1 << 63;

#[derive(Debug)]
pub(super) struct StoreState {
    pub(super) manager: DiskManager,
    pub(super) is_stopping: bool,
    running_threads: usize,
    thread_panicked: bool,
    /// Result channels of open [`TierReader`] streams.
    pub(super) streams: HashMap<FetchId, Sender<FetchResult>>,
    pub(super) last_stream_id: u64,
}

#[derive(Debug)]
pub(super) struct SharedStore {
    spec: OffloadBlockSpec,
    opened_at: Instant,
    state: Mutex<StoreState>,
    /// Signaled when a read is queued and on shutdown.
    pub(super) read_ready: Condvar,
    /// Signaled when a write is queued and on shutdown.
    write_ready: Condvar,
    /// Signaled when a write completes or a thread exits.
    progress: Condvar,
    disk: DiskTier,
}

/// The disk tier of one engine.
#[derive(Debug)]
pub struct DiskStore {
    shared: Arc<SharedStore>,
    results: Receiver<FetchResult>,
    result_tx: Sender<FetchResult>,
}

impl DiskStore {
    /// Opens the store and recovers the blocks persisted on disk.
    pub fn open(options: &DiskOptions, spec: OffloadBlockSpec) -> Result<Self, DiskError> {
        let (disk, disk_slots) = DiskTier::open(options, &spec)?;

        let state = StoreState {
            manager: DiskManager::new(spec, disk_slots),
            is_stopping: false,
            running_threads: 0,
            thread_panicked: false,
            streams: HashMap::new(),
            last_stream_id: 0,
        };
        let shared = Arc::new(SharedStore {
            spec,
            opened_at: Instant::now(),
            state: Mutex::new(state),
            read_ready: Condvar::new(),
            write_ready: Condvar::new(),
            progress: Condvar::new(),
            disk,
        });

        let (result_tx, results) = channel();
        let store = Self {
            shared,
            results,
            result_tx,
        };

        store.start_threads();
        Ok(store)
    }

    /// Spawns the disk I/O threads. A spawn failure is only logged: fetches then time out, as with
    /// a slow disk.
    fn start_threads(&self) {
        let start = |name: String, run: Box<dyn FnOnce(&SharedStore) + Send>| {
            let shared = Arc::clone(&self.shared);
            shared.lock().running_threads += 1;
            let guarded = move || {
                let guard = ThreadGuard(shared);
                run(&guard.0);
            };
            if let Err(error) = thread::Builder::new().name(name).spawn(guarded) {
                tracing::error!(%error, "failed to spawn disk tier I/O thread");
            }
        };
        for index in 0..READER_THREADS {
            let results = self.result_tx.clone();
            start(
                format!("kv-read-{index}"),
                Box::new(move |shared| read_loop(shared, &results)),
            );
        }
        start("kv-write".to_owned(), Box::new(write_loop));
    }

    /// Returns the time since the store was opened. All deadlines use this clock.
    pub fn now(&self) -> Duration {
        self.shared.now()
    }

    /// Updates the recency of `chain`, a request's block hashes in prompt order.
    pub fn record_access(&self, chain: &[BlockHash]) {
        self.shared.lock().manager.record_access(chain);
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
        let now = self.now();
        self.shared.lock().manager.plan_fetch(chain, now)
    }

    /// Starts a fetch whose result indices start at `first`. Each block yields one result from
    /// [`Self::poll_results`], unless the disk hangs.
    pub fn fetch(&self, fetch_id: FetchId, first: usize, chain: &[BlockHash]) {
        let ready = self.shared.lock().manager.fetch(fetch_id, first, chain);
        for result in ready {
            // Cannot fail, because `self` owns the receiver.
            self.result_tx.send(result).ok();
        }
        self.shared.read_ready.notify_all();
    }

    /// Returns a read handle for use on other threads.
    pub fn reader(&self) -> TierReader {
        TierReader::new(Arc::clone(&self.shared))
    }

    /// Ends a fetch and cancels its queued reads. `num_onboarded` of its blocks were
    /// copied to the device. The caller must ignore late results.
    pub fn finish_fetch(&self, fetch_id: FetchId, timed_out: bool, num_onboarded: usize) {
        let mut state = self.shared.lock();
        state.manager.cancel_fetch(fetch_id);
        if timed_out {
            state.manager.record_timeout();
        }
        state.manager.record_fetched(num_onboarded);
    }

    /// Returns all available fetch results, waiting up to `timeout` for the first.
    pub fn poll_results(&self, timeout: Duration) -> Vec<FetchResult> {
        let first = if timeout.is_zero() {
            None
        } else {
            self.results.recv_timeout(timeout).ok()
        };
        first.into_iter().chain(self.results.try_iter()).collect()
    }

    /// Returns whether a block evicted from the device should be passed to [`Self::offload`].
    pub fn should_offload(&self, hash: BlockHash) -> bool {
        let now = self.now();
        self.shared.lock().manager.should_offload(hash, now)
    }

    /// Offloads a block without waiting. The block is dropped if the write queue is full.
    pub fn offload(&self, block: OffloadedBlock) {
        let now = self.now();
        self.shared.lock().manager.offload(Arc::new(block), now);
        self.shared.write_ready.notify_one();
    }

    /// Returns a write handle for use on other threads.
    pub fn writer(&self) -> TierWriter {
        TierWriter(Arc::clone(&self.shared))
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&self) -> Vec<KvEvent> {
        self.shared.lock().manager.take_events()
    }

    /// Lists the stored blocks.
    pub fn inventory(&self) -> TierInventory {
        self.shared.lock().manager.inventory()
    }

    /// Returns a snapshot of the statistics.
    pub fn stats(&self) -> OffloadStats {
        let now = self.now();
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
        let deadline = self.now() + timeout;
        let is_flushed = |state: &StoreState| state.manager.is_flushed();
        if !self.shared.wait_until(deadline, is_flushed) {
            let pending = self.stats().pending_writes;
            tracing::warn!(pending, "timed out flushing KV blocks to disk");
        }
        if let Err(error) = self.shared.disk.sync() {
            tracing::warn!(%error, "failed to sync disk tier index");
        }
    }

    /// Asserts that slot accounting is consistent, for tests.
    pub fn check_invariants(&self) {
        self.shared.lock().manager.check_invariants();
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.is_stopping = true;
        // Dropping the senders ends all open streams.
        state.streams.clear();
        drop(state);
        self.shared.read_ready.notify_all();
        self.shared.write_ready.notify_all();
        let deadline = self.now() + SHUTDOWN_TIMEOUT;
        if !self
            .shared
            .wait_until(deadline, |state| state.running_threads == 0)
        {
            tracing::warn!("disk tier I/O threads did not stop in time; detaching them");
        } else {
            // Unlock explicitly, because an exiting thread may briefly keep the lock file open.
            self.shared.disk.unlock();
        }
    }
}

/// A thread-safe write handle to an engine's disk tier.
#[derive(Debug, Clone)]
pub struct TierWriter(Arc<SharedStore>);

impl TierWriter {
    /// Waits for write queue capacity, then offloads the result of `block` unless the tier already
    /// has `hash`. Returns `false` on timeout.
    pub fn offload(
        &self,
        hash: BlockHash,
        timeout: Duration,
        block: impl FnOnce() -> Option<OffloadedBlock>,
    ) -> bool {
        let shared = &self.0;
        if !shared.wait_for_write_capacity(shared.now() + timeout) {
            return false;
        }
        let is_needed = shared.lock().manager.should_offload(hash, shared.now());
        if is_needed && let Some(block) = block() {
            shared.lock().manager.offload(Arc::new(block), shared.now());
            shared.write_ready.notify_one();
        }
        true
    }

    /// Counts blocks that were meant for the disk tier, but that it was too slow to accept.
    pub fn record_dropped(&self, num_blocks: u64) {
        self.0.lock().manager.record_dropped_writes(num_blocks);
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

    pub(super) fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }

    fn wait_for_write_capacity(&self, deadline: Duration) -> bool {
        self.wait_until(deadline, |state| state.manager.has_write_capacity())
    }

    /// Returns `false` if `condition` does not hold by `deadline`.
    fn wait_until(&self, deadline: Duration, condition: impl Fn(&StoreState) -> bool) -> bool {
        let timeout = deadline.saturating_sub(self.now());
        let state = self.lock();
        let waited = self
            .progress
            .wait_timeout_while(state, timeout, |state| !condition(state));
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        condition(&state)
    }

    fn append_to_index(&self, records: &[IndexRecord]) {
        if records.is_empty() {
            return;
        }
        let count = self.lock().manager.disk_len();
        let live = || self.lock().manager.disk_entries();
        if let Err(error) = self.disk.append(&self.spec, records, live, count) {
            tracing::warn!(%error, "failed to write disk tier index; new blocks will not survive a restart");
            self.lock().manager.record_write_error();
        }
    }
}

fn read_loop(shared: &SharedStore, results: &Sender<FetchResult>) {
    loop {
        let mut state = shared.lock();
        let job = loop {
            if state.is_stopping {
                return;
            }
            if let Some(job) = state.manager.next_read(shared.now()) {
                break job;
            }
            state = shared
                .read_ready
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        };
        drop(state);

        let read = match shared.disk.read(job.entry.slot) {
            Ok(buffer) => decode_block(buffer, &shared.spec, job.hash, job.entry.checksum)
                .ok_or(ReadError::Corrupt),
            Err(error) => {
                tracing::debug!(%error, "failed to read KV block from disk");
                Err(ReadError::Unreadable)
            }
        };

        let mut state = shared.lock();
        let (result, record) = state.manager.complete_read(&job, shared.now(), read);
        let stream = (result.fetch_id.0 & STREAM_ID_BIT != 0)
            .then(|| state.streams.get(&result.fetch_id).cloned());
        drop(state);

        match stream {
            None => results.send(result).ok(),
            Some(stream) => stream.and_then(|stream| stream.send(result).ok()),
        };
        shared.append_to_index(record.as_slice());
    }
}

fn write_loop(shared: &SharedStore) {
    let mut buffer = AlignedBuffer::new(shared.disk.slot_bytes());

    loop {
        let mut state = shared.lock();
        let job = loop {
            if state.is_stopping {
                return;
            }
            if let Some(job) = state.manager.next_write() {
                break job;
            }
            // `next_write` may have emptied the queue by discarding blocks that the disk tier did
            // not admit, so wake callers waiting for queue capacity.
            shared.progress.notify_all();
            state = shared
                .write_ready
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        };
        drop(state);

        let written = execute_write(shared, &job, &mut buffer);

        let mut state = shared.lock();
        let records = state.manager.complete_write(&job, shared.now(), written);
        drop(state);
        shared.append_to_index(&records);
        shared.progress.notify_all();
    }
}

/// Returns the block's checksum, or `None` on failure.
fn execute_write(shared: &SharedStore, job: &WriteJob, buffer: &mut AlignedBuffer) -> Option<u64> {
    let checksum = encode_block(&job.block, &shared.spec, buffer)?;
    match shared.disk.write(job.slot, buffer) {
        Ok(()) => Some(checksum),
        Err(error) => {
            tracing::warn!(%error, "failed to write KV block to disk");
            None
        }
    }
}
