//! The one actor in a cluster that changes the desired state, and ends its weight updates.
//!
//! Every node runs the actor, but only the writer's accepts changes. A cluster's first change
//! selects the writer. It then keeps that role, also while it is down, until an operator promotes
//! another node.
//!
//! - **Owns** every change to that state, on the one node whose data directory has the writer's ID.
//!   It checks a change, saves it, and only then pushes it. It ends each update, from the workers'
//!   statuses and one timer. A promotion begins a new term, whose revisions outrank all of the
//!   previous writer's, and fails the running updates.
//! - **Messages:** operators' changes and promotions.
//! - **Bound:** 64 requests.
//! - **A restart loses** the timer, which starts again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, LARGE_MESSAGE_BYTES, RemoteMessage, Reply};
use starling_cluster::discovery::{NodeRecord, NodeState, NodeView, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Restart::Permanent;
use starling_cluster::supervision::{Handle, SupervisorError, SupervisorHandle, child};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{ModelId, NodeId};
use starling_protocol::desired_state::{Change, Conflict, DesiredState};
use starling_protocol::status::NodeStatus;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::plan::{self, ProgressTimer, WorkerProgress};
use crate::desired_state::DesiredStore;
use crate::worker::adapters::AdapterFiles;

/// With `yes`, a node is preferred as the first writer. With `no`, it never becomes the writer,
/// because its data directory does not last.
pub(super) const WRITER_LABEL: &str = "writer";
const DURABLE_WRITER_REMEDY: &str = "start a node with a persistent --data-dir and --label writer=yes; with the Helm chart, set stateVolume";
/// Bounds the mailbox.
const MAX_QUEUED_REQUESTS: usize = 64;
/// Covers the download of an adapter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRIVE_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Also makes the node the writer of a cluster that has had none.
    Commit(Change),
    Promote,
}

/// A request from any node, on its way to the writer's inbox.
#[derive(Debug, Serialize, Deserialize)]
struct WriterMessage(Request, Reply<()>);

impl RemoteMessage for WriterMessage {
    const ACTOR: &'static str = "writer";
    // An adapter lists its tenants.
    const MAX_BYTES: usize = LARGE_MESSAGE_BYTES;
}

enum WriterMsg {
    Request(
        Request,
        RpcReplyPort<Result<(), RpcError>>,
        OwnedSemaphorePermit,
    ),
    /// Rearmed only while an update is running, or after a failed save.
    Drive,
}

impl ractor::Message for WriterMsg {}

#[derive(Clone)]
struct Writer {
    mesh: Mesh,
    store: Arc<DesiredStore>,
    /// Whether the node has seeds. Alone, it cannot know that its cluster has no writer.
    expects_peers: bool,
    started_at: Instant,
}

#[derive(Default)]
struct WriterState {
    timers: BTreeMap<ModelId, ProgressTimer>,
    is_armed: bool,
}

/// Sends `change` to the writer, which saves and replicates it. If the connection fails, the outcome
/// is unknown.
pub(super) async fn commit(mesh: &Mesh, change: Change) -> Result<(), RpcError> {
    let state = mesh.extension::<DesiredStore>().get();
    let snapshot = mesh.current_snapshot();
    if let Some(problem) = find_problem(&state, &snapshot) {
        return Err(RpcError::unavailable(problem));
    }

    let writer = state
        .writer
        .as_ref()
        .or_else(|| select_first_writer(&snapshot));
    let writer = writer.ok_or_else(|| {
        RpcError::unavailable(format!(
            "nothing has changed, because no running node may store adapters, aliases and weight updates; {DURABLE_WRITER_REMEDY}"
        ))
    })?;
    send(mesh, writer, Request::Commit(change)).await
}

/// Makes `node` the writer, in place of one that is lost for good. It continues from the newest state
/// that any member has.
pub async fn promote(mesh: &Mesh, node: &NodeId) -> Result<(), RpcError> {
    if mesh.current_snapshot().node(node).is_none() {
        return Err(RpcError::not_found(format!(
            "`node`: {node} is not a member"
        )));
    }
    send(mesh, node, Request::Promote).await
}

/// Explains why no change can be made, if the writer is down or has lost its data directory.
pub fn find_problem(state: &DesiredState, snapshot: &Snapshot) -> Option<String> {
    let writer = state.writer.as_ref()?;
    let Some(view) = snapshot.node(writer) else {
        return Some(describe_lost_writer(writer, "is down"));
    };

    let status = NodeStatus::decode(&view.record.status).ok()?;
    let has_lost_state = !status.is_writer && status.desired_state == Some(state.revision);
    has_lost_state.then(|| describe_lost_writer(writer, "has lost its data directory"))
}

fn describe_lost_writer(writer: &NodeId, problem: &str) -> String {
    format!(
        "adapters, aliases and weights cannot change, because their writer {writer} {problem}; start it with its data directory, or replace it with `starling writer promote NODE`"
    )
}

