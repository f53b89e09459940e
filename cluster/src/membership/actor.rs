//! Membership actor: owns the gossip thread and runs its TCP probes and push/pull syncs as tasks.
//!
//! Gossip pauses during a restart, and the new thread refutes any resulting suspicion. The
//! published member list and the generation survive a restart.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_ids::{Incarnation, NodeId};
use tokio::sync::{mpsc, oneshot, watch};

use super::driver::{Peer, TcpProbeKind};
use super::gossip_thread::{GossipCommand, GossipObserver, GossipThread, ThreadArgs};
use super::tcp_probe::{TcpProber, register_ping_handler};
use super::tcp_tasks::OP_PUSH_PULL;
use super::{Identity, MembershipView, RecordBroadcast, Seeds, tcp_tasks};
use crate::control::{ControlCaller, OpRegistry};
use crate::error::RpcError;
use crate::record::RecordDelta;
use crate::security::LiveKeyRing;
use crate::supervision::{ActorUnavailable, ChildSpec, Handle, Restart, TaskOwner, child};

/// Limit on concurrent tasks: one per liveness check, plus headroom for push/pull.
const MAX_TASKS: usize = 72;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Receives membership events. Methods run on the gossip thread and must not block.
pub trait MembershipListener: Send + Sync {
    /// The published [`MembershipView`] changed.
    fn on_members_changed(&self);

    /// A member broadcast a new version of its record.
    fn on_record_broadcast(&self, broadcast: RecordBroadcast);
}

/// Arguments of the membership actor, reused on every restart.
#[derive(Clone)]
pub struct MembershipArgs {
    /// This node's name.
    pub node: NodeId,
    /// This node's boot counter.
    pub incarnation: Incarnation,
    /// Advertised address.
    pub address: SocketAddr,
    /// The bound gossip socket.
    pub socket: Arc<UdpSocket>,
    /// Cluster keys. The primary key encrypts; any key decrypts.
    pub keys: LiveKeyRing,
    /// Cluster name. Packets from other clusters fail authentication.
    pub cluster: String,
    /// Seeds used to join the cluster.
    pub seeds: Seeds,
    /// Publishes the member list.
    pub view: Arc<watch::Sender<Arc<MembershipView>>>,
    /// Receives member changes and record broadcasts.
    pub listener: Arc<dyn MembershipListener>,
    /// RPC client for push/pull.
    pub caller: ControlCaller,
    /// Fallback probe for members that do not ack over UDP.
    pub tcp_prober: TcpProber,
    /// Registry for the membership RPC handlers.
    pub ops: OpRegistry,
}

/// Handle to the membership actor.
#[derive(Debug, Clone, Default)]
pub struct MembershipHandle {
    handle: Handle<MembershipMsg>,
    generation: Arc<AtomicU32>,
}

impl MembershipHandle {
    /// Broadcasts a new version of this node's record, with the delta if it is small.
    pub fn announce_version(
        &self,
        version: u64,
        delta: Option<RecordDelta>,
    ) -> Result<(), ActorUnavailable> {
        self.handle
            .cast(MembershipMsg::AnnounceVersion(version, delta))
    }

    /// Triggers an immediate liveness check after a link to the member failed. Best effort:
    /// periodic probes cover a lost report.
    pub fn report_link_failure(&self, node: &NodeId, incarnation: Incarnation) {
        if let Err(error) = self
            .handle
            .cast(MembershipMsg::LinkFailed(node.clone(), incarnation))
        {
            tracing::debug!(%node, %error, "failed to report link failure to membership actor");
        }
    }

    /// Leaves the cluster gracefully and stops the gossip thread. The actor keeps running.
    pub async fn leave(&self) -> Result<(), ActorUnavailable> {
        self.handle.call(MembershipMsg::Leave, LEAVE_TIMEOUT).await
    }
}

