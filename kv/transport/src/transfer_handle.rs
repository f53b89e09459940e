//! Handle for awaiting, monitoring and canceling a transfer.
//!
//! Supports async and blocking waits on any runtime. A transfer copies a list of *pages* (byte
//! ranges) and resolves only after all access to them has stopped.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::deadline_io::{WakeEvent, spin_until};
use crate::error::TransferError;

/// Statistics of a successful transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferStats {
    /// Bytes transferred.
    pub bytes: u64,
    /// Transfer time, excluding queueing.
    pub elapsed: Duration,
}

impl TransferStats {
    pub(crate) fn bytes_per_second(&self) -> f64 {
        self.bytes as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

#[derive(Debug, Default)]
struct CompletionState {
    outcome: Option<Result<TransferStats, TransferError>>,
    waker: Option<Waker>,
}

/// State shared by a [`Transfer`] and its session thread.
#[derive(Debug)]
pub(crate) struct TransferProgress {
    pages: AtomicUsize,
    cancelled: AtomicBool,
    wake_event: Arc<WakeEvent>,
    deadline: Instant,
    state: Mutex<CompletionState>,
    /// Set once the outcome is available, so that waiters can spin without locking.
    finished: AtomicBool,
    condvar: Condvar,
}

impl TransferProgress {
    /// `wake_event` interrupts the session thread on cancellation.
    pub(crate) fn new(wake_event: Arc<WakeEvent>, deadline: Instant) -> Arc<Self> {
        Arc::new(Self {
            pages: AtomicUsize::new(0),
            cancelled: AtomicBool::new(false),
            wake_event,
            deadline,
            state: Mutex::default(),
            finished: AtomicBool::new(false),
            condvar: Condvar::new(),
        })
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Fails if the transfer was canceled or has timed out.
    pub(crate) fn check_active(&self) -> Result<(), TransferError> {
        if self.cancelled.load(Ordering::Acquire) {
            return Err(TransferError::Cancelled);
        }
        if Instant::now() >= self.deadline {
            Err(TransferError::Timeout)
        } else {
            Ok(())
        }
    }

    /// Marks the first `pages` pages as transferred and verified.
    pub(crate) fn advance(&self, pages: usize) {
        self.pages.store(pages, Ordering::Release);
    }

    /// Publishes the outcome. Later calls are ignored.
    pub(crate) fn finish(&self, outcome: Result<TransferStats, TransferError>) {
        let mut state = self.state.lock();
        if state.outcome.is_some() {
            return;
        }
        state.outcome = Some(outcome);
        let waker = state.waker.take();
        drop(state);

        self.finished.store(true, Ordering::Release);
        self.condvar.notify_all();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
        self.wake_event.notify();
    }
}

/// A submitted transfer. Dropping it cancels the transfer, but the resource in `Batch::guard` is
/// kept alive until the pages are no longer accessed.
#[derive(Debug)]
#[must_use = "a dropped transfer is cancelled"]
pub struct Transfer {
    progress: Arc<TransferProgress>,
}

impl Transfer {
    pub(crate) fn new(progress: Arc<TransferProgress>) -> Self {
        Self { progress }
    }

    /// Number of leading pages that have been received and verified.
    pub fn pages_done(&self) -> usize {
        self.progress.pages.load(Ordering::Acquire)
    }

    /// Requests cancellation. The transfer resolves to `Cancelled` unless it has already finished.
    pub fn cancel(&self) {
        self.progress.cancel();
    }

    /// Returns the result if the transfer has finished.
    pub fn outcome(&self) -> Option<Result<TransferStats, TransferError>> {
        self.progress.state.lock().outcome.clone()
    }

    /// Blocks until the transfer finishes or times out.
    pub fn wait(self) -> Result<TransferStats, TransferError> {
        // Spin first: a small transfer finishes faster than a thread can sleep and wake.
        spin_until(|| self.progress.finished.load(Ordering::Acquire).then_some(()));
        let mut state = self.progress.state.lock();
        loop {
            if let Some(outcome) = state.outcome.clone() {
                return outcome;
            }
            self.progress.condvar.wait(&mut state);
        }
    }
}

impl Future for Transfer {
    type Output = Result<TransferStats, TransferError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.progress.state.lock();
        if let Some(outcome) = state.outcome.clone() {
            return Poll::Ready(outcome);
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if self.progress.state.lock().outcome.is_none() {
            self.progress.cancel();
        }
    }
}

impl crate::deadline_io::WaitContext for TransferProgress {
    fn wake_event(&self) -> &WakeEvent {
        &self.wake_event
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.deadline)
    }

    fn check_active(&self) -> Result<(), TransferError> {
        Self::check_active(self)
    }

    /// Always spins, because the peer is already handling the request and should respond soon.
    fn should_spin(&self) -> bool {
        true
    }
}
