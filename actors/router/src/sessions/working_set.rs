//! The sessions whose prefixes each worker is expected to keep, and the blocks that they occupy.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, WorkerId};

use super::shares::Usage;
use super::turn::{Claim, MemberId, Prefix, Turn};
use crate::workers::table::{WorkerSlot, WorkerTable};

/// Includes the incarnation, because a restarted worker has an empty cache.
type WorkerKey = (WorkerId, Incarnation);

#[derive(Debug)]
struct Member {
    worker: WorkerKey,
    prefixes: Arc<[Prefix]>,
    claim: Claim,
}

/// A set of prompts in which a shared prefix is counted once.
#[derive(Debug, Default)]
struct PromptSet {
    ref_counts: HashMap<BlockHash, u32>,
    num_blocks: u64,
}

impl PromptSet {
    fn insert(&mut self, prefixes: &[Prefix]) {
        self.num_blocks += self.missing_blocks(prefixes);
        for prefix in prefixes {
            *self.ref_counts.entry(prefix.hash).or_default() += 1;
        }
    }

    fn remove(&mut self, prefixes: &[Prefix]) {
        for prefix in prefixes {
            if let Entry::Occupied(mut count) = self.ref_counts.entry(prefix.hash) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        // Saturating, because a client of the router may send hashes that form no chain.
        self.num_blocks = (self.num_blocks).saturating_sub(self.missing_blocks(prefixes));
    }

    /// Returns the blocks of a prompt beyond its longest prefix in the set.
    fn missing_blocks(&self, prefixes: &[Prefix]) -> u64 {
        let shared = prefixes.partition_point(|prefix| !self.ref_counts.contains_key(&prefix.hash));
        let blocks = |index: usize| prefixes.get(index).map_or(0, |prefix| prefix.blocks);
        u64::from(blocks(0) - blocks(shared))
    }
}

/// One worker's sessions.
#[derive(Debug, Default)]
struct WorkingSet {
    all: PromptSet,
    running: PromptSet,
    /// When the retention of each paused session ends, least recently used first.
    paused: BTreeMap<MemberId, Duration>,
}

impl WorkingSet {
    /// The engine evicts in LRU order, so a session frees no memory before all older ones have.
    fn first_expired(&self, now: Duration) -> Option<MemberId> {
        let (id, until) = self.paused.first_key_value()?;
        (*until <= now).then_some(*id)
    }
}

/// The working sets of all workers of a model version.
#[derive(Debug, Default)]
pub(super) struct WorkingSets {
    members: HashMap<MemberId, Member>,
    workers: HashMap<WorkerKey, WorkingSet>,
    usage: Usage,
    next_id: u64,
}

impl WorkingSets {
    /// Adds a running session.
    pub(super) fn insert(&mut self, worker: &WorkerKey, turn: &Turn) -> MemberId {
        let set = self.workers.entry(worker.clone()).or_default();
        set.all.insert(&turn.prefixes);
        set.running.insert(&turn.prefixes);
        self.usage.acquire(&turn.claim);

        let member = Member {
            worker: worker.clone(),
            prefixes: turn.prefixes.clone(),
            claim: turn.claim.clone(),
        };
        self.next_id += 1;
        self.members.insert(MemberId(self.next_id), member);
        MemberId(self.next_id)
    }

    /// Keeps a running session for `retention`, under a new ID.
    pub(super) fn pause(
        &mut self,
        id: MemberId,
        retention: Duration,
        now: Duration,
    ) -> Option<MemberId> {
        let member = self.members.remove(&id)?;
        let worker = member.worker.clone();
        self.next_id += 1;
        let id = MemberId(self.next_id);

        let set = self.workers.get_mut(&worker)?;
        set.running.remove(&member.prefixes);
        set.paused.insert(id, now + retention);
        self.members.insert(id, member);

        self.expire_on(&worker, now);
        Some(id)
    }

    /// Removes a session, unless it has expired.
    pub(super) fn remove(&mut self, id: MemberId) {
        let Some(member) = self.members.remove(&id) else {
            return;
        };

        self.usage.release(&member.claim);
        if let Entry::Occupied(mut set) = self.workers.entry(member.worker) {
            if set.get_mut().paused.remove(&id).is_none() {
                set.get_mut().running.remove(&member.prefixes);
            }
            set.get_mut().all.remove(&member.prefixes);
            if set.get().all.ref_counts.is_empty() {
                set.remove();
            }
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        let due = self
            .workers
            .iter()
            .filter(|(_, set)| set.first_expired(now).is_some());
        for worker in due.map(|(worker, _)| worker.clone()).collect::<Vec<_>>() {
            self.expire_on(&worker, now);
        }
    }

    fn expire_on(&mut self, worker: &WorkerKey, now: Duration) {
        while let Some(id) = self
            .workers
            .get(worker)
            .and_then(|set| set.first_expired(now))
        {
            self.remove(id);
        }
    }

    /// Returns the blocks of a worker's sessions, plus the others that it has pinned: those of
    /// outputs, of short requests and of other routers' requests.
    pub(super) fn occupied_blocks(&self, workers: &WorkerTable, slot: WorkerSlot) -> u64 {
        let pinned = workers.used_blocks(slot);
        self.get(workers, slot).map_or(pinned, |set| {
            set.all.num_blocks + pinned.saturating_sub(set.running.num_blocks)
        })
    }

    /// Returns the blocks that a worker would have left if `turn` joined it; negative if too few.
    pub(super) fn room_after(&self, turn: &Turn, workers: &WorkerTable, slot: WorkerSlot) -> i64 {
        let set = self.get(workers, slot);
        let missing = set.map_or(turn.claim.blocks, |set| {
            set.all.missing_blocks(&turn.prefixes)
        });
        let capacity = i64::try_from(workers.cache_blocks(slot)).unwrap_or(i64::MAX);
        capacity.saturating_sub_unsigned(self.occupied_blocks(workers, slot) + missing)
    }

    fn get(&self, workers: &WorkerTable, slot: WorkerSlot) -> Option<&WorkingSet> {
        self.workers.get(workers.identity(slot)?)
    }

    pub(super) fn usage(&self) -> &Usage {
        &self.usage
    }
}