/// Registers the membership RPC handlers and returns the actor's child spec.
#[must_use]
pub fn membership_child(handle: &MembershipHandle, args: MembershipArgs) -> ChildSpec {
    let inner = handle.handle.clone();
    let generation = handle.generation.clone();
    let rpc_handle = handle.handle.clone();
    register_ping_handler(&args.ops, args.address);
    args.ops.serve(
        OP_PUSH_PULL,
        Arc::new(move |_from, body| Box::pin(forward_push_pull(rpc_handle.clone(), body))),
    );
    child(
        "membership",
        "membership",
        Restart::Permanent,
        &handle.handle,
        move || {
            let start = StartArgs {
                args: args.clone(),
                handle: inner.clone(),
                generation: generation.clone(),
            };
            (Membership, start)
        },
    )
}

pub(crate) enum MembershipMsg {
    AnnounceVersion(u64, Option<RecordDelta>),
    LinkFailed(NodeId, Incarnation),
    PushPull(Peer),
    TcpProbe(Peer, TcpProbeKind),
    ServePushPull(Bytes, oneshot::Sender<Result<Bytes, RpcError>>),
    Leave(RpcReplyPort<()>),
    ThreadEnded,
}

impl ractor::Message for MembershipMsg {}

struct Membership;

struct StartArgs {
    args: MembershipArgs,
    handle: Handle<MembershipMsg>,
    generation: Arc<AtomicU32>,
}

struct State {
    args: MembershipArgs,
    thread: GossipThread,
    tasks: TaskOwner,
    left: bool,
}

impl Actor for Membership {
    type Msg = MembershipMsg;
    type State = State;
    type Arguments = StartArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<MembershipMsg>,
        start: StartArgs,
    ) -> Result<State, ActorProcessingErr> {
        let StartArgs {
            args,
            handle,
            generation,
        } = start;
        let first_generation = generation.load(Ordering::Relaxed);
        let identity = Identity::new(args.node.clone(), args.address, args.incarnation)
            .with_generation(first_generation);
        let observer = Box::new(EventForwarder {
            listener: args.listener.clone(),
            handle,
        });
        let (thread, ended) = GossipThread::start(ThreadArgs {
            identity,
            generation,
            socket: args.socket.clone(),
            keys: args.keys.clone(),
            cluster: args.cluster.clone(),
            seeds: args.seeds.clone(),
            view: args.view.clone(),
            observer,
        })?;
        let tasks = TaskOwner::new(MAX_TASKS, &myself);
        let spawned = tasks.spawner().spawn(async move {
            // Resolves with an error by design: the thread drops its end.
            let _ended = ended.await.is_err();
            if myself.cast(MembershipMsg::ThreadEnded).is_err() {
                tracing::debug!("the gossip thread outlived its actor");
            }
        });
        if !spawned {
            return Err("failed to spawn the gossip thread watcher".into());
        }
        Ok(State {
            args,
            thread,
            tasks,
            left: false,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<MembershipMsg>,
        message: MembershipMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            MembershipMsg::AnnounceVersion(version, delta) => {
                state.send_command(GossipCommand::AnnounceVersion(version, delta))
            }
            MembershipMsg::LinkFailed(node, incarnation) => {
                state.send_command(GossipCommand::LinkFailed(node, incarnation))
            }
            MembershipMsg::PushPull(peer) => state.spawn_push_pull(peer),
            MembershipMsg::TcpProbe(peer, kind) => state.spawn_tcp_probe(peer, kind),
            MembershipMsg::ServePushPull(request, reply) => state.serve_push_pull(request, reply),
            MembershipMsg::Leave(reply) => state.leave(reply).await,
            MembershipMsg::ThreadEnded => return state.on_thread_ended(),
        }
        Ok(())
    }
}

impl State {
    /// Drops the command if the thread is stalled and its queue is full. Anti-entropy repairs the
    /// loss.
    fn send_command(&self, send_command: GossipCommand) {
        let stopped = self.left || self.args.view.borrow().name_conflict.is_some();
        if self.thread.commands().try_send(send_command).is_err() && !stopped {
            tracing::warn!("gossip command queue is full or closed");
        }
    }

