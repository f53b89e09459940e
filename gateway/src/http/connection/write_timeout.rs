//! A write timeout that covers both TCP backpressure and HTTP/2 flow control.
//!
//! hyper stops polling a response body that it cannot write, so the body cannot time itself out.
//! Instead, every chunk reports when hyper consumes it, and a watchdog drops the writing future
//! when chunks are pending and none advances. That future is the connection for HTTP/1 and a single
//! stream for HTTP/2, so a stalled stream does not affect others that a proxy multiplexes on the
//! same connection.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::task::AtomicWaker;
use hyper::Version;
use hyper::body::{Body, Frame, SizeHint};
use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;

use super::OpenRequest;

/// Progress is sampled this many times per timeout, so that a write costs no timer update.
const SAMPLES_PER_TIMEOUT: u32 = 8;

tokio::task_local! {
    /// Write progress of the current connection or HTTP/2 stream. Task-local because hyper offers
    /// no other way to pass state from a stream's task to its response body.
    static PROGRESS: Arc<WriteProgress>;
}

#[derive(Default)]
struct WriteProgress {
    pending_chunks: AtomicUsize,
    /// Set when bytes are written or `pending_chunks` rises from 0. The watchdog clears it at each
    /// check.
    advanced: AtomicBool,
    flushed: AtomicWaker,
}

/// Runs `writer` until it ends, or until a [`MonitoredBody`] that it created has stalled for
/// `timeout`.
pub(super) async fn with_write_timeout(timeout: Duration, writer: impl Future<Output = ()>) {
    let progress = Arc::new(WriteProgress::default());
    let watchdog = async {
        let mut stalled_samples = 0;
        while stalled_samples < SAMPLES_PER_TIMEOUT {
            tokio::time::sleep(timeout / SAMPLES_PER_TIMEOUT).await;
            let advanced = progress.advanced.swap(false, Ordering::Relaxed);
            let stalled = !advanced && progress.pending_chunks.load(Ordering::Acquire) > 0;
            stalled_samples = if stalled { stalled_samples + 1 } else { 0 };
        }
    };
    tokio::select! {
        biased;
        () = PROGRESS.scope(progress.clone(), writer) => {}
        () = watchdog => tracing::debug!(?timeout, "write timeout: the client stopped reading its response"),
    }
}

/// Spawns each HTTP/2 stream with a write timeout of its own. A stream's task ends with its
/// connection.
#[derive(Clone)]
pub(super) struct StreamExecutor {
    pub(super) write_timeout: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let timeout = self.write_timeout;
        TokioExecutor::new()
            .execute(async move { with_write_timeout(timeout, pin!(stream)).await });
    }
}

/// A response body whose chunks report their progress to the enclosing [`with_write_timeout`].
pub(super) struct MonitoredBody {
    inner: axum::body::Body,
    ended: bool,
    progress: Arc<WriteProgress>,
    request: Arc<OpenRequest>,
    /// Delays the end of the body until all data is written. Once an HTTP/2 stream's end is queued,
    /// the write timeout can no longer reset the stream.
    flush_before_end: bool,
}

impl MonitoredBody {
    pub(super) fn new(
        inner: axum::body::Body,
        request: Arc<OpenRequest>,
        version: Version,
    ) -> Self {
        Self {
            flush_before_end: version == Version::HTTP_2 && !inner.is_end_stream(),
            inner,
            ended: false,
            progress: PROGRESS.with(Arc::clone),
            request,
        }
    }

    fn track(&self, bytes: Bytes) -> Chunk {
        if self.progress.pending_chunks.fetch_add(1, Ordering::AcqRel) == 0 {
            self.progress.advanced.store(true, Ordering::Relaxed);
        }
        Chunk {
            bytes,
            progress: self.progress.clone(),
            _request: self.request.clone(),
        }
    }
}

impl Body for MonitoredBody {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        if !self.ended {
            match ready!(Pin::new(&mut self.inner).poll_frame(cx)?) {
                Some(frame) => {
                    return Poll::Ready(Some(Ok(frame.map_data(|bytes| self.track(bytes)))));
                }
                None => self.ended = true,
            }
        }
        if self.flush_before_end {
            self.progress.flushed.register(cx.waker());
            if self.progress.pending_chunks.load(Ordering::Acquire) > 0 {
                return Poll::Pending;
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        !self.flush_before_end && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Response bytes that hyper has not written yet.
pub(super) struct Chunk {
    bytes: Bytes,
    progress: Arc<WriteProgress>,
    /// Keeps the request open, so that the connection does not count as idle while a chunk is
    /// unwritten.
    _request: Arc<OpenRequest>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if count > 0 {
            self.progress.advanced.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if self.progress.pending_chunks.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.progress.flushed.wake();
        }
    }
}
