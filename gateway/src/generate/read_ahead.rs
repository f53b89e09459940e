//! Decouples a worker's stream from the client's socket.
//!
//! hyper stops polling a response body when the client stops reading. The worker's stream would
//! then never be read to its end, and the router would count the request as load after the engine
//! has finished it. A [`ReadAhead`] therefore owns a task that reads the worker's stream (the
//! source) into a buffer whenever the response body (the consumer) lags. A consumer that keeps up
//! polls the source directly, without a task switch per token.
//!
//! Buffers are charged to a per-tenant [`Quota`]. A stream whose buffer outgrows the quota is
//! cancelled.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::{Stream, StreamExt};
use starling_protocol::generate::GenerateError;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::batch::{CallEvent, CallStream};
use crate::error::RequestError;
use crate::limits::tenant_capacity::{Quota, Reservation, Tenant};

/// How often the task checks whether the consumer lags.
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A buffer's size is rounded down to a multiple of this before it is charged to the quota. Small
/// buffers are thus free, and a stream that lags briefly is never cancelled.
const CHARGE_UNIT_BYTES: usize = 32 << 10;

type Item = Result<CallEvent, RequestError>;

/// The quota and tenant that a request's buffers are charged to.
pub(crate) struct BufferBudget {
    pub(crate) quota: Arc<Quota>,
    pub(crate) tenant: Tenant,
}

fn item_bytes(item: &Item) -> usize {
    let Ok(CallEvent::Frame(frame)) = item else {
        return size_of::<Item>();
    };
    let tokens = frame.tokens.iter().chain(&frame.prompt_logprobs);
    let sizes = tokens.map(|token| size_of_val(token) + size_of_val(&*token.top));
    let parsed = frame.parsed.iter().map(|output| output.size_bytes());
    let experts = frame.routed_experts.iter().map(|part| part.data.len());
    size_of::<Item>() + sizes.chain(parsed).chain(experts).sum::<usize>()
}

struct State {
    /// `None` once the source has ended or was cancelled.
    source: Option<CallStream>,
    buffer: VecDeque<Item>,
    buffered_bytes: usize,
    reservation: Reservation,
    consumer_waker: Waker,
    /// Set when the consumer has read everything available, and cleared every `LAG_CHECK_INTERVAL`.
    /// The task buffers only while this is false.
    caught_up: bool,
}

impl State {
    /// Returns false if the quota does not allow the buffer to grow to `bytes`.
    fn charge(&mut self, bytes: usize) -> bool {
        self.buffered_bytes = bytes;
        self.reservation
            .resize(bytes - bytes % CHARGE_UNIT_BYTES)
            .is_ok()
    }

    fn push(&mut self, mut item: Item) {
        if !self.charge(self.buffered_bytes + item_bytes(&item)) {
            self.source = None;
            self.buffer = VecDeque::new();
            item = Err(RequestError::SlowReader);
            self.charge(item_bytes(&item));
        }
        self.buffer.push_back(item);
    }

    fn pop(&mut self) -> Option<Item> {
        let item = self.buffer.pop_front()?;
        self.charge(self.buffered_bytes - item_bytes(&item));
        Some(item)
    }

    /// Buffers the source's output while the consumer lags. Ready when the source has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.caught_up {
            let Some(source) = &mut self.source else {
                return Poll::Ready(());
            };
            match ready!(source.poll_next_unpin(cx)) {
                Some(item) => self.push(item),
                None => self.source = None,
            }
            // The source now holds this task's waker instead of the consumer's, so wake the
            // consumer here.
            std::mem::replace(&mut self.consumer_waker, Waker::noop().clone()).wake();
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
    pub(crate) fn new(source: CallStream, budget: &BufferBudget) -> Self {
        let state = Arc::new(Mutex::new(State {
            source: Some(source),
            buffer: VecDeque::new(),
            buffered_bytes: 0,
            reservation: budget.quota.empty_reservation(&budget.tenant),
            consumer_waker: Waker::noop().clone(),
            caught_up: true,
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
            let error = GenerateError::Internal("the read-ahead task panicked".to_owned());
            return Poll::Ready(Some(Err(error.into())));
        };
        if let Some(item) = state.pop() {
            return Poll::Ready(Some(item));
        }
        let Some(source) = &mut state.source else {
            return Poll::Ready(None);
        };
        let polled = source.poll_next_unpin(cx);
        match polled {
            Poll::Pending => {
                state.caught_up = true;
                state.consumer_waker.clone_from(cx.waker());
                state.buffer.shrink_to_fit();
            }
            Poll::Ready(None) => state.source = None,
            Poll::Ready(Some(_)) => {}
        }
        polled
    }
}

async fn fill(state: Weak<Mutex<State>>) {
    let poll = |cx: &mut Context<'_>| {
        with_state(&state, |state| state.poll_fill(cx)).unwrap_or(Poll::Ready(()))
    };
    while timeout(LAG_CHECK_INTERVAL, poll_fn(poll)).await.is_err() {
        with_state(&state, |state| state.caught_up = false);
    }
}

/// `None` when the consumer is gone or has panicked.
fn with_state<T>(state: &Weak<Mutex<State>>, action: impl FnOnce(&mut State) -> T) -> Option<T> {
    Some(action(&mut *state.upgrade()?.lock().ok()?))
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::sync::oneshot;

    use super::*;
    use crate::limits::tenant_capacity::Resource;

    const CAPACITY: usize = 1 << 20;

    fn quota() -> Arc<Quota> {
        Quota::new(Resource {
            capacity: CAPACITY,
            unit: "bytes",
            flag: "stream-buffer-size",
        })
    }

    fn num_events_for_bytes(bytes: usize) -> usize {
        bytes / size_of::<Item>()
    }

    /// Returns a stream of `events` that is left unread until its source has been dropped.
    async fn unread_stream(quota: &Arc<Quota>, tenant: &str, events: usize) -> ReadAhead {
        let (guard, dropped) = oneshot::channel::<()>();
        let source = stream::iter(0..events).map(move |_| {
            let _held = &guard;
            Ok(CallEvent::Accepted)
        });
        let budget = BufferBudget {
            quota: quota.clone(),
            tenant: Tenant {
                name: tenant.into(),
                share_percent: 50,
            },
        };
        let stream = ReadAhead::new(source.boxed(), &budget);
        dropped.await.expect_err("the source is dropped");
        stream
    }

    #[tokio::test]
    async fn unread_stream_releases_its_source_and_loses_nothing() {
        let quota = quota();
        let mut stream = unread_stream(&quota, "a", 1_000).await;
        assert_eq!(stream.by_ref().count().await, 1_000);
        assert_eq!(quota.available(), CAPACITY);
    }

    #[tokio::test]
    async fn tenant_over_its_share_is_cancelled_and_other_tenants_are_not() {
        let quota = quota();
        let _whole_share = unread_stream(&quota, "a", num_events_for_bytes(CAPACITY / 2)).await;
        let events = num_events_for_bytes(CAPACITY / 8);
        assert!(matches!(
            unread_stream(&quota, "a", events).await.next().await,
            Some(Err(RequestError::SlowReader))
        ));
        assert_eq!(
            unread_stream(&quota, "b", events).await.count().await,
            events
        );
    }
}
