//! Decides when a node starts and stops its rank of an engine group. I/O-free.
//!
//! Members exchange no messages. Each publishes an [`Announcement`] and reacts to the latest ones of
//! the others, which may be stale or skip states:
//!
//! 1. A member without an engine process announces a new [`Ticket`].
//! 2. The leader proposes a generation: one ticket per rank, and a new rendezvous port.
//! 3. A member whose ticket is in the proposal starts its rank. The leader starts last.
//! 4. A member whose rank exits withdraws its ticket. The leader ends a generation that lacks a
//!    ticket, and followers stop when their generation has ended. A member that is only silent
//!    keeps its ticket for a while (see [`peers`]).
//!
//! A ticket starts at most one process, and a port serves one generation, so ranks of different
//! generations cannot meet even if the members disagree on the leader.

mod announcement;
mod peers;
#[cfg(test)]
mod tests;
mod view;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub(super) use announcement::{Announcement, Generation, GroupRole, Member, Phase, Ticket};
use itertools::Itertools;
use peers::KnownPeers;
use starling_cluster::supervision::RestartPolicy;
use view::GroupView;

use crate::run_history::Hang;
use starling_backend_remote::RankAssignment;

/// A source of values that no earlier generation has used.
pub(super) trait Allocator {
    fn ticket(&mut self) -> Ticket;
    /// Returns `None` if no port is free.
    fn port(&mut self) -> Option<u16>;
}

/// What a node knows at one instant.
#[derive(Debug)]
pub(super) struct Observation<'a> {
    pub(super) now: Instant,
    /// The other nodes with the group's name.
    pub(super) peers: &'a [Member],
    /// Cluster addresses on which no process listens any more.
    pub(super) exited: &'a [SocketAddr],
    /// Whether the node has workers and their engine responds.
    pub(super) is_engine_up: bool,
    /// Requests at the node's workers.
    pub(super) in_flight: u64,
}

/// Must be completed before the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Start(RankAssignment),
    Stop(StopReason),
}

#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(super) enum StopReason {
    #[display("this node's rank exited ({_0:.200})")]
    Exited(String),
    #[display("rank {_0} stopped or its node is down")]
    RankLost(u16),
    #[display("{_0}")]
    Hung(Hang),
    #[display("a member is shutting down")]
    Drained,
}

/// The local rank's current run.
#[derive(Debug)]
struct Run {
    rank: u16,
    started: Instant,
    is_draining: bool,
}

/// One node's state in its group.
#[derive(Debug)]
pub(super) struct Formation {
    local: Member,
    policy: RestartPolicy,
    run: Option<Run>,
    peers: KnownPeers,
    consecutive_failures: u32,
    /// When the backoff ends, and its cause.
    backoff: Option<(Instant, StopReason)>,
}

impl Formation {
    /// `local` must be in [`Phase::Stopped`].
    pub(super) fn new(local: Member, policy: RestartPolicy, silence_timeout: Duration) -> Self {
        Self {
            local,
            policy,
            run: None,
            peers: KnownPeers::new(silence_timeout),
            consecutive_failures: 0,
            backoff: None,
        }
    }

    pub(super) fn announcement(&self) -> &Announcement {
        &self.local.state
    }

    /// Whether the node's workers may admit requests.
    pub(super) fn admits_requests(&self) -> bool {
        let is_open =
            |run: &Run| !run.is_draining && (run.rank == 0 || self.local.state.is_serving);
        self.run.as_ref().is_some_and(is_open)
    }

    /// Keeps the running rank in later generations, because the node's workers stand for it.
    pub(super) fn pin_rank(&mut self) {
        let rank = self.run.as_ref().map(|run| run.rank);
        self.local.state.rank = self.local.state.rank.or(rank);
    }

    /// Makes all ranks of this leader's later generations start without the KV connector.
    pub(super) fn omit_connector(&mut self) {
        self.local.state.omits_connector = true;
    }

    /// Asks the leader to drain and end the generation. The node joins no further one.
    pub(super) fn leave(&mut self) {
        self.local.state.is_leaving = true;
    }

    /// Returns the members that run a rank as far as is known, but are not heard from.
    pub(super) fn silent_members(&self) -> impl Iterator<Item = &Member> {
        self.peers.silent()
    }

