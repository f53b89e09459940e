//! Carries the messages by which gateways decide the final state of a response.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use starling_gateway::responses::store::consensus::{
    Acceptor, Decision, Goal, MAX_VOTERS, Outcome, Proposer, Step, VoteRequest, Voter,
};
use starling_gateway::responses::store::{LogError, ResponseId, ResponseTable, Retention};
use starling_platform::net::TcpStream;
use starling_sdk::{Client, Endpoint, EndpointName, Mesh, NodeId, NodeState, NodeView};
use tokio::time::{sleep, timeout};

use super::peers::{CALL_TIMEOUT, FailedNodes, has_no_store, other_gateways, retry};

/// An uncontested decision takes two rounds.
const MAX_ROUNDS: u32 = 24;
/// The longest delay of a preempted proposer grows by this much with each round.
const BACKOFF_STEP: Duration = Duration::from_millis(10);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Inspect(ResponseId),
    /// Asks for an acceptor that a decision can name as a voter.
    Enlist(ResponseId, Retention),
    Vote(ResponseId, VoteRequest),
}

/// The responding node's acceptor after the request.
pub(super) type Reply = Option<(Acceptor, Retention)>;

/// Answers for this node's acceptors, which the table owns.
struct Responder {
    table: Arc<ResponseTable>,
    is_leaving: AtomicBool,
}

impl Responder {
    fn respond(&self, request: &Request) -> Reply {
        let now = Instant::now();
        match request {
            Request::Inspect(id) => self.table.acceptor(*id, now),
            Request::Enlist(..) if self.is_leaving.load(Ordering::SeqCst) => None,
            Request::Enlist(id, retention) => {
                self.table
                    .enlist(*id, retention, rand::random(), now)
                    .ok()?;
                self.table.acceptor(*id, now)
            }
            Request::Vote(id, request) => {
                self.table.vote(*id, request);
                self.table.acceptor(*id, now)
            }
        }
    }
}

/// This node's access to the voters of every response.
pub(super) struct Voting {
    mesh: Mesh,
    local: Arc<Responder>,
    client: Client<Request, Reply>,
}

impl Voting {
    pub(super) fn serve(mesh: &Mesh, table: Arc<ResponseTable>) -> Self {
        let local = Arc::new(Responder {
            table,
            is_leaving: AtomicBool::new(false),
        });

        let name = EndpointName::new("starling/gateway/response-votes").expect("the name is valid");
        let endpoint = Endpoint::<Request, Reply>::new(mesh, name);
        let served = local.clone();
        endpoint.serve_unlisted(move |request| std::future::ready(Ok(served.respond(&request))));

        Self {
            mesh: mesh.clone(),
            local,
            client: endpoint.client().deadline(CALL_TIMEOUT),
        }
    }

    /// Keeps peers with an outdated view from making this node a voter again.
    pub(super) fn stop_enlisting(&self) {
        self.local.is_leaving.store(true, Ordering::SeqCst);
    }

    /// Makes this node the only voter of a new response.
    pub(super) fn create(&self, id: ResponseId, tenant: &str) -> Result<(), LogError> {
        let table = &self.local.table;
        let retention = table.retention(tenant);
        let creator = Voter {
            node: self.mesh.node().clone(),
            address: self.mesh.address(),
            token: table.enlist(id, &retention, rand::random(), Instant::now())?,
        };
        table.vote(id, &VoteRequest::learn(Decision::first(creator)));
        Ok(())
    }

    /// Pursues `goal`, and returns the response's outcome, which this node's copy then reflects.
    ///
    /// # Errors
    /// `Unreachable` without a quorum, in which case the goal may still be decided later. `NotFound`
    /// if the response is unknown or lost. `Conflict` if the log to be ended has been replaced.
    pub(super) async fn decide(&self, id: ResponseId, goal: &Goal) -> Result<Outcome, LogError> {
        retry(|| async { self.try_decide(id, goal, &FailedNodes::default()).await }).await
    }

