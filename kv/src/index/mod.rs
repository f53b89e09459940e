//! Prefix index for KV-aware routing: how many leading blocks of a prompt each worker caches, and
//! on which tier.
//!
//! Each block hash includes the parent block's hash, so looking up a prompt's hashes in order (its
//! *chain*) yields the exact number of matching blocks (the *depth*). Events from an earlier
//! *incarnation* of a worker, that is, from before it restarted, are rejected. Parent hashes in
//! `Stored` events are not validated; a wrong parent can give wrong match lengths.
//!
//! A shard records which ranks cache each block in a 64-bit *owner mask*. Each data-parallel rank
//! of a worker has one mask bit and one block table in a shard, together called a *lane*. Removing
//! or rebuilding the rank *retires* its lane. Shards are independent and have one writer at a time,
//! which yields to waiting readers within about 2 µs. Lookups run on the calling thread and visit
//! every shard.
//!
//! The index holds at most 61,440 ranks and `max_entries` *entries*, one per rank, tier and block.
//! Over that limit, the rank with the most entries loses its oldest blocks that were not recently
//! matched. An entry takes 36 to 65 bytes, or 10 to 23 if another rank in the shard has the block.

mod blocks;
mod compaction;
mod hash_table;
mod lookup;
mod overlap;
mod page;
mod prefetch;
mod shard;
mod spin_lock;
#[cfg(test)]
mod tests;
mod worker_registry;

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use hash_table::Fingerprint;
pub use overlap::{CacheId, CacheOwner, Overlap, PrefixMatch};
use parking_lot::RwLock;
use shard::{LANES, LaneRetired, LaneTarget, Shard};
use spin_lock::SpinRwLock;
use starling_ids::{BlockHash, Incarnation, WorkerId};
use thiserror::Error;
use worker_registry::WorkerRegistry;

use self::page::Page;
use self::shard::WriteProgress;
use crate::events::KvEvent;
use crate::hash::{BucketDigests, BuildFoldHasher};
pub use crate::tier::Tier;

const MAX_SHARDS: usize = 1024;
/// Lanes (owner mask bits) per shard assigned to worker ranks. The rest are spares for rebuilding a
/// rank's entries from a snapshot.
const ASSIGNABLE_LANES: usize = 60;
/// Shards that a lookup prefetches together.
const PREFETCH_SHARDS: usize = 8;
/// Work budget, in blocks, of one maintenance or eviction step.
const MAINTENANCE_BATCH: usize = 256;

/// Capacity and sharding of a [`PrefixIndex`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexLimits {
    /// Maximum number of (rank, tier, block) entries, at least 1.
    pub max_entries: usize,
    /// Initial shard count, ideally one per writer thread. More are added when these fill up.
    pub shards: usize,
}

impl Default for IndexLimits {
    /// 20 million entries (at most 1.2 GB) and one shard.
    fn default() -> Self {
        Self {
            max_entries: 20_000_000,
            shards: 1,
        }
    }
}

/// The effect of one index update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ApplyStats {
    /// Entries added.
    pub added: usize,
    /// Entries removed by the update.
    pub removed: usize,
    /// Blocks that were already present (store) or absent (remove).
    pub unchanged: usize,
    /// Entries evicted because the index was full.
    pub evicted: usize,
}

/// A rejected index update. The index is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IndexError {
    /// The worker was never added or has been removed.
    #[error("worker {0} is not in the index")]
    UnknownWorker(WorkerId),
    /// The update is from an earlier incarnation.
    #[error("incarnation {received} of worker {worker} is stale; the current one is {current}")]
    StaleIncarnation {
        /// The sending worker.
        worker: WorkerId,
        /// The update's incarnation.
        received: Incarnation,
        /// The registered incarnation.
        current: Incarnation,
    },
    /// The update is from a newer incarnation. Call [`PrefixIndex::add_worker`] first.
    #[error("incarnation {received} of worker {worker} is newer than the registered {current}")]
    NewIncarnation {
        /// The sending worker.
        worker: WorkerId,
        /// The update's incarnation.
        received: Incarnation,
        /// The registered incarnation.
        current: Incarnation,
    },
    /// The index already holds the maximum number of worker ranks.
    #[error("prefix index is at its limit of 61440 ranks")]
    TooManyWorkers,
}

