//! Receive queue and flow-control accounting for one stream direction.
//!
//! The connection's reader or an in-process sender pushes frames, and [`super::StreamRx`] pops
//! them. The sender spends credit on each frame, so the receive window bounds the queue. Credit for
//! consumed frames is returned in batches, called credit updates. Wakeups are coalesced until the
//! receiver runs.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::RpcError;
use super::window::FlowWindow;
use crate::limits;

/// How a stream direction ended.
#[derive(Debug)]
pub(crate) enum StreamEnd {
    /// The sender finished normally.
    Complete,
    /// The sender reported an error, or this node aborted the stream because its receiver was too
    /// slow.
    Failed(RpcError),
    /// The sender was dropped or the connection was lost.
    Broken(Arc<str>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryResult {
    Queued,
    /// The queue is closed and the frame was dropped.
    Closed,
    WindowExceeded,
}

#[derive(Debug)]
pub(crate) enum QueueItem {
    /// A frame and the credit to return to the sender, often zero.
    Frame(Bytes, u32),
    End(StreamEnd),
}

#[derive(Debug, Default)]
pub(crate) struct ReceiveQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    frames: VecDeque<Bytes>,
    end: Option<StreamEnd>,
    closed: bool,
    waker: Option<Waker>,
    unread_bytes: usize,
    /// Credit spent by the sender and not yet returned.
    window_used: u32,
    /// The part of `window_used` that the receiver has consumed.
    pending_credit: u32,
    /// The first credit update is sent this many bytes early, so that streams do not all send
    /// updates at once.
    stagger: u32,
}

/// An empty queue with more capacity than this frees its allocation.
const MAX_IDLE_CAPACITY: usize = 8;
/// Number of distinct offsets for the first credit update, equal to the number of small frames that
/// one update covers.
const STAGGER_STEPS: u32 = limits::STREAM_WINDOW_FRAMES as u32 / 4;

impl ReceiveQueue {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Creates a queue whose first credit update is offset by `index`. Otherwise streams that start
    /// together at the same rate would send their updates in bursts.
    pub(crate) fn staggered(index: u32) -> Arc<Self> {
        let queue = Self::default();
        queue.lock().stagger =
            FlowWindow::LOCAL.update_threshold() / STAGGER_STEPS * (index % STAGGER_STEPS);
        Arc::new(queue)
    }

    pub(crate) fn deliver(&self, frame: Bytes) -> DeliveryResult {
        let mut state = self.lock();
        if state.closed {
            return DeliveryResult::Closed;
        }
        let window_used = state.window_used + FlowWindow::LOCAL.cost(frame.len());
        if window_used > FlowWindow::LOCAL.size() {
            return DeliveryResult::WindowExceeded;
        }
        state.window_used = window_used;
        state.unread_bytes += frame.len();
        state.frames.push_back(frame);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        DeliveryResult::Queued
    }

    /// Ends the stream after the buffered frames. Only the first end takes effect.
    pub(crate) fn finish(&self, end: StreamEnd) {
        self.close(end, false);
    }

    /// Ends the stream and discards the buffered frames.
    pub(crate) fn abort(&self, end: StreamEnd) {
        self.close(end, true);
    }

