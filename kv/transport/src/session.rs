//! Client session with one peer over one transport.
//!
//! A dedicated thread runs *batches* (lists of byte ranges, or *pages*, to copy) in submission
//! order, so large copies never block an async runtime. Each batch has its own timeout, and a
//! failed batch does not affect the next.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::batch::Batch;
use crate::deadline_io::{WakeEvent, spin_until};
use crate::descriptor::{HostId, TransportKind};
use crate::error::{PeerRejection, TransferError};
use crate::transfer_handle::{Transfer, TransferProgress, TransferStats};

/// Maximum number of queued batches per session.
pub const MAX_QUEUED_BATCHES: usize = 64;
/// Smaller batches are dominated by latency and do not update the bandwidth estimate.
const MIN_BANDWIDTH_SAMPLE_BYTES: u64 = 256 << 10;

/// Transport-specific side of a session. Must remain usable after an error.
pub(crate) trait TransportClient: 'static {
    /// Transfers a validated batch. Its pages are no longer accessed after this returns.
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError>;
    /// Runs deferred work after the batch's result is published. Must not block.
    fn after_batch(&mut self) {}
}

/// EWMA of bytes per second, with alpha 0.2.
#[derive(Debug, Default)]
struct BandwidthEstimator(AtomicU64);

impl BandwidthEstimator {
    fn record(&self, bytes: u64, elapsed: Duration) {
        let sample = bytes as f64 / elapsed.as_secs_f64().max(1e-9);
        let estimate = self.get();
        let next = estimate.map_or(sample, |estimate| estimate + (sample - estimate) * 0.2);
        self.0.store(next.to_bits(), Ordering::Relaxed);
    }

    fn get(&self) -> Option<f64> {
        match self.0.load(Ordering::Relaxed) {
            0 => None,
            bits => Some(f64::from_bits(bits)),
        }
    }
}

#[derive(Debug)]
struct SessionState {
    wake_event: Arc<WakeEvent>,
    closing: AtomicBool,
    current: Mutex<Option<Arc<TransferProgress>>>,
    bandwidth: BandwidthEstimator,
}

/// A connection to a peer's memory. Dropping it cancels unfinished transfers.
#[derive(Debug)]
pub struct Session {
    kind: TransportKind,
    peer: HostId,
    jobs: SyncSender<(Batch, Arc<TransferProgress>)>,
    shared: Arc<SessionState>,
}

impl Session {
    /// Constructs the client on the session thread, because some clients are not `Send`.
    pub(crate) fn start<C: TransportClient>(
        kind: TransportKind,
        peer: HostId,
        make_client: impl FnOnce() -> C + Send + 'static,
    ) -> Result<Self, TransferError> {
        let (jobs, queue) = sync_channel(MAX_QUEUED_BATCHES);
        let shared = Arc::new(SessionState {
            wake_event: Arc::new(WakeEvent::new()?),
            closing: AtomicBool::new(false),
            current: Mutex::new(None),
            bandwidth: BandwidthEstimator::default(),
        });
        let thread = thread::Builder::new().name(format!("kv-{kind}"));
        let thread_state = Arc::clone(&shared);
        // The thread is detached and exits when the queue closes. It can safely outlive the
        // session, because each batch's `guard` keeps its pages reserved until the batch is
        // dropped.
        thread.spawn(move || {
            let run = AssertUnwindSafe(|| run_session(make_client(), &queue, &thread_state));
            if catch_unwind(run).is_err() {
                fail_transfers(&queue, &thread_state);
            }
        })?;
        Ok(Self {
            kind,
            peer,
            jobs,
            shared,
        })
    }

    /// The transport in use.
    pub fn kind(&self) -> TransportKind {
        self.kind
    }

    /// The peer's host ID.
    pub fn peer(&self) -> HostId {
        self.peer
    }

    /// Estimated bytes per second, or `None` until a transfer of at least 256 KiB has succeeded.
    pub fn bandwidth(&self) -> Option<f64> {
        self.shared.bandwidth.get()
    }

    /// Queues a batch without blocking. Errors are reported through the transfer, including
    /// `OutOfBounds` for invalid local pages and `Rejected(Busy)` beyond [`MAX_QUEUED_BATCHES`].
    pub fn submit(&self, batch: Batch) -> Transfer {
        let deadline = Instant::now() + batch.timeout;
        let progress = TransferProgress::new(Arc::clone(&self.shared.wake_event), deadline);
        let transfer = Transfer::new(Arc::clone(&progress));
        if let Err(error) = batch.validate() {
            progress.finish(Err(error));
            return transfer;
        }
        match self.jobs.try_send((batch, progress)) {
            Ok(()) => {}
            Err(TrySendError::Full((batch, progress))) => {
                drop(batch);
                progress.finish(Err(PeerRejection::Busy.into()));
            }
            Err(TrySendError::Disconnected((batch, progress))) => {
                drop(batch);
                progress.finish(Err(TransferError::PeerDisconnected));
            }
        }
        transfer
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.closing.store(true, Ordering::Release);
        if let Some(progress) = &*self.shared.current.lock() {
            progress.cancel();
        }
    }
}

/// Fails the current transfer and all later ones after a transport panic, so that the caller
/// reconnects.
fn fail_transfers(queue: &Receiver<(Batch, Arc<TransferProgress>)>, shared: &SessionState) {
    let current = shared.current.lock().take();
    if let Some(progress) = current {
        progress.finish(Err(TransferError::PeerDisconnected));
    }
    for (batch, progress) in queue {
        drop(batch);
        progress.finish(Err(TransferError::PeerDisconnected));
    }
}

fn run_session(
    mut client: impl TransportClient,
    queue: &Receiver<(Batch, Arc<TransferProgress>)>,
    shared: &SessionState,
) {
    // Batches often arrive back to back, so spin before blocking.
    let next = || spin_until(|| queue.try_recv().ok()).or_else(|| queue.recv().ok());
    while let Some((batch, progress)) = next() {
        *shared.current.lock() = Some(Arc::clone(&progress));
        // Checked after setting `current`, so that either this check or `Session::drop` cancels the
        // batch.
        if shared.closing.load(Ordering::Acquire) {
            progress.cancel();
        }
        let start = Instant::now();
        let outcome = progress
            .check_active()
            .and_then(|()| client.run(&batch, &progress));
        let bytes = batch.bytes();
        let elapsed = start.elapsed();
        if outcome.is_ok() && bytes >= MIN_BANDWIDTH_SAMPLE_BYTES {
            shared.bandwidth.record(bytes, elapsed);
        }
        *shared.current.lock() = None;
        // Drop the batch, and with it the caller's `guard` on the pages, before publishing the
        // result: the caller may reuse the pages immediately.
        drop(batch);
        progress.finish(outcome.map(|()| TransferStats { bytes, elapsed }));
        client.after_batch();
    }
}
