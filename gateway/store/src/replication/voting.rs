//! Carries the messages by which gateways decide the final state of a response.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::consensus::{
    Acceptor, Decision, Goal, MAX_VOTERS, Outcome, Proposer, Step, VoteRequest, Voter,
};
use crate::{Batch, LogError, ResponseId, ResponseTable};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use starling_sdk::{Mesh, NodeId, NodeState, NodeView};
use tokio::time::sleep;

use super::peers::{Calls, NoReply, Peers, other_gateways, retry};
use super::responder::{Purpose, Reply, Request};

/// An uncontested decision takes two rounds.
const MAX_ROUNDS: u32 = 24;
/// The longest delay of a preempted proposer grows by this much with each round.
const BACKOFF_STEP: Duration = Duration::from_millis(10);
/// How long after its start a gateway expects those that stopped with it to return.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// What became of a request to a voter.
enum VoterReply {
    Voted(Acceptor),
    /// Its node has no such acceptor.
    Gone,
    /// Its process has exited, and its disk may return.
    Exited,
    Silent,
}

/// The whole log of a new response, and the host that is to keep its second copy.
pub(super) struct FirstCopy {
    pub(super) backup: NodeId,
    pub(super) batch: Batch,
}

/// The hosts that are willing to vote on a response.
pub(super) struct Enlistment {
    /// The latest decision before they enlisted.
    known: Decision,
    voters: Vec<Voter>,
    /// Whether the backup has written the [`FirstCopy`].
    pub(super) is_backed_up: bool,
}

/// This node's access to the voters of every response.
pub(super) struct Voting {
    mesh: Mesh,
    table: Arc<ResponseTable>,
    peers: Arc<Peers>,
    /// Set after a restart, until the voters of the responses on disk have answered.
    recovery_deadline: Mutex<Option<Instant>>,
    /// The responses without a quorum that a voter no longer had. A voter that has evicted a response
    /// does not hand it over, and after its exit would look like one that may return with its vote.
    forgotten: Mutex<HashSet<ResponseId>>,
}