    /// Replaces the voters with the first of `hosts` that respond and are willing, and returns them.
    ///
    /// # Errors
    /// `Conflict` if another decision came first. `Unreachable` without a quorum or a willing host.
    pub(super) async fn reconfigure(
        &self,
        id: ResponseId,
        hosts: &[NodeView],
        failed: &FailedNodes,
    ) -> Result<Vec<Voter>, LogError> {
        self.try_decide(id, &Goal::Read, failed).await?;
        let local = self.local.table.acceptor(id, Instant::now());
        let (acceptor, retention) = local.ok_or(LogError::NotFound)?;
        let known = acceptor.decided.ok_or(LogError::NotFound)?;

        let request = Request::Enlist(id, retention);
        let calls = hosts
            .iter()
            .map(|host| self.call(&host.record.node, &request, failed));
        let replies = join_all(calls).await;
        let mut voters = Vec::new();
        for (host, reply) in hosts.iter().zip(&replies) {
            if let Ok(Some((acceptor, _))) = reply {
                voters.push(Voter {
                    node: host.record.node.clone(),
                    address: host.record.address,
                    token: acceptor.token,
                });
            }
        }
        voters.truncate(MAX_VOTERS);
        if voters.is_empty() {
            return Err(LogError::Unreachable);
        }

        // A leaving node needs a new version even if it is no voter, since a peer may have enlisted it.
        let goal = if voters == known.voters && !self.local.is_leaving.load(Ordering::SeqCst) {
            Goal::CheckQuorum
        } else {
            Goal::Reconfigure {
                after: known.version,
                voters: voters.clone(),
            }
        };
        self.try_decide(id, &goal, failed).await?;

        match self.latest_known(id) {
            Some(latest) if latest.voters == voters => Ok(voters),
            _ => Err(LogError::Conflict),
        }
    }

    async fn try_decide(
        &self,
        id: ResponseId,
        goal: &Goal,
        failed: &FailedNodes,
    ) -> Result<Outcome, LogError> {
        let known = self.latest_known(id);
        let result = self.propose(id, goal, failed).await;

        // The voters that this node knows may have been replaced.
        if matches!(result, Err(LogError::NotFound | LogError::Unreachable))
            && self.discover(id, known.as_ref(), failed).await?
        {
            return self.propose(id, goal, failed).await;
        }
        result
    }

    async fn propose(
        &self,
        id: ResponseId,
        goal: &Goal,
        failed: &FailedNodes,
    ) -> Result<Outcome, LogError> {
        let table = &self.local.table;
        let known = self.latest_known(id).ok_or(LogError::NotFound)?;
        let mut proposer = Proposer::new(goal.clone(), known, rand::random());

        for round in 1..=MAX_ROUNDS {
            if matches!(goal, Goal::End(position) if !table.has_prefix(id, *position)) {
                return Err(LogError::Conflict);
            }
            // Even if this node is not a voter, its table must keep a log that it proposes.
            table.vote(id, proposer.request());

            match self.run_round(id, &mut proposer, failed).await? {
                Step::Continue => {}
                Step::Preempted => sleep((BACKOFF_STEP * round).mul_f64(rand::random())).await,
                Step::Lost => return Err(LogError::NotFound),
                Step::Confirmed => return Ok(proposer.request().decided.outcome),
                Step::Chosen => {
                    let is_known = self.announce(id, proposer.request(), failed).await;
                    // The old voters may leave next, so another round must reach the new ones.
                    if is_known || !matches!(goal, Goal::Reconfigure { .. }) {
                        return Ok(proposer.request().decided.outcome);
                    }
                }
            }
        }
        Err(LogError::Unreachable)
    }

