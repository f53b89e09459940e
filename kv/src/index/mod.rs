//! Prefix index for KV-aware routing: how many leading blocks of a prompt each worker caches, and
//! on which tier.
//!
//! A block's hash covers its whole prefix, so the index keeps only *sampled* blocks, whose distance
//! grows with their depth (see [`Precision`]). A session then costs a few hundred entries, whatever
//! its length and its number of tiers, and a match is at most 1/64 too short. Each worker keeps a
//! [`CacheSummary`] of those blocks, and sends its changes as [`IndexUpdate`]s.
//!
//! An index that exceeds its memory budget halves its precision, and raises it again once the blocks
//! would fit. No worker or tier is forgotten. The index has one writer, and lookups run on the calling
//! thread.

mod caches;
mod checkpoints;
mod local;
mod lookup;
mod overlap;
mod precision;
mod summary;
mod table;
#[cfg(test)]
mod tests;
mod update;

use caches::{Caches, set_bit};
pub use local::LocalIndex;
use lookup::IndexView;
pub use overlap::{CacheOwner, Overlap};
use parking_lot::RwLock;
pub use precision::Precision;
use starling_ids::{BlockHash, WorkerId};
pub use summary::CacheSummary;
use table::{BYTES_PER_KEY, BlockTable, NUM_SHARDS};
pub use update::IndexUpdate;
use update::{DEVICE, DISK, HOST, Media, SPARSE_CLASS, class_precision};

use crate::groups::CacheGroups;
pub use crate::tier::{Tier, TierSizes};

/// Updates applied per lock acquisition, which bounds the time for which lookups wait.
const WRITE_BATCH: usize = 512;
/// Keys visited by one step of a sweep.
const SWEEP_BATCH: usize = 32_768;

/// Concurrent index from block hashes to the caches that hold them.
#[derive(Debug)]
pub struct PrefixIndex {
    state: RwLock<State>,
    max_bytes: usize,
}

/// The size of a [`PrefixIndex`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexStats {
    /// The sampled full-attention blocks that workers have published, once per worker and tier.
    pub num_blocks: usize,
    /// The estimated memory of the entries, excluding capacity left by removed ones.
    pub memory_bytes: usize,
    /// The precision of lookups.
    pub precision: Precision,
}

#[derive(Debug)]
struct State {
    table: BlockTable,
    caches: Caches,
    /// The precision at which updates are stored.
    precision: Precision,
    /// The lowest precision of any cache. It lags behind a rise until all have new snapshots.
    lookup_precision: Precision,
    sweep: Option<Sweep>,
}

/// A pass over the table that removes retired caches, and the blocks of a former precision.
#[derive(Debug)]
struct Sweep {
    next_shard: usize,
    slots: Vec<usize>,
}