/// Concurrent index from block hashes to the worker ranks that cache them.
#[derive(Debug)]
pub struct PrefixIndex {
    limits: IndexLimits,
    registry: RwLock<WorkerRegistry>,
    /// The first `num_shards` are initialized.
    shards: Box<[OnceLock<Box<SpinRwLock<Shard>>>]>,
    num_shards: AtomicUsize,
    num_entries: AtomicUsize,
}

/// A worker's report of the blocks it caches in one bucket, a range of block hashes with its own
/// digest.
#[derive(Debug, Clone, Copy)]
pub struct BucketContents<'a> {
    /// Bucket index, less than [`BucketDigests::BUCKETS`].
    pub bucket: usize,
    /// All blocks of the bucket, in any order. Blocks of other buckets are ignored.
    pub blocks: &'a [BlockHash],
}

impl PrefixIndex {
    /// Creates an empty index.
    pub fn new(limits: IndexLimits) -> Self {
        let shards = limits.shards.clamp(1, MAX_SHARDS);
        Self {
            limits: IndexLimits {
                max_entries: limits.max_entries.max(1),
                shards,
            },
            registry: RwLock::default(),
            shards: (0..MAX_SHARDS).map(|_| OnceLock::new()).collect(),
            num_shards: AtomicUsize::new(0),
            num_entries: AtomicUsize::new(0),
        }
    }

    /// Registers a worker with an empty cache, replacing any earlier incarnation. Idempotent.
    pub fn add_worker(&self, id: WorkerId, incarnation: Incarnation) -> Result<(), IndexError> {
        let mut registry = self.registry.write();
        if let Some(current) = registry.incarnation(&id) {
            if incarnation == current {
                return Ok(());
            }
            if incarnation < current {
                return Err(IndexError::StaleIncarnation {
                    worker: id,
                    received: incarnation,
                    current,
                });
            }
            self.remove_worker_lanes(&mut registry, &id);
        }
        let owner = self.open_lane(&registry)?;
        registry.add(id.clone(), incarnation);
        registry.assign_lane(&id, 0, owner);
        Ok(())
    }

    /// Removes a worker and its blocks. Returns `false` if the worker was not registered.
    pub fn remove_worker(&self, id: &WorkerId) -> bool {
        self.remove_worker_lanes(&mut self.registry.write(), id)
    }

    /// Removes all workers. Safe even if an interrupted update left the index inconsistent.
    pub fn clear(&self) {
        let mut registry = self.registry.write();
        *registry = WorkerRegistry::default();
        for lock in self.shard_locks() {
            lock.write().clear();
        }
        self.num_entries.store(0, Ordering::Relaxed);
    }

    /// Applies an event to the worker's default cache (rank 0, device).
    pub fn apply(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        event: &KvEvent,
    ) -> Result<ApplyStats, IndexError> {
        self.apply_to_cache(id, incarnation, CacheId::default(), event)
    }

    /// Applies an event to `cache`, registering its rank on first use. The tier of an offload event
    /// overrides `cache.tier`.
    pub fn apply_to_cache(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        cache: CacheId,
        event: &KvEvent,
    ) -> Result<ApplyStats, IndexError> {
        let tier = match event {
            KvEvent::OffloadStored { tier, .. }
            | KvEvent::OffloadRemoved { tier, .. }
            | KvEvent::OffloadCleared { tier } => *tier,
            KvEvent::Stored { .. } | KvEvent::Removed { .. } | KvEvent::Cleared => cache.tier,
        };

        let owner = self.get_or_create_owner(id, incarnation, cache.rank)?;
        let to_index_error = |LaneRetired| unknown_worker(id);

        match event {
            KvEvent::Stored { parent, blocks } | KvEvent::OffloadStored { parent, blocks, .. } => {
                let mut stats = self
                    .store(owner, tier, *parent, blocks)
                    .map_err(to_index_error)?;
                stats.evicted = self.enforce_limit();
                Ok(stats)
            }
            KvEvent::Removed { blocks } | KvEvent::OffloadRemoved { blocks, .. } => {
                self.remove(owner, tier, blocks).map_err(to_index_error)
            }
            KvEvent::Cleared | KvEvent::OffloadCleared { .. } => {
                self.reset_cache(id, incarnation, CacheId { tier, ..cache }, &[])
            }
        }
    }

