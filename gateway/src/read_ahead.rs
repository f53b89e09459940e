//! Decouples a worker's stream from the client's socket.
//!
//! hyper stops polling a response body when the client stops reading, which would hold the router reservation after the
//! engine has finished. A [`ReadAhead`] therefore owns a task that takes over when its consumer lags and buffers the
//! output. A consumer that keeps up polls the source directly, without a task switch per token.
//!
//! All buffers share one [`BufferBudget`]. When it is exhausted, streams fall back to backpressure, and a stream whose
//! consumer then reads nothing for [`STALLED_TICKS_MAX`] ticks is cancelled.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures::{Stream, StreamExt};
use starling_actors::generate::GenerateError;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    batch::{PartEvent, PartStream},
    error::Fault,
};

/// How often the task checks whether the consumer lags.
const TICK: Duration = Duration::from_millis(250);
const STALLED_TICKS_MAX: u32 = 20;

type Item = Result<PartEvent, Fault>;

/// The bytes buffered by all streams of a gateway. Each stream may exceed the limit by one frame.
#[derive(Debug)]
pub(crate) struct BufferBudget {
    used: AtomicUsize,
    limit: usize,
}

impl BufferBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), limit })
    }
}

/// Returns one item's bytes to the budget when dropped.
struct BufferPermit {
    budget: Arc<BufferBudget>,
    bytes: usize,
}

impl BufferPermit {
    fn new(budget: &Arc<BufferBudget>, item: &Item) -> Self {
        let mut bytes = size_of::<(Item, Self)>();
        if let Ok(PartEvent::Frame(frame)) = item {
            bytes += frame.tokens.iter().map(|token| size_of_val(token) + size_of_val(&*token.top)).sum::<usize>();
        }
        budget.used.fetch_add(bytes, Ordering::Relaxed);
        Self { budget: budget.clone(), bytes }
    }
}

impl Drop for BufferPermit {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct State {
    /// `None` once the source has ended or was cancelled.
    source: Option<PartStream>,
    buffer: VecDeque<(Item, BufferPermit)>,
    budget: Arc<BufferBudget>,
    consumer: Waker,
    /// The consumer has read everything available since the last tick.
    caught_up: bool,
    /// Ticks since the consumer last read from a non-empty buffer.
    stalled_ticks: u32,
}

impl State {
    fn is_full(&self) -> bool {
        !self.buffer.is_empty() && self.budget.used.load(Ordering::Relaxed) >= self.budget.limit
    }

    fn push(&mut self, item: Item) {
        let permit = BufferPermit::new(&self.budget, &item);
        self.buffer.push_back((item, permit));
    }

    fn tick(&mut self) {
        self.caught_up = false;
        self.stalled_ticks += u32::from(!self.buffer.is_empty());
        if self.stalled_ticks >= STALLED_TICKS_MAX && self.is_full() && self.source.take().is_some() {
            self.buffer = VecDeque::new();
            self.push(Err(Fault::SlowReader));
        }
    }

    /// Buffers the source's output while the consumer lags. Ready when the source has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.caught_up && !self.is_full() {
            let Some(source) = &mut self.source else { return Poll::Ready(()) };
            match ready!(source.poll_next_unpin(cx)) {
                Some(item) => self.push(item),
                None => self.source = None,
            }
            // Polling the source replaced the consumer's waker there.
            std::mem::replace(&mut self.consumer, Waker::noop().clone()).wake();
        }
        Poll::Pending
    }
}

/// A stream that drives its source even while it is not polled. Dropping it drops the source.
pub(crate) struct ReadAhead {
    state: Arc<Mutex<State>>,
    _task: JoinSet<()>,
}

impl ReadAhead {
    pub(crate) fn new(source: PartStream, budget: Arc<BufferBudget>) -> Self {
        let state = Arc::new(Mutex::new(State {
            source: Some(source),
            buffer: VecDeque::new(),
            budget,
            consumer: Waker::noop().clone(),
            caught_up: true,
            stalled_ticks: 0,
        }));
        let mut task = JoinSet::new();
        task.spawn(fill(Arc::downgrade(&state)));
        Self { state, _task: task }
    }
}

impl Stream for ReadAhead {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let Ok(mut state) = self.state.lock() else {
            return Poll::Ready(Some(Err(GenerateError::Internal("the read-ahead task panicked".to_owned()).into())));
        };
        if let Some((item, _permit)) = state.buffer.pop_front() {
            state.stalled_ticks = 0;
            return Poll::Ready(Some(item));
        }
        let Some(source) = &mut state.source else { return Poll::Ready(None) };
        let polled = source.poll_next_unpin(cx);
        match polled {
            Poll::Pending => {
                state.caught_up = true;
                state.consumer.clone_from(cx.waker());
                state.buffer.shrink_to_fit();
            }
            Poll::Ready(None) => state.source = None,
            Poll::Ready(Some(_)) => {}
        }
        polled
    }
}

async fn fill(state: Weak<Mutex<State>>) {
    let poll = |cx: &mut Context<'_>| with_state(&state, |state| state.poll_fill(cx)).unwrap_or(Poll::Ready(()));
    while timeout(TICK, poll_fn(poll)).await.is_err() {
        with_state(&state, State::tick);
    }
}

/// `None` when the consumer is gone or has panicked.
fn with_state<T>(state: &Weak<Mutex<State>>, action: impl FnOnce(&mut State) -> T) -> Option<T> {
    state.upgrade()?.lock().ok().map(|mut state| action(&mut state))
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::sync::oneshot;

    use super::*;

    /// A stream of 100 events, and a receiver that resolves when its source is dropped.
    fn read_ahead(budget: &Arc<BufferBudget>) -> (ReadAhead, oneshot::Receiver<()>) {
        let (guard, dropped) = oneshot::channel();
        let source = stream::iter(0..100).map(move |_| {
            let _held = &guard;
            Ok(PartEvent::Accepted)
        });
        (ReadAhead::new(source.boxed(), budget.clone()), dropped)
    }

    #[tokio::test]
    async fn unread_stream_releases_its_source_and_loses_nothing() {
        let budget = BufferBudget::new(1 << 20);
        let (stream, dropped) = read_ahead(&budget);
        dropped.await.expect_err("the source is dropped");
        assert_eq!(stream.count().await, 100);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn full_buffer_cancels_only_the_stalled_reader() {
        let budget = BufferBudget::new(0);
        let (mut stalled, dropped) = read_ahead(&budget);
        let (mut slow, _) = read_ahead(&budget);
        for _ in 0..2 * STALLED_TICKS_MAX {
            for stream in [&stalled, &slow] {
                let mut state = stream.state.lock().expect("not poisoned");
                state.tick();
                assert!(state.poll_fill(&mut Context::from_waker(Waker::noop())).is_pending());
                assert_eq!(state.buffer.len(), 1);
            }
            assert!(matches!(slow.next().await, Some(Ok(_))));
        }
        dropped.await.expect_err("the source is dropped");
        assert!(matches!(stalled.next().await, Some(Err(Fault::SlowReader))));
    }
}
