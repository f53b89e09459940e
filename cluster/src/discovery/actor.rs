//! The directory actor, which maintains this node's replica of every node's service discovery
//! record. It drives the discovery state machine and publishes snapshots.
//!
//! The mailbox stays bounded because the gossip thread rate-limits membership messages and the
//! inbox limits peers' requests. After a restart the actor pulls all remote records
//! again. The local record and the last snapshot survive in [`DirectoryHandle`].

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_ids::{Incarnation, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::protocol::{DirectoryRequest, DirectoryResponse};
use super::tombstones::Tombstones;
use super::{
    COALESCE_INTERVAL, COALESCE_THRESHOLD, DirectoryEffect, DirectoryStateMachine, LocalRecord,
    MAX_CONCURRENT_PULLS, NodeRecord, PublishError, Snapshot, rpc,
};
use crate::control::ControlPlane;
use crate::membership::{MembershipHandle, MembershipListener, MembershipView, RecordBroadcast};
use crate::supervision::{ChildSpec, Handle, TaskOwner, permanent_child};

/// Arguments of the directory actor, reused on every restart.
#[derive(Clone)]
pub struct DirectoryArgs {
    /// Current gossip membership.
    pub view: watch::Receiver<Arc<MembershipView>>,
    /// Broadcasts new record versions.
    pub membership: MembershipHandle,
    /// Sends requests to the directories of other nodes.
    pub control: ControlPlane,
}

/// Handle to the directory actor. Owns the state that survives actor restarts.
#[derive(Clone, derive_more::Debug)]
#[debug("DirectoryHandle({})", self.local_record.get().node)]
pub struct DirectoryHandle {
    pub(super) handle: Handle<DirectoryMsg>,
    local_record: LocalRecord,
    snapshots: Arc<watch::Sender<Arc<Snapshot>>>,
    tombstones: Arc<Tombstones>,
}

impl MembershipListener for DirectoryHandle {
    fn on_members_changed(&self) {
        self.notify(DirectoryMsg::MembersChanged);
    }

    fn on_record_broadcast(&self, broadcast: RecordBroadcast) {
        self.notify(DirectoryMsg::RecordBroadcast(broadcast));
    }
}

impl DirectoryHandle {
    /// Creates a handle with the node's initial record.
    pub fn new(local_record: NodeRecord) -> Self {
        let local_record = LocalRecord::new(local_record);
        let initial = super::RecordStore::new(local_record.get()).snapshot();
        let snapshots = Arc::new(watch::Sender::new(Arc::new(initial)));
        Self {
            handle: Handle::new(),
            local_record,
            snapshots,
            tombstones: Arc::default(),
        }
    }

    /// Updates the local record, increments its version and broadcasts the change.
    pub fn publish(&self, change: impl FnOnce(&mut NodeRecord)) -> Result<(), PublishError> {
        self.local_record
            .update(change)
            .inspect_err(|error| tracing::warn!(%error, "local record update rejected"))?;
        self.notify(DirectoryMsg::LocalRecordChanged);
        Ok(())
    }

    /// Returns this node's record.
    pub fn local_record(&self) -> Arc<NodeRecord> {
        self.local_record.get()
    }

    /// Returns the latest snapshot of all members.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshots.borrow().clone()
    }

    /// Subscribes to snapshots. Slow readers skip to the latest one. Small clusters publish every
    /// change immediately, large ones at most every 25 ms.
    pub fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.subscribe()
    }

    /// Returns the time since `node` left or was declared down, or `None` if it was not removed
    /// recently.
    pub fn down_for(&self, node: &NodeId) -> Option<Duration> {
        self.tombstones.age(node, std::time::Instant::now())
    }

    /// Records whether this node can connect to the given incarnation (process start) of `node`.
    pub fn set_reachable(&self, node: NodeId, incarnation: Incarnation, reachable: bool) {
        self.notify(DirectoryMsg::Reachable(node, incarnation, reachable));
    }

    /// Sends `message` to the actor. Losing it during a restart is acceptable, because the new
    /// actor reloads the local record and the membership.
    fn notify(&self, message: DirectoryMsg) {
        if let Err(error) = self.handle.cast(message) {
            tracing::debug!(%error, "directory actor is not running; dropping message");
        }
    }
}

/// Returns the supervisor spec of the directory actor.
#[must_use]
pub fn directory_child(handle: &DirectoryHandle, args: DirectoryArgs) -> ChildSpec {
    let directory = handle.clone();
    let factory = move || (DirectoryActor, (directory.clone(), args.clone()));
    permanent_child("directory", &handle.handle, factory)
}

pub(crate) enum DirectoryMsg {
    LocalRecordChanged,
    MembersChanged,
    RecordBroadcast(RecordBroadcast),
    Reachable(NodeId, Incarnation, bool),
    /// Incoming request from a peer.
    Request(NodeId, DirectoryRequest, oneshot::Sender<DirectoryResponse>),
    /// Result of an outgoing request; `None` if it failed.
    Response(u64, Option<DirectoryResponse>),
    Tick,
}