/// Prefers a labeled node and then a router, because workers come and go.
fn select_first_writer(snapshot: &Snapshot) -> Option<&NodeId> {
    let members = snapshot.nodes.iter();
    let records = members
        .filter(|view| view.state == NodeState::Alive)
        // The SDK's members publish no role, and run no writer.
        .filter(|view| !view.record.roles.is_empty())
        .map(|view| &view.record);

    let candidates = records.filter(|record| !has_label(record, "no"));
    let first = candidates.min_by_key(|record| {
        let has_role = |name| record.roles.iter().any(|role| role == name);
        let preference = [
            has_label(record, "yes"),
            has_role("router"),
            has_role("gateway"),
        ];
        (std::cmp::Reverse(preference), &record.node)
    });
    first.map(|record| &record.node)
}

pub(super) fn has_label(record: &NodeRecord, value: &str) -> bool {
    let label = record.labels.get(WRITER_LABEL);
    label.is_some_and(|it| it == value)
}

async fn send(mesh: &Mesh, node: &NodeId, request: Request) -> Result<(), RpcError> {
    let message = |reply| WriterMessage(request, reply);
    mesh.call(node, message, REQUEST_TIMEOUT).await
}

/// Starts the writer's actor and its inbox. The writer keeps a copy of each adapter in `files`.
pub(crate) async fn start(
    mesh: &Mesh,
    supervisor: &SupervisorHandle,
    files: Option<Arc<dyn AdapterFiles>>,
    expects_peers: bool,
) -> Result<(), SupervisorError> {
    let writer = Writer {
        mesh: mesh.clone(),
        store: mesh.extension(),
        expects_peers,
        started_at: Instant::now(),
    };
    let handle = Handle::new();
    let inbox = WriterInbox {
        store: writer.store.clone(),
        handle: handle.clone(),
        files,
        permits: Arc::new(Semaphore::new(MAX_QUEUED_REQUESTS)),
    };

    let factory = move || (writer.clone(), ());
    let spec = child("writer", "writer", Permanent, &handle, factory);
    supervisor.add(spec).await?;
    mesh.expose(inbox).await
}

/// Downloads adapters outside the actor, so that other changes do not wait for them.
struct WriterInbox {
    store: Arc<DesiredStore>,
    handle: Handle<WriterMsg>,
    files: Option<Arc<dyn AdapterFiles>>,
    permits: Arc<Semaphore>,
}

impl Inbox for WriterInbox {
    type Message = WriterMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: WriterMessage,
    ) -> Result<EncodedReply, RpcError> {
        let WriterMessage(request, reply) = message;
        let permit = self.permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| RpcError::overloaded("too many changes wait; retry"))?;

        if let (Request::Commit(Change::Adapter(_, Some(adapter))), Some(files)) =
            (&request, &self.files)
        {
            let fetched = files.fetch(adapter.digest.clone(), Some(adapter.clone()));
            fetched.await.map_err(|error| {
                RpcError::unavailable(format!("the writer did not get the files: {error}"))
            })?;
        }

        let is_promotion = matches!(request, Request::Promote);
        let message = |port| WriterMsg::Request(request, port, permit);
        self.handle.call(message, REQUEST_TIMEOUT).await??;

        if let Some(files) = self.files.as_ref().filter(|_| is_promotion) {
            for (name, adapter) in &self.store.get().adapters {
                let fetched = files.fetch(adapter.digest.clone(), Some(adapter.clone()));
                if let Err(error) = fetched.await {
                    tracing::warn!(name, %error, "the new writer lacks the files of an adapter");
                }
            }
        }
        reply.with(&())
    }
}

impl Writer {
    async fn run(&self, request: Request) -> Result<(), RpcError> {
        if !self.store.is_writer() {
            self.wait_for_records().await?;
        }
        self.store.pull(&self.mesh).await?;

        let Request::Commit(change) = request else {
            return self.promote().await;
        };
        match &self.store.get().writer {
            None if self.expects_peers && self.mesh.current_snapshot().nodes.len() < 2 => {
                return Err(RpcError::unavailable(
                    "this node has no peers, so it cannot know whether its cluster has a writer; retry, or run `starling writer promote NODE`",
                ));
            }
            None => self.promote().await?,
            Some(_) if self.store.is_writer() => {}
            Some(_) => return Err(RpcError::unavailable("the writer has changed; retry")),
        }
        self.commit(change).await
    }

    /// A member whose record has not arrived may be the writer, or have a newer state.
    async fn wait_for_records(&self) -> Result<(), RpcError> {
        let has_record = |view: &NodeView| view.record.is_complete();
        let deadline = Instant::now() + JOIN_TIMEOUT;

        while !self.mesh.current_snapshot().nodes.iter().all(has_record) {
            if Instant::now() >= deadline {
                return Err(RpcError::unavailable("a node is still joining; retry"));
            }
            sleep(DRIVE_INTERVAL).await;
        }
        Ok(())
    }

