//! Decides how a response ends, and whether it is deleted. Performs no I/O.
//!
//! Each response has a sequence of [`Decision`]s. The voters that one decision names choose the next
//! by single-decree Paxos (Lamport, 2001), so replacing voters is a decision like any other.
//!
//! Votes are kept on disk, and outlast a voter's *session*, which is one run of its process. A voter
//! that has lost them, with its disk or by an eviction, is *gone* and never votes again.
//!
//! A majority always decides. So does one of two voters, if it is still in the session that the
//! decision names and the other's session has ended. That can hold for only one of them, so a voter
//! in that session has missed no decision, and can serve a read alone.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;

use super::log::Position;

/// The quorums of [`Proposer`] intersect only for this many voters or fewer.
pub const MAX_VOTERS: usize = 3;

/// Identifies one [`Acceptor`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// The gateway's node.
    pub node: NodeId,
    /// Where that node's process listens for as long as it runs.
    pub address: SocketAddr,
    /// See [`Acceptor::token`].
    pub token: u64,
    /// The [`Acceptor::session`] in which it enlisted.
    pub session: u64,
}

/// The decided state of a response, which only moves down this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The response is running, or was stored whole and so has only one possible end.
    Undecided,
    /// The log ends after this position, whose hash covers the final status.
    Ended(Position),
    /// No copy may be served.
    Deleted,
}

/// What the voters of a response have agreed on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The number of decisions before this one.
    pub version: u64,
    /// The voters of the next decision.
    pub voters: Vec<Voter>,
    /// The response's state.
    pub outcome: Outcome,
}

impl Decision {
    /// Returns the first decision, which only the gateway that drew the response's ID may make.
    pub fn first(creator: Voter) -> Self {
        Self {
            version: 0,
            voters: vec![creator],
            outcome: Outcome::Undecided,
        }
    }

    /// Returns whether a decision that names `voters` would change nothing. Sessions and addresses
    /// matter only where one voter may decide alone.
    pub fn has_voters(&self, voters: &[Voter]) -> bool {
        if voters.len() == 2 {
            return self.voters == voters;
        }
        let named = self.voters.iter().map(|voter| (&voter.node, voter.token));
        named.eq(voters.iter().map(|voter| (&voter.node, voter.token)))
    }

    /// Returns whether this decision was made after `other`.
    pub fn supersedes(&self, other: Option<&Self>) -> bool {
        other.is_none_or(|other| self.version > other.version)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Ballot {
    round: u64,
    proposer: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Proposal {
    ballot: Ballot,
    decision: Decision,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Phase {
    Learn,
    Prepare(Ballot),
    Accept(Proposal),
}

/// A message to an [`Acceptor`], whose reply is its state afterwards.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The latest decision that the sender knows.
    pub decided: Decision,
    phase: Phase,
}

impl VoteRequest {
    /// Returns a request that only reports a decision.
    pub fn learn(decided: Decision) -> Self {
        Self {
            decided,
            phase: Phase::Learn,
        }
    }
}

/// One gateway's votes on one response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor {
    /// Random, so that a gateway that has lost its votes returns as a different voter.
    pub token: u64,
    /// Random for each run of the gateway's process.
    pub session: u64,
    /// The latest decision that this gateway has learned.
    pub decided: Option<Decision>,
    promised: Ballot,
    accepted: Option<Proposal>,
}

impl Acceptor {
    pub(super) fn new(token: u64, session: u64) -> Self {
        Self {
            token,
            session,
            decided: None,
            promised: Ballot::default(),
            accepted: None,
        }
    }

    pub(super) fn handle(&mut self, request: &VoteRequest) {
        match &self.decided {
            Some(known) if known.version > request.decided.version => return,
            Some(known) if known.version == request.decided.version => {
                debug_assert_eq!(*known, request.decided, "a version was decided twice");
            }
            _ => {
                *self = Self::new(self.token, self.session);
                self.decided = Some(request.decided.clone());
            }
        }

        match &request.phase {
            Phase::Prepare(ballot) => self.promised = self.promised.max(*ballot),
            Phase::Accept(proposal) if proposal.ballot >= self.promised => {
                self.promised = proposal.ballot;
                self.accepted = Some(proposal.clone());
            }
            Phase::Learn | Phase::Accept(_) => {}
        }
    }

    /// Returns the outcome of the accepted proposal, which is not yet known to be chosen.
    pub(super) fn proposed_outcome(&self) -> Option<Outcome> {
        Some(self.accepted.as_ref()?.decision.outcome)
    }
}

/// What a [`Proposer`] is to achieve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// Finds the latest decision.
    Read,
    /// Like `Read`, and shows that enough voters respond to make another.
    CheckQuorum,
    /// Ends the log after this position, unless the response has ended or is deleted.
    End(Position),
    /// Deletes the response.
    Delete,
    /// Names the voters in a new decision, even if they are the same, unless another comes first.
    Reconfigure {
        /// The latest version before `voters` enlisted. Any of them may have left at a later one.
        after: u64,
        /// The new voters.
        voters: Vec<Voter>,
    },
}

impl Goal {
    /// Returns the decision that should follow `decided`, if any.
    fn next_decision(&self, decided: &Decision) -> Option<Decision> {
        let mut next = decided.clone();
        match self {
            Self::End(position) if decided.outcome == Outcome::Undecided => {
                next.outcome = Outcome::Ended(*position);
            }
            Self::Delete if decided.outcome != Outcome::Deleted => next.outcome = Outcome::Deleted,
            Self::Reconfigure { after, voters } if *after == decided.version => {
                next.voters.clone_from(voters);
            }
            _ => return None,
        }
        debug_assert!((1..=MAX_VOTERS).contains(&next.voters.len()));

        next.version += 1;
        Some(next)
    }
}

/// How a round of requests ended. Its remaining replies must be discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The next request is ready.
    Continue,
    /// Another proposer is at work. The next request should follow a random delay.
    Preempted,
    /// The decision is the latest one, and leaves nothing to do.
    Confirmed,
    /// The goal has just been decided, which the voters have yet to learn.
    Chosen,
    /// Too many voters are gone to tell what they decided.
    Lost,
}

