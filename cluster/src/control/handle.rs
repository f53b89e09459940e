//! [`ControlPlane`], through which a node sends messages and exposes its inboxes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use starling_ids::{Incarnation, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::SessionStream;
use super::envelope::{Incarnations, Outcome, check_size};
use super::inbox::inbox_child;
use super::message::{Inbox, RemoteMessage, Reply, decode_reply, encode_message};
use super::peer_sessions::SessionsMsg;
use super::send::{Outgoing, PendingCall, timed_out};
use super::session_table::PeerId;
use crate::error::{RpcError, RpcErrorKind};
use crate::record::Snapshot;
use crate::supervision::{Handle, RestartPolicy, SupervisorError, SupervisorHandle};

/// How long a call waits for its target to appear in the service discovery snapshot, which can
/// briefly lag behind gossip.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(300);
/// Well below the time after which an idle session closes.
const TOUCH_INTERVAL: Duration = Duration::from_secs(10);

/// A node's end of the control plane. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("ControlPlane({})", self.inner.local_id.0)]
pub struct ControlPlane {
    inner: Arc<Inner>,
}

struct Inner {
    handle: Handle<SessionsMsg>,
    local_id: PeerId,
    /// Supervises the inboxes, each under its [`RemoteMessage::ACTOR`].
    inboxes: SupervisorHandle,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// Peers with an established session. Updated by the actor.
    open_peers: RwLock<BTreeSet<PeerId>>,
}