    /// Replaces the contents of `overlaps` with every rank's non-empty prefix match, unordered.
    pub fn overlaps(&self, chain: &[BlockHash], overlaps: &mut Vec<Overlap>) {
        overlaps.clear();
        let num_shards = self.num_shards.load(Ordering::Acquire);
        let groups = self.shards[..num_shards].chunks(PREFETCH_SHARDS);
        for (group, locks) in groups.enumerate() {
            prefetch_shards(locks, chain);
            for (index, lock) in locks.iter().enumerate() {
                let Some(shard) = lock.get().map(|lock| lock.read()) else {
                    continue;
                };
                let shard_index = group * PREFETCH_SHARDS + index;
                shard.match_prefix(chain, u64::MAX, |lane, overlap| {
                    overlaps.push(Overlap {
                        owner: CacheOwner::new(shard_index, lane, shard.generations[lane]),
                        device: overlap.device,
                        total: overlap.total,
                        host: overlap.host,
                        disk: overlap.disk,
                        branch_point: 0,
                    });
                });
            }
        }
    }

    /// Returns the current handle of a worker's rank.
    pub fn owner(&self, id: &WorkerId, rank: u16) -> Option<CacheOwner> {
        self.registry.read().owner(id, rank)
    }

    /// Returns the worker, incarnation and rank of `owner`, or `None` if the handle is stale.
    pub fn resolve_owner(&self, owner: CacheOwner) -> Option<(WorkerId, Incarnation, u16)> {
        let registry = self.registry.read();
        let identity = registry.resolve_owner(owner)?;
        Some((identity.worker.clone(), identity.incarnation, identity.rank))
    }

    /// Returns the best `limit` prefix matches, ordered by matched blocks on the device, then
    /// across all tiers, then by worker ID.
    pub fn matches(&self, chain: &[BlockHash], limit: usize) -> Vec<PrefixMatch> {
        let mut overlaps = Vec::new();
        self.overlaps(chain, &mut overlaps);

        let registry = self.registry.read();
        let with_identity =
            |overlap: Overlap| Some((overlap, registry.resolve_owner(overlap.owner)?));
        let mut matches: Vec<_> = overlaps.into_iter().filter_map(with_identity).collect();

        matches.sort_unstable_by(|(a, a_identity), (b, b_identity)| {
            let depths = (b.device, b.total).cmp(&(a.device, a.total));
            depths
                .then_with(|| a_identity.worker.cmp(&b_identity.worker))
                .then(a_identity.rank.cmp(&b_identity.rank))
        });
        matches.truncate(limit);

        let to_match =
            |(overlap, identity): (Overlap, &worker_registry::RankIdentity)| PrefixMatch {
                worker: identity.worker.clone(),
                incarnation: identity.incarnation,
                rank: identity.rank,
                depth: overlap.device as usize,
                total_depth: overlap.total as usize,
                host: overlap.host as usize,
                disk: overlap.disk as usize,
            };
        matches.into_iter().map(to_match).collect()
    }

    /// Returns the longest prefix of `chain`, in blocks, on the device of any of the worker's
    /// ranks. `chain` must start at a root block.
    pub fn depth(&self, id: &WorkerId, chain: &[BlockHash]) -> usize {
        let mut deepest = 0;
        for (_, owner) in self.registry.read().ranks(id) {
            let (shard, target) = locate(*owner, Tier::Device);
            let Some(lock) = self.shard_lock(shard) else {
                continue;
            };
            lock.read()
                .match_prefix(chain, 1 << target.lane, |_, overlap| {
                    deepest = deepest.max(overlap.device)
                });
        }
        deepest as usize
    }

    /// Returns the per-bucket digests of `cache`, which are empty if it is unknown.
    pub fn digests(&self, id: &WorkerId, cache: CacheId) -> BucketDigests {
        self.with_summary(id, cache, |summary| summary.digests.clone())
            .unwrap_or_default()
    }

