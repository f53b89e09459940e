//! Finds and calls the gateways that store responses. A repair's calls share messages.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Voter;
use crate::{LogError, ResponseId, ResponseTable};
use futures::channel::oneshot;
use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use starling_platform::net::TcpStream;
use starling_sdk::{
    CallError, Client, Endpoint, EndpointName, InstanceKind, Lifecycle, Mesh, NodeId, NodeState,
    NodeView, RequestError, RpcErrorKind,
};
use tokio::sync::{Notify, OnceCell, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::responder::{Message, Purpose, Reply, Request, Responder};

/// Time for one message of about a megabyte.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A repair's message also waits for those before it, and for the receiver's `fsync`.
const REPAIR_CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The most calls that are taken from the queue at once.
pub(super) const CALLS_PER_ROUND: usize = 256;
/// Several rounds keep the sender, the receiver and its disk busy at the same time.
pub(super) const CONCURRENT_ROUNDS: usize = 4;
/// A message ends once its logs have this size.
const MESSAGE_BYTES: usize = 512 << 10;
/// The input of the logs that one operation copies at a time.
const MAX_INPUT_IN_FLIGHT_BYTES: usize = 8 << 20;

/// Why a gateway gave no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoReply {
    /// The process has not opened its store yet, which may hold anything.
    Starting,
    Unreachable,
}

impl From<NoReply> for LogError {
    fn from(_: NoReply) -> Self {
        Self::Unreachable
    }
}

/// This node's access to every gateway's store, including its own.
pub(super) struct Peers {
    pub(super) mesh: Mesh,
    pub(super) local: Arc<Responder>,
    client: Client<Message, Vec<Reply>>,
}

impl Peers {
    pub(super) fn serve(mesh: &Mesh, table: Arc<ResponseTable>) -> Self {
        let local = Arc::new(Responder::new(table));
        let name = EndpointName::new("starling/gateway/responses").expect("the name is valid");
        let endpoint = Endpoint::<Message, Vec<Reply>>::new(mesh, name);

        let served = local.clone();
        endpoint.serve_unlisted(move |message| {
            let responder = served.clone();
            async move { Ok(responder.respond(message).await) }
        });

        Self {
            mesh: mesh.clone(),
            local,
            client: endpoint.client(),
        }
    }

    /// Begins an operation. The calls of a repair proceed only during [`Calls::send_queued`].
    pub(super) fn calls(&self, purpose: Purpose) -> Calls<'_> {
        Calls {
            peers: self,
            purpose,
            failed: Mutex::default(),
            exits: Mutex::default(),
            queue: Mutex::default(),
            has_queued: Notify::new(),
            input_in_flight: Semaphore::new(MAX_INPUT_IN_FLIGHT_BYTES),
        }
    }
}

struct QueuedCall {
    node: NodeId,
    request: (ResponseId, Request),
    reply: oneshot::Sender<Result<Reply, NoReply>>,
}

/// The calls of one operation.
pub(super) struct Calls<'a> {
    peers: &'a Peers,
    purpose: Purpose,
    /// The nodes that did not respond, for which the operation does not wait again.
    failed: Mutex<HashSet<NodeId>>,
    /// Whether a voter's process has exited, by its session.
    exits: Mutex<HashMap<u64, Arc<OnceCell<bool>>>>,
    /// Bounded by the number of responses that a repair works on at once.
    queue: Mutex<Vec<QueuedCall>>,
    has_queued: Notify,
    input_in_flight: Semaphore,
}

