//! Generator-style response streams.
//!
//! The generator runs only while its stream is polled and buffers one item, which provides
//! backpressure. Dropping the stream cancels the generator.

use std::pin::Pin;

use futures::Stream;
use starling_cluster::transport::stream::RpcError;
use tokio::sync::mpsc;

/// Yields items to the stream created by [`emit`].
#[derive(Debug, Clone)]
pub struct Emitter<T> {
    queue: mpsc::Sender<T>,
}

impl<T> Emitter<T> {
    /// Yields a value, waiting until the previous one has been read. Fails if the stream was
    /// dropped.
    pub async fn send(&self, value: T) -> Result<(), RpcError> {
        self.queue
            .send(value)
            .await
            .map_err(|_| RpcError::unavailable("response stream was dropped"))
    }
}

struct GeneratorState<T, F> {
    generator: Option<Pin<Box<F>>>,
    queue: mpsc::Receiver<T>,
    error: Option<RpcError>,
}

/// Creates a stream of the values that `generator` sends. If the generator fails, its error is the
/// last item.
///
/// ```
/// use starling_sdk::emit;
/// let numbers = emit(|out| async move {
///     for n in 0..10u32 {
///         out.send(n).await?;
///     }
///     Ok(())
/// });
/// ```
pub fn emit<T, F>(
    generator: impl FnOnce(Emitter<T>) -> F,
) -> impl Stream<Item = Result<T, RpcError>> + Send + 'static
where
    T: Send + 'static,
    F: Future<Output = Result<(), RpcError>> + Send + 'static,
{
    let (sender, queue) = mpsc::channel(1);
    let state = GeneratorState {
        generator: Some(Box::pin(generator(Emitter { queue: sender }))),
        queue,
        error: None,
    };

    futures::stream::unfold(state, |mut state| async move {
        while let Some(generator) = state.generator.as_mut() {
            tokio::select! {
                biased;
                Some(value) = state.queue.recv() => return Some((Ok(value), state)),
                outcome = generator => {
                    state.generator = None;
                    state.error = outcome.err();
                }
            }
        }

        if let Ok(value) = state.queue.try_recv() {
            return Some((Ok(value), state));
        }
        state.error.take().map(|error| (Err(error), state))
    })
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    #[tokio::test]
    async fn yields_values_in_order_then_the_error() {
        let error = RpcError::internal("generator failed");
        let returned_error = error.clone();
        let stream = emit(|out| async move {
            for n in 0..5u8 {
                out.send(n).await?;
            }
            Err(returned_error)
        });
        let items: Vec<_> = stream.collect().await;
        let expected: Vec<_> = (0..5u8).map(Ok).chain([Err(error)]).collect();
        assert_eq!(items, expected);
    }

    #[tokio::test]
    async fn generator_advances_only_when_polled() {
        let sent = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
        let count = sent.clone();
        let stream = emit(|out| async move {
            for n in 0..100u32 {
                count.store(n, std::sync::atomic::Ordering::Relaxed);
                out.send(n).await?;
            }
            Ok(())
        });
        let mut stream = Box::pin(stream);
        assert_eq!(stream.next().await, Some(Ok(0)));
        assert!(sent.load(std::sync::atomic::Ordering::Relaxed) <= 2);
    }
}