    /// Makes at most one transition.
    pub(super) fn step(
        &mut self,
        observation: &Observation<'_>,
        allocator: &mut impl Allocator,
    ) -> Option<Action> {
        let now = observation.now;
        self.peers
            .update(observation.peers, observation.exited, now);

        // A silent member may stay in a generation, but not join one.
        let peers = match self.run {
            Some(_) => &self.peers.members(),
            None => observation.peers,
        };
        let local = self.local.clone();
        let view = GroupView::new(&local, peers);

        match &local.state.phase {
            Phase::Stopped => {
                self.backoff.take_if(|(until, _)| now >= *until);
                if self.backoff.is_none() && !local.state.is_leaving {
                    self.local.state.phase = Phase::Available(allocator.ticket());
                }
                None
            }
            Phase::Available(_) | Phase::Proposing(_) if local.state.is_leaving => {
                self.local.state.phase = Phase::Stopped;
                None
            }
            Phase::Available(id) if self.is_leader(&view) => {
                // A follower can refuse the connector so quickly that rank 0 never starts, in which
                // case the leader has no failure of its own to go by.
                let has_refused = peers.iter().any(|peer| peer.state.has_failed_start);
                self.local.state.omits_connector |= has_refused && local.state.role.is_none();
                self.local.state.phase = Phase::Proposing(Generation {
                    id: *id,
                    roster: view.roster()?,
                    port: allocator.port()?,
                });
                None
            }
            Phase::Available(ticket) => self.accept(*ticket, view.leader()?, now),
            Phase::Proposing(generation) => self.confirm(generation, &view, now),
            Phase::Leading(generation) => self.lead(generation, &view, observation),
            Phase::Following { generation, .. } => {
                self.follow(view.owner(*generation), observation)
            }
        }
    }

    fn is_leader(&self, view: &GroupView<'_>) -> bool {
        view.leader()
            .is_some_and(|leader| leader.node == self.local.node)
    }

    /// Starts the rank that the leader's proposal assigns to `ticket`, if any.
    fn accept(&mut self, ticket: Ticket, leader: &Member, now: Instant) -> Option<Action> {
        let generation = leader.state.generation()?;
        let mut ranks = generation.roster.iter().zip(1..);
        let (_, rank) = ranks.find(|(listed, _)| **listed == ticket)?;

        self.local.state.phase = Phase::Following {
            ticket,
            generation: generation.id,
        };
        // All ranks need the same flags, and this node may yet replace the leader.
        self.local.state.omits_connector = leader.state.omits_connector;
        self.local.state.has_failed_start = false;
        Some(self.start(
            rank,
            SocketAddr::new(leader.address.ip(), generation.port),
            now,
        ))
    }

    /// Starts rank 0 once all other ranks run, or withdraws a proposal that cannot succeed.
    fn confirm(
        &mut self,
        generation: &Generation,
        view: &GroupView<'_>,
        now: Instant,
    ) -> Option<Action> {
        let followers = view.followers(generation).ok();
        let Some(followers) = followers.filter(|_| self.is_leader(view)) else {
            self.local.state.phase = Phase::Stopped;
            return None;
        };
        if !followers.iter().all(|member| member.state.is_running()) {
            return None;
        }

        self.local.state.phase = Phase::Leading(generation.clone());
        self.local.state.role = Some(GroupRole::Leader);
        Some(self.start(
            0,
            SocketAddr::new(self.local.address.ip(), generation.port),
            now,
        ))
    }

    /// Ends the generation if it has lost a rank or has drained.
    fn lead(
        &mut self,
        generation: &Generation,
        view: &GroupView<'_>,
        observation: &Observation<'_>,
    ) -> Option<Action> {
        let now = observation.now;
        let followers = match view.followers(generation) {
            Ok(followers) => followers,
            Err(rank) => return self.stop(StopReason::RankLost(rank), now),
        };

        // Checked before a drain begins, so that admission has stopped when requests are counted.
        let run = self.run.as_mut()?;
        let is_busy = observation.in_flight > 0 || followers.iter().any(|it| it.state.is_busy);
        if run.is_draining && !is_busy {
            return self.stop(StopReason::Drained, now);
        }
        run.is_draining |=
            self.local.state.is_leaving || followers.iter().any(|member| member.state.is_leaving);
        self.local.state.is_serving = observation.is_engine_up && !run.is_draining;
        None
    }

