//! Remembers the members that service discovery no longer lists.
//!
//! Membership drops a node after seconds, while its rank may still run and a restart of the engine
//! takes minutes. A silent member therefore keeps its last announcement until there is evidence that
//! it has exited, or until a timeout.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_ids::NodeId;

use super::announcement::Member;
use crate::run_history::Stopwatch;

#[derive(Debug)]
pub(super) struct KnownPeers {
    peers: BTreeMap<NodeId, Peer>,
    silence_timeout: Duration,
    stopwatch: Stopwatch,
}

#[derive(Debug)]
struct Peer {
    member: Member,
    /// `None` while service discovery lists the member.
    silence: Option<Duration>,
}

impl KnownPeers {
    pub(super) fn new(silence_timeout: Duration) -> Self {
        Self {
            peers: BTreeMap::new(),
            silence_timeout,
            stopwatch: Stopwatch::default(),
        }
    }

    /// Records the `listed` members. Forgets the others if they have `exited`, have been replaced
    /// or have been silent for too long.
    pub(super) fn update(&mut self, listed: &[Member], exited: &[SocketAddr], now: Instant) {
        let lap = self.stopwatch.lap(now);
        let is_new = |member: &&Member| !self.peers.contains_key(&member.node);
        let newcomers: Vec<_> = listed.iter().filter(is_new).collect();

        self.peers.retain(|_, Peer { member, silence }| {
            let silence = silence.insert(silence.unwrap_or_default() + lap);
            *silence < self.silence_timeout
                && !exited.contains(&member.address)
                && !newcomers.iter().any(|new| replaces(new, member))
        });

        for member in listed {
            let peer = Peer {
                member: member.clone(),
                silence: None,
            };
            self.peers.insert(member.node.clone(), peer);
        }
    }

    /// Returns the listed and the silent members.
    pub(super) fn members(&self) -> Vec<Member> {
        self.peers
            .values()
            .map(|peer| peer.member.clone())
            .collect()
    }

    /// Returns the silent members that ran a rank when last heard from.
    pub(super) fn silent(&self) -> impl Iterator<Item = &Member> {
        let peers = self.peers.values();
        peers
            .filter(|peer| peer.silence.is_some() && peer.member.state.is_running())
            .map(|peer| &peer.member)
    }
}

/// Whether a node that has just joined claims the rank of `silent`. One without a fixed rank may
/// be meant as a standby.
fn replaces(new: &Member, silent: &Member) -> bool {
    let has_same_rank = new.state.rank.is_some() && new.state.rank == silent.state.rank;
    has_same_rank || new.address == silent.address
}
