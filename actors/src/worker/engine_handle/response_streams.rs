//! Polls all response streams of a worker in one task.
//!
//! With a task per stream, tokio runs the connection's writer after each stream, which costs a TLS
//! record and a system call per token. A single task queues the frames of a whole engine step
//! before the writer runs.

use std::convert::identity;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::coop::unconstrained;

/// A future that forwards one request's output to its client.
type ResponseStream = BoxFuture<'static, ()>;

/// A bounded set of response streams.
#[derive(derive_more::Debug)]
#[debug("ResponseStreams")]
pub(crate) struct ResponseStreams {
    queue: mpsc::UnboundedSender<ResponseStream>,
    /// One per queued or running stream.
    permits: Arc<Semaphore>,
}

impl ResponseStreams {
    /// Returns an empty set and the future that polls its streams. Dropping the future drops all
    /// streams and closes the set.
    pub(crate) fn new(max_streams: usize) -> (Self, BoxFuture<'static, ()>) {
        let (queue, mut queued) = mpsc::unbounded_channel::<ResponseStream>();
        let permits = Arc::new(Semaphore::new(max_streams));

        let streams = stream::poll_fn(move |context| queued.poll_recv(context));
        // tokio's cooperative budget would run out in the middle of a step, after which every
        // remaining stream returns `Pending`. `for_each_concurrent` yields by itself.
        let driver = unconstrained(streams.for_each_concurrent(None, identity));
        (Self { queue, permits }, driver.boxed())
    }

    /// Adds a stream, or drops it if the set is full or closed.
    pub(crate) fn push(&self, stream: impl Future<Output = ()> + Send + 'static) {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            self.queue.send(stream.map(|()| drop(permit)).boxed()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::poll;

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
        streams.push(async {});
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
            streams.push(async move {
                tokio::task::coop::consume_budget().await;
                drop(guard);
                pending::<()>().await;
            });
        }
        let mut driver = pin!(driver);
        assert!(poll!(&mut driver).is_pending());
        assert_eq!(Arc::strong_count(&guard), 1);
    }
}
