//! Membership actor: owns the SWIM gossip thread and runs tasks for its TCP work, namely fallback
//! probes and push/pull (exchanging the full member list with one peer).
//!
//! Gossip pauses while the actor restarts. If peers suspect this node as a result, the new thread
//! refutes the suspicion. The published member list and the rejoin counter survive a restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_ids::{Incarnation, NodeId};
use starling_platform::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::driver::{Peer, TcpProbeKind};
use super::gossip_thread::{GossipCommand, GossipThread};
use super::inbox::MembershipInbox;
use super::tcp_probe::TcpProber;
use super::{MembershipView, RecordBroadcast, Seeds, tcp_tasks};
use crate::control::ControlPlane;
use crate::error::RpcError;
use crate::record::RecordDelta;
use crate::security::LiveKeyRing;
use crate::supervision::{ActorUnavailable, ChildSpec, Handle, TaskOwner, permanent_child};

/// Limit on concurrent tasks: one per liveness check, plus headroom for push/pull.
const MAX_TASKS: usize = 72;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Receives membership events. Methods run on the gossip thread and must not block.
pub trait MembershipListener: Send + Sync {
    /// The published [`MembershipView`] changed.
    fn on_members_changed(&self);

    /// A member broadcast a new version of its service discovery record.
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
    pub socket: UdpSocket,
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
    /// Carries push/pull syncs.
    pub control: ControlPlane,
    /// Fallback probe for members that do not ack over UDP.
    pub tcp_prober: TcpProber,
}

/// Handle to the membership actor.
#[derive(Debug, Clone, Default)]
pub struct MembershipHandle {
    handle: Handle<MembershipMsg>,
    /// Counts this node's rejoins after being declared down. Kept here so that a restarted gossip
    /// thread continues the count.
    pub(super) generation: Arc<AtomicU32>,
}

impl MembershipHandle {
    /// Returns the actor's inbox on a node that advertises `address`.
    pub(crate) fn inbox(&self, address: SocketAddr) -> MembershipInbox {
        let actor = self.handle.clone();
        MembershipInbox { actor, address }
    }

    /// Broadcasts a new version of this node's service discovery record, with the changes (`delta`)
    /// if they fit in a gossip message.
    pub fn announce_version(
        &self,
        version: u64,
        delta: Option<RecordDelta>,
    ) -> Result<(), ActorUnavailable> {
        let command = GossipCommand::AnnounceVersion(version, delta);
        self.handle.cast(MembershipMsg::Command(command))
    }

    /// Triggers an immediate liveness check after a connection to the member failed. If the report
    /// is lost, periodic probes still detect a dead member.
    pub fn report_link_failure(&self, node: &NodeId, incarnation: Incarnation) {
        let command = GossipCommand::LinkFailed(node.clone(), incarnation);
        if let Err(error) = self.handle.cast(MembershipMsg::Command(command)) {
            tracing::debug!(%node, %error, "failed to report link failure to membership actor");
        }
    }

    /// Sends an event from the gossip thread. Dropping it during an actor restart is safe because
    /// the thread is replaced too.
    pub(super) fn notify(&self, message: MembershipMsg) {
        if let Err(error) = self.handle.cast(message) {
            tracing::debug!(%error, "dropping gossip event: membership actor unavailable");
        }
    }

    /// Leaves the cluster gracefully and stops the gossip thread. The actor keeps running.
    pub async fn leave(&self) -> Result<(), ActorUnavailable> {
        self.handle.call(MembershipMsg::Leave, LEAVE_TIMEOUT).await
    }
}

/// Returns the actor's child spec.
#[must_use]
pub fn membership_child(handle: &MembershipHandle, args: MembershipArgs) -> ChildSpec {
    let membership = handle.clone();
    let factory = move || (Membership(membership.clone()), args.clone());
    permanent_child("membership", &handle.handle, factory)
}

