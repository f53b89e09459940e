//! Client side of streaming calls. Dropping a stream cancels its call.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::StreamRx;

use crate::call::codec::decode;
use crate::call::typed_stream::{Receiver, Sender};
use crate::client::balancer::InFlight;
use crate::discovery::instances::InstanceId;
use crate::error::{CallError, RequestError};

/// A [`Stream`] of responses that ends after the first error. Dropping it cancels the call.
#[derive(derive_more::Debug)]
#[debug("ResponseStream")]
pub struct ResponseStream<T> {
    /// Cleared on the first error, so that local streams behave like remote ones.
    inner: Option<BoxStream<'static, Result<T, CallError>>>,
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

    /// Returns the response of a stream that has exactly one.
    pub(crate) async fn single(mut self) -> Result<T, CallError> {
        let missing = || RequestError::Decode("response stream is empty".to_owned()).into();
        self.next().await.unwrap_or_else(|| Err(missing()))
    }

    /// Collects all responses, stopping at the first error.
    pub async fn collect_all(self) -> Result<Vec<T>, CallError> {
        self.try_collect().await
    }
}

impl ResponseStream<Bytes> {
    pub(crate) fn decode<T: DeserializeOwned + Send + 'static>(self) -> ResponseStream<T> {
        ResponseStream::new(self.map(|frame| Ok(decode(&frame?)?)))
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

/// Wraps a receiver, counting the call as in flight until the stream ends or fails.
pub(crate) fn from_receiver<T>(receiver: Receiver<T>, guard: InFlight) -> ResponseStream<T>
where
    T: DeserializeOwned + Send + 'static,
{
    let responses =
        futures::stream::unfold((receiver, guard), |(mut receiver, guard)| async move {
            let response = receiver.next().await?;
            Some((response, (receiver, guard)))
        });
    ResponseStream::new(responses)
}

/// Like [`from_receiver`], without decoding.
pub(crate) fn from_frames(rx: StreamRx, guard: InFlight) -> ResponseStream<Bytes> {
    let frames = futures::stream::unfold((rx, guard), |(mut rx, guard)| async move {
        let frame = rx.recv().await?.map_err(CallError::from);
        Some((frame, (rx, guard)))
    });
    ResponseStream::new(frames)
}

/// The client side of a bidirectional streaming call.
#[derive(Debug)]
pub struct Duplex<Req, Resp> {
    pub(super) sender: Sender<Req>,
    pub(super) receiver: Receiver<Resp>,
    pub(super) in_flight: InFlight,
}

impl<Req, Resp> Duplex<Req, Resp>
where
    Req: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    /// Returns the instance that accepted the call.
    pub fn instance(&self) -> &InstanceId {
        self.in_flight.instance()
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
