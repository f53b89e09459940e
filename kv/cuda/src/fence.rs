//! GPU work completion as a future.
//!
//! The driver signals completion through a `cuLaunchHostFunc` callback. A failed GPU never runs the
//! callback, so [`Fence::wait`] and every poll also query the stream for errors. Callers supply
//! their own timeout.

use std::any::Any;
use std::ffi::c_void;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use cudarc::driver::{CudaStream, sys};
use futures::task::AtomicWaker;
use parking_lot::{Condvar, Mutex};

use crate::error::{CudaError, DriverResultExt};

/// Interval between stream error checks in a blocking wait.
const ERROR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Set by the host callback. Owns no GPU resources, because the callback must not call the driver.
#[derive(Debug, Default)]
struct CompletionSignal {
    complete: AtomicBool,
    waker: AtomicWaker,
    condvar: Condvar,
    wait_lock: Mutex<()>,
}

/// Submitted GPU work and the resources that must outlive it.
#[derive(Default)]
pub(crate) struct GpuWork {
    signal: Arc<CompletionSignal>,
    resources: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl GpuWork {
    pub(crate) fn keep_alive(&self, resource: Arc<dyn Any + Send + Sync>) {
        self.resources.lock().push(resource);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.signal.complete.load(Ordering::Acquire)
    }

    /// Releases the resources and returns `true` if the work has completed.
    pub(crate) fn release_if_complete(&self) -> bool {
        let is_complete = self.is_complete();
        if is_complete {
            let resources = std::mem::take(&mut *self.resources.lock());
            drop(resources);
        }
        is_complete
    }

    /// Completes work that was never submitted, or whose stream has been synchronized.
    pub(crate) fn mark_complete(&self) {
        self.signal.notify();
        self.release_if_complete();
    }

    /// Enqueues a host callback that runs after all earlier work on `stream`.
    pub(crate) fn enqueue_callback(&self, stream: &CudaStream) -> Result<(), CudaError> {
        let data = Arc::into_raw(Arc::clone(&self.signal))
            .cast_mut()
            .cast::<c_void>();
        // SAFETY: `on_complete` reclaims the `Arc` reference in `data` exactly once, and may run on
        // any thread.
        let result =
            unsafe { sys::cuLaunchHostFunc(stream.cu_stream(), Some(on_complete), data) }.result();
        if result.is_err() {
            // SAFETY: the callback was not enqueued, so this function still owns the reference.
            drop(unsafe { Arc::from_raw(data.cast_const().cast::<CompletionSignal>()) });
        }
        result.operation("enqueuing the completion callback")
    }
}

impl CompletionSignal {
    fn notify(&self) {
        self.complete.store(true, Ordering::Release);
        self.waker.wake();
        drop(self.wait_lock.lock());
        self.condvar.notify_all();
    }
}

unsafe extern "C" fn on_complete(data: *mut c_void) {
    // SAFETY: `data` is the `Arc` reference that `enqueue_callback` leaked for this call.
    let signal = unsafe { Arc::from_raw(data.cast_const().cast::<CompletionSignal>()) };
    signal.notify();
}

/// Resolves when a [`Stream`](crate::Stream) operation completes. Dropping the fence does not
/// cancel the operation or free its memory early.
#[must_use = "the copy is incomplete until the fence resolves"]
pub struct Fence {
    pub(crate) work: Arc<GpuWork>,
    pub(crate) stream: Arc<CudaStream>,
}

impl std::fmt::Debug for Fence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fence")
            .field("complete", &self.work.is_complete())
            .finish_non_exhaustive()
    }
}

impl Fence {
    fn check_complete(&self) -> Result<bool, CudaError> {
        if self.work.release_if_complete() {
            return Ok(true);
        }
        let bind_result = self.stream.context().bind_to_thread();
        bind_result.operation("binding the GPU to a thread")?;
        // SAFETY: the stream is valid, and the query has no side effects.
        match unsafe { sys::cuStreamQuery(self.stream.cu_stream()) } {
            sys::CUresult::CUDA_ERROR_NOT_READY => {}
            status => status.result().operation("executing GPU work")?,
        }
        Ok(false)
    }

    /// Blocks until the operation completes. Returns `false` on timeout.
    pub fn wait(&self, timeout: Duration) -> Result<bool, CudaError> {
        let deadline = Instant::now() + timeout;
        while !self.check_complete()? {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(false);
            }
            let signal = &self.work.signal;
            let mut wait_lock = signal.wait_lock.lock();
            if !self.work.is_complete() {
                let interval = remaining.min(ERROR_POLL_INTERVAL);
                signal.condvar.wait_for(&mut wait_lock, interval);
            }
        }
        Ok(true)
    }
}

impl Future for Fence {
    type Output = Result<(), CudaError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.work.signal.waker.register(cx.waker());
        if self.check_complete()? {
            return Poll::Ready(Ok(()));
        }
        Poll::Pending
    }
}
