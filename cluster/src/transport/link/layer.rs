//! Entry point of the link transport.
//!
//! Starts the `links` supervisor, the connection pool and the `listener`, and opens
//! streams to remote nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_ids::{Incarnation, NodeId};
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};

use super::handshake::server_handshake;
use super::listener::{Listener, ListenerArgs};
use super::mux::{Mux, OpenError};
use super::pool::{
    DialResult, LinkPool, LinkPoolArgs, LinkPoolMsg, LinkRegistry, ReachabilityCallback,
};
use super::timeouts::LinkTimeouts;
use crate::error::StreamError;
use crate::record::Snapshot;
use crate::security::{Alpn, ClusterTls, Connection};
use crate::supervision::{
    Handle, Restart, RestartPolicy, SupervisorError, SupervisorHandle, TaskSpawner, child,
};
use crate::transport::stream::{Endpoints, OpenedStream};
use crate::transport::wire::{CloseReason, Hello, OpenHeader, PeerKind};

/// Receives connections that negotiated the control session ALPN protocol.
pub(crate) type SessionSink = Arc<dyn Fn(Connection, SocketAddr) + Send + Sync>;

pub(crate) struct LinkLayerArgs {
    pub(crate) hello: Hello,
    pub(crate) tls: ClusterTls,
    pub(crate) timeouts: LinkTimeouts,
    pub(crate) endpoints: Endpoints,
    pub(crate) handlers: TaskSpawner,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(crate) on_reachability: ReachabilityCallback,
    pub(crate) sessions: SessionSink,
}

/// Opens streams to remote nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LinkLayer {
    registry: LinkRegistry,
    handle: Handle<LinkPoolMsg>,
    dispatcher: ConnectionDispatcher,
    tls: ClusterTls,
}

impl LinkLayer {
    /// Starts the link supervisor and the pool. Connections are accepted only after
    /// [`Self::listen`].
    pub(crate) async fn start(
        root: &SupervisorHandle,
        layer_args: LinkLayerArgs,
    ) -> Result<Self, SupervisorError> {
        let parent = root
            .child_supervisor("links", RestartPolicy::default())
            .await?;
        let registry = LinkRegistry::default();
        let handle = Handle::new();
        let LinkLayerArgs {
            hello,
            tls,
            timeouts,
            endpoints,
            handlers,
            snapshots,
            on_reachability,
            sessions,
        } = layer_args;
        let dispatcher = ConnectionDispatcher {
            tls: tls.clone(),
            hello: hello.clone(),
            snapshots: snapshots.clone(),
            pool: handle.clone(),
            sessions,
        };
        let args = LinkPoolArgs {
            hello,
            tls: tls.clone(),
            timeouts,
            endpoints,
            handlers,
            snapshots,
            on_reachability,
            registry: registry.clone(),
            parent,
            handle: handle.clone(),
        };
        root.add(child(
            "connection-pool",
            "connection-pool",
            Restart::Permanent,
            &handle,
            move || (LinkPool, args.clone()),
        ))
        .await?;
        Ok(Self {
            registry,
            handle,
            dispatcher,
            tls,
        })
    }

    #[cfg(test)]
    pub(super) fn registry(&self) -> &LinkRegistry {
        &self.registry
    }

    /// Starts to accept connections.
    pub(crate) async fn listen(
        &self,
        root: &SupervisorHandle,
        socket: Arc<TcpListener>,
    ) -> Result<(), SupervisorError> {
        let args = ListenerArgs {
            socket,
            tls: self.tls.clone(),
            dispatcher: self.dispatcher.clone(),
        };
        let spec = child(
            "listener",
            "listener",
            Restart::Permanent,
            &Handle::new(),
            move || (Listener, args.clone()),
        );
        root.add(spec).await
    }

    /// Opens a stream to a node incarnation, dialing if necessary.
    pub(crate) async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        header: OpenHeader,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        for last_attempt in [false, true] {
            let mux = self
                .get_or_dial(node, incarnation, header.context.open_timeout())
                .await?;
            match mux.open(header.clone(), body.clone()).await {
                Ok(opened) => return Ok(opened),
                Err(OpenError::Stream(error)) => return Err(error),
                // The open raced with an idle or duplicate close and is safe to retry.
                Err(OpenError::Closed) if last_attempt => break,
                Err(OpenError::Closed) => {}
            }
        }
        Err(StreamError::Broken(
            "link closed twice while opening the stream".to_owned(),
        ))
    }

    /// Returns whether the node responds over an existing link within `timeout`, or `None` if there
    /// is no link.
    pub(crate) async fn probe(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        timeout: Duration,
    ) -> Option<bool> {
        self.registry.get(node, incarnation)?.probe(timeout).await
    }

    async fn get_or_dial(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        timeout: Duration,
    ) -> DialResult {
        if let Some(mux) = self.registry.get(node, incarnation) {
            return Ok(mux);
        }
        let (waiter, dial_result) = oneshot::channel();
        let unavailable = |reason: String| StreamError::Connect {
            node: node.clone(),
            reason,
        };
        self.handle
            .cast(LinkPoolMsg::Acquire(node.clone(), incarnation, waiter))
            .map_err(|error| unavailable(error.to_string()))?;
        match tokio::time::timeout(timeout, dial_result).await {
            Ok(Ok(result)) => result.and_then(|mux| check_incarnation(mux, incarnation)),
            Ok(Err(_)) => Err(unavailable("link pool is restarting".to_owned())),
            Err(_) => Err(StreamError::Deadline),
        }
    }
}

fn check_incarnation(mux: Arc<Mux>, requested: Incarnation) -> DialResult {
    if mux.incarnation == requested {
        return Ok(mux);
    }
    Err(StreamError::Stale {
        node: mux.peer.clone(),
        requested,
        current: mux.incarnation,
    })
}

/// Dispatches accepted connections by ALPN protocol.
#[derive(Clone)]
pub(crate) struct ConnectionDispatcher {
    tls: ClusterTls,
    hello: Hello,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    pool: Handle<LinkPoolMsg>,
    sessions: SessionSink,
}

impl ConnectionDispatcher {
    pub(super) async fn dispatch(&self, connection: Connection, alpn: Alpn, from: SocketAddr) {
        if alpn == Alpn::Session {
            (self.sessions)(connection, from);
            return;
        }
        match server_handshake(connection, &self.tls, &self.hello, |peer| self.admit(peer)).await {
            Ok(established) => {
                if let Err(error) = self.pool.cast(LinkPoolMsg::Accepted(Box::new(established))) {
                    tracing::debug!(%from, %error, "accepted link dropped");
                }
            }
            Err(error) => tracing::debug!(%from, %error, "inbound link handshake failed"),
        }
    }

    /// Rejects a peer whose incarnation is older than the one in the directory.
    fn admit(&self, peer: &Hello) -> Result<(), CloseReason> {
        let snapshot = self.snapshots.borrow();
        match snapshot.node(&peer.node) {
            Some(view)
                if peer.party == PeerKind::Node && view.record.incarnation > peer.incarnation =>
            {
                Err(CloseReason::Stale {
                    current: view.record.incarnation,
                })
            }
            _ => Ok(()),
        }
    }
}
