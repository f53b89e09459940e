//! The sessions whose prefixes each worker is expected to keep, and the blocks that they occupy.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, WorkerId};

use super::turn::{LOST_FRACTION, MemberId, Turn};
use crate::router::scheduling::ledger::{Claim, Ledger};
use crate::router::scheduling::spare_capacity::HEADROOM_FRACTION;
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// Includes the incarnation, because a restarted worker has an empty cache.
type WorkerKey = (WorkerId, Incarnation);

/// The blocks between a prefix of a prompt and the next shorter one.
#[derive(Debug, Clone, Copy)]
struct Segment {
    hash: BlockHash,
    blocks: u64,
}

#[derive(Debug)]
struct Member {
    worker: WorkerKey,
    segments: Vec<Segment>,
    claim: Claim,
}

/// A set of prompts in which a shared prefix is counted once.
#[derive(Debug, Default)]
struct PromptSet {
    /// The reference count and the blocks of each segment.
    segments: HashMap<BlockHash, (u32, u64)>,
    num_blocks: u64,
}

impl PromptSet {
    fn insert(&mut self, prompt: &[Segment]) {
        for segment in prompt {
            let (ref_count, _) = self.segments.entry(segment.hash).or_insert_with(|| {
                self.num_blocks += segment.blocks;
                (0, segment.blocks)
            });
            *ref_count += 1;
        }
    }

    fn remove(&mut self, prompt: &[Segment]) {
        for segment in prompt {
            if let Entry::Occupied(mut entry) = self.segments.entry(segment.hash) {
                let (ref_count, blocks) = entry.get_mut();
                *ref_count -= 1;
                if *ref_count == 0 {
                    self.num_blocks -= *blocks;
                    entry.remove();
                }
            }
        }
    }

    /// Returns the blocks of the turn's longest prefix in the set.
    fn shared_blocks(&self, turn: &Turn) -> u64 {
        let prefixes = &turn.prefixes;
        turn.kv_blocks(prefixes.partition_point(|prefix| !self.segments.contains_key(&prefix.hash)))
    }
}

/// One worker's sessions.
#[derive(Debug, Default)]
struct WorkingSet {
    all: PromptSet,
    active: PromptSet,
    /// When the retention of each paused session ends, least recently used first.
    paused: BTreeMap<MemberId, Duration>,
}

/// The working sets of all workers of a model version.
#[derive(Debug, Default)]
pub(super) struct WorkingSets {
    members: HashMap<MemberId, Member>,
    workers: HashMap<WorkerKey, WorkingSet>,
    next_id: u64,
}

impl WorkingSets {
    /// Adds an active session.
    pub(super) fn insert(
        &mut self,
        worker: &WorkerKey,
        turn: &Turn,
        ledger: &mut Ledger,
    ) -> MemberId {
        let segments = turn
            .prefixes
            .iter()
            .enumerate()
            .map(|(index, prefix)| Segment {
                hash: prefix.hash,
                blocks: turn.kv_blocks(index) - turn.kv_blocks(index + 1),
            });
        let member = Member {
            worker: worker.clone(),
            segments: segments.collect(),
            claim: turn.claim.clone(),
        };

        let set = self.workers.entry(worker.clone()).or_default();
        set.all.insert(&member.segments);
        set.active.insert(&member.segments);
        ledger
            .sessions_mut(turn.claim.priority)
            .acquire(&turn.claim);

        self.next_id += 1;
        self.members.insert(MemberId(self.next_id), member);
        MemberId(self.next_id)
    }

    /// Pauses an active session, whose retention ends at `until`. Its new ID puts it last in LRU order.
    pub(super) fn pause(&mut self, id: MemberId, until: Duration) -> Option<MemberId> {
        let member = self.members.remove(&id)?;
        self.next_id += 1;
        let id = MemberId(self.next_id);

        let set = self.workers.get_mut(&member.worker)?;
        set.active.remove(&member.segments);
        set.paused.insert(id, until);
        self.members.insert(id, member);
        Some(id)
    }

    /// Makes a paused session active. Returns `None` if it has lost its place.
    pub(super) fn resume(&mut self, id: MemberId) -> Option<MemberId> {
        let member = self.members.get(&id)?;
        let set = self.workers.get_mut(&member.worker)?;
        set.paused.remove(&id)?;
        set.active.insert(&member.segments);
        Some(id)
    }