    fn spawn_push_pull(&self, peer: Peer) {
        let commands = self.thread.commands();
        let task = tcp_tasks::run_push_pull(self.args.caller.clone(), peer, commands);
        if !self.tasks.spawner().spawn(task) {
            self.send_command(GossipCommand::PushPullFailed);
        }
    }

    fn spawn_tcp_probe(&self, peer: Peer, kind: TcpProbeKind) {
        let task = tcp_tasks::run_tcp_probe(
            self.args.tcp_prober.clone(),
            peer,
            kind,
            self.thread.commands(),
        );
        if !self.tasks.spawner().spawn(task) {
            tracing::debug!("skipping TCP probe: task limit reached");
        }
    }

    /// At the task limit `reply` is dropped, which fails the request.
    fn serve_push_pull(&self, request: Bytes, reply: oneshot::Sender<Result<Bytes, RpcError>>) {
        let commands = self.thread.commands();
        let local_address = self.args.address;
        let spawned = self.tasks.spawner().spawn(async move {
            if reply
                .send(tcp_tasks::serve_push_pull(commands, local_address, request).await)
                .is_err()
            {
                tracing::debug!("push/pull request was canceled");
            }
        });
        if !spawned {
            tracing::debug!("rejecting push/pull request: task limit reached");
        }
    }

    async fn leave(&mut self, reply: RpcReplyPort<()>) {
        self.left = true;
        let (done_tx, done_rx) = oneshot::channel();
        if send_with_timeout(&self.thread.commands(), GossipCommand::Leave(done_tx)).await
            && tokio::time::timeout(LEAVE_TIMEOUT / 2, done_rx)
                .await
                .is_err()
        {
            tracing::warn!("graceful leave timed out");
        }
        if reply.send(()).is_err() {
            tracing::debug!("leave request was canceled");
        }
    }

    /// Fails the actor if the thread exited unexpectedly, so that the supervisor restarts both.
    fn on_thread_ended(&self) -> Result<(), ActorProcessingErr> {
        // The mesh reports name conflicts to the application, which exits or restarts the node.
        let outranked = self.args.view.borrow().name_conflict.is_some();
        if outranked || self.left {
            Ok(())
        } else {
            Err("the gossip thread ended".into())
        }
    }
}

async fn send_with_timeout(commands: &mpsc::Sender<GossipCommand>, command: GossipCommand) -> bool {
    matches!(
        tokio::time::timeout(LEAVE_TIMEOUT / 2, commands.send(command)).await,
        Ok(Ok(()))
    )
}

/// Serves a push/pull request through the actor, so that the task is canceled when the actor stops.
async fn forward_push_pull(
    handle: Handle<MembershipMsg>,
    request: Bytes,
) -> Result<Bytes, RpcError> {
    let (reply, response) = oneshot::channel();
    handle.cast(MembershipMsg::ServePushPull(request, reply))?;
    response
        .await
        .map_err(|_| RpcError::unavailable("membership is busy or was restarted"))?
}

/// Forwards gossip thread events to the listener and the membership actor.
struct EventForwarder {
    listener: Arc<dyn MembershipListener>,
    handle: Handle<MembershipMsg>,
}

impl GossipObserver for EventForwarder {
    fn on_members_changed(&self) {
        self.listener.on_members_changed();
    }

    fn on_record_broadcast(&self, broadcast: RecordBroadcast) {
        self.listener.on_record_broadcast(broadcast);
    }

    fn request_tcp_probe(&self, peer: Peer, kind: TcpProbeKind) {
        self.send(MembershipMsg::TcpProbe(peer, kind));
    }

    fn request_push_pull(&self, peer: Peer) {
        self.send(MembershipMsg::PushPull(peer));
    }
}

impl EventForwarder {
    /// Dropping events during an actor restart is safe because the thread is replaced too.
    fn send(&self, message: MembershipMsg) {
        if let Err(error) = self.handle.cast(message) {
            tracing::debug!(%error, "dropping gossip event: membership actor unavailable");
        }
    }
}
