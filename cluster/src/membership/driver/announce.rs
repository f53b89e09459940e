//! Schedules SWIM announcements (join requests) to down members and to seeds that are not active
//! members.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use foca::Member;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::membership::Identity;
use crate::membership::message::is_active;

/// Announcement interval while this node has no peers.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(1);
/// Announcement interval after joining. Announcements continue so that a seed that restarted under
/// another name, and knows no peers, is brought back into the cluster.
const JOINED_INTERVAL: Duration = Duration::from_secs(5);
const MAX_DOWN_TARGETS: usize = 3;

/// Schedules the periodic announcements that join a cluster and heal partitions.
pub(super) struct Announcer {
    seeds: Vec<SocketAddr>,
    next_seeds: Duration,
    next_down: Duration,
}

impl Announcer {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            seeds: Vec::new(),
            next_seeds: now,
            next_down: now + ISOLATED_INTERVAL,
        }
    }

    pub(super) fn set_seeds(&mut self, seeds: Vec<SocketAddr>) {
        self.seeds = seeds;
    }

    pub(super) fn schedule_seeds(&mut self, at: Duration) {
        self.next_seeds = at;
    }

    pub(super) fn schedule_down_members(&mut self, at: Duration) {
        self.next_down = at;
    }

    /// Returns the targets that are due: seeds that are not live members, then a random sample of
    /// down members.
    pub(super) fn poll<'a, I: Iterator<Item = &'a Member<Identity>>>(
        &mut self,
        members: impl Fn() -> I,
        alone: bool,
        rng: &mut StdRng,
        now: Duration,
    ) -> Vec<Identity> {
        let period = if alone {
            ISOLATED_INTERVAL
        } else {
            JOINED_INTERVAL
        };
        let mut targets = Vec::new();

        if now >= self.next_seeds {
            self.next_seeds = now + period;
            let mut seeds: BTreeSet<SocketAddr> = self.seeds.iter().copied().collect();
            if !seeds.is_empty() {
                for member in members().filter(|member| is_active(member.state())) {
                    seeds.remove(&member.id().address());
                }
            }
            targets.extend(seeds.into_iter().map(Identity::wildcard));
        }

        if now >= self.next_down {
            self.next_down = now + period;
            let mut down: Vec<_> = members()
                .filter(|member| !is_active(member.state()))
                .map(Member::id)
                .collect();
            while down.len() > MAX_DOWN_TARGETS {
                down.swap_remove(rng.random_range(0..down.len()));
            }
            targets.extend(down.into_iter().cloned());
        }

        targets
    }
}