impl PrefixIndex {
    /// Creates an empty index that keeps its blocks within about `max_bytes`.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            state: RwLock::default(),
            max_bytes,
        }
    }

    /// Adds an empty cache of `worker`. Lookups do not see it until it is [activated](Self::activate).
    pub fn add_cache(&self, worker: WorkerId) -> CacheOwner {
        let state = &mut *self.state.write();
        state.caches.add(worker, state.precision)
    }

    /// Applies a cache's updates. Does nothing if the cache has been removed.
    pub fn update(&self, owner: CacheOwner, updates: &[IndexUpdate]) {
        for batch in updates.chunks(WRITE_BATCH) {
            let state = &mut *self.state.write();
            if !state.caches.record(owner, batch) {
                return;
            }

            let is_full = state.precision == Precision::LOWEST && self.is_over_budget(state);
            // A full index takes no new block, not even when its worker reports a second tier.
            let is_stored = |update: &&IndexUpdate| {
                let is_new =
                    || update.old_media() == 0 || state.table.get(Some(update.key())).is_empty();
                class_precision(update.key().class()) <= state.precision && !(is_full && is_new())
            };
            let stored = Vec::from_iter(batch.iter().filter(is_stored));

            let keys = Vec::from_iter(stored.iter().map(|update| update.key()));
            state.table.prefetch(&keys);
            for update in stored {
                state
                    .table
                    .set(update.key(), owner.slot(), update.new_media());
            }
        }
    }

    /// Shows a cache to lookups, and at the same instant removes the cache `replaced`, whose cache groups
    /// it takes over.
    pub fn activate(&self, owner: CacheOwner, replaced: Option<CacheOwner>) {
        let mut state = self.state.write();
        state.caches.activate(owner);
        if let Some(replaced) = replaced {
            let groups = state.caches.get(replaced).and_then(|it| it.groups.clone());
            if let Some(cache) = state.caches.get_mut(owner) {
                cache.groups = groups;
            }
            state.retire(replaced);
        }
    }

    /// Removes a cache. [`Self::maintain`] frees its memory.
    pub fn remove_cache(&self, owner: CacheOwner) {
        self.state.write().retire(owner);
    }

    /// Removes all caches. Safe even if an interrupted update left the index inconsistent.
    pub fn clear(&self) {
        let mut state = self.state.write();
        let old = std::mem::take(&mut *state);
        state.caches.last_generation = old.caches.last_generation;
        // Lookups need not wait until the old table is freed.
        drop(state);
    }

    /// Sets the cache groups by which a cache's hits are judged. `None` stands for a dense model.
    pub fn set_groups(&self, owner: CacheOwner, groups: Option<&CacheGroups>) {
        let groups = groups
            .filter(|it| it.is_hybrid())
            .map(CacheGroups::first_parts);
        let is_new = (self.state.read().caches.get(owner)).is_some_and(|it| it.groups != groups);
        if is_new && let Some(cache) = self.state.write().caches.get_mut(owner) {
            cache.groups = groups;
        }
    }

    /// Returns whether the index has room for more of a cache's blocks than it holds, which only a new
    /// snapshot can supply.
    pub fn needs_snapshot(&self, owner: CacheOwner) -> bool {
        let state = self.state.read();
        let cache = state.caches.get(owner);
        cache.is_some_and(|cache| cache.precision < state.precision)
    }

    /// Frees some memory of removed caches, and adapts the precision to the budget. Takes about a
    /// millisecond at most, and must be called regularly.
    pub fn maintain(&self) {
        let state = self.state.read();
        let precision = self.fitting_precision(&state);
        let needs_sweep = state.sweep.is_some()
            || state.caches.needs_sweep()
            || precision < state.precision
            || (self.is_over_budget(&state) && state.caches.num_stale > 0);
        if !needs_sweep && precision == state.precision {
            return;
        }
        drop(state);

        let mut state = self.state.write();
        state.set_precision(precision);
        if needs_sweep {
            state.advance_sweep();
        }
    }

    /// Returns the prefixes that caches can reuse of a prompt with `prompt_tokens` tokens and the block
    /// hashes `chain`, in arbitrary order.
    ///
    /// A prefix in a shared store counts as one on the disk of every worker that uses the store. A
    /// hybrid model's prefixes end at a checkpoint before the prompt's last token. Its cache can
    /// appear twice: for the device, and for the offload tiers, which have their own checkpoints.
    pub fn overlaps(&self, chain: &[BlockHash], prompt_tokens: usize) -> Vec<Overlap> {
        let state = self.state.read();
        let view = IndexView {
            table: &state.table,
            caches: &state.caches,
            precision: state.lookup_precision,
        };

        let mut overlaps = view.match_prefixes(chain);
        if view.precision >= Precision::CHECKPOINTS {
            view.end_at_checkpoints(chain, prompt_tokens, &mut overlaps);
        }
        overlaps
    }

    /// Returns the worker of a cache, or `None` if the cache has been removed.
    pub fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        Some(self.state.read().caches.get(owner)?.worker.clone())
    }

    /// Returns the size and the precision of the index.
    pub fn stats(&self) -> IndexStats {
        let state = self.state.read();
        let counts = &state.caches.counts;
        IndexStats {
            num_blocks: counts.sum(DEVICE | HOST | DISK, |class| class != SPARSE_CLASS),
            memory_bytes: state.table.memory_bytes(),
            precision: state.lookup_precision,
        }
    }

    fn is_over_budget(&self, state: &State) -> bool {
        state.table.memory_bytes() > self.max_bytes
    }

    /// Returns the precision after the next step towards the budget.
    fn fitting_precision(&self, state: &State) -> Precision {
        let Precision(bits) = state.precision;
        if state.sweep.is_some() {
            return state.precision;
        }
        if self.is_over_budget(state) {
            // A sweep may be enough if it removes many blocks.
            let is_mostly_live = !state.caches.needs_sweep();
            return Precision(bits - u8::from(is_mostly_live)).max(Precision::LOWEST);
        }
        if state.precision == Precision::FULL || state.lookup_precision < state.precision {
            return state.precision;
        }

        // The margin keeps the precision from swinging back, and leaves room for the snapshots.
        let finer = Precision(bits + 1);
        let is_added = |class| class_precision(class) == finer;
        let added_bytes = state.caches.counts.sum(Media::MAX, is_added) * BYTES_PER_KEY;
        let fits = state.table.memory_bytes() + added_bytes < self.max_bytes / 2;
        if fits { finer } else { state.precision }
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            table: BlockTable::default(),
            caches: Caches::default(),
            precision: Precision::FULL,
            lookup_precision: Precision::FULL,
            sweep: None,
        }
    }
}

impl State {
    fn retire(&mut self, owner: CacheOwner) {
        self.caches.retire(owner);
        self.update_lookup_precision();
    }

    fn set_precision(&mut self, precision: Precision) {
        if precision != self.precision {
            self.precision = precision;
            for cache in self.caches.iter_mut() {
                cache.precision = cache.precision.min(precision);
            }
            self.update_lookup_precision();
        }
    }

    fn update_lookup_precision(&mut self) {
        let precisions = self.caches.iter().map(|cache| cache.precision);
        self.lookup_precision = precisions.min().unwrap_or(self.precision);
    }

    fn advance_sweep(&mut self) {
        let mut sweep = self.sweep.take().unwrap_or_else(|| {
            self.caches.num_stale = 0;
            Sweep {
                next_shard: 0,
                slots: std::mem::take(&mut self.caches.retired),
            }
        });
        let mut retired = vec![0; self.caches.active.len()];
        for slot in &sweep.slots {
            set_bit(&mut retired, *slot, true);
        }

        let mut num_visited = 0;
        while sweep.next_shard < NUM_SHARDS && num_visited < SWEEP_BATCH {
            let is_kept = |key: update::BlockKey| class_precision(key.class()) <= self.precision;
            num_visited += self.table.sweep(sweep.next_shard, &retired, is_kept);
            sweep.next_shard += 1;
        }

        if sweep.next_shard < NUM_SHARDS {
            self.sweep = Some(sweep);
        } else {
            self.caches.release(sweep.slots);
        }
    }
}