impl ractor::Message for DirectoryMsg {}

struct DirectoryActor;

struct DirectoryState {
    machine: DirectoryStateMachine,
    directory: DirectoryHandle,
    args: DirectoryArgs,
    started_at: Instant,
    deadline: watch::Sender<Instant>,
    /// When the membership was last read. Large clusters read it at most once per
    /// `COALESCE_INTERVAL`.
    members_refreshed_at: Option<Instant>,
    members_stale: bool,
    tasks: TaskOwner,
}

impl Actor for DirectoryActor {
    type Msg = DirectoryMsg;
    type State = DirectoryState;
    type Arguments = (DirectoryHandle, DirectoryArgs);

    async fn pre_start(
        &self,
        myself: ActorRef<DirectoryMsg>,
        (directory, args): Self::Arguments,
    ) -> Result<DirectoryState, ActorProcessingErr> {
        let local_record = directory.local_record();
        let machine = DirectoryStateMachine::new(local_record, rand::random(), Duration::ZERO);

        let tasks = TaskOwner::new(4 * MAX_CONCURRENT_PULLS, &myself);
        let started_at = Instant::now();
        let deadline = watch::Sender::new(started_at);
        let timer = rpc::run_timer(myself.clone(), deadline.subscribe());
        if !tasks.spawner().spawn(timer) {
            return Err("failed to spawn the directory timer".into());
        }

        myself.cast(DirectoryMsg::MembersChanged)?;
        Ok(DirectoryState {
            machine,
            directory,
            args,
            started_at,
            deadline,
            members_refreshed_at: None,
            members_stale: true,
            tasks,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<DirectoryMsg>,
        message: DirectoryMsg,
        state: &mut DirectoryState,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.started_at.elapsed();

        // Check for a new local record on every message, because a `LocalRecordChanged` sent while
        // the actor restarts is lost.
        if state.directory.local_record.get().version
            != state.machine.store().local_record().version
        {
            let (local_record, delta) = state.directory.local_record.get_with_delta();
            state.machine.set_local_record(local_record, delta, now);
        }

        match message {
            // Handled above.
            DirectoryMsg::LocalRecordChanged => {}
            DirectoryMsg::MembersChanged => state.members_stale = true,
            DirectoryMsg::RecordBroadcast(broadcast) => state.machine.on_broadcast(&broadcast, now),
            DirectoryMsg::Reachable(node, incarnation, reachable) => {
                state
                    .machine
                    .set_reachable(&node, incarnation, reachable, now);
            }
            DirectoryMsg::Request(from, request, reply) => {
                let response = state.machine.handle_request(&from, &request, now);
                reply.send(response).ok();
            }
            DirectoryMsg::Response(request_id, response) => {
                state.machine.on_response(request_id, response, now)
            }
            DirectoryMsg::Tick => state.machine.tick(now),
        }

        state.refresh_members(now);
        state.apply_effects(&myself);
        Ok(())
    }
}

impl DirectoryState {
    fn refresh_members(&mut self, now: Duration) {
        let throttled = self
            .members_refreshed_at
            .is_some_and(|refreshed_at| refreshed_at.elapsed() < COALESCE_INTERVAL);
        if !self.members_stale
            || (throttled && self.machine.store().num_peers() >= COALESCE_THRESHOLD)
        {
            return;
        }
        self.members_stale = false;
        self.members_refreshed_at = Some(Instant::now());
        let view = self.args.view.borrow_and_update().clone();
        self.machine.set_members(&view.members, now);
    }

    fn apply_effects(&mut self, myself: &ActorRef<DirectoryMsg>) {
        for effect in self.machine.take_effects() {
            match effect {
                DirectoryEffect::SendRequest {
                    request_id,
                    to,
                    request,
                } => {
                    let control = self.args.control.clone();
                    let call = rpc::send_request(control, request_id, to, request, myself.clone());
                    let failure = DirectoryMsg::Response(request_id, None);
                    if !self.tasks.spawner().spawn(call) && myself.cast(failure).is_err() {
                        tracing::debug!("directory actor is stopping");
                    }
                }
                DirectoryEffect::Publish(snapshot) => {
                    self.directory.snapshots.send_replace(snapshot);
                }
                DirectoryEffect::Announce(version, delta) => {
                    if let Err(error) = self.args.membership.announce_version(version, delta) {
                        tracing::debug!(%error, "failed to broadcast record version; relying on anti-entropy");
                    }
                }
                DirectoryEffect::Down(node, _) => {
                    let now = std::time::Instant::now();
                    self.directory.tombstones.insert(node, now);
                }
            }
        }

        let next = self.started_at + self.machine.next_tick();
        let next = match self.members_refreshed_at {
            Some(refreshed_at) if self.members_stale => next.min(refreshed_at + COALESCE_INTERVAL),
            _ => next,
        };
        self.deadline
            .send_if_modified(|deadline| std::mem::replace(deadline, next) != next);
    }
}
