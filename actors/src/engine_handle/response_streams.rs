//! Polls all response streams of a worker in one task.
//!
//! With a task per stream, tokio runs the connection's writer after each stream, which costs a TLS
//! record and a system call per token. A single task queues the frames of a whole engine step
//! before the writer runs.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

/// A future that forwards one request's output to its client.
type ResponseStream = BoxFuture<'static, ()>;

#[derive(Default)]
struct State {
    /// Streams that the driver has not polled yet.
    queued: Vec<ResponseStream>,
    /// How many more streams are accepted; 0 once the driver has been dropped.
    available: usize,
    driver: Option<Waker>,
}

/// A bounded set of response streams. `Default` creates a closed set.
#[derive(Default, derive_more::Debug)]
#[debug("ResponseStreams")]
pub(crate) struct ResponseStreams {
    state: Arc<Mutex<State>>,
}

impl ResponseStreams {
    /// Returns an empty set and the future that polls its streams. The future never completes;
    /// dropping it drops all streams and closes the set.
    pub(crate) fn new(max_streams: usize) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let state = Arc::new(Mutex::new(State {
            available: max_streams,
            ..State::default()
        }));
        let mut driver = Driver {
            state: state.clone(),
            running: FuturesUnordered::new(),
        };
        // tokio's cooperative budget would run out in the middle of a step, after which every
        // remaining stream returns `Pending`. `Driver::poll` yields by itself.
        let driver = unconstrained(poll_fn(move |cx| driver.poll(cx)));
        (Self { state }, driver)
    }

    /// Adds a stream, or drops it if the set is full or closed.
    pub(crate) fn push(&self, stream: ResponseStream) {
        let mut state = self.state.lock();
        if state.available == 0 {
            return;
        }
        state.available -= 1;
        state.queued.push(stream);
        if let Some(driver) = &state.driver {
            driver.wake_by_ref();
        }
    }
}

struct Driver {
    state: Arc<Mutex<State>>,
    running: FuturesUnordered<ResponseStream>,
}

impl Driver {
    /// Polls the woken streams. Yields after one pass, or when a stream ends.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        state.driver = Some(cx.waker().clone());
        self.running.extend(state.queued.drain(..));
        drop(state);
        if self.running.poll_next_unpin(cx) == Poll::Ready(Some(())) {
            self.state.lock().available += 1;
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // Break the reference cycle from queued streams through `EngineHandle` to this state. The
        // streams are dropped outside the lock.
        let state = std::mem::take(&mut *self.state.lock());
        drop(state);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::{FutureExt, poll};

    use super::*;

    /// Returns a stream that never ends, and holds a clone of `guard` until it is dropped.
    fn blocked_stream(guard: &Arc<()>) -> ResponseStream {
        let guard = guard.clone();
        pending().map(move |()| drop(guard)).boxed()
    }

    #[tokio::test]
    async fn full_set_drops_new_streams_until_one_ends() {
        let guard = Arc::new(());
        let (streams, driver) = ResponseStreams::new(2);
        let mut driver = pin!(driver);
        streams.push(blocked_stream(&guard));
        streams.push(async {}.boxed());
        streams.push(blocked_stream(&guard));
        assert_eq!(Arc::strong_count(&guard), 2);

        assert!(poll!(&mut driver).is_pending());
        streams.push(blocked_stream(&guard));
        assert_eq!(Arc::strong_count(&guard), 3);
    }

    #[tokio::test]
    async fn dropping_the_driver_drops_running_queued_and_later_streams() {
        let guard = Arc::new(());
        let (streams, driver) = ResponseStreams::new(8);
        let mut driver = Box::pin(driver);
        streams.push(blocked_stream(&guard));
        assert!(poll!(&mut driver).is_pending());
        streams.push(blocked_stream(&guard));
        drop(driver);
        streams.push(blocked_stream(&guard));
        assert_eq!(Arc::strong_count(&guard), 1);
    }

    #[tokio::test]
    async fn one_poll_serves_more_streams_than_the_cooperative_budget() {
        let guard = Arc::new(());
        let (streams, driver) = ResponseStreams::new(1_000);
        for _ in 0..1_000 {
            let guard = guard.clone();
            streams.push(Box::pin(async move {
                tokio::task::coop::consume_budget().await;
                drop(guard);
                pending().await
            }));
        }
        let mut driver = pin!(driver);
        assert!(poll!(&mut driver).is_pending());
        assert_eq!(Arc::strong_count(&guard), 1);
    }
}
