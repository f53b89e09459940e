//! Actor that pools links, the TLS connections that multiplex streams to peers. It dials on demand,
//! closes duplicate links and tracks reachability.
//!
//! At most one dial per node is in flight, and unreachable nodes are redialed with exponential
//! backoff. A restart keeps established links, fails callers waiting for a dial and suspends
//! redialing of a node until its next use.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_ids::{Incarnation, NodeId};
use starling_metrics::Metric;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::actor::{Link, LinkArgs};
use super::handshake::{EstablishedLink, HandshakeError, client_handshake};
use super::layer::LinkLayer;
use super::mux::{LinkExit, Mux};
use crate::error::StreamError;
use crate::limits;
use crate::record::NodeView;
use crate::security::Alpn;
use crate::supervision::{FailureSignal, Handle, Restart, SupervisorError, child};
use crate::transport::wire::{CloseReason, Hello, PeerKind};

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

pub(crate) type DialResult = Result<Arc<Mux>, StreamError>;
/// Called when a node becomes reachable or unreachable.
pub(crate) type ReachabilityCallback = Arc<dyn Fn(&NodeId, Incarnation, bool) + Send + Sync>;

pub(crate) enum LinkPoolMsg {
    /// Requests a link to a node with the given incarnation (boot count), dialing if necessary.
    Acquire(NodeId, Incarnation, oneshot::Sender<DialResult>),
    /// An outbound dial finished.
    Dialed(
        NodeId,
        Incarnation,
        Box<Result<EstablishedLink, HandshakeError>>,
    ),
    /// An inbound handshake succeeded.
    Accepted(Box<EstablishedLink>),
    Closed(Arc<Mux>, LinkExit),
    /// The redial backoff for a node expired.
    Retry(NodeId),
}

impl ractor::Message for LinkPoolMsg {}

/// Live links by peer. Shared so that opening a stream on an existing link bypasses the pool actor.
#[derive(Clone, Default)]
pub(crate) struct LinkRegistry(Arc<RwLock<HashMap<NodeId, Vec<Arc<Mux>>>>>);

impl LinkRegistry {
    /// Returns the newest open link to this incarnation.
    pub(crate) fn get(&self, node: &NodeId, incarnation: Incarnation) -> Option<Arc<Mux>> {
        let links = self.0.read();
        let candidates = links
            .get(node)?
            .iter()
            .filter(|mux| mux.incarnation == incarnation && mux.is_open());
        candidates.max_by_key(|mux| mux.id).cloned()
    }

    fn all(&self, node: &NodeId) -> Vec<Arc<Mux>> {
        self.0.read().get(node).cloned().unwrap_or_default()
    }

    fn insert(&self, mux: Arc<Mux>) {
        self.0
            .write()
            .entry(mux.peer.clone())
            .or_default()
            .push(mux);
    }

    fn remove(&self, mux: &Mux) {
        let mut links = self.0.write();
        if let Some(list) = links.get_mut(&mux.peer) {
            list.retain(|existing| existing.id != mux.id);
            if list.is_empty() {
                links.remove(&mux.peer);
            }
        }
    }
}

pub(crate) struct LinkPool;

pub(crate) struct State {
    layer: LinkLayer,
    dials: HashMap<NodeId, Vec<oneshot::Sender<DialResult>>>,
    /// Consecutive dial failures per unreachable node.
    unreachable: HashMap<NodeId, u32>,
    tasks: JoinSet<()>,
}

impl Actor for LinkPool {
    type Msg = LinkPoolMsg;
    type State = State;
    type Arguments = LinkLayer;