    async fn promote(&self) -> Result<(), RpcError> {
        if self.store.is_writer() {
            return Ok(());
        }

        if has_label(&self.mesh.local_record(), "no") {
            let node = self.mesh.node();
            return Err(RpcError::invalid(format!(
                "{node} has the label writer=no; {DURABLE_WRITER_REMEDY}"
            )));
        }

        // A writer that runs could acknowledge a change that its successor lacks.
        let state = self.store.get();
        let snapshot = self.mesh.current_snapshot();
        if let Some(view) = state.writer.as_ref().and_then(|node| snapshot.node(node))
            && NodeStatus::decode(&view.record.status).is_ok_and(|status| status.is_writer)
        {
            let node = &view.record.node;
            return Err(RpcError::invalid(format!(
                "{node} is the writer; stop it first"
            )));
        }

        tracing::info!("this node becomes the writer of adapters and weight updates");
        self.commit(Change::Writer {
            node: self.mesh.node().clone(),
            term: state.revision.term + 1,
            id: rand::random::<u32>().max(1).into(),
        })
        .await
    }

    async fn commit(&self, change: Change) -> Result<(), RpcError> {
        let state = self.store.get();
        state.check(&change).map_err(|conflict| match conflict {
            Conflict::UnknownAdapter(_) | Conflict::UnknownAlias(_) => {
                RpcError::not_found(conflict.to_string())
            }
            _ => RpcError::invalid(conflict.to_string()),
        })?;

        let saved = self.store.commit(&self.mesh, &state, change.clone()).await;
        saved.map_err(|error| {
            tracing::error!(%error, "failed to save the desired state; check --data-dir");
            let node = self.mesh.node();
            RpcError::unavailable(format!(
                "nothing has changed; the writer {node} failed to save: {error}"
            ))
        })?;

        if let Change::Weights(model, update) = change {
            tracing::info!(%model, version = update.target.tag.version, error = update.error, "weight update is {}", update.stage);
        }
        Ok(())
    }

    /// Ends the updates that have succeeded or failed. Returns whether any is still running.
    async fn drive(&self, timers: &mut BTreeMap<ModelId, ProgressTimer>) -> Result<bool, RpcError> {
        let state = self.store.get();
        if !self.store.is_writer() {
            return Ok(false);
        }
        // The writer has restarted under another name.
        if state.writer.as_ref() != Some(self.mesh.node()) {
            self.commit(Change::Writer {
                node: self.mesh.node().clone(),
                term: state.revision.term,
                id: state.revision.writer_id,
            })
            .await?;
        }

        let snapshot = self.mesh.current_snapshot();
        let mut is_running = false;
        for (model, update) in state.weights.iter().filter(|(_, it)| it.is_running()) {
            let workers = WorkerProgress::list_for(&snapshot, model, update);
            let timer = timers.entry(model.clone()).or_default();
            let ended = plan::conclude(update, &workers)
                .or_else(|| timer.check(update, &workers, self.started_at.elapsed()));

            match ended {
                Some(ended) => {
                    self.commit(Change::Weights(model.clone(), ended.into()))
                        .await?
                }
                None => is_running = true,
            }
        }
        Ok(is_running)
    }
}

impl Actor for Writer {
    type Msg = WriterMsg;
    type State = WriterState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<WriterMsg>,
        (): (),
    ) -> Result<WriterState, ActorProcessingErr> {
        myself.send_message(WriterMsg::Drive).ok();
        Ok(WriterState {
            is_armed: true,
            ..WriterState::default()
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<WriterMsg>,
        message: WriterMsg,
        state: &mut WriterState,
    ) -> Result<(), ActorProcessingErr> {
        let delay = match message {
            WriterMsg::Request(request, reply, _permit) => {
                reply.send(self.run(request).await).ok();
                (!state.is_armed).then_some(DRIVE_INTERVAL)
            }
            WriterMsg::Drive => {
                state.is_armed = false;
                match self.drive(&mut state.timers).await {
                    Ok(is_running) => is_running.then_some(DRIVE_INTERVAL),
                    Err(_) => Some(RETRY_DELAY),
                }
            }
        };

        if let Some(delay) = delay {
            state.is_armed = true;
            myself.send_after(delay, || WriterMsg::Drive);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_writer_requests() {
        let requests = json!([
            {"Commit": {"Writer": {"node": "a", "term": 1, "id": 2}}},
            {"Commit": {"Adapter": ["b", null]}},
            {"Commit": {"Alias": ["c", "d"]}},
            "Promote"
        ]);
        Fixtures::check("writer", |fixtures| {
            fixtures.named::<Vec<Request>>("requests", requests);
            fixtures.named::<WriterMessage>("message", json!(["Promote", null]));
        });
    }
}