    fn follow(&mut self, leader: Option<&Member>, observation: &Observation<'_>) -> Option<Action> {
        let Some(leader) = leader else {
            let reason = if self.local.state.is_leaving {
                StopReason::Drained
            } else {
                StopReason::RankLost(0)
            };
            return self.stop(reason, observation.now);
        };

        // The requests were counted before this step, so admission must have stopped earlier.
        let may_admit = self.local.state.is_serving || leader.state.is_serving;
        self.local.state.is_busy =
            observation.in_flight > 0 || (may_admit && observation.is_engine_up);
        self.local.state.is_serving = leader.state.is_serving;
        // Until the engine has served, this node can still replace a leader that fails.
        if leader.state.is_serving {
            self.local.state.role = Some(GroupRole::Follower);
        }
        None
    }

    fn start(&mut self, rank: u16, rendezvous: SocketAddr, now: Instant) -> Action {
        self.run = Some(Run {
            rank,
            started: now,
            is_draining: false,
        });
        Action::Start(RankAssignment { rank, rendezvous })
    }

    /// Withdraws the ticket and backs off exponentially. Does nothing unless the rank is running.
    pub(super) fn stop(&mut self, reason: StopReason, now: Instant) -> Option<Action> {
        let run = self.run.take()?;
        if reason == StopReason::Drained || now - run.started >= self.policy.healthy_after {
            self.consecutive_failures = 0;
        }
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);

        // Only a follower that has never served runs without a role.
        self.local.state.has_failed_start =
            matches!(reason, StopReason::Exited(_)) && self.local.state.role.is_none();

        let until = now + self.policy.delay(self.consecutive_failures);
        self.backoff = Some((until, reason.clone()));
        self.local.state.phase = Phase::Stopped;
        self.local.state.is_serving = false;
        Some(Action::Stop(reason))
    }

    /// Describes the node's state for operators.
    pub(super) fn status(&self, peers: &[Member]) -> String {
        let state = &self.local.state;
        if let Some(run) = &self.run {
            let activity = if run.is_draining || state.is_leaving {
                "draining"
            } else if state.is_serving {
                "serving"
            } else {
                "waiting for the engine"
            };
            let status = format!("rank {} of {}, {activity}", run.rank, state.spec.size);
            return match self.silent_members().next() {
                Some(member) => format!("{status}; node {} is silent", member.node),
                None => status,
            };
        }
        if state.is_leaving {
            return "stopped".to_owned();
        }

        let ranks = GroupView::new(&self.local, peers).ranks();
        let missing = ranks.iter().positions(Option::is_none).collect_vec();
        let has_rank = ranks
            .iter()
            .flatten()
            .any(|member| member.node == self.local.node);
        let is_led = ranks[0].is_some_and(|leader| matches!(leader.state.phase, Phase::Leading(_)));

        match (&missing[..], &self.backoff) {
            ([_, ..], _) => self.describe_missing(&missing, peers),
            ([], Some((_, reason))) => format!("restarting because {reason}"),
            ([], None) if has_rank && !is_led => "waiting for all ranks to start".to_owned(),
            ([], None) => "standby, because the group is complete".to_owned(),
        }
    }

    fn describe_missing(&self, ranks: &[usize], peers: &[Member]) -> String {
        let spec = self.local.state.spec;
        let noun = if ranks.len() == 1 { "rank" } else { "ranks" };
        let waiting = format!(
            "waiting for {noun} {} of {}",
            ranks.iter().join(", "),
            spec.size
        );

        let Some(peer) = peers.iter().find(|peer| peer.state.spec != spec) else {
            let num_staying = peers.iter().filter(|peer| !peer.state.is_leaving).count();
            let is_complete = num_staying + 1 >= usize::from(spec.size);
            let remedy = "; enough nodes are up, but none may take it: give each node its own --engine-group-rank, or restart a waiting node";
            return waiting + if is_complete { remedy } else { "" };
        };
        let difference = if peer.state.spec.size != spec.size {
            "--engine-group-size"
        } else if peer.state.spec.model != spec.model {
            "model"
        } else {
            "engine flags, --worker-role, --served-model-name or --native-disaggregation"
        };
        format!("{waiting}; node {} differs in its {difference}", peer.node)
    }
}
