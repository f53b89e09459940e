//! The Sessions actor manages sessions, the `ractor_cluster` connections that carry control
//! messages. It opens them on demand, sends messages over them and closes unused ones.
//!
//! It owns the `ractor_cluster` node server and one task per dial or request, up to [`MAX_TASKS`].
//! A restart closes all sessions and fails in-flight requests as unavailable. Later requests
//! redial.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef};
use ractor_cluster::node::{NodeConnectionMode, NodeServerSessionInformation};
use ractor_cluster::{NodeEventSubscription, NodeServer, NodeServerMessage, NodeSessionMessage};
use starling_ids::NodeId;
use starling_metrics::Metric;

use super::envelope::{parse_session_name, session_name};
use super::ractor_adapter::{SessionStream, SessionTransport, reject_all_connections};
use super::send::{PendingCall, execute_call, reject};
use super::session_table::{PeerId, SessionAction, SessionTable};
use super::{ControlPlane, LARGE_MESSAGE_BYTES};
use crate::error::RpcError;
use crate::supervision::{ChildSpec, TaskOwner, permanent_child};

/// Limit on concurrent dials and requests.
const MAX_TASKS: usize = 8192;
/// Maximum inbound frame size, including the envelope.
const MAX_FRAME_BYTES: u64 = LARGE_MESSAGE_BYTES as u64 + (64 << 10);
/// Time allowed for an opened session to become ready.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Connects to a node at the given address.
pub type SessionDialer =
    Arc<dyn Fn(NodeId, SocketAddr) -> BoxFuture<'static, io::Result<SessionStream>> + Send + Sync>;

/// Returns the child specification of the Sessions actor. `cookie` is `ractor_cluster`'s shared
/// secret. It only detects misconfiguration: the streams must already be authenticated.
#[must_use]
pub fn sessions_child(handle: &ControlPlane, cookie: String, dial: SessionDialer) -> ChildSpec {
    let args = SessionsArgs {
        control: handle.clone(),
        cookie,
        dial,
    };
    permanent_child("sessions", handle.actor(), move || (Sessions, args.clone()))
}

pub(crate) enum SessionsMsg {
    Call(PendingCall, SocketAddr),
    Incoming(SessionStream, SocketAddr),
    Dialed(PeerId, io::Result<SessionStream>),
    Opened(ActorRef<NodeSessionMessage>),
    Ready(ActorRef<NodeSessionMessage>, String),
    Closed(ActorId),
    Touch(PeerId),
    Sweep,
}

impl ractor::Message for SessionsMsg {}

struct Sessions;

#[derive(Clone)]
struct SessionsArgs {
    control: ControlPlane,
    cookie: String,
    dial: SessionDialer,
}

struct State {
    args: SessionsArgs,
    server: ActorRef<NodeServerMessage>,
    table: SessionTable<ActorRef<NodeSessionMessage>, PendingCall>,
    handshaking: HashMap<ActorId, (ActorRef<NodeSessionMessage>, Instant)>,
    tasks: TaskOwner,
}

impl Drop for State {
    fn drop(&mut self) {
        self.args.control.set_open_peers(BTreeSet::new());
        metrics::gauge!(Metric::SessionsOpen.name()).set(0.0);
    }
}

