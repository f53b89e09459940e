//! Ordered, at-most-once delivery of one-way messages to remote actors.
//!
//! A [`crate::RemoteActor`] and its clones share one bounded [`Outbox`]. While it is non-empty, a
//! task flushes it over a single stream, which closes once every message is in the remote mailbox.
//! A slow actor applies backpressure through its mailbox and the stream window until the outbox is
//! full.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_cluster::limits::MAX_FRAME_PAYLOAD;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{
    Context, OpenedStream, RetryAdvice, RpcError, RpcErrorKind, StreamError,
};
use starling_ids::{NodeId, RequestId};
use starling_metrics::Metric;
use thiserror::Error;
use tokio::time::{Instant, sleep};

use crate::actor::definition::Actor;
use crate::actor::envelope::Envelope;
use crate::actor::mailbox::MailboxSender;
use crate::call::codec::{decode_request, encode};
use crate::call::context::{CallInfo, current_call};
use crate::discovery::instances::InstanceId;
use crate::error::{CallError, DirectoryError, RequestError};
use crate::server::concurrency_limit::RequestPermit;
use crate::server::drain::DrainState;
use crate::server::handlers::{AdmittedRequest, HandlerFn};

const MAX_QUEUED_MESSAGES: usize = 1_024;
const MAX_QUEUED_BYTES: usize = 16 << 20;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// How long sends fail fast after a permanent delivery error.
const REJECTION_TTL: Duration = Duration::from_secs(1);

/// Error returned by [`crate::RemoteActor::send`]. The message was not queued.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SendError {
    /// The actor's node is down or has restarted.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The outbox is full because the actor or the network is slow.
    #[error("outbox is full (limit: {MAX_QUEUED_MESSAGES} messages or {} MiB)", MAX_QUEUED_BYTES >> 20)]
    Full,
    /// A recent delivery failed because the actor does not exist.
    #[error("actor {name:?} not found on node {node}")]
    ActorNotFound {
        /// The destination node.
        node: NodeId,
        /// The actor's name.
        name: String,
    },
    /// The message failed to encode or is too large.
    #[error(transparent)]
    Message(RequestError),
    /// The local node has shut down or reached its task limit.
    #[error("local node is shut down or overloaded")]
    Closed,
}

impl SendError {
    /// Returns whether and how to retry.
    pub fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Directory(error) => CallError::Directory(error.clone()).retry_advice(),
            Self::Full => RetryAdvice::RetryAfter(100),
            Self::ActorNotFound { .. } | Self::Message(_) | Self::Closed => RetryAdvice::DoNotRetry,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct WireMessage {
    /// Context of the inbound request that the sender was handling, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    context: Option<Context>,
    body: ByteBuf,
}

/// Queue of encoded messages for one remote actor.
#[derive(Debug)]
pub(crate) struct Outbox {
    destination: InstanceId,
    name: String,
    state: Mutex<OutboxState>,
}

#[derive(Debug, Default)]
struct OutboxState {
    queue: VecDeque<Bytes>,
    bytes: usize,
    flushing: bool,
    /// A cached delivery error and its expiry.
    rejection: Option<(Instant, SendError)>,
}

impl Outbox {
    pub(crate) fn new(destination: InstanceId, name: String) -> Arc<Self> {
        Arc::new(Self {
            destination,
            name,
            state: Mutex::default(),
        })
    }

    /// Queues a message and starts the flush task if it is not running.
    pub(crate) fn push(
        self: &Arc<Self>,
        mesh: &Mesh,
        message: &impl Serialize,
    ) -> Result<(), SendError> {
        let frame = encode_message(message).map_err(SendError::Message)?;
        mesh.check_alive(&self.destination.node, self.destination.incarnation)
            .map_err(|error| self.to_send_error(&error))?;

        {
            let mut state = self.state.lock();
            match &state.rejection {
                Some((until, error)) if Instant::now() < *until => return Err(error.clone()),
                _ => state.rejection = None,
            }
            if state.queue.len() >= MAX_QUEUED_MESSAGES
                || state.bytes + frame.len() > MAX_QUEUED_BYTES
            {
                return Err(SendError::Full);
            }

            state.bytes += frame.len();
            state.queue.push_back(frame);
            if std::mem::replace(&mut state.flushing, true) {
                return Ok(());
            }
        }

        // Acquire the permit before spawning, so that a concurrent drain waits for the task.
        let Ok(permit) = DrainState::from_mesh(mesh).outgoing.try_acquire() else {
            self.discard_all(None, "closed");
            return Err(SendError::Closed);
        };

        let task = FlushTask {
            outbox: self.clone(),
            mesh: mesh.clone(),
            completed: false,
            _permit: permit,
        };
        // If the task set is closed or full, dropping the task discards the queue.
        if !mesh.spawn_handler(task.run()) {
            return Err(SendError::Closed);
        }
        Ok(())
    }

    fn to_send_error(&self, error: &StreamError) -> SendError {
        match CallError::from(error.clone()) {
            CallError::Directory(error) => error.into(),
            CallError::Request(_) => SendError::ActorNotFound {
                node: self.destination.node.clone(),
                name: self.name.clone(),
            },
        }
    }

    /// Pops a message, or atomically marks the flush as finished if the queue is empty.
    fn pop_or_finish(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let first = state.queue.pop_front();
        match &first {
            Some(frame) => state.bytes -= frame.len(),
            None => state.flushing = false,
        }
        first
    }

