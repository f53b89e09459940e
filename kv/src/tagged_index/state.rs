//! The tagged blocks of each worker, and their union.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use starling_ids::{BlockHash, WorkerId};

use crate::groups::CacheGroups;
use crate::hash::tag::{HashTag, shared_hash};
use crate::hash::{BucketDigests, BuildFoldHasher};
use crate::tier::Tier;

#[derive(Debug, Default)]
pub(super) struct TierBlocks {
    pub(super) hashes: HashSet<BlockHash, BuildFoldHasher>,
    pub(super) digests: BucketDigests,
    /// Whether a block was ignored since the tier was last replaced.
    pub(super) is_truncated: bool,
}

#[derive(Debug, Default)]
pub(super) struct WorkerBlocks {
    /// `None` for a dense model.
    pub(super) groups: Option<CacheGroups>,
    pub(super) tiers: [TierBlocks; Tier::ALL.len()],
    num_shared: usize,
}

impl WorkerBlocks {
    /// Engines do not name their stores, so all workers that report shared blocks use the same one.
    pub(super) fn uses_shared_store(&self) -> bool {
        self.num_shared > 0
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) workers: HashMap<WorkerId, WorkerBlocks>,
    pub(super) num_sparse: usize,
    pub(super) num_shared: usize,
    /// Blocks ignored for lack of room.
    pub(super) num_ignored: u64,
    /// The number of entries for each block.
    ref_counts: HashMap<BlockHash, u32, BuildFoldHasher>,
}

impl State {
    /// Returns whether any worker has the tagged block `hash`.
    pub(super) fn contains(&self, hash: BlockHash) -> bool {
        self.ref_counts.contains_key(&hash)
    }

    /// Returns whether block `hash` is in the shared store.
    pub(super) fn is_shared(&self, hash: BlockHash) -> bool {
        self.contains(shared_hash(hash))
    }

    pub(super) fn insert(
        &mut self,
        id: &WorkerId,
        tier: Tier,
        hashes: &[BlockHash],
        max_entries: usize,
    ) {
        let worker = self.workers.entry(id.clone()).or_default();
        let blocks = &mut worker.tiers[tier as usize];

        for &hash in hashes {
            let is_shared = HashTag::of(hash) == Some(HashTag::Shared);
            let num_entries = if is_shared {
                &mut self.num_shared
            } else {
                &mut self.num_sparse
            };

            if *num_entries >= max_entries && !blocks.hashes.contains(&hash) {
                blocks.is_truncated = true;
                self.num_ignored += 1;
            } else if blocks.hashes.insert(hash) {
                blocks.digests.toggle(hash);
                worker.num_shared += usize::from(is_shared);
                *num_entries += 1;
                *self.ref_counts.entry(hash).or_default() += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, id: &WorkerId, tier: Tier, hashes: &[BlockHash]) {
        let Some(worker) = self.workers.get_mut(id) else {
            return;
        };
        let blocks = &mut worker.tiers[tier as usize];

        for &hash in hashes {
            if blocks.hashes.remove(&hash)
                && let Entry::Occupied(mut ref_count) = self.ref_counts.entry(hash)
            {
                blocks.digests.toggle(hash);
                if HashTag::of(hash) == Some(HashTag::Shared) {
                    worker.num_shared -= 1;
                    self.num_shared -= 1;
                } else {
                    self.num_sparse -= 1;
                }

                *ref_count.get_mut() -= 1;
                if *ref_count.get() == 0 {
                    ref_count.remove();
                }
            }
        }
    }
}