    async fn pre_start(
        &self,
        _myself: ActorRef<LinkPoolMsg>,
        layer: LinkLayer,
    ) -> Result<State, ActorProcessingErr> {
        Ok(State {
            layer,
            dials: HashMap::new(),
            unreachable: HashMap::new(),
            tasks: JoinSet::new(),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<LinkPoolMsg>,
        message: LinkPoolMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        while state.tasks.try_join_next().is_some() {}

        match message {
            LinkPoolMsg::Acquire(node, incarnation, waiter) => {
                state.acquire(&myself, node, incarnation, waiter)
            }
            LinkPoolMsg::Dialed(node, incarnation, result) => {
                match state.on_dialed(*result).await {
                    Ok(mux) => state.notify_waiters(&node, &Ok(mux)),
                    Err(error) => state.on_dial_failed(&myself, node, incarnation, error),
                }
            }
            LinkPoolMsg::Accepted(established) => {
                if let Err(error) = state.register(*established).await {
                    tracing::warn!(%error, "failed to start inbound link");
                }
            }
            LinkPoolMsg::Closed(mux, exit) => state.on_closed(&myself, &mux, &exit),
            LinkPoolMsg::Retry(node) => state.retry(&myself, node),
        }
        Ok(())
    }
}

impl State {
    fn acquire(
        &mut self,
        myself: &ActorRef<LinkPoolMsg>,
        node: NodeId,
        incarnation: Incarnation,
        waiter: oneshot::Sender<DialResult>,
    ) {
        if let Some(mux) = self.layer.registry.get(&node, incarnation) {
            waiter.send(Ok(mux)).ok();
            return;
        }
        match self.dials.get_mut(&node) {
            Some(waiters) => waiters.push(waiter),
            None => self.dial(myself, node, vec![waiter]),
        }
    }

    fn dial(
        &mut self,
        myself: &ActorRef<LinkPoolMsg>,
        node: NodeId,
        waiters: Vec<oneshot::Sender<DialResult>>,
    ) {
        self.dials.insert(node.clone(), waiters);
        let Some((address, incarnation)) = self.resolve(&node) else {
            self.unreachable.remove(&node);
            self.notify_waiters(&node, &Err(StreamError::UnknownNode(node.clone())));
            return;
        };

        let hello = Hello {
            target: Some((node.clone(), incarnation)),
            ..self.layer.args.hello.clone()
        };
        let tls = self.layer.args.tls.clone();
        let dial_timeout = self.layer.args.timeouts.dial_timeout;
        let myself = myself.clone();
        let mut snapshots = self.layer.args.snapshots.clone();
        self.tasks.spawn(FailureSignal::new(&myself).monitor(async move {
            let connect = async {
                let connection = tls.connect(address, Some(&node), Alpn::Link, dial_timeout).await?;
                client_handshake(connection, &hello).await
            };

            let is_target = |view: &NodeView| view.record.incarnation == incarnation && view.record.address == address;
            // Abort the dial if the node is declared down, restarts or changes address.
            let result = tokio::select! {
                result = connect => result,
                _snapshot = snapshots.wait_for(|snapshot| !snapshot.node(&node).is_some_and(is_target)) => {
                    Err(HandshakeError::TargetChanged)
                }
            };

            let result = Box::new(result);
            myself.send_message(LinkPoolMsg::Dialed(node, incarnation, result)).ok();
        }));
    }

    fn resolve(&self, node: &NodeId) -> Option<(SocketAddr, Incarnation)> {
        let snapshot = self.layer.args.snapshots.borrow();
        let record = &snapshot.node(node)?.record;
        Some((record.address, record.incarnation))
    }

    /// Also fails if the actor of a link that has just broken still has the name.
    async fn on_dialed(
        &mut self,
        result: Result<EstablishedLink, HandshakeError>,
    ) -> Result<Arc<Mux>, HandshakeError> {
        Ok(self.register(result?).await?)
    }

    fn on_dial_failed(
        &mut self,
        myself: &ActorRef<LinkPoolMsg>,
        node: NodeId,
        incarnation: Incarnation,
        error: HandshakeError,
    ) {
        if let HandshakeError::RejectedByPeer(CloseReason::Stale { current }) = error {
            // The node is reachable, but the two sides disagree on an incarnation after a restart.
            // Gossip will update service discovery, so do not redial.
            self.unreachable.remove(&node);
            let error = StreamError::Stale {
                node: node.clone(),
                requested: incarnation,
                current,
            };
            self.notify_waiters(&node, &Err(error));
            return;
        }

        let failures = self.unreachable.entry(node.clone()).or_insert(0);
        *failures = failures.saturating_add(1);
        // Retrying does not fix a rejection such as a protocol mismatch, so warn once per outage.
        if *failures == 1
            && let HandshakeError::RejectedByPeer(CloseReason::Rejected(reason)) = &error
        {
            tracing::warn!(%node, %reason, "peer rejected the link");
        }

        let delay = INITIAL_BACKOFF
            .saturating_mul(1 << failures.saturating_sub(1).min(16))
            .min(MAX_BACKOFF);
        // Jitter avoids a thundering herd when the node recovers.
        let delay = delay.mul_f64(rand::random_range(0.5..1.0));
        tracing::debug!(%node, %error, retry_ms = delay.as_millis() as u64, "dial failed");

        (self.layer.args.on_reachability)(&node, incarnation, false);
        let error = StreamError::Connect {
            node: node.clone(),
            reason: error.to_string(),
        };
        self.notify_waiters(&node, &Err(error));

        let myself = myself.clone();
        self.tasks
            .spawn(FailureSignal::new(&myself).monitor(async move {
                tokio::time::sleep(delay).await;
                myself.send_message(LinkPoolMsg::Retry(node)).ok();
            }));
    }

    fn retry(&mut self, myself: &ActorRef<LinkPoolMsg>, node: NodeId) {
        if self.unreachable.contains_key(&node) && !self.dials.contains_key(&node) {
            self.dial(myself, node, Vec::new());
        }
    }

    fn notify_waiters(&mut self, node: &NodeId, result: &DialResult) {
        for waiter in self.dials.remove(node).into_iter().flatten() {
            waiter.send(result.clone()).ok();
        }
    }

    /// Starts the actor for a new link and closes duplicate links to the same peer.
    async fn register(
        &mut self,
        established: EstablishedLink,
    ) -> Result<Arc<Mux>, SupervisorError> {
        let peer = established.peer;
        let connection = established.connection;
        let endpoints = self.layer.args.endpoints.clone();
        let handlers = self.layer.args.handlers.clone();
        let mux = Mux::new(&peer, established.is_dialer, endpoints, handlers);
        let is_node = peer.party == PeerKind::Node;

        let key_removed = Box::pin(self.layer.args.tls.wait_for_revocation(&connection));
        let mut args = Some(LinkArgs {
            mux: mux.clone(),
            connection,
            decoder: established.decoder,
            timeouts: self.layer.args.timeouts,
            key_removed,
            pool: self.layer.pool.clone(),
        });

        let others = if is_node {
            self.layer.registry.all(&peer.node)
        } else {
            Vec::new()
        };
        let name = match (is_node, others.is_empty()) {
            (true, true) => peer.node.to_string(),
            (true, false) => format!("{}~{}", peer.node, mux.id),
            (false, _) => format!("client~{}", mux.id),
        };

        if is_node {
            self.layer.registry.insert(mux.clone());
        }

        let factory = move || (Link, args.take());
        let spec = child(name, "link", Restart::Temporary, &Handle::new(), factory);
        if let Err(error) = self.layer.supervisor.add(spec).await {
            self.layer.registry.remove(&mux);
            return Err(error);
        }

        if is_node {
            self.unreachable.remove(&peer.node);
            (self.layer.args.on_reachability)(&peer.node, peer.incarnation, true);
            others
                .iter()
                .for_each(|other| self.deduplicate(other, &mux));
        }

        Ok(mux)
    }

    /// Closes one of two links to the same node. Both ends make the same choice.
    fn deduplicate(&self, old: &Mux, new: &Mux) {
        if old.incarnation != new.incarnation {
            let (stale, current) = if old.incarnation < new.incarnation {
                (old, new)
            } else {
                (new, old)
            };
            metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "link")
                .increment(1);

            // Queue `Goodbye` first, because a terminated link sends nothing. The peer's old
            // process may be frozen rather than dead, and would otherwise keep waiting for
            // flow-control credits when it resumes.
            stale.close(CloseReason::Leaving);
            let reason = format!("peer restarted as incarnation {}", current.incarnation);
            stale.terminate(&LinkExit::error(reason));
            return;
        }

        // If both nodes dialed at once, keep the link dialed by the node whose name sorts first.
        // Otherwise keep the new link: a node redials only if it considers the old one dead.
        let simultaneous = old.is_dialer != new.is_dialer && old.age() < limits::HANDSHAKE_TIMEOUT;
        let old_dialed_by_lower = old.is_dialer == (self.layer.args.hello.node < old.peer);
        if simultaneous && old_dialed_by_lower {
            new.close(CloseReason::Duplicate)
        } else {
            old.close(CloseReason::Duplicate)
        }
    }

    fn on_closed(&mut self, myself: &ActorRef<LinkPoolMsg>, mux: &Mux, exit: &LinkExit) {
        self.layer.registry.remove(mux);
        let is_current = self
            .resolve(&mux.peer)
            .is_some_and(|(_, incarnation)| incarnation == mux.incarnation);
        if exit.graceful
            || !is_current
            || self
                .layer
                .registry
                .get(&mux.peer, mux.incarnation)
                .is_some()
        {
            return;
        }
        tracing::info!(peer = %mux.peer, reason = %exit.reason, "link broken");
        (self.layer.args.on_reachability)(&mux.peer, mux.incarnation, false);
        self.unreachable.entry(mux.peer.clone()).or_insert(0);
        self.retry(myself, mux.peer.clone());
    }
}