    async fn run_round(
        &self,
        id: ResponseId,
        proposer: &mut Proposer,
        failed: &FailedNodes,
    ) -> Result<Step, LogError> {
        let request = &Request::Vote(id, proposer.request().clone());
        let mut voters = proposer.request().decided.voters.clone();
        // The local reply may be enough, and then nothing is sent.
        voters.sort_by_key(|voter| voter.node != *self.mesh.node());

        let mut replies = FuturesUnordered::new();
        for voter in &voters {
            replies.push(async move { (voter, self.ask_voter(voter, request, failed).await) });
        }
        while let Some((voter, reply)) = replies.next().await {
            if let Some(step) = reply.ok().and_then(|reply| proposer.on_reply(voter, reply)) {
                return Ok(step);
            }
        }
        Err(LogError::Unreachable)
    }

    /// Reports a new decision to its voters. Returns whether all of them responded.
    async fn announce(&self, id: ResponseId, learn: &VoteRequest, failed: &FailedNodes) -> bool {
        tracing::debug!(%id, decision = ?learn.decided, "decided the state of a response");
        self.local.table.vote(id, learn);

        let request = Request::Vote(id, learn.clone());
        let voters = learn.decided.voters.iter();
        let calls = voters.map(|voter| self.call(&voter.node, &request, failed));
        join_all(calls).await.iter().all(Result::is_ok)
    }

    /// Learns what the other gateways know. Returns whether that supersedes `known`.
    async fn discover(
        &self,
        id: ResponseId,
        known: Option<&Decision>,
        failed: &FailedNodes,
    ) -> Result<bool, LogError> {
        let request = Request::Inspect(id);
        let peers = other_gateways(&self.mesh);
        let calls = peers
            .iter()
            .map(|peer| self.call(&peer.record.node, &request, failed));
        let replies = join_all(calls).await;

        let table = &self.local.table;
        for (acceptor, retention) in replies.iter().flatten().flatten() {
            if let Some(decided) = &acceptor.decided {
                table.enlist(id, retention, rand::random(), Instant::now())?;
                table.vote(id, &VoteRequest::learn(decided.clone()));
            }
        }

        let is_newer = self
            .latest_known(id)
            .is_some_and(|latest| latest.supersedes(known));
        if !is_newer && replies.iter().any(Result::is_err) {
            return Err(LogError::Unreachable);
        }
        Ok(is_newer)
    }

    fn latest_known(&self, id: ResponseId) -> Option<Decision> {
        let (acceptor, _) = self.local.table.acceptor(id, Instant::now())?;
        acceptor.decided
    }

    /// Returns `None` only if the voter is certainly gone.
    async fn ask_voter(
        &self,
        voter: &Voter,
        request: &Request,
        failed: &FailedNodes,
    ) -> Result<Option<Acceptor>, LogError> {
        if voter.node == *self.mesh.node() || self.mesh.snapshot().node(&voter.node).is_some() {
            let reply = self.call(&voter.node, request, failed).await?;
            return Ok(reply.map(|(acceptor, _)| acceptor));
        }

        // A node that was declared down may be frozen or cut off. A closed port shows that it exited.
        if !failed.lock().contains(&voter.node) {
            let probe = timeout(CALL_TIMEOUT, TcpStream::connect(voter.address)).await;
            if matches!(probe, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
                return Ok(None);
            }
            failed.lock().insert(voter.node.clone());
        }
        Err(LogError::Unreachable)
    }

    async fn call(
        &self,
        node: &NodeId,
        request: &Request,
        failed: &FailedNodes,
    ) -> Result<Reply, LogError> {
        if node == self.mesh.node() {
            return Ok(self.local.respond(request));
        }
        let state = self.mesh.snapshot().node(node).map(|view| view.state);
        if matches!(state, None | Some(NodeState::Unreachable)) || failed.lock().contains(node) {
            return Err(LogError::Unreachable);
        }

        match self.client.clone().on_node(node).unary(request).await {
            Ok(reply) => Ok(reply),
            Err(error) if has_no_store(&error) => Ok(None),
            Err(error) => {
                tracing::debug!(%node, %error, "failed to reach a voter of a response");
                failed.lock().insert(node.clone());
                Err(LogError::Unreachable)
            }
        }
    }
}
