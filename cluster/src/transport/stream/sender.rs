//! Sending half of a local or remote stream.
//!
//! The two directions of a stream are independent. In each, data flows forward within the
//! receiver's [`super::window`], while credits and cancellation flow back.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::TryAcquireError;
use tokio::time::Instant;

use super::gauges::OpenGuard;
use super::receive_queue::StreamEnd;
use super::send_credits::SendCredits;
use super::{RpcError, StreamError};

/// Destination of a sender's frames: a connection to a peer or an in-process queue.
pub(crate) trait FrameSink: Send + Sync + std::fmt::Debug {
    /// Returns the largest payload that the receiver accepts, in bytes.
    fn max_payload(&self) -> usize;
    /// Waits for `len` bytes of transport capacity.
    fn reserve(&self, len: usize) -> futures::future::BoxFuture<'_, Result<(), StreamError>>;
    /// Reserves capacity if it is available immediately.
    fn try_reserve(&self, len: usize) -> bool;
    /// Queues a frame. The caller must already have acquired flow-control credits and reserved
    /// transport capacity.
    fn push(&self, frame: Bytes);
    /// Ends the stream after all queued frames. Called exactly once.
    fn finish(&self, end: StreamEnd);
}

/// Sending half of a stream. Dropping it without [`Self::end`] or [`Self::fail`] breaks the stream.
#[derive(Debug)]
pub struct StreamTx {
    sink: Arc<dyn FrameSink>,
    credits: Arc<SendCredits>,
    deadline: Option<Instant>,
    ended: bool,
    _open_guard: Arc<OpenGuard>,
}

impl StreamTx {
    pub(crate) fn new(
        sink: Arc<dyn FrameSink>,
        credits: Arc<SendCredits>,
        deadline: Option<Instant>,
        open_guard: Arc<OpenGuard>,
    ) -> Self {
        Self {
            sink,
            credits,
            deadline,
            ended: false,
            _open_guard: open_guard,
        }
    }

    /// Sends a frame, waiting for credits if necessary. Nothing is sent if the future is dropped.
    ///
    /// # Errors
    /// Fails if the frame exceeds [`crate::limits::MAX_FRAME_PAYLOAD`], the receiver cancels, the
    /// connection breaks or the deadline expires while waiting.
    pub async fn send(&self, frame: Bytes) -> Result<(), StreamError> {
        // Yield periodically even if credits are always available.
        tokio::task::coop::consume_budget().await;
        match self.try_send(frame) {
            Ok(()) => Ok(()),
            Err(TrySendError::Failed(error)) => Err(error),
            Err(TrySendError::Full(frame)) => {
                let waiting = self.send_when_ready(frame);
                match self.deadline {
                    Some(deadline) => tokio::time::timeout_at(deadline, waiting)
                        .await
                        .unwrap_or(Err(StreamError::Deadline)),
                    None => waiting.await,
                }
            }
        }
    }

    /// Sends a frame if credits and transport capacity are available immediately.
    pub fn try_send(&self, frame: Bytes) -> Result<(), TrySendError> {
        let limit = self.sink.max_payload();
        if frame.len() > limit {
            return Err(TrySendError::Failed(StreamError::TooLarge {
                len: frame.len(),
                limit,
            }));
        }
        match self.credits.try_acquire(self.credits.cost(frame.len())) {
            Ok(permit) => {
                if !self.sink.try_reserve(frame.len()) {
                    return Err(TrySendError::Full(frame));
                }
                permit.spend();
                self.sink.push(frame);
                Ok(())
            }
            Err(TryAcquireError::NoPermits) => Err(TrySendError::Full(frame)),
            Err(TryAcquireError::Closed) => Err(TrySendError::Failed(self.credits.stop_error())),
        }
    }

    /// Ends this direction cleanly, after all frames sent so far.
    pub fn end(mut self) {
        self.ended = true;
        self.sink.finish(StreamEnd::Complete);
    }

    /// Ends this direction with an error, received as [`StreamError::Failed`].
    pub fn fail(mut self, error: RpcError) {
        self.ended = true;
        self.sink.finish(StreamEnd::Failed(error));
    }

    /// Resolves with the reason when the receiver cancels or the connection breaks.
    pub async fn cancelled(&self) -> StreamError {
        self.credits.wait_stopped().await
    }

    /// Returns the reason if the receiver has canceled or the connection has broken.
    pub fn is_cancelled(&self) -> Option<StreamError> {
        self.credits.stop_reason().cloned()
    }

    async fn send_when_ready(&self, frame: Bytes) -> Result<(), StreamError> {
        let permit = self.credits.acquire(self.credits.cost(frame.len())).await?;
        tokio::select! {
            biased;
            reason = self.cancelled() => return Err(reason),
            reserved = self.sink.reserve(frame.len()) => reserved?,
        }
        permit.spend();
        self.sink.push(frame);
        Ok(())
    }
}

impl Drop for StreamTx {
    fn drop(&mut self) {
        if !self.ended {
            self.sink.finish(StreamEnd::Broken(Arc::from(
                "sender dropped without ending the stream",
            )));
        }
        self.credits.on_sender_dropped();
    }
}

/// Error returned by [`StreamTx::try_send`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrySendError {
    /// Credits or transport capacity are exhausted. Contains the unsent frame.
    #[error("flow-control window or write queue is full")]
    Full(Bytes),
    /// The stream is closed or the frame is too large.
    #[error(transparent)]
    Failed(StreamError),
}
