//! The clock, service discovery and streams that the client depends on.
//!
//! A node implements [`Environment`] with tokio and its mesh. The cluster simulation runs the same
//! client on virtual time and a simulated network.

use std::fmt::Debug;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use starling_cluster::transport::stream::{Context, OpenedStream, StreamError, StreamRx, StreamTx};
use starling_ids::{EndpointName, Incarnation, ModelId, NodeId};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::routing::PrefetchPlan;
use starling_router::catalog::Catalog;
use tokio::time::Instant;

use crate::catalog::cache::CatalogCache;
use crate::transfer::TransferPeer;
use crate::worker::prefetch::commands::{LOAD_TIMEOUT, PrefetchReason, PrefetchRequest};

/// The client's only source of time, randomness and I/O.
pub(crate) trait Environment: Debug + Send + Sync + Sized + 'static {
    type Tx: FrameSender;
    type Rx: FrameReceiver;
    type Sleep: Future<Output = ()> + Send;

    fn now() -> Instant;

    fn sleep_until(deadline: Instant) -> Self::Sleep;

    fn sleep(duration: Duration) -> Self::Sleep {
        Self::sleep_until(Self::now() + duration)
    }

    fn random() -> u64;

    /// See [`CatalogCache::catalog`].
    fn catalog(&self) -> Arc<Catalog>;

    /// See [`CatalogCache::is_known_model`].
    fn is_known_model(&self, model: &ModelId) -> bool;

    /// See [`CatalogCache::wait_for_model`].
    fn wait_for_model(&self, model: &ModelId, deadline: Instant)
    -> impl Future<Output = ()> + Send;

    /// Returns the incarnation of `node`, or `None` if it is not a member.
    fn incarnation(&self, node: &NodeId) -> Option<Incarnation>;

    /// Has a worker load the blocks of the prompt of `spec`. A load that has begun goes on if the
    /// future is dropped.
    fn prefetch(&self, plan: PrefetchPlan, spec: &GenerateSpec) -> BoxFuture<'static, ()>;

    /// Opens a stream and waits until it is accepted.
    fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> impl Future<Output = Result<ClientStream<Self>, StreamError>> + Send;
}

/// An accepted stream and the server's reply.
pub(crate) struct ClientStream<E: Environment> {
    pub(crate) reply: Bytes,
    pub(crate) tx: E::Tx,
    pub(crate) rx: E::Rx,
}

/// The sending half of a stream, with the semantics of [`StreamTx`].
pub(crate) trait FrameSender: Debug + Send + Sync + 'static {
    /// Sends `frame` unless the stream is closed or its flow-control window is full.
    fn send_or_drop(&self, frame: Bytes);

    fn end(self);
}

/// The receiving half of a stream, with the semantics of [`StreamRx`].
pub(crate) trait FrameReceiver: Debug + Send + Sync + 'static {
    fn recv(&mut self) -> impl Future<Output = Option<Result<Bytes, StreamError>>> + Send;

    fn set_inactivity_timeout(&mut self, timeout: Option<Duration>);
}

/// Returns the output of `future`, or `None` if it is still pending at `deadline`. The future is
/// passed pinned, because an `async fn` would otherwise hold two copies of it.
pub(crate) async fn timeout_at<E: Environment, F: Future>(
    deadline: Instant,
    future: Pin<&mut F>,
) -> Option<F::Output> {
    match select(future, pin!(E::sleep_until(deadline))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

impl Environment for Arc<CatalogCache> {
    type Tx = StreamTx;
    type Rx = StreamRx;
    type Sleep = tokio::time::Sleep;

    fn now() -> Instant {
        Instant::now()
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline)
    }

    fn random() -> u64 {
        rand::random()
    }

    fn catalog(&self) -> Arc<Catalog> {
        CatalogCache::catalog(self)
    }

    fn is_known_model(&self, model: &ModelId) -> bool {
        CatalogCache::is_known_model(self, model)
    }

    async fn wait_for_model(&self, model: &ModelId, deadline: Instant) {
        CatalogCache::wait_for_model(self, model, deadline).await;
    }

    fn incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        let snapshot = self.mesh().snapshot();
        snapshot.node(node).map(|view| view.record.incarnation)
    }

    fn prefetch(&self, plan: PrefetchPlan, spec: &GenerateSpec) -> BoxFuture<'static, ()> {
        let mesh = self.mesh().clone();
        let request = PrefetchRequest {
            prefix: spec.to_prefix(usize::MAX),
            source: TransferPeer {
                worker: plan.source,
                incarnation: plan.source_incarnation,
            },
            reason: PrefetchReason::Queued,
            time_left: LOAD_TIMEOUT,
        };

        // The worker counts the outcome, and the request does not depend on it.
        Box::pin(async move { drop(request.send(&mesh, &plan.target).await) })
    }

    async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<ClientStream<Self>, StreamError> {
        let mesh = self.mesh();
        let OpenedStream { reply, tx, rx } = mesh
            .open(node, incarnation, endpoint, context, body)
            .await?;
        Ok(ClientStream { reply, tx, rx })
    }
}

impl FrameSender for StreamTx {
    fn send_or_drop(&self, frame: Bytes) {
        self.try_send(frame).ok();
    }

    fn end(self) {
        StreamTx::end(self);
    }
}

impl FrameReceiver for StreamRx {
    fn recv(&mut self) -> impl Future<Output = Option<Result<Bytes, StreamError>>> + Send {
        StreamRx::recv(self)
    }

    fn set_inactivity_timeout(&mut self, timeout: Option<Duration>) {
        StreamRx::set_inactivity_timeout(self, timeout);
    }
}