impl Actor for Sessions {
    type Msg = SessionsMsg;
    type State = State;
    type Arguments = SessionsArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<SessionsMsg>,
        args: SessionsArgs,
    ) -> Result<State, ActorProcessingErr> {
        let (node, incarnation) = args.control.local_id();
        let (name, host) = session_name(node, incarnation);
        let mode = Some(NodeConnectionMode::Isolated);
        // `NodeServer` always opens a listener, but all connections are passed in from outside, so
        // bind it to loopback and let no handshake succeed.
        let encryption = Some(reject_all_connections()?);
        let server = NodeServer::new(0, args.cookie.clone(), name, host, encryption, mode)
            .with_listen_addr(std::net::Ipv4Addr::LOCALHOST.into())
            .with_max_inbound_frame_size(MAX_FRAME_BYTES);
        let (server, _join_handle) =
            Actor::spawn_linked(None, server, (), myself.get_cell()).await?;

        let subscription = Box::new(SessionEventForwarder(myself.clone()));
        server.cast(NodeServerMessage::SubscribeToEvents {
            id: "sessions".into(),
            subscription,
        })?;

        let tasks = TaskOwner::new(MAX_TASKS, &myself);
        if !tasks.spawner().spawn(run_sweep_timer(myself)) {
            return Err("failed to start the session sweep timer".into());
        }

        Ok(State {
            args,
            server,
            table: SessionTable::new(),
            handshaking: HashMap::new(),
            tasks,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<SessionsMsg>,
        message: SessionsMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let now = Instant::now();
        match message {
            SessionsMsg::Call(request, address) => state.route_call(&myself, request, address, now),
            SessionsMsg::Incoming(stream, from) => state.open(stream, from.to_string(), true)?,
            SessionsMsg::Dialed(peer_id, Ok(stream)) => {
                state.table.on_dialed(&peer_id, now);
                state.open(stream, peer_id.0.to_string(), false)?;
            }
            SessionsMsg::Dialed(peer_id, Err(error)) => {
                let error = RpcError::unavailable(format!("no session to {}: {error}", peer_id.0));
                for request in state.table.on_connect_failed(&peer_id, now, rand::random()) {
                    reject(request, error.clone());
                }
            }
            SessionsMsg::Opened(session) => {
                state.handshaking.insert(session.get_id(), (session, now));
            }
            SessionsMsg::Ready(session, name) => state.on_ready(session, &name, now),
            SessionsMsg::Closed(session) => state.on_closed(session),
            SessionsMsg::Touch(peer_id) => state.table.touch(&peer_id, now),
            SessionsMsg::Sweep => state.sweep(now),
        }

        Ok(())
    }
}

impl State {
    fn route_call(
        &mut self,
        myself: &ActorRef<SessionsMsg>,
        request: PendingCall,
        address: SocketAddr,
        now: Instant,
    ) {
        let peer_id = request.to.clone();
        if let Some(stale_session) = self.table.update_address(&peer_id, address, now) {
            stale_session.stop(Some("peer address changed".into()));
        }

        match self.table.acquire(&peer_id, request, now) {
            SessionAction::Send(session, request) => self.spawn_call(session, request),
            SessionAction::Dial => self.dial(myself, peer_id, address, now),
            SessionAction::Wait => {}
            SessionAction::Backoff(request, wait) => {
                let error = RpcError::unavailable(format!(
                    "connecting to {} failed recently; backing off",
                    peer_id.0
                ));
                let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
                reject(request, error.retry_after_ms(wait_ms));
            }
            SessionAction::Full(request) => {
                let message = format!("too many requests queued for {}", peer_id.0);
                reject(request, RpcError::overloaded(message));
            }
        }
    }

    fn spawn_call(&self, session: ActorRef<NodeSessionMessage>, request: PendingCall) {
        // If the task limit is reached, the request is dropped, which fails the call.
        if !self.tasks.spawner().spawn(execute_call(session, request)) {
            tracing::warn!("control request rejected: too many in flight");
        }
    }

    fn dial(
        &mut self,
        myself: &ActorRef<SessionsMsg>,
        peer_id: PeerId,
        address: SocketAddr,
        now: Instant,
    ) {
        let stream = (self.args.dial)(peer_id.0.clone(), address);
        let actor = myself.clone();
        let dialed_peer = peer_id.clone();
        let started = self.tasks.spawner().spawn(async move {
            let result = stream.await;
            notify(&actor, SessionsMsg::Dialed(dialed_peer, result));
        });
        if !started {
            let error = RpcError::overloaded("too many in-flight dials and control requests");
            for request in self.table.on_connect_failed(&peer_id, now, 0.0) {
                reject(request, error.clone());
            }
        }
    }

    fn open(
        &self,
        stream: SessionStream,
        peer: String,
        is_server: bool,
    ) -> Result<(), ActorProcessingErr> {
        let stream = Box::new(SessionTransport { stream, peer });
        Ok(self
            .server
            .cast(NodeServerMessage::ConnectionOpenedExternal { stream, is_server })?)
    }

    fn on_ready(&mut self, session: ActorRef<NodeSessionMessage>, name: &str, now: Instant) {
        self.handshaking.remove(&session.get_id());
        let Some(peer_id) = parse_session_name(name) else {
            session.stop(Some("not a node of this cluster".into()));
            return;
        };
        for request in self.table.on_ready(&peer_id, session.clone(), now) {
            self.spawn_call(session.clone(), request);
        }
        self.publish_open_peers();
    }

    fn on_closed(&mut self, session: ActorId) {
        self.handshaking.remove(&session);
        self.table
            .remove_sessions(|existing| existing.get_id() == session);
        self.publish_open_peers();
    }

    fn sweep(&mut self, now: Instant) {
        self.handshaking.retain(|_, (session, since)| {
            let timed_out = now - *since > HANDSHAKE_TIMEOUT;
            if timed_out {
                session.stop(Some("handshake timed out".into()));
            }
            !timed_out
        });

        let snapshot = self.args.control.snapshot();
        let is_member = |(node, incarnation): &PeerId| {
            snapshot
                .node(node)
                .is_some_and(|view| view.record.incarnation == *incarnation)
        };
        let swept = self.table.sweep(is_member, now, rand::random());

        for session in swept.close {
            session.stop(Some("peer is idle or no longer a member".into()));
        }
        for request in swept.fail {
            let error =
                RpcError::unavailable(format!("failed to establish a session to {}", request.to.0));
            reject(request, error);
        }

        self.publish_open_peers();
    }

    fn publish_open_peers(&self) {
        let peers: BTreeSet<PeerId> = self.table.open_peers().cloned().collect();
        let open = u32::try_from(peers.len()).unwrap_or(u32::MAX);
        self.args.control.set_open_peers(peers);
        metrics::gauge!(Metric::SessionsOpen.name()).set(f64::from(open));
    }
}

async fn run_sweep_timer(myself: ActorRef<SessionsMsg>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        if myself.cast(SessionsMsg::Sweep).is_err() {
            return;
        }
    }
}

fn notify(actor: &ActorRef<SessionsMsg>, message: SessionsMsg) {
    if actor.cast(message).is_err() {
        tracing::debug!("sessions actor has stopped");
    }
}

/// Forwards node server events to the Sessions actor.
struct SessionEventForwarder(ActorRef<SessionsMsg>);

impl NodeEventSubscription for SessionEventForwarder {
    fn node_session_opened(&self, session: NodeServerSessionInformation) {
        notify(&self.0, SessionsMsg::Opened(session.actor));
    }

    fn node_session_disconnected(&self, session: NodeServerSessionInformation) {
        notify(&self.0, SessionsMsg::Closed(session.actor.get_id()));
    }

    fn node_session_authenticated(&self, _session: NodeServerSessionInformation) {}

    fn node_session_ready(&self, session: NodeServerSessionInformation) {
        let name = session.peer_name.map(|name| name.name).unwrap_or_default();
        notify(&self.0, SessionsMsg::Ready(session.actor, name));
    }
}
