//! Monitors, which report an actor's starts, restarts and termination to any node.
//!
//! Each monitor holds one subscription to the actor's node and resubscribes if the connection
//! breaks. A node counts as down only once the service directory drops it. A slow reader skips to
//! the latest status, which includes the total restart count.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::{Mesh, WeakMesh};
use starling_cluster::transport::stream::{
    Context, IncomingStream, RpcError, RpcErrorKind, StreamError, StreamHandler, StreamRx, StreamTx,
};
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use tokio::sync::watch;

use super::lifecycle::{ActorStatus, StopReason};
use super::registry::SdkRegistry;
use crate::call::codec::{decode, decode_request, encode_reply};
use crate::discovery::instances::node_incarnation;

const MONITOR_ENDPOINT: &str = "starling/sdk/monitor";
const RESUBSCRIBE_INTERVAL: Duration = Duration::from_millis(200);

/// An actor lifecycle event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActorEvent {
    /// The actor has started. Also emitted first if the actor started before the monitor did.
    Started,
    /// The supervisor restarted the actor.
    Restarted {
        /// Total number of restarts.
        restarts: u64,
    },
    /// The actor terminated and will not be restarted. Final event.
    Stopped(StopReason),
    /// The actor's node is down or has restarted. Final event.
    NodeDown,
}

/// Returns the events implied by a status change.
fn transition_events(previous: Option<ActorStatus>, current: ActorStatus) -> Vec<ActorEvent> {
    let mut events = Vec::new();
    let previous_starts = previous.map_or(0, |status| status.starts);
    if current.starts > previous_starts {
        events.push(match previous_starts {
            0 => ActorEvent::Started,
            _ => ActorEvent::Restarted {
                restarts: current.starts - 1,
            },
        });
    }
    if let Some(reason) = current.termination()
        && previous.is_none_or(|status| status.termination().is_none())
    {
        events.push(ActorEvent::Stopped(reason));
    }
    events
}

/// A [`Stream`] of [`ActorEvent`]s. Ends after [`ActorEvent::Stopped`] or [`ActorEvent::NodeDown`],
/// or when the local node shuts down.
#[derive(derive_more::Debug)]
#[debug("Monitor")]
pub struct Monitor {
    events: BoxStream<'static, ActorEvent>,
}

impl Monitor {
    pub(crate) fn new(mesh: &Mesh, node: &NodeId, incarnation: Incarnation, name: &str) -> Self {
        let state = MonitorState::new(mesh, node, incarnation, name);
        let events = futures::stream::unfold(state, |mut state| async move {
            let event = state.next().await?;
            Some((event, state))
        });
        Self {
            events: events.boxed(),
        }
    }

    /// Returns the next event, or `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<ActorEvent> {
        self.events.next().await
    }
}

impl Stream for Monitor {
    type Item = ActorEvent;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<ActorEvent>> {
        self.events.poll_next_unpin(cx)
    }
}

struct MonitorState {
    mesh: Mesh,
    node: NodeId,
    incarnation: Incarnation,
    name: String,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    last_status: Option<ActorStatus>,
    subscription: Option<(StreamRx, StreamTx)>,
    pending: VecDeque<ActorEvent>,
    done: bool,
}

/// Waits until the actor has exited, for any reason, after its `epoch`-th start.
pub(crate) async fn wait_for_exit(
    mesh: &Mesh,
    node: &NodeId,
    incarnation: Incarnation,
    name: &str,
    epoch: u64,
) {
    let mut state = MonitorState::new(mesh, node, incarnation, name);
    let has_exited = |status: ActorStatus| status.has_exited(epoch);
    while !state.done && !state.last_status.is_some_and(has_exited) {
        state.step().await;
    }
}

impl MonitorState {
    fn new(mesh: &Mesh, node: &NodeId, incarnation: Incarnation, name: &str) -> Self {
        Self {
            mesh: mesh.clone(),
            node: node.clone(),
            incarnation,
            name: name.to_owned(),
            snapshots: mesh.watch(),
            last_status: None,
            subscription: None,
            pending: VecDeque::new(),
            done: false,
        }
    }

    async fn next(&mut self) -> Option<ActorEvent> {
        while self.pending.is_empty() && !self.done {
            self.step().await;
        }
        self.pending.pop_front()
    }

    /// Processes one status update from the actor's node or one service discovery change.
    async fn step(&mut self) {
        if self.is_node_down() {
            self.done = true;
            return self.pending.push_back(ActorEvent::NodeDown);
        }
        match self.subscription.as_mut() {
            None => self.subscribe().await,
            Some((rx, _tx)) => tokio::select! {
                received = rx.recv() => self.handle_frame(received),
                changed = self.snapshots.changed() => self.done |= changed.is_err(),
                () = self.mesh.stopped() => self.done = true,
            },
        }
    }

