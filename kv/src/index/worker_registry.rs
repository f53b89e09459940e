//! Two-way mapping between workers' data-parallel ranks and their lanes in the prefix index.
//!
//! Each index shard records which ranks cache a block in a bitmask; a rank's bit is its *lane*. A
//! `CacheOwner` is a handle to a lane.

use std::collections::HashMap;

use starling_ids::{Incarnation, WorkerId};

use super::IndexError;
use super::overlap::CacheOwner;
use super::shard::LANES;

/// The worker rank assigned to a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RankIdentity {
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) rank: u16,
    generation: u32,
}

#[derive(Debug)]
struct WorkerEntry {
    incarnation: Incarnation,
    ranks: Vec<(u16, CacheOwner)>,
}

impl WorkerEntry {
    fn owner(&self, rank: u16) -> Option<CacheOwner> {
        let (_, owner) = self.ranks.iter().find(|(other, _)| *other == rank)?;
        Some(*owner)
    }
}

#[derive(Debug, Default)]
pub(super) struct WorkerRegistry {
    by_id: HashMap<WorkerId, WorkerEntry>,
    /// The rank in each lane, indexed by `shard * LANES + lane`.
    identities: Vec<Option<RankIdentity>>,
    /// Number of assigned lanes in each shard.
    pub(super) lanes_in_use: Vec<usize>,
}

impl WorkerRegistry {
    #[cfg(test)]
    pub(super) fn num_workers(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn incarnation(&self, id: &WorkerId) -> Option<Incarnation> {
        self.by_id.get(id).map(|entry| entry.incarnation)
    }

    pub(super) fn ranks(&self, id: &WorkerId) -> &[(u16, CacheOwner)] {
        self.by_id.get(id).map_or(&[], |entry| &entry.ranks)
    }

    pub(super) fn owner(&self, id: &WorkerId, rank: u16) -> Option<CacheOwner> {
        self.by_id.get(id)?.owner(rank)
    }

    /// Returns the rank's lane, if any. Fails unless `received` is the worker's registered
    /// incarnation, which changes on restart.
    pub(super) fn find(
        &self,
        id: &WorkerId,
        received: Incarnation,
        rank: u16,
    ) -> Result<Option<CacheOwner>, IndexError> {
        let entry = self
            .by_id
            .get(id)
            .ok_or_else(|| IndexError::UnknownWorker(id.clone()))?;

        let current = entry.incarnation;
        match received.cmp(&current) {
            std::cmp::Ordering::Equal => Ok(entry.owner(rank)),
            std::cmp::Ordering::Less => Err(IndexError::StaleIncarnation {
                worker: id.clone(),
                received,
                current,
            }),
            std::cmp::Ordering::Greater => Err(IndexError::NewIncarnation {
                worker: id.clone(),
                received,
                current,
            }),
        }
    }

    pub(super) fn add(&mut self, id: WorkerId, incarnation: Incarnation) {
        let ranks = Vec::new();
        self.by_id.insert(id, WorkerEntry { incarnation, ranks });
    }

    /// Assigns a lane to a rank of a registered worker, replacing any previous lane.
    pub(super) fn assign_lane(&mut self, id: &WorkerId, rank: u16, owner: CacheOwner) {
        let Some(entry) = self.by_id.get_mut(id) else {
            return;
        };

        if let Some(index) = entry.ranks.iter().position(|(other, _)| *other == rank) {
            let (_, old) = entry.ranks.swap_remove(index);
            self.identities[old.lane as usize] = None;
            self.lanes_in_use[old.lane as usize / LANES] -= 1;
        }
        entry.ranks.push((rank, owner));

        let lane = owner.lane as usize;
        if self.identities.len() <= lane {
            self.identities.resize(lane + 1, None);
        }
        if self.lanes_in_use.len() <= lane / LANES {
            self.lanes_in_use.resize(lane / LANES + 1, 0);
        }

        let identity = RankIdentity {
            worker: id.clone(),
            incarnation: entry.incarnation,
            rank,
            generation: owner.generation,
        };
        self.identities[lane] = Some(identity);
        self.lanes_in_use[lane / LANES] += 1;
    }

    /// Removes a worker and returns its lanes.
    pub(super) fn remove(&mut self, id: &WorkerId) -> Option<Vec<CacheOwner>> {
        let entry = self.by_id.remove(id)?;
        let lanes: Vec<CacheOwner> = entry.ranks.into_iter().map(|(_, owner)| owner).collect();
        for owner in &lanes {
            self.identities[owner.lane as usize] = None;
            self.lanes_in_use[owner.lane as usize / LANES] -= 1;
        }
        Some(lanes)
    }

    /// Returns the rank that `owner` refers to, or `None` if its lane has since been released or
    /// reassigned.
    pub(super) fn resolve_owner(&self, owner: CacheOwner) -> Option<&RankIdentity> {
        self.identities
            .get(owner.lane as usize)?
            .as_ref()
            .filter(|identity| identity.generation == owner.generation)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let entry_bytes = size_of::<(WorkerId, WorkerEntry)>() + size_of::<(u16, CacheOwner)>();
        self.by_id.capacity() * entry_bytes
            + self.identities.capacity() * size_of::<Option<RankIdentity>>()
    }
}