    /// Returns the number of (rank, tier, block) entries.
    pub fn num_entries(&self) -> usize {
        // A store adds to the counter only after writing all its blocks. A concurrent removal of
        // those blocks can subtract first and briefly wrap the counter below zero.
        (self.num_entries.load(Ordering::Relaxed) as isize).max(0) as usize
    }

    /// Estimates memory usage from allocated capacities.
    pub fn memory_bytes(&self) -> usize {
        let shard = |lock: &SpinRwLock<Shard>| {
            let shard = lock.read();
            let lane = size_of::<shard::Lane>() + 3 * BucketDigests::HEAP_BYTES;
            let tables: usize = shard.lanes.iter().map(|lane| lane.table.heap_bytes()).sum();
            let lanes = shard.lanes.len() * lane + tables;
            size_of::<Shard>()
                + shard.blocks.heap_bytes()
                + lanes
                + shard.eviction_queue.capacity() * 8
        };
        let locks = self.shards.len() * size_of::<OnceLock<Box<SpinRwLock<Shard>>>>();
        locks + self.registry.read().heap_bytes() + self.shard_locks().map(shard).sum::<usize>()
    }

    fn with_summary<T>(
        &self,
        id: &WorkerId,
        cache: CacheId,
        read: impl FnOnce(&shard::TierSummary) -> T,
    ) -> Option<T> {
        let owner = self.registry.read().owner(id, cache.rank)?;
        let (shard, target) = locate(owner, cache.tier);
        let shard = self.shard_lock(shard)?.read();
        let lane = shard.lane(target.lane, target.generation).ok()?;
        Some(read(&lane.summaries[cache.tier as usize]))
    }

    fn shard_lock(&self, shard: usize) -> Option<&SpinRwLock<Shard>> {
        self.shards.get(shard)?.get().map(|lock| &**lock)
    }

    fn shard_locks(&self) -> impl Iterator<Item = &SpinRwLock<Shard>> {
        let num_shards = self.num_shards.load(Ordering::Acquire);
        self.shards[..num_shards]
            .iter()
            .filter_map(|lock| lock.get().map(|lock| &**lock))
    }
}

