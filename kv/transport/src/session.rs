//! Client session with one peer over one transport.
//!
//! A dedicated thread runs *batches* (lists of byte ranges, or *pages*, to copy) in submission
//! order, so large copies never block an async runtime. Each batch has its own timeout, and a
//! failed batch does not affect the next.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Instant;

use futures::FutureExt;
use parking_lot::Mutex;
use starling_platform::thread::{self, Thread};

use crate::batch::Batch;
use crate::deadline_io::{WakeEvent, spin_until};
use crate::error::{PeerRejection, TransferError};
use crate::kind::TransportKind;
use crate::transfer_handle::{Transfer, TransferProgress, TransferStats};

/// Maximum number of queued batches per session.
pub const MAX_QUEUED_BATCHES: usize = 64;
/// Smaller batches are dominated by latency and do not update the bandwidth estimate.
const MIN_BANDWIDTH_SAMPLE_BYTES: u64 = 256 << 10;
/// Weight of the latest batch in the bandwidth estimate.
const BANDWIDTH_EWMA_ALPHA: f64 = 0.2;

/// Transport-specific side of a session. Must remain usable after an error.
pub(crate) trait TransportClient: 'static {
    /// Transfers a validated batch. Its pages are no longer accessed after this returns.
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError>;
    /// Runs deferred work after the batch's result is published. Must not block.
    fn after_batch(&mut self) {}
}

#[derive(Debug)]
struct SessionState {
    wake_event: Arc<WakeEvent>,
    closing: AtomicBool,
    current: Mutex<Option<Arc<TransferProgress>>>,
    /// EWMA of bytes per second.
    bandwidth: Mutex<Option<f64>>,
}

impl SessionState {
    fn record_bandwidth(&self, sample: f64) {
        let mut bandwidth = self.bandwidth.lock();
        let estimate = bandwidth.get_or_insert(sample);
        *estimate += (sample - *estimate) * BANDWIDTH_EWMA_ALPHA;
    }
}

/// A connection to a peer's memory. Dropping it cancels unfinished transfers.
#[derive(Debug)]
pub struct Session {
    kind: TransportKind,
    jobs: SyncSender<(Batch, Arc<TransferProgress>)>,
    shared: Arc<SessionState>,
}

impl Session {
    /// Constructs the client on the session thread, because some clients are not `Send`.
    pub(crate) fn start<C: TransportClient>(
        kind: TransportKind,
        make_client: impl FnOnce() -> C + Send + 'static,
    ) -> Result<Self, TransferError> {
        let (jobs, queue) = sync_channel(MAX_QUEUED_BATCHES);
        let shared = Arc::new(SessionState {
            wake_event: Arc::new(WakeEvent::new()?),
            closing: AtomicBool::new(false),
            current: Mutex::new(None),
            bandwidth: Mutex::new(None),
        });

        let thread_state = Arc::clone(&shared);
        // The thread is detached and exits when the queue closes. It can safely outlive the
        // session, because each batch's `guard` keeps its pages reserved until the batch is
        // dropped.
        Thread::spawn(format!("kv-{kind}"), async move || {
            let run = async { run_session(make_client(), &queue, &thread_state).await };
            if AssertUnwindSafe(run).catch_unwind().await.is_err() {
                fail_transfers(&queue, &thread_state).await;
            }
        })?;

        Ok(Self { kind, jobs, shared })
    }

    /// The transport in use.
    pub fn kind(&self) -> TransportKind {
        self.kind
    }

    /// Estimated bytes per second, or `None` until a transfer of at least 256 KiB has succeeded.
    pub fn bandwidth(&self) -> Option<f64> {
        *self.shared.bandwidth.lock()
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
async fn fail_transfers(queue: &Receiver<(Batch, Arc<TransferProgress>)>, shared: &SessionState) {
    let current = shared.current.lock().take();
    if let Some(progress) = current {
        progress.finish(Err(TransferError::PeerDisconnected));
    }
    while let Ok((batch, progress)) = thread::recv(queue, None).await {
        drop(batch);
        progress.finish(Err(TransferError::PeerDisconnected));
    }
}

async fn run_session(
    mut client: impl TransportClient,
    queue: &Receiver<(Batch, Arc<TransferProgress>)>,
    shared: &SessionState,
) {
    // Batches often arrive back to back, so spin before blocking.
    let next = async || match spin_until(|| queue.try_recv().ok()) {
        Some(job) => Some(job),
        None => thread::recv(queue, None).await.ok(),
    };

    while let Some((batch, progress)) = next().await {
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
        let stats = TransferStats {
            bytes: batch.bytes(),
            elapsed: start.elapsed(),
        };
        if outcome.is_ok() && stats.bytes >= MIN_BANDWIDTH_SAMPLE_BYTES {
            shared.record_bandwidth(stats.bytes_per_second());
        }

        *shared.current.lock() = None;
        // Drop the batch, and with it the caller's `guard` on the pages, before publishing the
        // result: the caller may reuse the pages immediately.
        drop(batch);
        progress.finish(outcome.map(|()| stats));
        client.after_batch();
    }
}
