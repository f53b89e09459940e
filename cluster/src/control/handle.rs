//! Client handle for control-plane RPCs. Calls to a peer use a session, which is a `ractor_cluster`
//! connection. Calls to the local node are dispatched directly.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use starling_ids::{Incarnation, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::envelope::check_body_size;
use super::peer_sessions::SessionsMsg;
use super::rpc::PendingCall;
use super::session_table::PeerId;
use super::{OpRegistry, SessionStream};
use crate::error::{RpcError, RpcErrorKind};
use crate::record::Snapshot;
use crate::supervision::Handle;

/// Type-erased control RPC client. Takes the node, operation, body and timeout.
pub type ControlCaller = Arc<
    dyn Fn(NodeId, &'static str, Bytes, Duration) -> BoxFuture<'static, Result<Bytes, RpcError>>
        + Send
        + Sync,
>;

/// How long a call waits for its target to appear in the service discovery snapshot, which can
/// briefly lag behind gossip.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(300);

/// Handle to the actor that manages this node's sessions. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("SessionsHandle({})", self.inner.local_id.0)]
pub struct SessionsHandle {
    inner: Arc<Inner>,
}

struct Inner {
    handle: Handle<SessionsMsg>,
    local_id: PeerId,
    ops: OpRegistry,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// Peers with an established session. Updated by the actor.
    open_peers: RwLock<BTreeSet<PeerId>>,
}

impl SessionsHandle {
    /// Creates a handle that serves `ops` and looks up peers in the service discovery `snapshots`.
    pub fn new(
        node: NodeId,
        incarnation: Incarnation,
        ops: OpRegistry,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        let inner = Inner {
            handle: Handle::new(),
            local_id: (node, incarnation),
            ops,
            snapshots,
            open_peers: RwLock::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Calls `op` on the current incarnation of `node`.
    ///
    /// # Errors
    /// - `NotFound`: the node or the operation is unknown.
    /// - `Unavailable`: the session failed. The request may have been executed.
    /// - `Invalid`: the body exceeds [`super::MAX_BODY_BYTES`].
    /// - `DeadlineExceeded`: no response arrived within `timeout`.
    pub async fn call(
        &self,
        node: &NodeId,
        op: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let deadline = Instant::now() + timeout;
        let timeout_error =
            || RpcError::deadline_exceeded(format!("{op} request to {node} timed out"));
        check_body_size(body.len(), RpcErrorKind::Invalid)?;

        if *node == self.inner.local_id.0 {
            let response = self.inner.ops.dispatch(node.clone(), op, body);
            return timeout_at(deadline, response)
                .await
                .map_err(|_| timeout_error())?;
        }

        let (incarnation, address) = self.resolve(node, timeout.min(DISCOVERY_TIMEOUT)).await?;
        let (response_tx, response_rx) = oneshot::channel();
        let request = PendingCall {
            to: (node.clone(), incarnation),
            from: self.inner.local_id.clone(),
            op: op.to_owned(),
            body,
            deadline,
            response_tx,
        };
        self.inner
            .handle
            .cast(SessionsMsg::Call(request, address))?;

        match timeout_at(deadline, response_rx).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Err(RpcError::unavailable("sessions actor dropped the request")),
            Err(_) => Err(timeout_error()),
        }
    }

    /// Returns [`Self::call`] as a shareable closure.
    pub fn caller(&self) -> ControlCaller {
        let sessions = self.clone();
        Arc::new(move |node, op, body, timeout| {
            let sessions = sessions.clone();
            Box::pin(async move { sessions.call(&node, op, body, timeout).await })
        })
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

    /// Returns the operations that this node serves.
    pub fn ops(&self) -> &OpRegistry {
        &self.inner.ops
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
