//! The server side of route streams. A client opens one per routing attempt and keeps it open to
//! hold its queue entry or its reservation on a worker.
//!
//! The actor keeps each stream's sending half and writes to it without blocking. One task per
//! stream reads the other half and turns frames and the end of the stream into messages.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::supervision::{Handle, TaskSpawner};
use starling_cluster::transport::stream::{Acceptor, RpcError, StreamRx, StreamTx};
use starling_metrics::Metric;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::generate::NO_DEADLINE;
use starling_protocol::routing::RequestProgress;
use tokio::sync::OwnedSemaphorePermit;

use super::message::{PendingStream, ShardMsg};
use super::rejection::NO_SPARE_CAPACITY;
use super::route_spans::RouteSpans;
use crate::router::core::RouteId;
use crate::router::core::decision::RoutingDecision;

/// How long a reservation may outlive its request's deadline if the client never closes the stream.
const DEADLINE_GRACE: Duration = Duration::from_secs(5);

/// Progress messages forwarded per stream: one of each kind except `Completed`. The rest are
/// dropped.
const MAX_PROGRESS_MESSAGES: usize = 5;

/// The shard's open route streams, dropped when the actor restarts.
pub(super) struct RouteStreams {
    mailbox: Handle<ShardMsg>,
    tasks: TaskSpawner,
    next_id: u64,
    /// The stream of the `Route` message being handled.
    pending: Option<(RouteId, PendingStream)>,
    open: HashMap<RouteId, StreamTx>,
    /// The spans of traced routes that have no decision yet.
    spans: HashMap<RouteId, Box<RouteSpans>>,
}

impl RouteStreams {
    pub(super) fn new(mailbox: Handle<ShardMsg>, tasks: TaskSpawner) -> Self {
        Self {
            mailbox,
            tasks,
            next_id: 0,
            pending: None,
            open: HashMap::new(),
            spans: HashMap::new(),
        }
    }

    /// Assigns an ID to a new stream, which must be accepted or failed before the next one is
    /// registered.
    pub(super) fn register(&mut self, mut stream: PendingStream) -> RouteId {
        let id = RouteId(self.next_id);
        self.next_id += 1;
        self.spans
            .extend(stream.spans.take().map(|spans| (id, spans)));
        self.pending = Some((id, stream));
        id
    }

    /// Accepts the stream of a request that waits in the queue.
    pub(super) fn accept_queued(&mut self, id: RouteId) {
        if let Some(spans) = self.spans.get_mut(&id) {
            spans.start_queueing();
        }
        self.send(id, Bytes::new());
    }

    /// Ends the route's spans.
    pub(super) fn record_decision(&mut self, id: RouteId, decision: &RoutingDecision) {
        if let Some(spans) = self.spans.remove(&id) {
            spans.record_decision(decision);
        }
    }

    /// Sends a frame. The first frame also accepts the stream. An empty frame means that the
    /// request is queued. Returns `false` if the client has disconnected or is not reading.
    pub(super) fn send(&mut self, id: RouteId, frame: Bytes) -> bool {
        let Some(stream) = self.take_pending(id) else {
            let tx = self.open.get(&id);
            return tx.is_some_and(|tx| tx.try_send(frame).is_ok());
        };
        count_decision(if frame.is_empty() { "queued" } else { "routed" });
        let guard = ReleaseGuard {
            mailbox: self.mailbox.clone(),
            id,
            outcome: None,
            permit: Some(stream.permit),
        };
        let Some((tx, rx)) = stream.acceptor.accept(frame) else {
            return false;
        };
        self.open.insert(id, tx);
        self.tasks.spawn(read_progress(guard, rx, stream.time_left))
    }

    pub(super) fn fail(&mut self, id: RouteId, error: RpcError) {
        if let Some(spans) = self.spans.remove(&id) {
            spans.record_error(&error);
        }
        if let Some(stream) = self.take_pending(id) {
            reject(stream.acceptor, error);
        } else if let Some(tx) = self.open.remove(&id) {
            tx.fail(error);
        }
    }

    pub(super) fn close(&mut self, id: RouteId) {
        self.spans.remove(&id);
        if let Some(tx) = self.open.remove(&id) {
            tx.end();
        }
    }

    #[cfg(test)]
    pub(super) fn broadcast(&self, frame: &Bytes) {
        for tx in self.open.values() {
            tx.try_send(frame.clone()).ok();
        }
    }

    fn take_pending(&mut self, id: RouteId) -> Option<PendingStream> {
        self.pending
            .take_if(|(pending, _)| *pending == id)
            .map(|(_, stream)| stream)
    }
}

/// Rejects a stream that has not been accepted and counts the outcome.
pub(super) fn reject(acceptor: Acceptor, error: RpcError) {
    count_decision(match error.param.as_deref() {
        Some(NO_SPARE_CAPACITY) => NO_SPARE_CAPACITY,
        _ => error.kind.label(),
    });
    acceptor.reject(error);
}

fn count_decision(outcome: &'static str) {
    metrics::counter!(Metric::RouterDecisions.name(), "outcome" => outcome).increment(1);
}

/// Sends [`ShardMsg::Release`] when dropped.
struct ReleaseGuard {
    mailbox: Handle<ShardMsg>,
    id: RouteId,
    outcome: Option<RequestOutcome>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            // If the actor has stopped, its reservations are already gone.
            self.mailbox
                .cast(ShardMsg::Release {
                    id: self.id,
                    outcome: self.outcome,
                    _permit: permit,
                })
                .ok();
        }
    }
}

/// Forwards the client's progress frames until the stream ends.
async fn read_progress(mut guard: ReleaseGuard, mut rx: StreamRx, time_left: Duration) {
    let read = async {
        let mut forwarded = 0;
        while let Some(Ok(frame)) = rx.recv().await {
            match starling_codec::decode(&frame) {
                // The client closes the stream next, so the outcome is sent with the release to
                // save a message.
                Ok(RequestProgress::Completed(outcome)) => guard.outcome = Some(outcome),
                Ok(progress) if forwarded < MAX_PROGRESS_MESSAGES => {
                    forwarded += 1;
                    let message = ShardMsg::Progress(guard.id, progress);
                    guard.mailbox.cast(message).ok();
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "ignoring malformed progress frame"),
            }
        }
    };
    let time_limit = time_left.saturating_add(DEADLINE_GRACE).min(NO_DEADLINE);
    if tokio::time::timeout(time_limit, read).await.is_err() {
        tracing::debug!("releasing a reservation that outlived its request's deadline");
    }
}