// Write path. Lock order: the registry, then a shard. No lock is held between batches.
impl PrefixIndex {
    /// Replaces rank 0's device blocks with `inventory`: `(parent, hash)` pairs in any order.
    pub fn reset(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<ApplyStats, IndexError> {
        self.reset_cache(id, incarnation, CacheId::default(), inventory)
    }

    /// Replaces the blocks of `cache` with `inventory`. The switch is atomic for lookups if the
    /// rank uses no other tier and a spare lane is available.
    pub fn reset_cache(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        cache: CacheId,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<ApplyStats, IndexError> {
        let owner = self.get_or_create_owner(id, incarnation, cache.rank)?;
        let (shard, target) = locate(owner, cache.tier);

        let uses_other_tiers = self.with_shard_mut(shard, |shard| {
            let lane = shard.lane(target.lane, target.generation)?;
            Ok(lane.entries() > lane.summaries[cache.tier as usize].blocks)
        });

        let to_index_error = |LaneRetired| unknown_worker(id);
        let mut stats = if uses_other_tiers.map_err(to_index_error)? {
            let old = self
                .list_blocks(owner, cache.tier, None)
                .map_err(to_index_error)?;
            self.replace(owner, cache.tier, &old, inventory)
                .map_err(to_index_error)?
        } else {
            self.rebuild_lane(id, incarnation, cache, inventory)?
        };

        stats.evicted = self.enforce_limit();
        Ok(stats)
    }

    /// Replaces the blocks in one hash bucket of `cache`, for use when the bucket's digest differs
    /// from the worker's.
    pub fn repair(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        cache: CacheId,
        contents: BucketContents<'_>,
    ) -> Result<ApplyStats, IndexError> {
        let BucketContents { bucket, blocks } = contents;
        let owner = self.get_or_create_owner(id, incarnation, cache.rank)?;
        let in_bucket = |hash: &&BlockHash| BucketDigests::bucket(**hash) == bucket;
        let expected: HashSet<BlockHash, BuildFoldHasher> =
            blocks.iter().filter(in_bucket).copied().collect();
        let to_index_error = |LaneRetired| unknown_worker(id);
        let mut stale = self
            .list_blocks(owner, cache.tier, Some(bucket))
            .map_err(to_index_error)?;
        stale.retain(|hash| !expected.contains(hash));
        let unchained: Vec<_> = expected.into_iter().map(|hash| (None, hash)).collect();
        let mut stats = self
            .replace(owner, cache.tier, &stale, &unchained)
            .map_err(to_index_error)?;
        stats.evicted = self.enforce_limit();
        Ok(stats)
    }

    /// Lists the blocks of `cache`, or of one of its buckets, unordered. Empty for an unknown
    /// cache.
    pub fn cached_blocks(
        &self,
        id: &WorkerId,
        cache: CacheId,
        bucket: Option<usize>,
    ) -> Vec<BlockHash> {
        let owner = self.registry.read().owner(id, cache.rank);
        owner
            .and_then(|owner| self.list_blocks(owner, cache.tier, bucket).ok())
            .unwrap_or_default()
    }

    fn list_blocks(
        &self,
        owner: CacheOwner,
        tier: Tier,
        bucket: Option<usize>,
    ) -> Result<Vec<BlockHash>, LaneRetired> {
        let (shard, target) = locate(owner, tier);
        let lock = self.shard_lock(shard).ok_or(LaneRetired)?;
        lock.read().list_blocks(target, bucket)
    }

    /// Loads `inventory` into a spare lane that lookups cannot see, then swaps it with the rank's
    /// current lane.
    fn rebuild_lane(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        cache: CacheId,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<ApplyStats, IndexError> {
        let old = self.get_or_create_owner(id, incarnation, cache.rank)?;
        let (shard, _) = locate(old, cache.tier);
        let fill = |owner| {
            self.replace(owner, cache.tier, &[], inventory)
                .map_err(|LaneRetired| unknown_worker(id))
        };

        let spare = if inventory.is_empty() {
            None
        } else {
            self.with_shard_mut(shard, |shard| Ok(shard.open_lane(false)))
                .ok()
                .flatten()
        };
        let Some((lane, generation)) = spare else {
            // Without a spare lane, the rank appears empty until it is refilled.
            let removed = self.swap_lane(id, incarnation, cache.rank, old, None)?;
            let filled = fill(self.get_or_create_owner(id, incarnation, cache.rank)?)?;
            return Ok(ApplyStats { removed, ..filled });
        };

        let new = CacheOwner::new(shard, lane, generation);
        let swapped = fill(new).and_then(|filled| {
            let removed = self.swap_lane(id, incarnation, cache.rank, old, Some(new))?;
            Ok(ApplyStats { removed, ..filled })
        });
        swapped.inspect_err(|_| self.retire(new))
    }

    /// Moves a rank to `new`, or to an empty lane. Returns the retired lane's entry count.
    fn swap_lane(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        rank: u16,
        old: CacheOwner,
        new: Option<CacheOwner>,
    ) -> Result<usize, IndexError> {
        let mut registry = self.registry.write();
        if registry.find(id, incarnation, rank)? != Some(old) {
            return Err(unknown_worker(id));
        }

        let (shard_index, target) = locate(old, Tier::Device);
        let lock = self
            .shard_lock(shard_index)
            .ok_or_else(|| unknown_worker(id))?;
        let mut shard = lock.write();
        let removed = shard.retire(target.lane);
        self.num_entries.fetch_sub(removed, Ordering::Relaxed);

        let new = match new {
            Some(new) => {
                shard.activate(new.lane as usize % LANES);
                new
            }
            None => {
                // If no other lane is free, `open_lane` reuses the one retired above.
                let (lane, generation) = shard.open_lane(true).ok_or(IndexError::TooManyWorkers)?;
                CacheOwner::new(shard_index, lane, generation)
            }
        };
        drop(shard);

        registry.assign_lane(id, rank, new);
        Ok(removed)
    }

    /// Removes `stale`, then stores `inventory`. Consecutive pairs that form a chain are stored
    /// together.
    fn replace(
        &self,
        owner: CacheOwner,
        tier: Tier,
        stale: &[BlockHash],
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<ApplyStats, LaneRetired> {
        let mut stats = ApplyStats {
            removed: self.remove(owner, tier, stale)?.removed,
            ..ApplyStats::default()
        };
        let mut hashes = Vec::new();
        for chain in inventory.chunk_by(|previous, next| next.0 == Some(previous.1)) {
            hashes.clear();
            hashes.extend(chain.iter().map(|(_, hash)| *hash));
            let stored = self.store(owner, tier, chain[0].0, &hashes)?;
            stats.added += stored.added;
            stats.unchanged += stored.unchanged;
        }
        Ok(stats)
    }

    fn store(
        &self,
        owner: CacheOwner,
        tier: Tier,
        mut parent: Option<BlockHash>,
        chain: &[BlockHash],
    ) -> Result<ApplyStats, LaneRetired> {
        let (shard, target) = locate(owner, tier);
        let mut added = 0;
        let result = self.write_batched(shard, chain, |shard, rest, readers_waiting| {
            let written = shard.store(target, parent, rest, readers_waiting)?;
            added += written.entries;
            parent = rest[..written.blocks].last().copied();
            Ok(written)
        });
        // Update once per event, because writers of all shards contend on this counter.
        self.num_entries.fetch_add(added, Ordering::Relaxed);
        result.map(|()| ApplyStats {
            added,
            unchanged: chain.len() - added,
            ..ApplyStats::default()
        })
    }

    fn remove(
        &self,
        owner: CacheOwner,
        tier: Tier,
        blocks: &[BlockHash],
    ) -> Result<ApplyStats, LaneRetired> {
        let (shard, target) = locate(owner, tier);
        let mut removed = 0;
        let result = self.write_batched(shard, blocks, |shard, rest, readers_waiting| {
            let written = shard.remove(target, rest, readers_waiting)?;
            removed += written.entries;
            Ok(written)
        });
        self.num_entries.fetch_sub(removed, Ordering::Relaxed);
        result.map(|()| ApplyStats {
            removed,
            unchanged: blocks.len() - removed,
            ..ApplyStats::default()
        })
    }

    /// Splits a write into short critical sections, with maintenance between them.
    fn write_batched(
        &self,
        shard: usize,
        mut blocks: &[BlockHash],
        mut write: impl FnMut(
            &mut Shard,
            &[BlockHash],
            &dyn Fn() -> bool,
        ) -> Result<WriteProgress, LaneRetired>,
    ) -> Result<(), LaneRetired> {
        let lock = self.shard_lock(shard).ok_or(LaneRetired)?;
        let readers_waiting = || lock.has_waiting_readers();

        while !blocks.is_empty() {
            let mut shard = lock.write_after_readers();
            let written = write(&mut shard, blocks, &readers_waiting)?;
            let needs = shard.maintenance_needs();
            drop(shard);
            blocks = &blocks[written.blocks..];

            // One critical section per maintenance task, so that lookups can interleave.
            if needs.spare_pages {
                // Allocate outside the lock.
                let pages = Page::allocate_batch();
                let mut shard = lock.write_after_readers();
                shard.blocks.pages.add_spare_pages(pages);
            }
            if needs.cleanup {
                lock.write_after_readers().run_maintenance(written.blocks);
            }
        }

        Ok(())
    }

    /// Yields to waiting readers, then runs `write` under the shard's write lock.
    fn with_shard_mut<T>(
        &self,
        shard: usize,
        write: impl FnOnce(&mut Shard) -> Result<T, LaneRetired>,
    ) -> Result<T, LaneRetired> {
        let lock = self.shard_lock(shard).ok_or(LaneRetired)?;
        write(&mut lock.write_after_readers())
    }

    fn get_or_create_owner(
        &self,
        id: &WorkerId,
        incarnation: Incarnation,
        rank: u16,
    ) -> Result<CacheOwner, IndexError> {
        if let Some(owner) = self.registry.read().find(id, incarnation, rank)? {
            return Ok(owner);
        }
        let mut registry = self.registry.write();
        if let Some(owner) = registry.find(id, incarnation, rank)? {
            return Ok(owner);
        }
        let owner = self.open_lane(&registry)?;
        registry.assign_lane(id, rank, owner);
        Ok(owner)
    }

    /// Opens a lane in the least loaded shard.
    fn open_lane(&self, registry: &WorkerRegistry) -> Result<CacheOwner, IndexError> {
        let in_use = |shard: usize| registry.lanes_in_use.get(shard).copied().unwrap_or(0);
        let initialized = self.num_shards.load(Ordering::Acquire);
        let shards = initialized.max(self.limits.shards);
        let least_loaded = (0..shards)
            .min_by_key(|shard| in_use(*shard))
            .filter(|shard| in_use(*shard) < ASSIGNABLE_LANES);
        let shard_index = least_loaded.unwrap_or(shards);
        if shard_index >= MAX_SHARDS {
            return Err(IndexError::TooManyWorkers);
        }
        for shard in &self.shards[..=shard_index] {
            shard.get_or_init(Box::default);
        }
        self.num_shards
            .fetch_max(shard_index + 1, Ordering::Release);
        let (lane, generation) = self
            .shard_lock(shard_index)
            .and_then(|lock| lock.write().open_lane(true))
            .ok_or(IndexError::TooManyWorkers)?;
        Ok(CacheOwner::new(shard_index, lane, generation))
    }

    fn remove_worker_lanes(&self, registry: &mut WorkerRegistry, id: &WorkerId) -> bool {
        let Some(lanes) = registry.remove(id) else {
            return false;
        };
        for owner in lanes {
            self.retire(owner);
        }
        true
    }

    fn retire(&self, owner: CacheOwner) {
        let (shard, target) = locate(owner, Tier::Device);
        let result = self.with_shard_mut(shard, |shard| {
            shard.lane(target.lane, target.generation)?;
            self.num_entries
                .fetch_sub(shard.retire(target.lane), Ordering::Relaxed);
            Ok(())
        });
        // A lane that was already retired needs no cleanup.
        result.unwrap_or(());
    }

    /// If the index is over `max_entries`, evicts from the rank with the most entries. Evicts about
    /// 0.1% extra so that the next stores need not evict again. Returns the number evicted.
    fn enforce_limit(&self) -> usize {
        let limit = self.limits.max_entries;
        if self.num_entries() <= limit {
            return 0;
        }

        let low_watermark = limit - limit / 1024;
        let mut evicted = 0;
        while let excess @ 1.. = self.num_entries().saturating_sub(low_watermark) {
            let largest_lanes = self.shard_locks().filter_map(|lock| {
                let (lane, entries) = lock.read().largest_lane()?;
                Some((entries, lock, lane))
            });
            let Some((_, lock, lane)) = largest_lanes.max_by_key(|(entries, ..)| *entries) else {
                break;
            };

            let mut shard = lock.write_after_readers();
            let removed = shard.evict(lane, excess.min(MAINTENANCE_BATCH));
            self.num_entries.fetch_sub(removed, Ordering::Relaxed);
            if removed == 0 {
                break;
            }
            evicted += removed;
        }

        evicted
    }
}

fn unknown_worker(id: &WorkerId) -> IndexError {
    IndexError::UnknownWorker(id.clone())
}

/// Prefetches the start of `chain` in each shard, so that the CPU cache misses of different shards
/// overlap. Skips write-locked shards.
fn prefetch_shards(locks: &[OnceLock<Box<SpinRwLock<Shard>>>], chain: &[BlockHash]) {
    let Some(first) = chain.first().filter(|_| locks.len() > 1) else {
        return;
    };
    let fingerprint = Fingerprint::from_hash(*first);
    let shards = || locks.iter().filter_map(|lock| lock.get()?.try_read());
    shards().for_each(|shard| shard.blocks.prefetch(fingerprint));
    shards().for_each(|shard| shard.blocks.prefetch_run(*first, fingerprint));
}

/// Returns the owner's shard index and its lane within that shard.
fn locate(owner: CacheOwner, tier: Tier) -> (usize, LaneTarget) {
    let target = LaneTarget {
        lane: owner.lane() % LANES,
        generation: owner.generation,
        tier,
    };
    (owner.lane() / LANES, target)
}