    fn requeue(&self, frame: Bytes) {
        let mut state = self.state.lock();
        state.bytes += frame.len();
        state.queue.push_front(frame);
    }

    fn pop(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let next = state.queue.pop_front()?;
        state.bytes -= next.len();
        Some(next)
    }

    /// Drops all queued messages and records the loss.
    fn discard_all(&self, rejection: Option<SendError>, reason: &'static str) {
        let mut state = self.state.lock();
        let dropped = state.queue.len() as u64;
        state.queue.clear();
        state.bytes = 0;
        state.flushing = false;
        state.rejection = rejection.map(|error| (Instant::now() + REJECTION_TTL, error));
        drop(state);
        if dropped > 0 {
            metrics::counter!(Metric::SdkMessagesDropped.name(), "reason" => reason)
                .increment(dropped);
            tracing::warn!(to = %self.destination, dropped, reason, "dropped undeliverable actor messages");
        }
    }
}

fn encode_message(message: &impl Serialize) -> Result<Bytes, RequestError> {
    let body = ByteBuf::from(Vec::from(encode(message)?));
    let frame = encode(&WireMessage {
        context: current_call().map(|call| call.child()),
        body,
    })?;
    if frame.len() > MAX_FRAME_PAYLOAD {
        return Err(RequestError::TooLarge {
            len: frame.len(),
            limit: MAX_FRAME_PAYLOAD,
        });
    }
    Ok(frame)
}

/// Flushes an outbox. Discards the remaining messages if dropped before completion.
struct FlushTask {
    outbox: Arc<Outbox>,
    mesh: Mesh,
    completed: bool,
    _permit: RequestPermit,
}

impl Drop for FlushTask {
    fn drop(&mut self) {
        if !self.completed {
            self.outbox.discard_all(None, "node_stopped");
        }
    }
}

impl FlushTask {
    async fn run(mut self) {
        self.send_all().await;
        // Another flush task may own the queue by now, so `drop` must not clear it.
        self.completed = true;
    }

    async fn send_all(&self) {
        let mut backoff = INITIAL_BACKOFF;
        while let Some(first) = self.outbox.pop_or_finish() {
            match self.send_batch(first).await {
                Ok(()) => backoff = INITIAL_BACKOFF,
                Err(error) if self.is_permanent(&error) => {
                    let rejection = self.outbox.to_send_error(&error);
                    // Count the rejected message too.
                    metrics::counter!(Metric::SdkMessagesDropped.name(), "reason" => error.label())
                        .increment(1);
                    return self.outbox.discard_all(Some(rejection), error.label());
                }
                Err(error) => {
                    tracing::debug!(to = %self.outbox.destination, %error, "failed to deliver actor messages; retrying");
                    sleep(backoff).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
            }
        }
    }

    /// Sends until the outbox is empty, then waits for the receiver's acknowledgment.
    async fn send_batch(&self, first: Bytes) -> Result<(), StreamError> {
        let destination = &self.outbox.destination;
        let context = Context::subscription(RequestId(rand::random()));
        let opened = destination.open(&self.mesh, context, Bytes::new()).await;
        let OpenedStream { tx, mut rx, .. } = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.outbox.requeue(first);
                return Err(error);
            }
        };

        let mut next = Some(first);
        while let Some(frame) = next {
            if let Err(error) = tx.send(frame.clone()).await {
                // The frame was not sent, so resending cannot duplicate it.
                self.outbox.requeue(frame);
                return Err(error);
            }
            next = self.outbox.pop();
        }

        tx.end();
        match rx.recv().await {
            Some(Err(error)) => Err(error),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    /// Returns whether retrying against this node incarnation cannot succeed.
    fn is_permanent(&self, error: &StreamError) -> bool {
        match error {
            StreamError::UnknownNode(_) | StreamError::Down { .. } => true,
            StreamError::Stale {
                requested, current, ..
            } => requested < current,
            StreamError::Rejected(error) | StreamError::Failed(error) => {
                matches!(
                    error.kind,
                    RpcErrorKind::NotFound | RpcErrorKind::StaleIncarnation
                )
            }
            _ => false,
        }
    }
}

/// Returns the handler that forwards a stream of one-way messages to the actor's mailbox.
pub(crate) fn receive_handler<A: Actor>(mailbox: MailboxSender<A>) -> Arc<HandlerFn> {
    Arc::new(move |request: AdmittedRequest| {
        let mailbox = mailbox.clone();
        async move {
            let Some((tx, mut rx)) = request.acceptor.accept(Bytes::new()) else {
                return;
            };

            let peer = request.peer;
            while let Some(frame) = rx.recv().await {
                let Ok(frame) = frame else { return };
                match deliver(&mailbox, &peer, &frame).await {
                    Ok(()) => {}
                    Err(error) if error.kind == RpcErrorKind::NotFound => return tx.fail(error),
                    Err(error) => tracing::warn!(%peer, %error, "dropped incoming actor message"),
                }
            }
            tx.end();
        }
        .boxed()
    })
}

async fn deliver<A: Actor>(
    mailbox: &MailboxSender<A>,
    peer: &NodeId,
    frame: &[u8],
) -> Result<(), RpcError> {
    let WireMessage { context, body } = decode_request(frame)?;
    let request: A::Request = decode_request(&body)?;
    let call = context.map(|context| CallInfo::new(peer.clone(), context));
    let sent = mailbox.send(Envelope::one_way(request, call)).await;
    sent.map_err(|_| RpcError::not_found("actor has terminated"))
}
