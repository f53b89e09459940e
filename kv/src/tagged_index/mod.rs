//! The router's index of [tagged](crate::hash::tag) blocks: the sparse blocks of hybrid models, and
//! the blocks in a store that workers share.
//!
//! These blocks need point lookups, which the [`PrefixIndex`] does not have. [`TaggedIndex`] takes
//! them out of a worker's events and snapshots, and corrects the prefix index's matches with them.
//! It has one writer. Lookups take no lock unless some worker has sparse groups or a shared store.

mod lookup;
mod state;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use starling_ids::{BlockHash, WorkerId};
use state::State;

use crate::events::KvEvent;
use crate::groups::CacheGroups;
use crate::hash::tag::is_tagged;
use crate::hash::{BucketDigests, BuildFoldHasher};
use crate::index::{Overlap, PrefixIndex};
use crate::tier::Tier;

/// Default limit on (worker, tier, block) entries of each tag. An entry takes up to 130 bytes.
const MAX_ENTRIES: usize = 3_000_000;
/// Blocks written per lock acquisition, which bounds the time for which lookups wait.
const WRITE_BATCH: usize = 256;

/// Index of the workers' tagged blocks.
///
/// Blocks beyond the limit are ignored. Each tag has its own limit, because shared stores may never
/// report evictions and would otherwise crowd out the checkpoints.
#[derive(Debug)]
pub struct TaggedIndex {
    state: RwLock<State>,
    /// Whether `state` has any worker.
    is_used: AtomicBool,
    max_entries: usize,
}

impl Default for TaggedIndex {
    fn default() -> Self {
        Self::new(MAX_ENTRIES)
    }
}

impl TaggedIndex {
    /// Creates an index of at most `max_entries` (worker, tier, block) entries of each tag.
    pub fn new(max_entries: usize) -> Self {
        Self {
            state: RwLock::default(),
            is_used: AtomicBool::new(false),
            max_entries,
        }
    }

    /// Returns whether blocks of a worker's tier were ignored, and there is still no room for them.
    pub fn is_truncated(&self, id: &WorkerId, tier: Tier) -> bool {
        let state = self.state.read();
        let worker = state.workers.get(id);
        let num_shared = if tier == Tier::Disk {
            state.num_shared
        } else {
            0
        };
        let is_full = state.num_sparse.max(num_shared) * 100 >= self.max_entries * 99;
        is_full && worker.is_some_and(|worker| worker.tiers[tier as usize].is_truncated)
    }

    /// Returns the number of blocks that were ignored since the last call.
    pub fn take_num_ignored(&self) -> u64 {
        if self.state.read().num_ignored == 0 {
            return 0;
        }
        std::mem::take(&mut self.state.write().num_ignored)
    }

    /// Sets the cache groups by which a worker's hits are judged. `None` stands for a dense model.
    pub fn set_groups(&self, id: &WorkerId, groups: Option<&CacheGroups>) {
        let groups = groups.filter(|groups| groups.is_hybrid());
        let groups = groups.map(CacheGroups::first_parts);
        let state = self.state.read();
        if state
            .workers
            .get(id)
            .and_then(|worker| worker.groups.as_ref())
            == groups.as_ref()
        {
            return;
        }
        drop(state);

        let mut state = self.state.write();
        state.workers.entry(id.clone()).or_default().groups = groups;
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Applies `event` to the tagged blocks, and removes them from it.
    pub fn extract(&self, id: &WorkerId, event: &mut KvEvent) {
        let tier = event.tier();
        let take_tagged = |blocks: &mut Vec<BlockHash>| -> Vec<_> {
            blocks.extract_if(.., |hash| is_tagged(*hash)).collect()
        };

        match event {
            KvEvent::Stored { blocks, .. } | KvEvent::OffloadStored { blocks, .. } => {
                self.insert(id, tier, &take_tagged(blocks));
            }
            KvEvent::Removed { blocks } | KvEvent::OffloadRemoved { blocks, .. } => {
                self.remove(id, tier, &take_tagged(blocks));
            }
            KvEvent::Cleared | KvEvent::OffloadCleared { .. } => self.replace(id, tier, None, &[]),
        }
    }

    /// Replaces the blocks of a tier, or those in one of its hash buckets, with `blocks`.
    pub fn replace(&self, id: &WorkerId, tier: Tier, bucket: Option<usize>, blocks: &[BlockHash]) {
        let expected: HashSet<_, BuildFoldHasher> = blocks.iter().copied().collect();
        let is_stale = |hash: &BlockHash| {
            bucket.is_none_or(|bucket| BucketDigests::bucket(*hash) == bucket)
                && !expected.contains(hash)
        };
        let stale: Vec<_> = {
            let state = self.state.read();
            let worker = state.workers.get(id).into_iter();
            let hashes = worker.flat_map(|worker| &worker.tiers[tier as usize].hashes);
            hashes.copied().filter(is_stale).collect()
        };

        self.remove(id, tier, &stale);
        if bucket.is_none()
            && let Some(worker) = self.state.write().workers.get_mut(id)
        {
            worker.tiers[tier as usize].is_truncated = false;
        }
        self.insert(id, tier, blocks);
    }

    /// Removes a worker and its blocks.
    pub fn remove_worker(&self, id: &WorkerId) {
        for tier in Tier::ALL {
            self.replace(id, tier, None, &[]);
        }

        let mut state = self.state.write();
        state.workers.remove(id);
        self.is_used
            .store(!state.workers.is_empty(), Ordering::Relaxed);
    }

    /// Removes all workers.
    pub fn clear(&self) {
        *self.state.write() = State::default();
        self.is_used.store(false, Ordering::Relaxed);
    }

    /// Adds the blocks of a worker's tier to `digests`.
    pub fn add_digests(&self, id: &WorkerId, tier: Tier, digests: &mut BucketDigests) {
        if let Some(worker) = self.state.read().workers.get(id) {
            digests.merge(&worker.tiers[tier as usize].digests);
        }
    }

    /// Returns the prefixes that workers can reuse of a prompt with the block hashes `chain`.
    ///
    /// A prefix in the shared store counts as one on the disk of every worker that uses the store.
    /// A hybrid model's prefixes end at a checkpoint before the prompt's last token. Its worker can
    /// appear twice: for the device, and for the offload tiers, which have their own checkpoints.
    pub fn overlaps(
        &self,
        index: &PrefixIndex,
        chain: &[BlockHash],
        prompt_tokens: usize,
    ) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        index.overlaps(chain, &mut overlaps);

        if self.is_used.load(Ordering::Relaxed) {
            let state = self.state.read();
            lookup::add_shared_prefix(&state, index, chain, &mut overlaps);
            lookup::end_at_checkpoints(&state, index, chain, prompt_tokens, &mut overlaps);
        }
        overlaps
    }

    fn insert(&self, id: &WorkerId, tier: Tier, blocks: &[BlockHash]) {
        for batch in blocks.chunks(WRITE_BATCH) {
            self.state.write().insert(id, tier, batch, self.max_entries);
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    fn remove(&self, id: &WorkerId, tier: Tier, blocks: &[BlockHash]) {
        for batch in blocks.chunks(WRITE_BATCH) {
            self.state.write().remove(id, tier, batch);
        }
    }
}