/// The replies of one round.
#[derive(Debug, Default)]
struct Tally {
    num_agreed: usize,
    /// The voters that agreed in a later session than the decision names.
    num_restarted: usize,
    num_gone: usize,
    num_exited: usize,
    /// Whether a voter's session was known to have ended before the round's requests were sent.
    follows_loss: bool,
    highest_accepted: Option<Proposal>,
}

impl Tally {
    fn has_loss(&self) -> bool {
        self.num_gone + self.num_exited > 0
    }
}

/// Pursues one goal, in rounds that send [`Self::request`] to each of its decision's voters.
#[derive(Debug)]
pub struct Proposer {
    goal: Goal,
    ballot: Ballot,
    request: VoteRequest,
    tally: Tally,
}

impl Proposer {
    /// Starts from a decision that may be outdated. No two proposers may have the same `id`.
    pub fn new(goal: Goal, decided: Decision, id: u64) -> Self {
        let mut proposer = Self {
            goal,
            ballot: Ballot {
                round: 0,
                proposer: id,
            },
            request: VoteRequest::learn(decided.clone()),
            tally: Tally::default(),
        };
        proposer.restart(decided);
        proposer
    }

    /// Returns the request of the current round.
    pub fn request(&self) -> &VoteRequest {
        &self.request
    }

    /// Counts a voter's reply, which is `None` if its node certainly has no acceptor. Returns `None`
    /// while the round needs more replies.
    pub fn on_reply(&mut self, voter: &Voter, reply: Option<Acceptor>) -> Option<Step> {
        let Some(acceptor) = reply.filter(|acceptor| acceptor.token == voter.token) else {
            self.tally.num_gone += 1;
            return self.check_quorum();
        };

        if let Some(decided) = acceptor.decided
            && decided.supersedes(Some(&self.request.decided))
        {
            self.restart(decided);
            return Some(Step::Continue);
        }

        let is_preempted = match self.request.phase {
            // The proposal may have been chosen and acknowledged, so a read must complete it.
            Phase::Learn => acceptor.accepted.is_some(),
            Phase::Prepare(_) | Phase::Accept(_) => acceptor.promised > self.ballot,
        };
        if is_preempted {
            self.prepare_above(acceptor.promised);
            return Some(Step::Preempted);
        }

        let highest = &mut self.tally.highest_accepted;
        let proposals = highest.take().into_iter().chain(acceptor.accepted);
        *highest = proposals.max_by_key(|proposal| proposal.ballot);
        self.tally.num_agreed += 1;
        self.tally.num_restarted += usize::from(acceptor.session != voter.session);
        self.check_quorum()
    }

    /// Counts a voter whose session has certainly ended, and which may return with its votes.
    pub fn on_exit(&mut self, voter: &Voter) -> Option<Step> {
        debug_assert!(self.request.decided.voters.contains(voter));
        self.tally.num_exited += 1;
        self.check_quorum()
    }

    fn check_quorum(&mut self) -> Option<Step> {
        let num_voters = self.request.decided.voters.len();
        let tally = &self.tally;
        let is_read = self.goal == Goal::Read && matches!(self.request.phase, Phase::Learn);
        let may_act_alone = num_voters == 2 && tally.num_agreed > tally.num_restarted;

        if !self.is_lone_vote() || (may_act_alone && (is_read || tally.has_loss())) {
            return Some(self.advance());
        }
        // A voter that has not replied may know of later voters.
        (tally.num_agreed + tally.num_gone == num_voters).then_some(Step::Lost)
    }

    fn advance(&mut self) -> Step {
        let wanted = self.goal.next_decision(&self.request.decided);
        match self.request.phase.clone() {
            Phase::Learn => Step::Confirmed,
            // One of two voters counts alone only by a reply given after the other's session ended.
            // Otherwise, the other may have outlived it and decided alone.
            phase if self.is_lone_vote() && !self.tally.follows_loss => {
                self.enter(phase);
                Step::Continue
            }
            Phase::Prepare(ballot) => {
                let accepted = self.tally.highest_accepted.take();
                let Some(decision) = accepted.map(|proposal| proposal.decision).or(wanted) else {
                    return Step::Confirmed;
                };
                self.enter(Phase::Accept(Proposal { ballot, decision }));
                Step::Continue
            }
            Phase::Accept(Proposal { decision, .. }) => {
                let is_wanted = wanted.as_ref() == Some(&decision);
                self.restart(decision);
                if is_wanted {
                    Step::Chosen
                } else {
                    Step::Continue
                }
            }
        }
    }

    fn is_lone_vote(&self) -> bool {
        self.tally.num_agreed <= self.request.decided.voters.len() / 2
    }

    fn restart(&mut self, decided: Decision) {
        self.tally = Tally::default();
        match self.goal.next_decision(&decided) {
            Some(_) => self.prepare_above(self.ballot),
            None => self.enter(Phase::Learn),
        }
        self.request.decided = decided;
    }

    fn prepare_above(&mut self, other: Ballot) {
        self.ballot.round = self.ballot.round.max(other.round) + 1;
        self.enter(Phase::Prepare(self.ballot));
    }

    fn enter(&mut self, phase: Phase) {
        self.request.phase = phase;
        self.tally = Tally {
            follows_loss: self.tally.follows_loss || self.tally.has_loss(),
            ..Tally::default()
        };
    }
}

#[cfg(test)]
mod tests;