impl ControlPlane {
    /// Starts the supervisor of the node's inboxes. Peers are looked up in the service discovery
    /// `snapshots`, and can be reached once [`super::sessions_child`] runs.
    pub async fn start(
        root: &SupervisorHandle,
        node: NodeId,
        incarnation: Incarnation,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Result<Self, SupervisorError> {
        let policy = RestartPolicy::without_escalation();
        let inner = Inner {
            handle: Handle::new(),
            local_id: (node, incarnation),
            inboxes: root.child_supervisor("control", policy).await?,
            snapshots,
            open_peers: RwLock::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Starts an actor that receives the messages of `inbox` until the node stops.
    ///
    /// # Errors
    /// `Duplicate` if the node already has an inbox with that [`RemoteMessage::ACTOR`].
    pub async fn expose(&self, inbox: impl Inbox) -> Result<(), SupervisorError> {
        let spec = inbox_child(self, inbox);
        self.inner.inboxes.add(spec).await
    }

    /// Puts `inbox` in the place of the one that receives its messages.
    #[cfg(test)]
    pub(crate) async fn replace<I: Inbox>(&self, inbox: I) {
        let removed = self.inner.inboxes.remove(I::Message::ACTOR).await;
        removed.expect("the inbox should exist");
        self.expose(inbox).await.expect("the inbox should start");
    }

    /// Sends a message to its actor on the current incarnation of `node`, and returns the reply.
    /// Dropping the call cancels the message, which may already have had its effect.
    ///
    /// # Errors
    /// Besides the actor's own:
    /// - `NotFound`: the node is not a member, or does not run the actor.
    /// - `Invalid`: the node does not know the message, or it exceeds [`RemoteMessage::MAX_BYTES`].
    /// - `Overloaded`: the actor has too many unanswered messages.
    /// - `Unavailable`: the session or the actor failed. The message may have had its effect.
    /// - `DeadlineExceeded`: no reply arrived within `timeout`.
    pub async fn call<M: RemoteMessage, T: DeserializeOwned>(
        &self,
        node: &NodeId,
        message: impl FnOnce(Reply<T>) -> M,
        timeout: Duration,
    ) -> Result<T, RpcError> {
        let message = encode_message(message)?;
        let reply = if *node == self.inner.local_id.0 {
            Box::pin(self.send_local(M::ACTOR, node.clone(), message, timeout)).await
        } else {
            check_size::<M>(&message, RpcErrorKind::Invalid)?;
            Box::pin(self.send_to_peer(M::ACTOR, node, message, timeout)).await
        };
        decode_reply(&reply?)
    }

    /// Hands an encoded message to one of this node's inboxes.
    pub(crate) async fn send_local(
        &self,
        actor: &str,
        from: NodeId,
        message: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RpcError> {
        let outgoing = Outgoing {
            actor: actor.to_owned(),
            from,
            incarnations: None,
            message,
            deadline: Instant::now() + timeout,
        };
        let find = || Ok(self.inner.inboxes.find_child(actor));
        outgoing.send(&self.inner.local_id.0, find).await
    }

    async fn send_to_peer(
        &self,
        actor: &str,
        node: &NodeId,
        message: Vec<u8>,
        timeout: Duration,
    ) -> Outcome {
        let deadline = Instant::now() + timeout;
        let (incarnation, address) = self.resolve(node, timeout.min(DISCOVERY_TIMEOUT)).await?;
        let peer = (node.clone(), incarnation);

        let (from, own_incarnation) = self.inner.local_id.clone();
        let outgoing = Outgoing {
            actor: actor.to_owned(),
            from,
            incarnations: Some(Incarnations {
                from: own_incarnation,
                to: incarnation,
            }),
            message,
            deadline,
        };
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let call = PendingCall {
            to: peer.clone(),
            outgoing,
            outcome_tx,
        };
        self.inner.handle.cast(SessionsMsg::Call(call, address))?;

        let outcome = timeout_at(deadline, outcome_rx);
        match self.keep_session_open(&peer, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(RpcError::unavailable("sessions actor dropped the message")),
            Err(_) => Err(timed_out(actor, node)),
        }
    }

    /// Accepts an inbound session. The connection is closed if the actor is restarting.
    pub fn accept(&self, stream: SessionStream, from: SocketAddr) {
        if let Err(error) = self.inner.handle.cast(SessionsMsg::Incoming(stream, from)) {
            tracing::debug!(%from, %error, "failed to accept session");
        }
    }

    /// Returns whether a session to this incarnation is already established.
    pub fn is_open(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        let open_peers = self.inner.open_peers.read();
        open_peers.contains(&(node.clone(), incarnation))
    }

    pub(super) fn set_open_peers(&self, open_peers: BTreeSet<PeerId>) {
        *self.inner.open_peers.write() = open_peers;
    }

    pub(super) fn actor(&self) -> &Handle<SessionsMsg> {
        &self.inner.handle
    }

    pub(super) fn local_id(&self) -> (&NodeId, Incarnation) {
        (&self.inner.local_id.0, self.inner.local_id.1)
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        self.inner.snapshots.borrow().clone()
    }

    /// Resets the idle timer of the session to `peer`.
    pub(super) fn touch(&self, peer: &PeerId) {
        if let Err(error) = self.inner.handle.cast(SessionsMsg::Touch(peer.clone())) {
            tracing::debug!(%error, "failed to reset session idle timer");
        }
    }

    /// Waits for `exchange` without letting the session to `peer` close as idle.
    pub(super) async fn keep_session_open<F: Future>(
        &self,
        peer: &PeerId,
        exchange: F,
    ) -> F::Output {
        let mut exchange = pin!(exchange);
        loop {
            match timeout(TOUCH_INTERVAL, exchange.as_mut()).await {
                Ok(output) => return output,
                Err(_) => self.touch(peer),
            }
        }
    }

    async fn resolve(
        &self,
        node: &NodeId,
        wait: Duration,
    ) -> Result<(Incarnation, SocketAddr), RpcError> {
        let mut snapshots = self.inner.snapshots.clone();
        let discovered = snapshots.wait_for(|snapshot| snapshot.node(node).is_some());
        if let Ok(Ok(snapshot)) = timeout(wait, discovered).await
            && let Some(view) = snapshot.node(node)
        {
            return Ok((view.record.incarnation, view.record.address));
        }
        Err(RpcError::not_found(format!("node {node} is not a member")))
    }
}
