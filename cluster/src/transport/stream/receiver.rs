//! Receiving half of a local or remote stream, with deadline and inactivity timeouts.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task;
use std::task::{Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use starling_metrics::Metric;
use tokio::time::{Instant, Sleep, sleep_until};

use super::gauges::OpenGuard;
use super::receive_queue::{QueueItem, ReceiveQueue, StreamEnd};
use super::{Context, StreamError};
use crate::limits::STREAM_INACTIVITY_TIMEOUT;

/// An inactivity timer that fires this late indicates that this process was suspended.
const SUSPENSION_THRESHOLD: Duration = Duration::from_millis(500);

/// Signals from a receiver back to the sender.
pub(crate) trait ReceiverFeedback: Send + Sync + std::fmt::Debug {
    /// Returns `amount` bytes of credit.
    fn credit(&self, amount: u32);
    /// Cancels the sender. Not called once the stream's end has been received.
    fn cancel(&self);
    /// Called exactly once when the receiver closes for any reason.
    fn closed(&self);
}

/// Receiving half of a stream. Dropping it before the end cancels the sender.
#[derive(Debug)]
pub struct StreamRx {
    queue: Arc<ReceiveQueue>,
    feedback: Arc<dyn ReceiverFeedback>,
    deadline: Option<Instant>,
    inactivity_timeout: Option<Duration>,
    /// The inactivity timeout was already restarted once for the awaited frame because this process
    /// was suspended.
    wait_restarted: bool,
    /// Start of the current wait for a frame.
    waiting_since: Option<Instant>,
    timer: Option<LazyTimer>,
    finished: bool,
    _open_guard: Arc<OpenGuard>,
}

/// A timer that is extended only when it fires, because resetting it costs more than receiving a
/// frame.
#[derive(Debug)]
struct LazyTimer {
    sleep: Pin<Box<Sleep>>,
    waker: Option<Waker>,
}

impl StreamRx {
    pub(crate) fn new(
        queue: Arc<ReceiveQueue>,
        feedback: Arc<dyn ReceiverFeedback>,
        deadline: Option<Instant>,
        open_guard: Arc<OpenGuard>,
    ) -> Self {
        Self {
            queue,
            feedback,
            deadline,
            inactivity_timeout: None,
            waiting_since: None,
            timer: None,
            wait_restarted: false,
            finished: false,
            _open_guard: open_guard,
        }
    }

    /// Applies the default client-side inactivity timeout, unless the stream is a subscription (a
    /// long-lived internal stream).
    pub(crate) fn with_default_inactivity_timeout(mut self, context: &Context) -> Self {
        self.inactivity_timeout = (!context.subscription).then_some(STREAM_INACTIVITY_TIMEOUT);
        self
    }

    /// Sets the maximum wait for a frame, or disables it with `None`. The default is 30 s on the
    /// client side of a request stream and `None` otherwise.
    pub fn set_inactivity_timeout(&mut self, timeout: Option<Duration>) {
        self.inactivity_timeout = timeout;
        self.waiting_since = None;
    }

    /// Receives the next frame. Returns `None` after a clean end or once an error has been
    /// returned.
    ///
    /// This method is cancel safe. Canceling it does not reset the inactivity timer.
    pub async fn recv(&mut self) -> Option<Result<Bytes, StreamError>> {
        if self.finished {
            return None;
        }

        match poll_fn(|cx| self.poll(cx)).await {
            Ok(QueueItem::Frame(frame, credit)) => {
                if credit > 0 {
                    self.feedback.credit(credit);
                }
                Some(Ok(frame))
            }
            Ok(QueueItem::End(end)) => {
                self.close();
                match end {
                    StreamEnd::Complete => None,
                    StreamEnd::Failed(error) => Some(Err(StreamError::Failed(error))),
                    StreamEnd::Broken(reason) => {
                        count_broken("broken");
                        Some(Err(StreamError::Broken(reason.to_string())))
                    }
                }
            }
            Err(error) => Some(Err(self.abort(error))),
        }
    }

    fn poll(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<QueueItem, StreamError>> {
        // Yield periodically even if frames are always available.
        let coop = ready!(tokio::task::coop::poll_proceed(cx));
        if let Poll::Ready(next) = self.queue.poll_next(cx) {
            coop.made_progress();
            self.waiting_since = None;
            self.wait_restarted = false;
            return Poll::Ready(Ok(next));
        }
        let Some((expires_at, error)) = self.next_timeout() else {
            return Poll::Pending;
        };
        ready!(self.poll_timer(expires_at, cx));
        let suspended = expires_at.elapsed() >= SUSPENSION_THRESHOLD;
        if suspended && error != StreamError::Deadline && !self.wait_restarted {
            // No frame could arrive during the suspension, so restart the inactivity timeout.
            self.wait_restarted = true;
            self.waiting_since = None;
            return self.poll(cx);
        }
        Poll::Ready(Err(error))
    }

    /// Returns the earlier of the deadline and the inactivity timeout, with the matching error.
    fn next_timeout(&mut self) -> Option<(Instant, StreamError)> {
        if let Some(timeout) = self.inactivity_timeout {
            let since = self.waiting_since.get_or_insert_with(Instant::now);
            if let Some(inactive_at) = since.checked_add(timeout)
                && self.deadline.is_none_or(|deadline| inactive_at < deadline)
            {
                let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                return Some((inactive_at, StreamError::Inactive(timeout_ms)));
            }
        }
        Some((self.deadline?, StreamError::Deadline))
    }

    fn poll_timer(&mut self, expires_at: Instant, cx: &mut task::Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| LazyTimer {
            sleep: Box::pin(sleep_until(expires_at)),
            waker: None,
        });

        let same_waker = timer
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()));
        let armed_for = timer.sleep.deadline();
        let fired = timer.sleep.is_elapsed();
        if fired && armed_for >= expires_at {
            return Poll::Ready(());
        }
        if same_waker && !fired && armed_for <= expires_at {
            // The timer will already wake this task in time.
            return Poll::Pending;
        }

        if fired || armed_for > expires_at {
            timer.sleep.as_mut().reset(expires_at);
        }
        if !same_waker {
            timer.waker = Some(cx.waker().clone());
        }

        while timer.sleep.as_mut().poll(cx).is_ready() {
            if timer.sleep.deadline() >= expires_at {
                return Poll::Ready(());
            }
            timer.sleep.as_mut().reset(expires_at);
        }
        Poll::Pending
    }

    fn abort(&mut self, error: StreamError) -> StreamError {
        count_broken(error.label());
        self.feedback.cancel();
        self.queue.close_receiver();
        self.close();
        error
    }

    fn close(&mut self) {
        self.finished = true;
        self.timer = None;
        self.feedback.closed();
    }
}

impl Drop for StreamRx {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        // No cancellation is needed if the sender has already ended the stream.
        if !self.queue.close_receiver() {
            self.feedback.cancel();
        }
        self.close();
    }
}

fn count_broken(reason: &'static str) {
    metrics::counter!(Metric::StreamsBroken.name(), "reason" => reason).increment(1);
}