pub(super) enum MembershipMsg {
    /// Forwarded to the gossip thread.
    Command(GossipCommand),
    PushPull(Peer),
    TcpProbe(Peer, TcpProbeKind),
    ServePushPull(Bytes, oneshot::Sender<Result<Bytes, RpcError>>),
    Leave(RpcReplyPort<()>),
    ThreadEnded,
}

impl ractor::Message for MembershipMsg {}

struct Membership(MembershipHandle);

struct State {
    args: MembershipArgs,
    thread: GossipThread,
    tasks: TaskOwner,
    has_left: bool,
}

impl Actor for Membership {
    type Msg = MembershipMsg;
    type State = State;
    type Arguments = MembershipArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<MembershipMsg>,
        args: MembershipArgs,
    ) -> Result<State, ActorProcessingErr> {
        let (thread, ended) = GossipThread::start(args.clone(), self.0.clone())?;
        let tasks = TaskOwner::new(MAX_TASKS, &myself);
        let spawned = tasks.spawner().spawn(async move {
            // The thread signals its exit by dropping the sender, so an error is expected.
            ended.await.ok();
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
            has_left: false,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<MembershipMsg>,
        message: MembershipMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            MembershipMsg::Command(command) => state.send_command(command),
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
    /// Forwards `command` to the gossip thread, or drops it if the thread's queue is full. Periodic
    /// probes and syncs make up for a dropped command.
    fn send_command(&self, command: GossipCommand) {
        let stopped = self.has_left || self.args.view.borrow().name_conflict.is_some();
        if self.thread.commands().try_send(command).is_err() && !stopped {
            tracing::warn!("gossip command queue is full or closed");
        }
    }

    fn spawn_push_pull(&self, peer: Peer) {
        let commands = self.thread.commands();
        let task = tcp_tasks::run_push_pull(self.args.control.clone(), peer, commands);
        if !self.tasks.spawner().spawn(task) {
            self.send_command(GossipCommand::PushPullFailed);
        }
    }

    fn spawn_tcp_probe(&self, peer: Peer, kind: TcpProbeKind) {
        let commands = self.thread.commands();
        let task = tcp_tasks::run_tcp_probe(self.args.tcp_prober.clone(), peer, kind, commands);
        if !self.tasks.spawner().spawn(task) {
            tracing::debug!("skipping TCP probe: task limit reached");
        }
    }

    /// Spawns a task to serve a peer's push/pull request. At the task limit, `reply` is dropped,
    /// which fails the request.
    fn serve_push_pull(&self, request: Bytes, reply: oneshot::Sender<Result<Bytes, RpcError>>) {
        let commands = self.thread.commands();
        let spawned = self.tasks.spawner().spawn(async move {
            let response = tcp_tasks::serve_push_pull(commands, request).await;
            if reply.send(response).is_err() {
                tracing::debug!("push/pull request was canceled");
            }
        });
        if !spawned {
            tracing::debug!("rejecting push/pull request: task limit reached");
        }
    }

    async fn leave(&mut self, reply: RpcReplyPort<()>) {
        self.has_left = true;
        let (done_tx, done_rx) = oneshot::channel();
        let commands = self.thread.commands();
        let sent = commands.send_timeout(GossipCommand::Leave(done_tx), LEAVE_TIMEOUT / 2);
        if sent.await.is_ok() && timeout(LEAVE_TIMEOUT / 2, done_rx).await.is_err() {
            tracing::warn!("graceful leave timed out");
        }
        if reply.send(()).is_err() {
            tracing::debug!("leave request was canceled");
        }
    }

    /// Fails the actor if the thread exited unexpectedly, so that the supervisor restarts both.
    fn on_thread_ended(&self) -> Result<(), ActorProcessingErr> {
        // The thread stops on purpose when another process takes over this node's name. The
        // application handles that by exiting or restarting the node.
        let name_lost = self.args.view.borrow().name_conflict.is_some();
        if name_lost || self.has_left {
            Ok(())
        } else {
            Err("the gossip thread ended".into())
        }
    }
}
