//! Derives a group's leader and ranks from one node's view of the members. Nodes with equal views
//! get equal results.

use itertools::Itertools;

use super::announcement::{Generation, GroupRole, Member, Phase, Ticket};

/// The members that can run one engine with the local node, including that node.
pub(super) struct GroupView<'a> {
    members: Vec<&'a Member>,
    size: u16,
}

impl<'a> GroupView<'a> {
    pub(super) fn new(local: &'a Member, peers: &'a [Member]) -> Self {
        let spec = local.state.spec;
        let compatible = peers.iter().filter(|peer| peer.state.spec == spec);
        Self {
            members: compatible.chain([local]).collect(),
            size: spec.size,
        }
    }

    /// Returns the member for rank 0, preferring the one that runs it or has run it before.
    pub(super) fn leader(&self) -> Option<&'a Member> {
        let candidates = self.members.iter().copied().filter(|member| {
            let state = &member.state;
            state.role != Some(GroupRole::Follower)
                && state.rank.is_none_or(|rank| rank == 0)
                && (!state.is_leaving || state.is_running())
        });

        candidates.min_by_key(|&member| {
            let state = &member.state;
            let is_leading = matches!(state.phase, Phase::Leading(_));
            (
                !is_leading,
                state.role.is_none(),
                state.rank.is_none(),
                &member.node,
            )
        })
    }

    /// Returns the member for each rank. Earlier followers, which have the model, precede standbys.
    pub(super) fn ranks(&self) -> Vec<Option<&'a Member>> {
        let leader = self.leader();
        let followers = self.members.iter().copied().filter(|member| {
            leader.is_none_or(|leader| leader.node != member.node)
                && member.state.role != Some(GroupRole::Leader)
                && !member.state.is_leaving
        });
        let followers = followers
            .sorted_by_key(|&member| (member.state.role.is_none(), &member.node))
            .collect_vec();

        let mut flexible = followers
            .iter()
            .filter(|member| member.state.rank.is_none());
        let others = (1..self.size).map(|rank| {
            let mut members = followers.iter();
            let fixed = members.find(|member| member.state.rank == Some(rank));
            fixed.or_else(|| flexible.next()).copied()
        });
        [leader].into_iter().chain(others).collect()
    }

    /// Returns the tickets for ranks 1 and above, once all their members are available.
    pub(super) fn roster(&self) -> Option<Vec<Ticket>> {
        let ticket = |member: Option<&Member>| match member?.state.phase {
            Phase::Available(ticket) => Some(ticket),
            _ => None,
        };
        self.ranks().into_iter().skip(1).map(ticket).collect()
    }

    /// Returns the member that proposes or leads the generation `id`.
    pub(super) fn owner(&self, id: Ticket) -> Option<&'a Member> {
        let mut members = self.members.iter().copied();
        members.find(|member| {
            member
                .state
                .generation()
                .is_some_and(|owned| owned.id == id)
        })
    }

    /// Returns the members in a generation's roster.
    ///
    /// # Errors
    /// Returns the first rank whose member is down, has stopped or has joined another generation.
    pub(super) fn followers(&self, generation: &Generation) -> Result<Vec<&'a Member>, u16> {
        let find = |(&ticket, rank): (&Ticket, u16)| {
            let following = Phase::Following {
                ticket,
                generation: generation.id,
            };
            let phases = [Phase::Available(ticket), following];
            let mut members = self.members.iter().copied();
            members
                .find(|member| phases.contains(&member.state.phase))
                .ok_or(rank)
        };
        generation.roster.iter().zip(1..).map(find).collect()
    }
}