    fn close(&self, end: StreamEnd, discard_unread: bool) {
        let mut state = self.lock();
        if state.closed {
            return;
        }
        state.closed = true;
        state.end = Some(end);
        let dropped = discard_unread.then(|| state.drop_frames());
        let waker = state.waker.take();
        drop(state);
        drop(dropped);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn unread_bytes(&self) -> usize {
        self.lock().unread_bytes
    }

    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<QueueItem> {
        let mut state = self.lock();
        if let Some(frame) = state.frames.pop_front() {
            state.unread_bytes -= frame.len();
            state.pending_credit += FlowWindow::LOCAL.cost(frame.len());
            if state.frames.is_empty() && state.frames.capacity() > MAX_IDLE_CAPACITY {
                state.frames = VecDeque::new();
            }

            // Free the window before notifying the sender, so that its next frames fit.
            let mut credit = 0;
            if state.pending_credit + state.stagger >= FlowWindow::LOCAL.update_threshold() {
                credit = std::mem::take(&mut state.pending_credit);
                state.stagger = 0;
            }
            state.window_used -= credit;
            return Poll::Ready(QueueItem::Frame(frame, credit));
        }

        if let Some(end) = state.end.take() {
            return Poll::Ready(QueueItem::End(end));
        }

        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Closes the queue and discards its contents. Returns whether the stream had already ended.
    pub(crate) fn close_receiver(&self) -> bool {
        let mut state = self.lock();
        let finished = std::mem::replace(&mut state.closed, true);
        let dropped = state.drop_frames();
        let end = state.end.take();
        drop(state);
        drop((dropped, end));
        finished
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn drop_frames(&mut self) -> VecDeque<Bytes> {
        self.unread_bytes = 0;
        std::mem::take(&mut self.frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(queue: &ReceiveQueue) -> Poll<QueueItem> {
        queue.poll_next(&Context::from_waker(Waker::noop()))
    }

    #[test]
    fn full_window_rejects_frames_until_credit_update() {
        let queue = ReceiveQueue::new();
        for _ in 0..64 {
            assert_eq!(
                queue.deliver(Bytes::from_static(b"x")),
                DeliveryResult::Queued
            );
        }
        assert_eq!(queue.deliver(Bytes::new()), DeliveryResult::WindowExceeded);
        assert_eq!(queue.unread_bytes(), 64);

        for n in 1..=16 {
            let Poll::Ready(QueueItem::Frame(_, credit)) = next(&queue) else {
                panic!("expected a data frame")
            };
            assert_eq!(
                credit,
                if n == 16 {
                    FlowWindow::LOCAL.update_threshold()
                } else {
                    0
                },
                "{n}"
            );
        }

        for _ in 0..16 {
            assert_eq!(queue.deliver(Bytes::new()), DeliveryResult::Queued);
        }
        assert_eq!(queue.deliver(Bytes::new()), DeliveryResult::WindowExceeded);
    }

    #[test]
    fn first_credit_updates_are_staggered() {
        let mut first_updates = Vec::new();
        for index in 0..2 * STAGGER_STEPS {
            let queue = ReceiveQueue::staggered(index);
            let updates: Vec<u32> = (1..=2 * STAGGER_STEPS)
                .filter(|_| {
                    assert_eq!(queue.deliver(Bytes::new()), DeliveryResult::Queued);
                    matches!(next(&queue), Poll::Ready(QueueItem::Frame(_, credit)) if credit > 0)
                })
                .collect();
            assert_eq!(
                updates[1] - updates[0],
                STAGGER_STEPS,
                "later updates must use the full threshold"
            );
            first_updates.push(updates[0]);
        }
        first_updates.sort_unstable();
        assert_eq!(
            first_updates,
            (1..=STAGGER_STEPS).flat_map(|n| [n, n]).collect::<Vec<_>>()
        );
    }

    #[test]
    fn only_one_frame_larger_than_window_fits() {
        let queue = ReceiveQueue::new();
        let large = Bytes::from(vec![0; 2 * FlowWindow::LOCAL.size() as usize]);
        assert_eq!(queue.deliver(large.clone()), DeliveryResult::Queued);
        assert_eq!(queue.deliver(large.clone()), DeliveryResult::WindowExceeded);
        assert!(matches!(next(&queue), Poll::Ready(QueueItem::Frame(_, credit)) if credit > 0));
        assert_eq!(queue.deliver(large), DeliveryResult::Queued);
    }

    #[test]
    fn first_end_wins_and_abort_discards_frames() {
        let queue = ReceiveQueue::new();
        queue.deliver(Bytes::from_static(b"x"));
        queue.finish(StreamEnd::Complete);
        queue.abort(StreamEnd::Broken("late".into()));
        assert_eq!(queue.deliver(Bytes::new()), DeliveryResult::Closed);
        assert!(matches!(next(&queue), Poll::Ready(QueueItem::Frame(..))));
        assert!(matches!(
            next(&queue),
            Poll::Ready(QueueItem::End(StreamEnd::Complete))
        ));
        assert!(queue.close_receiver());

        let queue = ReceiveQueue::new();
        queue.deliver(Bytes::from_static(b"x"));
        queue.abort(StreamEnd::Broken("cut".into()));
        assert_eq!(queue.unread_bytes(), 0);
        assert!(matches!(
            next(&queue),
            Poll::Ready(QueueItem::End(StreamEnd::Broken(_)))
        ));
        assert!(next(&queue).is_pending());
    }
}
