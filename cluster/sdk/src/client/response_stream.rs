//! Client side of streaming calls. Dropping a stream cancels its call.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::balancer::InFlight;
use crate::discovery::instances::InstanceId;
use crate::error::CallError;
use crate::typed_stream::{Receiver, Sender};

/// A [`Stream`] of responses that ends after the first error. Dropping it cancels the call.
pub struct ResponseStream<T> {
    /// Cleared on the first error, so that local streams behave like remote ones.
    inner: Option<BoxStream<'static, Result<T, CallError>>>,
}

impl<T> std::fmt::Debug for ResponseStream<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResponseStream")
    }
}

impl<T: Send + 'static> ResponseStream<T> {
    /// Wraps a local stream, for use in operators and services.
    pub fn new(stream: impl Stream<Item = Result<T, CallError>> + Send + 'static) -> Self {
        Self {
            inner: Some(stream.boxed()),
        }
    }

    /// Creates a stream with a single response.
    pub fn once(value: T) -> Self {
        Self::new(futures::stream::iter([Ok(value)]))
    }

    /// Returns the next response, or `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<Result<T, CallError>> {
        StreamExt::next(self).await
    }

    /// Collects all responses, stopping at the first error.
    pub async fn collect_all(mut self) -> Result<Vec<T>, CallError> {
        let mut responses = Vec::new();
        while let Some(response) = self.next().await {
            responses.push(response?);
        }
        Ok(responses)
    }
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(inner) = self.inner.as_mut() else {
            return Poll::Ready(None);
        };
        let next = std::task::ready!(inner.poll_next_unpin(cx));
        if !matches!(next, Some(Ok(_))) {
            self.inner = None;
        }
        Poll::Ready(next)
    }
}

/// Wraps a receiver, holding `guard` until the stream ends.
pub(crate) fn from_receiver<T, K>(receiver: Receiver<T>, guard: K) -> ResponseStream<T>
where
    T: DeserializeOwned + Send + 'static,
    K: Send + 'static,
{
    ResponseStream::new(futures::stream::unfold(
        Some((receiver, guard)),
        |state| async move {
            let (mut receiver, guard) = state?;
            let next = receiver.next().await?;
            let failed = next.is_err();
            Some((next, (!failed).then_some((receiver, guard))))
        },
    ))
}

/// The client side of a bidirectional streaming call.
#[derive(Debug)]
pub struct Duplex<Req, Resp> {
    instance: InstanceId,
    sender: Sender<Req>,
    receiver: Receiver<Resp>,
    in_flight: InFlight,
}

impl<Req, Resp> Duplex<Req, Resp>
where
    Req: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    pub(crate) fn new(
        instance: InstanceId,
        sender: Sender<Req>,
        receiver: Receiver<Resp>,
        in_flight: InFlight,
    ) -> Self {
        Self {
            instance,
            sender,
            receiver,
            in_flight,
        }
    }

    /// Returns the instance that accepted the call.
    pub fn instance(&self) -> &InstanceId {
        &self.instance
    }

    /// Sends a value, waiting under backpressure.
    ///
    /// # Errors
    /// [`crate::RequestError::Cancelled`] means that the server stopped reading. Call
    /// [`Self::next`] to find out why.
    pub async fn send(&self, value: &Req) -> Result<(), CallError> {
        self.sender.send(value).await
    }

    /// Returns the next response, or `None` once the server has finished.
    pub async fn next(&mut self) -> Option<Result<Resp, CallError>> {
        self.receiver.next().await
    }

    /// Closes the request direction and returns the remaining responses.
    pub fn end(self) -> ResponseStream<Resp> {
        self.sender.end();
        from_receiver(self.receiver, self.in_flight)
    }

    /// Splits the call into halves that can be used from separate tasks.
    pub fn split(self) -> (Sender<Req>, ResponseStream<Resp>) {
        (self.sender, from_receiver(self.receiver, self.in_flight))
    }
}
