//! Handle for awaiting, monitoring and canceling a transfer.
//!
//! Supports async and blocking waits on any runtime. A transfer copies a list of *pages* (byte
//! ranges) and resolves only after all access to them has stopped.

use std::future::{Future, poll_fn};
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

#[derive(Debug, Default)]
struct CompletionState {
    outcome: Option<Result<TransferStats, TransferError>>,
    /// Wakers and the page count each is waiting for.
    waiters: Vec<(usize, Waker)>,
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
        let mut state = self.state.lock();
        for (_, waker) in state.waiters.extract_if(.., |(target, _)| *target <= pages) {
            waker.wake();
        }
    }

    /// Publishes the outcome. Later calls are ignored.
    pub(crate) fn finish(&self, outcome: Result<TransferStats, TransferError>) {
        let mut state = self.state.lock();
        if state.outcome.is_some() {
            return;
        }
        state.outcome = Some(outcome);
        let waiters = std::mem::take(&mut state.waiters);
        drop(state);
        self.finished.store(true, Ordering::Release);
        self.condvar.notify_all();
        waiters.into_iter().for_each(|(_, waker)| waker.wake());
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

    /// Number of leading pages that have been received and verified (pull) or written (push).
    pub fn pages_done(&self) -> usize {
        self.progress.pages.load(Ordering::Acquire)
    }

    /// Waits until the first `pages` pages are done or the transfer has ended.
    /// Returns the pages done. Destination pages stay locked until the transfer ends.
    pub async fn wait_for_pages(&self, pages: usize) -> usize {
        poll_fn(|cx| self.poll_pages(pages, cx)).await;
        self.pages_done()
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

    fn poll_pages(&self, pages: usize, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.progress.state.lock();
        if state.outcome.is_some() || self.pages_done() >= pages {
            return Poll::Ready(());
        }
        let mut waiters = state.waiters.iter();
        if !waiters.any(|(target, waker)| *target == pages && waker.will_wake(cx.waker())) {
            state.waiters.push((pages, cx.waker().clone()));
        }
        Poll::Pending
    }
}

impl Future for Transfer {
    type Output = Result<TransferStats, TransferError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_pages(usize::MAX, cx)
            .map(|()| self.outcome().unwrap_or(Err(TransferError::Cancelled)))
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
