//! Entry point for links, the TLS connections that multiplex streams between nodes.
//!
//! Starts the `links` supervisor, the connection pool and the `listener`, and opens
//! streams to remote nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_ids::{Incarnation, NodeId};
use starling_platform::net::TcpListener;
use tokio::sync::{oneshot, watch};

use super::handshake::server_handshake;
use super::listener::accept_loop;
use super::mux::OpenError;
use super::pool::{DialResult, LinkPool, LinkPoolMsg, LinkRegistry, ReachabilityCallback};
use super::timeouts::LinkTimeouts;
use crate::error::StreamError;
use crate::record::Snapshot;
use crate::security::{Alpn, ClusterTls, Connection};
use crate::supervision::{
    Handle, RestartPolicy, SupervisorError, SupervisorHandle, TaskSpawner, permanent_child,
    task_child,
};
use crate::transport::stream::{Endpoints, OpenedStream};
use crate::transport::wire::{CloseReason, Hello, OpenHeader, PeerKind};

/// Receives accepted connections whose ALPN protocol marks them as control-plane (`ractor_cluster`)
/// sessions rather than links.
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
    pub(super) args: Arc<LinkLayerArgs>,
    pub(super) registry: LinkRegistry,
    pub(super) pool: Handle<LinkPoolMsg>,
    /// Parent of the Link actors.
    pub(super) supervisor: SupervisorHandle,
}

impl LinkLayer {
    /// Starts the link supervisor and the pool. Connections are accepted only after
    /// [`Self::listen`].
    pub(crate) async fn start(
        root: &SupervisorHandle,
        args: LinkLayerArgs,
    ) -> Result<Self, SupervisorError> {
        let policy = RestartPolicy::default();
        let layer = Self {
            args: Arc::new(args),
            registry: LinkRegistry::default(),
            pool: Handle::new(),
            supervisor: root.child_supervisor("links", policy).await?,
        };
        let pool_layer = layer.clone();
        let factory = move || (LinkPool, pool_layer.clone());
        let spec = permanent_child("connection-pool", &layer.pool, factory);
        root.add(spec).await?;
        Ok(layer)
    }

    /// Starts to accept connections.
    pub(crate) async fn listen(
        &self,
        root: &SupervisorHandle,
        socket: Arc<TcpListener>,
    ) -> Result<(), SupervisorError> {
        let layer = self.clone();
        let task = move || accept_loop(socket.clone(), layer.clone());
        root.add(task_child("listener", task)).await
    }

    /// Opens a stream to a node incarnation, dialing if necessary.
    pub(crate) async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        header: OpenHeader,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        for _attempt in 0..2 {
            let mux = self
                .get_or_dial(node, incarnation, header.context.open_timeout())
                .await?;
            match mux.open(header.clone(), body.clone()).await {
                Ok(opened) => return Ok(opened),
                Err(OpenError::Stream(error)) => return Err(error),
                // The link was closed as idle or redundant before the peer accepted the stream, so
                // retrying is safe.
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
        self.pool
            .cast(LinkPoolMsg::Acquire(node.clone(), incarnation, waiter))
            .map_err(|error| unavailable(error.to_string()))?;

        match tokio::time::timeout(timeout, dial_result).await {
            Ok(Ok(Ok(mux))) if mux.incarnation != incarnation => Err(StreamError::Stale {
                node: mux.peer.clone(),
                requested: incarnation,
                current: mux.incarnation,
            }),
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(unavailable("link pool is restarting".to_owned())),
            Err(_) => Err(StreamError::Deadline),
        }
    }

    /// Dispatches an accepted connection by ALPN protocol.
    pub(super) async fn dispatch(&self, connection: Connection, alpn: Alpn, from: SocketAddr) {
        if alpn == Alpn::Session {
            (self.args.sessions)(connection, from);
            return;
        }
        let admit = |peer: &Hello| self.admit(peer);
        match server_handshake(connection, &self.args.tls, &self.args.hello, admit).await {
            Ok(established) => {
                if let Err(error) = self.pool.cast(LinkPoolMsg::Accepted(Box::new(established))) {
                    tracing::debug!(%from, %error, "accepted link dropped");
                }
            }
            Err(error) => tracing::debug!(%from, %error, "inbound link handshake failed"),
        }
    }

    /// Rejects a peer if service discovery already knows a later incarnation (a restart) of that
    /// node.
    fn admit(&self, peer: &Hello) -> Result<(), CloseReason> {
        let snapshot = self.args.snapshots.borrow();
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