impl Calls<'_> {
    pub(super) fn has_failed(&self, node: &NodeId) -> bool {
        self.failed.lock().contains(node)
    }

    pub(super) fn mark_failed(&self, node: &NodeId) {
        self.failed.lock().insert(node.clone());
    }

    pub(super) async fn call(
        &self,
        node: &NodeId,
        id: ResponseId,
        request: Request,
    ) -> Result<Reply, NoReply> {
        let reply = if node == self.peers.mesh.node() {
            self.call_local(id, request).await?
        } else if self.purpose == Purpose::Repair {
            self.enqueue(node, id, request).await?
        } else {
            let mut replies = self.send(node, vec![(id, request)]).await?;
            replies.pop().ok_or(NoReply::Unreachable)?
        };

        if reply.error == Some(LogError::Unreachable) {
            return Err(NoReply::Unreachable);
        }
        Ok(reply)
    }

    /// Waits for capacity to copy a log with this much input. Turns of a conversation that travel at the
    /// same time each carry the whole of it, whereas later ones find it at the receiver.
    pub(super) async fn reserve_input(&self, num_bytes: usize) -> Option<SemaphorePermit<'_>> {
        let num_permits = num_bytes.min(MAX_INPUT_IN_FLIGHT_BYTES) as u32;
        self.input_in_flight.acquire_many(num_permits).await.ok()
    }

    /// Returns whether a voter that is no member has certainly exited. A node that was declared down
    /// may be frozen or cut off, but then its port is not closed.
    pub(super) async fn has_exited(&self, voter: &Voter) -> bool {
        let probe = || async {
            let probe = timeout(CALL_TIMEOUT, TcpStream::connect(voter.address)).await;
            matches!(probe, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
        };
        let exit = self.exits.lock().entry(voter.session).or_default().clone();
        *exit.get_or_init(probe).await
    }

    /// Sends the calls of a repair. Never returns.
    pub(super) async fn send_queued(&self) {
        stream::repeat(())
            .then(|()| self.next_round())
            .for_each_concurrent(CONCURRENT_ROUNDS, |round| self.send_round(round))
            .await;
    }

    async fn call_local(&self, id: ResponseId, request: Request) -> Result<Reply, NoReply> {
        let local = &self.peers.local;
        let reply = local.handle(id, request, self.purpose);
        // The creator is the only voter, and flushes before it announces what it has decided.
        if self.purpose != Purpose::Creation {
            let flushed = local.table.flush(id).await;
            flushed.map_err(|_| NoReply::Unreachable)?;
        }
        Ok(reply)
    }

    async fn enqueue(
        &self,
        node: &NodeId,
        id: ResponseId,
        request: Request,
    ) -> Result<Reply, NoReply> {
        let (reply, replied) = oneshot::channel();
        self.queue.lock().push(QueuedCall {
            node: node.clone(),
            request: (id, request),
            reply,
        });
        self.has_queued.notify_one();
        replied.await.unwrap_or(Err(NoReply::Unreachable))
    }

    async fn next_round(&self) -> Vec<QueuedCall> {
        while self.queue.lock().is_empty() {
            self.has_queued.notified().await;
        }

        let mut queue = self.queue.lock();
        // A round of votes ends at its quorum, and abandons the other calls.
        queue.retain(|call| !call.reply.is_canceled());
        let len = queue.len().min(CALLS_PER_ROUND);
        queue.drain(..len).collect()
    }

    async fn send_round(&self, round: Vec<QueuedCall>) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for call in round {
            by_node.entry(call.node.clone()).or_default().push(call);
        }

        let sends = by_node.into_iter();
        join_all(sends.map(|(node, calls)| self.send_all(node, calls))).await;
    }

    async fn send_all(&self, node: NodeId, mut calls: Vec<QueuedCall>) {
        while !calls.is_empty() {
            let taken = calls.drain(..count_fitting(&calls));
            let (requests, callers): (Vec<_>, Vec<_>) =
                taken.map(|call| (call.request, call.reply)).unzip();

            let mut replies = self.send(&node, requests).await.map(Vec::into_iter);
            for caller in callers {
                let reply = match &mut replies {
                    Ok(replies) => replies.next().ok_or(NoReply::Unreachable),
                    Err(error) => Err(*error),
                };
                drop(caller.send(reply));
            }
        }
    }

    async fn send(
        &self,
        node: &NodeId,
        requests: Vec<(ResponseId, Request)>,
    ) -> Result<Vec<Reply>, NoReply> {
        let state = self.peers.mesh.snapshot().node(node).map(|view| view.state);
        if matches!(state, None | Some(NodeState::Unreachable)) || self.has_failed(node) {
            return Err(NoReply::Unreachable);
        }

        let purpose = self.purpose;
        let deadline = match purpose {
            Purpose::Repair => REPAIR_CALL_TIMEOUT,
            Purpose::Creation | Purpose::Request => CALL_TIMEOUT,
        };
        let client = self.peers.client.clone().on_node(node).deadline(deadline);
        match Box::pin(client.unary(&Message { purpose, requests })).await {
            Ok(replies) => Ok(replies),
            Err(error) if has_no_store(&error) => Err(NoReply::Starting),
            Err(error) => {
                tracing::debug!(%node, %error, "failed to reach another gateway's responses");
                self.mark_failed(node);
                Err(NoReply::Unreachable)
            }
        }
    }
}

/// Returns how many of the first calls fit in one message.
fn count_fitting(calls: &[QueuedCall]) -> usize {
    let mut size = 0;
    let is_last = |call: &QueuedCall| {
        if let Request::AddCopy(batch) | Request::MoveLastCopy(batch) = &call.request.1 {
            size += batch.size();
        }
        size >= MESSAGE_BYTES
    };
    let last = calls.iter().position(is_last);
    last.map_or(calls.len(), |index| index + 1)
}

/// Lists the other members that may know a response. Unlike the hosts of its key, they include
/// gateways that are starting or draining, and members whose roles are not known yet.
pub(super) fn other_gateways(mesh: &Mesh) -> Vec<NodeView> {
    let may_know = |view: &&NodeView| {
        let record = &view.record;
        let is_gateway = record.roles.iter().any(|role| role == "gateway");
        record.node != *mesh.node() && (is_gateway || record.version == 0)
    };
    let snapshot = mesh.snapshot();
    snapshot.nodes.iter().filter(may_know).cloned().collect()
}

pub(super) fn is_draining(gateway: &NodeView) -> bool {
    let mut instances = gateway.record.instances.iter();
    instances.any(|it| it.kind == InstanceKind::Gateway && it.lifecycle == Lifecycle::Draining)
}

/// Returns whether the called process is no gateway, or has not opened its store yet.
pub(super) fn has_no_store(error: &CallError) -> bool {
    matches!(
        error,
        CallError::Request(RequestError::Rejected(error)) if error.kind == RpcErrorKind::NotFound
    )
}

/// Repeats an operation that fails quickly, as calls do while a gateway joins or leaves.
pub(super) async fn retry<T, F>(operation: impl Fn() -> F) -> Result<T, LogError>
where
    F: Future<Output = Result<T, LogError>>,
{
    let deadline = Instant::now() + CALL_TIMEOUT;
    loop {
        match operation().await {
            Err(LogError::Unreachable) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}