impl Voting {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        let table = peers.local.table.clone();
        let deadline = (!table.is_empty()).then(|| Instant::now() + RECOVERY_TIMEOUT);
        Self {
            mesh: peers.mesh.clone(),
            table,
            peers,
            recovery_deadline: Mutex::new(deadline),
            forgotten: Mutex::default(),
        }
    }

    pub(super) fn end_recovery(&self) {
        self.recovery_deadline.lock().take();
    }

    pub(super) fn is_forgotten(&self, id: ResponseId) -> bool {
        self.forgotten.lock().contains(&id)
    }

    /// Frees what is noted about responses that have left the table.
    pub(super) fn prune(&self) {
        let mut forgotten = self.forgotten.lock();
        forgotten.retain(|id| self.latest_known(*id).is_some());
    }

    fn is_recovering(&self) -> bool {
        let deadline = *self.recovery_deadline.lock();
        deadline.is_some_and(|deadline| Instant::now() < deadline)
    }

    /// Makes this node the only voter of a new response.
    pub(super) fn create(&self, id: ResponseId, tenant: &str) -> Result<(), LogError> {
        let (table, now) = (&self.table, Instant::now());
        table.enlist(id, &table.retention(tenant), rand::random(), now)?;
        let (acceptor, _) = table.acceptor(id, now).ok_or(LogError::Full)?;

        let creator = Voter {
            node: self.mesh.node().clone(),
            address: self.mesh.address(),
            token: acceptor.token,
            session: acceptor.session,
        };
        table.vote(id, &VoteRequest::learn(Decision::first(creator)))
    }

    /// Pursues `goal`, and returns the response's outcome, which this node's copy then reflects.
    ///
    /// # Errors
    /// `Unreachable` without a quorum, in which case the goal may still be decided later. `NotFound`
    /// if the response is unknown or lost. `Conflict` if the log to be ended has been replaced.
    pub(super) async fn decide(&self, id: ResponseId, goal: &Goal) -> Result<Outcome, LogError> {
        let attempt = || async {
            let known = self.latest_known(id).map(|known| known.outcome);
            // No decision undoes a deletion.
            if *goal == Goal::Read && known == Some(Outcome::Deleted) {
                return Ok(Outcome::Deleted);
            }

            let calls = self.peers.calls(Purpose::Request);
            match self.try_decide(id, goal, &calls).await {
                // The gateways that are not back yet may be the only ones that know the response.
                Err(LogError::NotFound) if self.is_recovering() => Err(LogError::Unreachable),
                result => result,
            }
        };

        let outcome = retry(attempt).await?;
        self.table.flush(id).await?;
        Ok(outcome)
    }

    /// Asks `hosts` to vote on the response, and keeps the first that respond and are willing. The
    /// request to the backup carries `copy`.
    ///
    /// # Errors
    /// `Unreachable` without a willing host.
    pub(super) async fn enlist(
        &self,
        id: ResponseId,
        hosts: &[NodeView],
        copy: Option<&FirstCopy>,
        calls: &Calls<'_>,
    ) -> Result<Enlistment, LogError> {
        let local = self.table.acceptor(id, Instant::now());
        let (acceptor, retention) = local.ok_or(LogError::NotFound)?;
        let known = acceptor.decided.ok_or(LogError::NotFound)?;

        let enlist = |host: &NodeView| {
            let node = host.record.node.clone();
            let request = match copy.filter(|copy| copy.backup == node) {
                Some(copy) => Request::EnlistWithCopy(retention.clone(), copy.batch.clone()),
                None => Request::Enlist(retention.clone()),
            };
            async move { calls.call(&node, id, request).await }
        };
        let replies = join_all(hosts.iter().map(enlist)).await;

        // Only the reply to `EnlistWithCopy` has a head.
        let is_backed_up = replies
            .iter()
            .flatten()
            .any(|reply| reply.error.is_none() && reply.head.is_some());
        let mut voters = Vec::new();
        for (host, reply) in hosts.iter().zip(replies) {
            if let Some(acceptor) = reply.ok().and_then(into_acceptor) {
                voters.push(Voter {
                    node: host.record.node.clone(),
                    address: host.record.address,
                    token: acceptor.token,
                    session: acceptor.session,
                });
            }
        }
        voters.truncate(MAX_VOTERS);
        if voters.is_empty() {
            return Err(LogError::Unreachable);
        }
        Ok(Enlistment {
            known,
            voters,
            is_backed_up,
        })
    }

    /// Replaces the voters with those that have enlisted, and returns them.
    ///
    /// # Errors
    /// `Conflict` if another decision came first. `Unreachable` without a quorum.
    pub(super) async fn reconfigure(
        &self,
        id: ResponseId,
        enlistment: Enlistment,
        calls: &Calls<'_>,
    ) -> Result<Vec<Voter>, LogError> {
        let Enlistment { known, voters, .. } = enlistment;

        // A leaving node needs a new version even if it is no voter, since a peer may have enlisted it.
        let goal = if known.has_voters(&voters) && !self.peers.local.is_leaving() {
            Goal::CheckQuorum
        } else {
            Goal::Reconfigure {
                after: known.version,
                voters: voters.clone(),
            }
        };
        self.try_decide(id, &goal, calls).await?;

        match self.latest_known(id) {
            Some(latest) if latest.has_voters(&voters) => Ok(voters),
            _ => Err(LogError::Conflict),
        }
    }

    /// Makes one attempt at [`Self::decide`].
    pub(super) async fn try_decide(
        &self,
        id: ResponseId,
        goal: &Goal,
        calls: &Calls<'_>,
    ) -> Result<Outcome, LogError> {
        let known = self.latest_known(id);
        let result = self.propose(id, goal, calls).await;

        // The voters that this node knows may have been replaced.
        if matches!(result, Err(LogError::NotFound | LogError::Unreachable))
            && self.discover(id, known.as_ref(), calls).await?
        {
            return self.propose(id, goal, calls).await;
        }
        result
    }

    async fn propose(
        &self,
        id: ResponseId,
        goal: &Goal,
        calls: &Calls<'_>,
    ) -> Result<Outcome, LogError> {
        let table = &self.table;
        let known = self.latest_known(id).ok_or(LogError::NotFound)?;
        let mut proposer = Proposer::new(goal.clone(), known, rand::random());

        for round in 1..=MAX_ROUNDS {
            if matches!(goal, Goal::End(position) if !table.has_prefix(id, *position)) {
                return Err(LogError::Conflict);
            }
            // Even if this node is not a voter, its table must keep a log that it proposes.
            table.vote(id, proposer.request())?;

            match self.run_round(id, &mut proposer, calls).await? {
                Step::Continue => {}
                Step::Preempted => sleep((BACKOFF_STEP * round).mul_f64(rand::random())).await,
                Step::Lost => return Err(LogError::NotFound),
                Step::Confirmed => {
                    let decided = &proposer.request().decided;
                    table.vote(id, &VoteRequest::learn(decided.clone()))?;
                    return Ok(decided.outcome);
                }
                Step::Chosen => {
                    let is_known = self.announce(id, proposer.request(), calls).await?;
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
        calls: &Calls<'_>,
    ) -> Result<Step, LogError> {
        let request = &proposer.request().clone();
        let mut voters = proposer.request().decided.voters.clone();
        // The local reply may be enough, and then nothing is sent.
        voters.sort_by_key(|voter| voter.node != *self.mesh.node());

        let mut replies = FuturesUnordered::new();
        for voter in &voters {
            replies.push(async move { (voter, self.ask_voter(id, voter, request, calls).await) });
        }

        let (mut has_gone, mut has_silent) = (false, false);
        while let Some((voter, reply)) = replies.next().await {
            has_gone |= matches!(reply, VoterReply::Gone);
            has_silent |= matches!(reply, VoterReply::Silent);
            let step = match reply {
                VoterReply::Voted(acceptor) => proposer.on_reply(voter, Some(acceptor)),
                VoterReply::Gone => proposer.on_reply(voter, None),
                VoterReply::Exited => proposer.on_exit(voter),
                VoterReply::Silent => None,
            };
            match step {
                Some(Step::Lost) => {
                    self.forgotten.lock().insert(id);
                    return Ok(Step::Lost);
                }
                Some(step) => {
                    self.forgotten.lock().remove(&id);
                    return Ok(step);
                }
                None => {}
            }
        }

        if has_gone {
            self.forgotten.lock().insert(id);
        }
        if self.is_forgotten(id) && !has_silent && !self.is_recovering() {
            return Ok(Step::Lost);
        }
        Err(LogError::Unreachable)
    }

    /// Reports a new decision to its voters. Returns whether all of them responded.
    async fn announce(
        &self,
        id: ResponseId,
        learn: &VoteRequest,
        calls: &Calls<'_>,
    ) -> Result<bool, LogError> {
        tracing::debug!(%id, decision = ?learn.decided, "decided the state of a response");
        self.table.vote(id, learn)?;
        self.table.flush(id).await?;

        let voters = learn.decided.voters.iter();
        let sent = voters.map(|voter| calls.call(&voter.node, id, Request::Vote(learn.clone())));
        Ok(join_all(sent).await.iter().all(Result::is_ok))
    }

    /// Learns what the other gateways know. Returns whether that supersedes `known`.
    async fn discover(
        &self,
        id: ResponseId,
        known: Option<&Decision>,
        calls: &Calls<'_>,
    ) -> Result<bool, LogError> {
        let peers = other_gateways(&self.mesh);
        let nodes = peers.iter().map(|peer| &peer.record.node);
        let replies = join_all(nodes.map(|node| calls.call(node, id, Request::Inspect))).await;

        for reply in replies.iter().flatten() {
            if let Some((acceptor, retention)) = &reply.acceptor
                && let Some(decided) = &acceptor.decided
            {
                let table = &self.table;
                table.enlist_moved(id, retention, rand::random(), Instant::now())?;
                table.vote(id, &VoteRequest::learn(decided.clone()))?;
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
        let (acceptor, _) = self.table.acceptor(id, Instant::now())?;
        acceptor.decided
    }

    /// A voter is its token, which moves with the data directory if the node's name changes.
    async fn ask_voter(
        &self,
        id: ResponseId,
        voter: &Voter,
        request: &VoteRequest,
        calls: &Calls<'_>,
    ) -> VoterReply {
        let ask = |node: NodeId| async move {
            match calls.call(&node, id, Request::Vote(request.clone())).await {
                Ok(reply) => into_acceptor(reply)
                    .filter(|acceptor| acceptor.token == voter.token)
                    .map_or(VoterReply::Gone, VoterReply::Voted),
                Err(NoReply::Starting) => VoterReply::Exited,
                Err(NoReply::Unreachable) => VoterReply::Silent,
            }
        };

        let local = self.table.acceptor(id, Instant::now());
        if local.is_some_and(|(acceptor, _)| acceptor.token == voter.token) {
            return ask(self.mesh.node().clone()).await;
        }

        let mut at_name = None;
        if voter.node == *self.mesh.node() || self.mesh.snapshot().node(&voter.node).is_some() {
            match ask(voter.node.clone()).await {
                reply @ (VoterReply::Voted(_) | VoterReply::Silent) => return reply,
                reply => at_name = Some(reply),
            }
        }

        if let Some(node) = self.find_renamed(id, voter, calls).await {
            return ask(node).await;
        }
        match at_name {
            Some(reply) => reply,
            None if calls.has_exited(voter).await => VoterReply::Exited,
            None => VoterReply::Silent,
        }
    }

    async fn find_renamed(
        &self,
        id: ResponseId,
        voter: &Voter,
        calls: &Calls<'_>,
    ) -> Option<NodeId> {
        let mut peers = other_gateways(&self.mesh);
        peers.retain(|peer| peer.state == NodeState::Alive && peer.record.node != voter.node);

        let nodes = peers.iter().map(|peer| &peer.record.node);
        let replies = join_all(nodes.map(|node| calls.call(node, id, Request::Inspect))).await;
        let index = replies.into_iter().position(|reply| {
            let acceptor = reply.ok().and_then(into_acceptor);
            acceptor.is_some_and(|acceptor| acceptor.token == voter.token)
        })?;
        Some(peers[index].record.node.clone())
    }
}

fn into_acceptor(reply: Reply) -> Option<Acceptor> {
    reply.acceptor.map(|(acceptor, _)| acceptor)
}