    pub(super) fn remove(&mut self, id: MemberId, ledger: &mut Ledger) {
        let Some(member) = self.members.remove(&id) else {
            return;
        };

        ledger
            .sessions_mut(member.claim.priority)
            .release(&member.claim);
        if let Entry::Occupied(mut set) = self.workers.entry(member.worker) {
            if set.get_mut().paused.remove(&id).is_none() {
                set.get_mut().active.remove(&member.segments);
            }
            set.get_mut().all.remove(&member.segments);
            if set.get().all.segments.is_empty() {
                set.remove();
            }
        }
    }

    pub(super) fn slot_of(&self, id: MemberId, workers: &WorkerTable) -> Option<WorkerSlot> {
        workers.slot(&self.members.get(&id)?.worker.0)
    }

    /// Removes a worker's paused sessions whose retention has ended, or that no longer fit. The engine
    /// evicts in LRU order, so a session frees no memory before all older ones have.
    pub(super) fn trim(
        &mut self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        ledger: &mut Ledger,
        now: Duration,
    ) {
        while let Some(set) = self.get(workers, slot)
            && let Some((&id, &until)) = set.paused.first_key_value()
        {
            // A session that loses only the end of its prompt still counts as cached.
            let tolerance = self.members[&id].claim.resources.blocks / u64::from(LOST_FRACTION);
            if now < until
                && set.all.num_blocks.saturating_sub(tolerance) <= workers.cache_blocks(slot)
            {
                break;
            }
            self.remove(id, ledger);
        }
    }

    /// Removes the sessions of workers that have left or restarted.
    pub(super) fn remove_departed(&mut self, workers: &WorkerTable, ledger: &mut Ledger) {
        let has_left = |key: &WorkerKey| {
            workers.slot(&key.0).and_then(|slot| workers.identity(slot)) != Some(key)
        };
        if !self.workers.keys().any(has_left) {
            return;
        }

        let departed = self
            .members
            .iter()
            .filter(|(_, member)| has_left(&member.worker));
        for id in departed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id, ledger);
        }
    }

    /// Returns the blocks that a worker would have left if `turn` joined it; negative if too few.
    pub(super) fn free_blocks_after(
        &self,
        turn: &Turn,
        workers: &WorkerTable,
        slot: WorkerSlot,
    ) -> i64 {
        let pinned = workers.used_blocks(slot);
        let needed = turn.kv_blocks(0);
        let occupied = self.get(workers, slot).map_or(pinned + needed, |set| {
            // Outputs, short requests and other routers' requests.
            let others = pinned.saturating_sub(set.active.num_blocks);
            set.all.num_blocks + others + needed - set.all.shared_blocks(turn)
        });

        let capacity = i64::try_from(workers.cache_blocks(slot)).unwrap_or(i64::MAX);
        capacity.saturating_sub_unsigned(occupied)
    }

    /// Returns whether `turn` leaves headroom both on the device and in the whole cache. An unused
    /// worker takes any turn, or one that needs nearly all of its memory would never run.
    pub(super) fn has_headroom(
        &self,
        turn: &Turn,
        workers: &WorkerTable,
        slot: WorkerSlot,
    ) -> bool {
        let set = self.get(workers, slot);
        let device = u64::from(workers.limits[slot].kv_blocks);
        if device == 0 || (set.is_none() && workers.in_flight(slot) == 0) {
            return true;
        }

        let (active, shared) = set.map_or((0, 0), |set| {
            (set.active.num_blocks, set.active.shared_blocks(turn))
        });
        let pinned = workers.used_blocks(slot).max(active) + turn.kv_blocks(0) - shared;
        let headroom = |blocks: u64| blocks / u64::from(HEADROOM_FRACTION);
        let free = u64::try_from(self.free_blocks_after(turn, workers, slot));
        pinned + headroom(device) <= device
            && free.is_ok_and(|free| free >= headroom(workers.cache_blocks(slot)))
    }

    /// Returns the share of a worker's cache that its sessions occupy, at most 1.
    pub(super) fn occupancy(&self, workers: &WorkerTable, slot: WorkerSlot) -> f64 {
        let occupied = self.get(workers, slot).map_or(0, |set| set.all.num_blocks);
        (occupied as f64 / workers.cache_blocks(slot) as f64).min(1.0)
    }

    pub(super) fn has_paused(&self) -> bool {
        self.workers.values().any(|set| !set.paused.is_empty())
    }

    fn get(&self, workers: &WorkerTable, slot: WorkerSlot) -> Option<&WorkingSet> {
        self.workers.get(workers.identity(slot)?)
    }
}
