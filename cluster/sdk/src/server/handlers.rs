//! Adapts unary, server-streaming and duplex handlers to raw streams.
//!
//! The server must accept or reject each stream within a timeout. A unary response that is ready
//! within [`INLINE_RESPONSE_TIMEOUT`] is sent in the frame that accepts the stream. Otherwise the
//! stream is accepted first and the response follows, so that a slow handler does not hit the
//! accept timeout and the caller can cancel it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use metrics::Gauge;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::{
    Acceptor, IncomingStream, RpcError, StreamError, StreamHandler, StreamTx,
};
use starling_ids::NodeId;
use starling_metrics::Metric;
use tokio::time::{Instant, timeout_at};

use super::concurrency_limit::{ConcurrencyLimiter, RequestPermit};
use crate::call::codec::{decode_request, encode_reply};
use crate::call::context::CallInfo;
use crate::server::duplex::IncomingDuplex;

const INLINE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An incoming stream that has passed admission control.
pub(crate) struct AdmittedRequest {
    pub(crate) peer: NodeId,
    pub(crate) body: Bytes,
    pub(crate) acceptor: Acceptor,
    /// Deadline for the whole call.
    pub(crate) deadline: Option<Instant>,
    /// Deadline for accepting or rejecting the stream.
    pub(crate) accept_deadline: Option<Instant>,
}

pub(crate) type HandlerFn = dyn Fn(AdmittedRequest) -> BoxFuture<'static, ()> + Send + Sync;

/// Applies admission control and sets the call context around a handler.
#[derive(Clone)]
pub(crate) struct EndpointHandler {
    pub(crate) endpoint_limiter: Arc<ConcurrencyLimiter>,
    pub(crate) node_limiter: Arc<ConcurrencyLimiter>,
    pub(crate) local_node: NodeId,
    pub(crate) handler: Arc<HandlerFn>,
}

/// Holds a request's node and endpoint permits.
struct AdmissionGuard {
    _permits: (RequestPermit, RequestPermit),
    gauge: Gauge,
}

impl Drop for AdmissionGuard {
    fn drop(&mut self) {
        self.gauge.decrement(1.0);
    }
}

impl EndpointHandler {
    fn admit(&self, peer: &NodeId) -> Result<AdmissionGuard, RpcError> {
        // Admit local calls during a drain, because in-flight requests may depend on them.
        let is_local = *peer == self.local_node;
        let node_permit = self.node_limiter.try_acquire_with(is_local)?;
        let endpoint_permit = self.endpoint_limiter.try_acquire()?;
        let gauge = metrics::gauge!(Metric::SdkRequestsInFlight.name());
        gauge.increment(1.0);
        Ok(AdmissionGuard {
            _permits: (node_permit, endpoint_permit),
            gauge,
        })
    }
}

impl StreamHandler for EndpointHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let guard = match self.admit(&incoming.peer) {
            Ok(guard) => guard,
            Err(error) => {
                incoming.acceptor.reject(error);
                return std::future::ready(()).boxed();
            }
        };
        let accept_deadline = Instant::now().checked_add(incoming.context.open_timeout());
        let call = CallInfo::new(incoming.peer.clone(), incoming.context);
        let response = (self.handler)(AdmittedRequest {
            peer: incoming.peer,
            body: incoming.body,
            acceptor: incoming.acceptor,
            deadline: call.deadline,
            accept_deadline,
        });
        call.scope(async move {
            response.await;
            drop(guard);
        })
        .boxed()
    }
}

/// Adapts a unary handler.
pub(crate) fn unary<Req, Resp, F, Fut>(handler: F) -> Arc<HandlerFn>
where
    Req: DeserializeOwned + Send + 'static,
    Resp: Serialize + Send + 'static,
    F: Fn(Req) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Resp, RpcError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |admitted: AdmittedRequest| {
        let handler = handler.clone();
        let future = async move {
            let response = handler(decode_request(&admitted.body)?).await?;
            encode_reply(&response)
        };
        respond_unary(future.boxed(), admitted.acceptor, admitted.deadline).boxed()
    })
}