    fn is_node_down(&self) -> bool {
        if self.node == *self.mesh.node() {
            return self.incarnation != self.mesh.incarnation();
        }
        node_incarnation(&self.snapshots.borrow(), &self.node) != Some(self.incarnation)
    }

    async fn subscribe(&mut self) {
        let Ok(endpoint) = EndpointName::new(MONITOR_ENDPOINT) else {
            return self.done = true;
        };
        let Ok(body) = encode_reply(&self.name) else {
            return self.done = true;
        };

        let context = Context::subscription(RequestId(rand::random()));
        match self
            .mesh
            .open(&self.node, self.incarnation, &endpoint, context, body)
            .await
        {
            Ok(opened) => {
                self.subscription = Some((opened.rx, opened.tx));
                self.handle_frame(Some(Ok(opened.reply)));
            }
            Err(StreamError::Rejected(error)) if error.kind == RpcErrorKind::NotFound => {
                self.mark_stopped()
            }
            Err(error) => {
                tracing::debug!(actor = %self.name, node = %self.node, %error, "monitor subscription failed; retrying");
                tokio::select! {
                    () = tokio::time::sleep(RESUBSCRIBE_INTERVAL) => {}
                    changed = self.snapshots.changed() => self.done |= changed.is_err(),
                    () = self.mesh.stopped() => self.done = true,
                }
            }
        }
    }

    fn handle_frame(&mut self, received: Option<Result<Bytes, StreamError>>) {
        match received {
            Some(Ok(frame)) => match decode::<ActorStatus>(&frame) {
                Ok(status) => {
                    self.pending
                        .extend(transition_events(self.last_status, status));
                    self.done |= status.termination().is_some();
                    self.last_status = Some(status);
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to decode actor status");
                    self.subscription = None;
                }
            },
            None => self.mark_stopped(),
            Some(Err(_)) => self.subscription = None,
        }
    }

    fn mark_stopped(&mut self) {
        self.done = true;
        self.pending
            .push_back(ActorEvent::Stopped(StopReason::Unknown));
    }
}

/// Registers the endpoint that streams the status of this node's actors.
pub(crate) fn serve(mesh: &Mesh) {
    if let Ok(endpoint) = EndpointName::new(MONITOR_ENDPOINT) {
        mesh.endpoints()
            .serve(endpoint, Arc::new(MonitorHandler(mesh.downgrade())));
    }
}

struct MonitorHandler(WeakMesh);

impl StreamHandler for MonitorHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let status = decode_request::<String>(&incoming.body).and_then(|name| {
            let mesh = self.0.upgrade();
            let status = mesh.and_then(|mesh| SdkRegistry::from_mesh(&mesh).status(&name));
            status.ok_or_else(|| RpcError::not_found(format!("no actor {name:?} on this node")))
        });
        async move {
            match status {
                Ok(status) => stream_status(incoming, status).await,
                Err(error) => incoming.acceptor.reject(error),
            }
        }
        .boxed()
    }
}

async fn stream_status(incoming: IncomingStream, mut status: watch::Receiver<ActorStatus>) {
    let mut current = *status.borrow_and_update();
    let Ok(first) = encode_reply(&current) else {
        return;
    };
    let Some((tx, _rx)) = incoming.acceptor.accept(first) else {
        return;
    };

    while current.termination().is_none() {
        tokio::select! {
            _reason = tx.cancelled() => return,
            changed = status.changed() => {
                if changed.is_err() {
                    break;
                }
            }
        }
        current = *status.borrow_and_update();
        let Ok(frame) = encode_reply(&current) else {
            return;
        };
        if tx.send(frame).await.is_err() {
            return;
        }
    }

    tx.end();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transitions_count_all_restarts_and_emit_stopped_once() {
        let running = |starts| {
            let mut status = ActorStatus::default();
            status.starts = starts;
            status
        };
        let mut crashed = running(1);
        crashed.end_epoch(1, StopReason::Failed);
        let mut stopped = running(3);
        stopped.request_stop(StopReason::Requested);
        stopped.terminate();

        for (previous, current, expected) in [
            (None, running(1), Some(ActorEvent::Started)),
            (None, running(4), Some(ActorEvent::Started)),
            (None, running(0), None),
            (Some(running(0)), running(1), Some(ActorEvent::Started)),
            (Some(running(1)), crashed, None),
            (
                Some(running(1)),
                running(3),
                Some(ActorEvent::Restarted { restarts: 2 }),
            ),
            (
                Some(running(3)),
                stopped,
                Some(ActorEvent::Stopped(StopReason::Requested)),
            ),
            (Some(stopped), stopped, None),
        ] {
            assert_eq!(transition_events(previous, current), expected.as_slice());
        }
    }
}