async fn respond_unary(
    mut future: BoxFuture<'static, Result<Bytes, RpcError>>,
    acceptor: Acceptor,
    deadline: Option<Instant>,
) {
    match tokio::time::timeout(INLINE_RESPONSE_TIMEOUT, &mut future).await {
        Ok(Ok(reply)) => {
            if let Some((tx, _rx)) = acceptor.accept(reply) {
                tx.end();
            }
        }
        Ok(Err(error)) => acceptor.reject(error),
        Err(_) => {
            // If the caller has disconnected, returning cancels the handler.
            let Some((tx, _rx)) = acceptor.accept(Bytes::new()) else {
                return;
            };

            let outcome = tokio::select! {
                outcome = with_deadline(deadline, future) => outcome,
                _reason = tx.cancelled() => return,
            };
            send_response(tx, outcome).await;
        }
    }
}

async fn send_response(tx: StreamTx, outcome: Result<Bytes, RpcError>) {
    match outcome {
        Ok(reply) => match tx.send(reply).await {
            Ok(()) => tx.end(),
            Err(error) => tracing::debug!(%error, "failed to send response"),
        },
        Err(error) => tx.fail(error),
    }
}

async fn with_deadline<T>(
    deadline: Option<Instant>,
    future: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    match deadline {
        Some(deadline) => timeout_at(deadline, future)
            .await
            .unwrap_or_else(|_| Err(RpcError::deadline_exceeded("handler exceeded the deadline"))),
        None => future.await,
    }
}

/// Adapts a server-streaming handler, whose future accepts or rejects the request.
pub(crate) fn streaming<Req, Resp, F, Fut, S>(handler: F) -> Arc<HandlerFn>
where
    Req: DeserializeOwned + Send + 'static,
    Resp: Serialize + Send + 'static,
    F: Fn(Req) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
    S: Stream<Item = Result<Resp, RpcError>> + Send + 'static,
{
    raw_streaming(move |body| {
        let accepted = decode_request(&body).map(&handler);
        async move {
            let responses = accepted?.await?;
            Ok(responses.map(|response| encode_reply(&response?)))
        }
    })
}

/// Like [`streaming`], for a handler of encoded messages.
pub(crate) fn raw_streaming<F, Fut, S>(handler: F) -> Arc<HandlerFn>
where
    F: Fn(Bytes) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
    S: Stream<Item = Result<Bytes, RpcError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |admitted: AdmittedRequest| {
        let handler = handler.clone();
        async move {
            match with_deadline(admitted.accept_deadline, handler(admitted.body)).await {
                Ok(responses) => {
                    if let Some((tx, _rx)) = admitted.acceptor.accept(Bytes::new()) {
                        forward_responses(Box::pin(responses), tx).await;
                    }
                }
                Err(error) => admitted.acceptor.reject(error),
            }
        }
        .boxed()
    })
}

async fn forward_responses(
    mut responses: impl Stream<Item = Result<Bytes, RpcError>> + Unpin,
    tx: StreamTx,
) {
    loop {
        let next = tokio::select! {
            biased;
            _reason = tx.cancelled() => return,
            next = responses.next() => next,
        };
        let Some(next) = next else { return tx.end() };
        let frame = match next {
            Ok(frame) => frame,
            Err(error) => return tx.fail(error),
        };

        if let Err(error) = tx.send(frame).await {
            // Report only oversized responses: the caller detects cancellations and timeouts
            // itself.
            if matches!(error, StreamError::TooLarge { .. }) {
                tx.fail(RpcError::internal(error.to_string()));
            }
            return;
        }
    }
}

/// Adapts a bidirectional handler, whose result rejects the call or ends the response stream.
pub(crate) fn duplex<Req, Resp, F, Fut>(handler: F) -> Arc<HandlerFn>
where
    Req: DeserializeOwned + Send + 'static,
    Resp: Serialize + Send + 'static,
    F: Fn(IncomingDuplex<Req, Resp>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), RpcError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |admitted: AdmittedRequest| {
        let handler = handler.clone();
        async move {
            let (incoming, completion) = IncomingDuplex::new(admitted.acceptor);
            let outcome = with_deadline(admitted.deadline, handler(incoming)).await;
            completion.finish(outcome).await;
        }
        .boxed()
    })
}
