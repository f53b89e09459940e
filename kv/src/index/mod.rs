//! The prefix index: for a chain of block hashes, how many of its leading blocks each worker holds, and on which tier.
//!
//! Called by the indexer: events change it, look-ups read it, from any thread. Hashes are chained, so a block stands for
//! all before it, and a walk along the request's chain gives exact depths: a worker's depth ends at the first block it
//! lacks, and comes back when that block does. Never: counts what a worker of an earlier life said.
//!
//! Workers are spread over shards of 64 lanes. A shard has one writer at a time, in sections that end within a
//! microsecond or two when a reader comes; readers look inline. Shards share nothing, so as many threads as there are shards
//! write at once, and a look-up asks each shard in turn.
//! Bounds: `memberships_max` (worker, block) pairs; beyond it the worker that holds most loses its oldest blocks that no
//! match went through lately. At most 61,440 ranks. 36 to 65 bytes for a pair that no other worker of the shard shares,
//! 10 to 23 for one that is shared; what is removed is given back.
//! Events are believed to be chains, as their contract says: a worker that sends others can spoil the depths of those chains.

mod blocks;
mod spin_lock;
mod page;
mod overlap;
mod prefetch;
mod worker_registry;
mod shard;
mod hash_table;
#[cfg(test)]
mod tests;
mod compaction;
mod lookup;

use std::sync::OnceLock;
use std::sync::PoisonError;
use std::sync::RwLock;
use std::sync::RwLockReadGuard;
use std::sync::RwLockWriteGuard;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;

use starling_ids::BlockHash;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use thiserror::Error;

use crate::events::KvEvent;
use crate::hash::BucketDigests;
use crate::hash::SetDigest;
use spin_lock::ShortLock;
pub use overlap::Cache;
pub use overlap::Holder;
pub use overlap::Match;
pub use overlap::Overlap;
pub use crate::tier::Tier;
use worker_registry::Registry;
use shard::LANES;
use shard::Retired;
use shard::Shard;
use shard::Target;
use hash_table::Print;
use std::collections::HashSet;
use self::page::Page;
use self::shard::Written;
use self::compaction::Wants;
use crate::hash::HashKeyed;

/// Shards at most.
const SHARDS_MAX: usize = 1024;
/// Lanes of a shard that workers are given; the others serve while a lane is replaced.
const LANES_GIVEN: usize = 60;
/// Shards that a look-up fetches the beginnings of at once.
const TOGETHER: usize = 8;
/// Upkeep goes as far as after a change of so many blocks.
const UPKEEP: usize = 256;

/// Bounds of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexLimits {
    /// (worker, block) pairs, at least 1.
    pub memberships_max: usize,
    /// Shards over which the first workers are spread: as many as threads that write. More come when these are full.
    pub shards: usize,
}

impl Default for IndexLimits {
    /// 20 million pairs, at most 1.2 GB, one shard.
    fn default() -> Self {
        Self { memberships_max: 20_000_000, shards: 1 }
    }
}

/// What an event changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    /// Pairs added.
    pub added: usize,
    /// Pairs removed by the event.
    pub removed: usize,
    /// Blocks that were there already, or gone already.
    pub unchanged: usize,
    /// Pairs that left because the index was full.
    pub evicted: usize,
}

/// Why something about a worker is refused; nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IndexError {
    /// It was never added, or removed since.
    #[error("worker {0} is not in the index")]
    UnknownWorker(WorkerId),
    /// It comes from a life that has ended.
    #[error("worker {worker} is in incarnation {current}, this is of {given}")]
    StaleIncarnation {
        /// Which worker.
        worker: WorkerId,
        /// The life it comes from.
        given: Incarnation,
        /// The life the index knows.
        current: Incarnation,
    },
    /// It comes from a life that the index has not been told of: add the worker first.
    #[error("worker {worker} is in incarnation {current} here, this is of the later {given}")]
    NewIncarnation {
        /// Which worker.
        worker: WorkerId,
        /// The life it comes from.
        given: Incarnation,
        /// The life the index knows.
        current: Incarnation,
    },
    /// All lanes are taken.
    #[error("the index holds 61440 ranks already")]
    TooManyWorkers,
}

/// See the module.
#[derive(Debug)]
pub struct PrefixIndex {
    limits: IndexLimits,
    registry: RwLock<Registry>,
    /// The first `used` are there.
    shards: Box<[OnceLock<Box<ShortLock<Shard>>>]>,
    used: AtomicUsize,
    memberships: AtomicUsize,
}

/// What one bucket of a cache holds by its worker's word.
#[derive(Debug, Clone, Copy)]
pub struct Bucket<'a> {
    /// Which, below [`BucketDigests::BUCKETS`].
    pub bucket: usize,
    /// All of its blocks, in any order; those of other buckets are passed over.
    pub blocks: &'a [BlockHash],
}

impl PrefixIndex {
    /// An index of no worker.
    #[must_use]
    pub fn new(limits: IndexLimits) -> Self {
        let shards = limits.shards.clamp(1, SHARDS_MAX);
        Self {
            limits: IndexLimits { memberships_max: limits.memberships_max.max(1), shards },
            registry: RwLock::default(),
            shards: (0..SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            used: AtomicUsize::new(0),
            memberships: AtomicUsize::new(0),
        }
    }

    /// Makes a worker known, holding nothing. A later life of a known one replaces it; the same life changes nothing.
    pub fn add_worker(&self, id: WorkerId, incarnation: Incarnation) -> Result<(), IndexError> {
        let mut registry = self.registry_mut();
        if let Some(current) = registry.incarnation(&id) {
            if incarnation == current {
                return Ok(());
            }
            if incarnation < current {
                return Err(IndexError::StaleIncarnation { worker: id, given: incarnation, current });
            }
            self.retire_all(&mut registry, &id);
        }
        let holder = self.open_lane(&registry).ok_or(IndexError::TooManyWorkers)?;
        registry.add(id.clone(), incarnation);
        registry.name(&id, 0, holder);
        Ok(())
    }

    /// Forgets a worker and all it holds. False when it is not known. What it says later is refused.
    pub fn remove_worker(&self, id: &WorkerId) -> bool {
        self.retire_all(&mut self.registry_mut(), id)
    }

    /// Removes every worker without reading the old contents, so it also recovers from an interrupted update.
    pub fn clear(&self) {
        let mut registry = self.registry_mut();
        *registry = Registry::default();
        for cell in self.cells() {
            cell.write().clear();
        }
        self.memberships.store(0, Ordering::Relaxed);
    }

    /// Applies one event of a worker's present life: rank 0, device.
    pub fn apply(&self, id: &WorkerId, given: Incarnation, event: &KvEvent) -> Result<Applied, IndexError> {
        self.apply_in(id, given, Cache::default(), event)
    }

    /// Applies one event of one cache of a worker's present life. A rank becomes known with its first event. An event that
    /// names a lower tier is of that tier of the cache's rank.
    pub fn apply_in(
        &self,
        id: &WorkerId,
        given: Incarnation,
        cache: Cache,
        event: &KvEvent,
    ) -> Result<Applied, IndexError> {
        let below = |tier| Cache { tier, ..cache };
        match event {
            KvEvent::StoredBelow { tier, parent, blocks } => {
                self.apply_stored(id, given, below(*tier), *parent, blocks)
            }
            KvEvent::RemovedBelow { tier, blocks } => {
                let holder = self.holder(id, given, cache.rank)?;
                self.remove(holder, *tier, blocks).map_err(|Retired| unknown(id))
            }
            KvEvent::ClearedBelow { tier } => self.apply_in(id, given, below(*tier), &KvEvent::Cleared),
            KvEvent::Stored { parent, blocks } => self.apply_stored(id, given, cache, *parent, blocks),
            KvEvent::Removed { blocks } => {
                let holder = self.holder(id, given, cache.rank)?;
                self.remove(holder, cache.tier, blocks).map_err(|Retired| unknown(id))
            }
            KvEvent::Cleared => Ok(Applied { added: 0, unchanged: 0, ..self.reset_in(id, given, cache, &[])? }),
        }
    }

    fn apply_stored(
        &self,
        id: &WorkerId,
        given: Incarnation,
        cache: Cache,
        parent: Option<BlockHash>, blocks: &[BlockHash],
    ) -> Result<Applied, IndexError> {
        let holder = self.holder(id, given, cache.rank)?;
        let mut applied = self.store(holder, cache.tier, parent, blocks).map_err(|Retired| unknown(id))?;
        applied.evicted = self.enforce_limit();
        Ok(applied)
    }

    /// Upkeep for an index that is seldom changed: memory of workers that left is given back.
    pub fn tidy(&self) {
        self.cells().for_each(|cell| cell.write().tidy(UPKEEP));
    }

    /// How much of the chain's beginning each rank holds that holds any of it, in no order. `overlaps` is emptied first.
    pub fn overlaps(&self, chain: &[BlockHash], overlaps: &mut Vec<Overlap>) {
        overlaps.clear();
        let used = self.used.load(Ordering::Acquire);
        for (some, cells) in self.shards[..used].chunks(TOGETHER).enumerate() {
            fetch_ahead(cells, chain);
            for (at, cell) in cells.iter().enumerate() {
                let Some(shard) = cell.get().map(|cell| cell.read()) else { continue };
                let base = (some * TOGETHER + at) * LANES;
                shard.walk(chain, u64::MAX, |lane, share| {
                    let holder = Holder { lane: (base + lane) as u32, generation: shard.generations[lane] };
                    let lookup::Share { device, reach, host, disk } = share;
                    overlaps.push(Overlap { holder, device, reach, host, disk });
                });
            }
        }
    }

    /// Whose an overlap is; none when it left since.
    #[must_use]
    pub fn who(&self, holder: Holder) -> Option<(WorkerId, Incarnation, u16)> {
        self.registry().who(holder).map(|name| (name.worker.clone(), name.incarnation, name.rank))
    }

    /// The ranks that hold most of the chain's beginning, at most `best` of them: deepest on their device first, then
    /// those that reach farthest, then by name.
    #[must_use]
    pub fn matches(&self, chain: &[BlockHash], best: usize) -> Vec<Match> {
        let mut overlaps = Vec::new();
        self.overlaps(chain, &mut overlaps);
        let registry = self.registry();
        let named = |overlap: Overlap| registry.who(overlap.holder).map(|name| (overlap, name));
        let mut found: Vec<_> = overlaps.into_iter().filter_map(named).collect();
        found.sort_unstable_by(|(a, one), (b, other)| {
            let depths = (b.device, b.reach).cmp(&(a.device, a.reach));
            depths.then_with(|| one.worker.cmp(&other.worker)).then(one.rank.cmp(&other.rank))
        });
        found.truncate(best);
        let full = |(overlap, name): (Overlap, &worker_registry::Name)| Match {
            worker: name.worker.clone(),
            incarnation: name.incarnation,
            rank: name.rank,
            depth: overlap.device as usize,
            reach: overlap.reach as usize,
            host: overlap.host as usize,
            disk: overlap.disk as usize,
        };
        found.into_iter().map(full).collect()
    }

    /// Leading blocks of the chain, which begins with a first block, that this worker holds without a hole on the device
    /// of one of its ranks.
    #[must_use]
    pub fn depth(&self, id: &WorkerId, chain: &[BlockHash]) -> usize {
        let mut deepest = 0;
        for (_, holder) in self.registry().ranks(id) {
            let (shard, target) = at(*holder, Tier::Device);
            let Some(cell) = self.cell(shard) else { continue };
            cell.read().walk(chain, 1 << target.lane, |_, share| deepest = deepest.max(share.device));
        }
        deepest as usize
    }

    /// Blocks that a worker holds on the device of rank 0; 0 for an unknown one.
    #[must_use]
    pub fn blocks(&self, id: &WorkerId) -> usize {
        self.ledger(id, Cache::default(), |ledger| ledger.blocks).unwrap_or(0)
    }

    /// Digest of what a worker holds on the device of rank 0, to compare with [`crate::pool::BlockPool::digest`]; that of
    /// nothing for an unknown one.
    #[must_use]
    pub fn digest(&self, id: &WorkerId) -> SetDigest {
        self.ledger(id, Cache::default(), |ledger| ledger.digests.total()).unwrap_or_default()
    }

    /// Digests of what a cache holds, bucket by bucket; those of nothing for an unknown one.
    #[must_use]
    pub fn digests(&self, id: &WorkerId, cache: Cache) -> BucketDigests {
        self.ledger(id, cache, |ledger| ledger.digests.clone()).unwrap_or_default()
    }

    /// The life in which a worker is known.
    #[must_use]
    pub fn incarnation(&self, id: &WorkerId) -> Option<Incarnation> {
        self.registry().incarnation(id)
    }

    /// Workers known.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.registry().workers()
    }

    /// (rank, block) pairs, on each tier.
    #[must_use]
    pub fn memberships(&self) -> usize {
        // An event is counted when it ends: one that is taken back while it comes is counted out first.
        (self.memberships.load(Ordering::Relaxed) as isize).max(0) as usize
    }

    /// Memory it holds, in bytes, reckoned from capacities.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let shard = |cell: &ShortLock<Shard>| {
            let shard = cell.read();
            let lane = std::mem::size_of::<shard::Lane>() + 3 * BucketDigests::HEAP_BYTES;
            let tables: usize = shard.lanes.iter().map(|lane| lane.table.heap_bytes()).sum();
            let lanes = shard.lanes.len() * lane + tables;
            std::mem::size_of::<Shard>() + shard.blocks.heap_bytes() + lanes + shard.oldest.capacity() * 8
        };
        let cells = self.shards.len() * std::mem::size_of::<OnceLock<Box<ShortLock<Shard>>>>();
        cells + self.registry().heap_bytes() + self.cells().map(shard).sum::<usize>()
    }

    /// Whether everything inside agrees.
    #[cfg(test)]
    fn check(&self) {
        self.cells().for_each(|cell| cell.read().check());
        assert_eq!(self.memberships(), self.cells().map(|cell| cell.read().pairs).sum::<usize>());
    }

    fn ledger<T>(&self, id: &WorkerId, cache: Cache, read: impl FnOnce(&shard::Ledger) -> T) -> Option<T> {
        let (_, holder) = *self.registry().ranks(id).iter().find(|(rank, _)| *rank == cache.rank)?;
        let (shard, target) = at(holder, cache.tier);
        let shard = self.cell(shard)?.read();
        let lane = shard.lane(target.lane, target.generation).ok()?;
        Some(read(&lane.ledgers[cache.tier as usize]))
    }

    fn registry(&self) -> RwLockReadGuard<'_, Registry> {
        self.registry.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn registry_mut(&self) -> RwLockWriteGuard<'_, Registry> {
        self.registry.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn cell(&self, shard: usize) -> Option<&ShortLock<Shard>> {
        self.shards.get(shard)?.get().map(|cell| &**cell)
    }

    fn cells(&self) -> impl Iterator<Item = &ShortLock<Shard>> {
        let used = self.used.load(Ordering::Acquire);
        self.shards[..used].iter().filter_map(|cell| cell.get().map(|cell| &**cell))
    }
}

// Write path. Lock order: the registry, then a shard. No lock is held between batches.
impl PrefixIndex {
    /// Replaces what a worker holds on the device of rank 0 by its inventory: (hash before it, hash), in any order.
    pub fn reset(
        &self,
        id: &WorkerId,
        given: Incarnation,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<Applied, IndexError> {
        self.reset_in(id, given, Cache::default(), inventory)
    }

    /// Replaces what one cache of a worker holds by its inventory. Look-ups see the old or the new one, when the rank uses
    /// one tier alone.
    pub fn reset_in(
        &self,
        id: &WorkerId,
        given: Incarnation,
        cache: Cache,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<Applied, IndexError> {
        let holder = self.holder(id, given, cache.rank)?;
        let (shard, target) = at(holder, cache.tier);
        let elsewhere = self.on(shard, |shard| {
            let lane = shard.lane(target.lane, target.generation)?;
            let others = Tier::ALL.into_iter().filter(|tier| *tier != cache.tier);
            Ok(others.map(|tier| lane.ledgers[tier as usize].blocks).sum::<usize>() > 0)
        });
        let mut applied = if elsewhere.map_err(|Retired| unknown(id))? {
            let old = self.list(holder, cache.tier, None).map_err(|Retired| unknown(id))?;
            let removed = self.remove(holder, cache.tier, &old).map_err(|Retired| unknown(id))?.removed;
            Applied { removed, ..self.fill(holder, cache.tier, inventory).map_err(|Retired| unknown(id))? }
        } else {
            self.replace(id, given, cache, inventory)?
        };
        applied.evicted = self.enforce_limit();
        Ok(applied)
    }

    /// Replaces what one bucket of a cache holds: the answer to digests that differ.
    pub fn repair(
        &self,
        id: &WorkerId,
        given: Incarnation,
        cache: Cache,
        right: Bucket<'_>,
    ) -> Result<Applied, IndexError> {
        let Bucket { bucket, blocks } = right;
        let holder = self.holder(id, given, cache.rank)?;
        let in_bucket = |hash: &&BlockHash| BucketDigests::bucket(**hash) == bucket;
        let wanted: HashSet<BlockHash, HashKeyed> = blocks.iter().filter(in_bucket).copied().collect();
        let mut gone = self.list(holder, cache.tier, Some(bucket)).map_err(|Retired| unknown(id))?;
        gone.retain(|hash| !wanted.contains(hash));
        let removed = self.remove(holder, cache.tier, &gone).map_err(|Retired| unknown(id))?.removed;
        let alone: Vec<(Option<BlockHash>, BlockHash)> = wanted.into_iter().map(|hash| (None, hash)).collect();
        let filled = self.fill(holder, cache.tier, &alone).map_err(|Retired| unknown(id))?;
        Ok(Applied { removed, evicted: self.enforce_limit(), ..filled })
    }

    /// The blocks that a cache holds, of one bucket or of all, in no order; none for an unknown one.
    #[must_use]
    pub fn held(&self, id: &WorkerId, cache: Cache, bucket: Option<usize>) -> Vec<BlockHash> {
        let holder = self.registry().ranks(id).iter().find(|(rank, _)| *rank == cache.rank).map(|(_, holder)| *holder);
        holder.and_then(|holder| self.list(holder, cache.tier, bucket).ok()).unwrap_or_default()
    }

    fn list(&self, holder: Holder, tier: Tier, bucket: Option<usize>) -> Result<Vec<BlockHash>, Retired> {
        let (shard, target) = at(holder, tier);
        self.cell(shard).ok_or(Retired)?.read().list(target, bucket)
    }

    /// Fills a lane that look-ups do not see, then puts it in the place of the rank's own.
    fn replace(
        &self,
        id: &WorkerId,
        given: Incarnation,
        cache: Cache,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<Applied, IndexError> {
        let old = self.holder(id, given, cache.rank)?;
        let (shard, old_target) = at(old, cache.tier);
        let spare =
            if inventory.is_empty() { None } else { self.on(shard, |shard| Ok(shard.open_lane(false))).ok().flatten() };
        let Some((lane, generation)) = spare else {
            // Every lane is in use, or there is nothing to fill one with: the rank has none for a moment.
            let removed = self.swap(id, given, cache.rank, old, None)?;
            let holder = self.holder(id, given, cache.rank)?;
            return Ok(Applied { removed, ..self.fill(holder, cache.tier, inventory).map_err(|Retired| unknown(id))? });
        };
        let new = Holder { lane: (shard * LANES + lane) as u32, generation };
        let filled = self.fill(new, cache.tier, inventory).map_err(|Retired| unknown(id));
        let swapped = filled.and_then(|filled| Ok((self.swap(id, given, cache.rank, old, Some(new))?, filled)));
        let (removed, filled) =
            swapped.inspect_err(|_| self.retire(shard, Target { lane, generation, ..old_target }))?;
        Ok(Applied { removed, ..filled })
    }

    /// Gives a rank a new lane, `new` or a fresh one, and retires the old one; how many pairs that had.
    fn swap(
        &self,
        id: &WorkerId,
        given: Incarnation,
        rank: u16,
        old: Holder, new: Option<Holder>,
    ) -> Result<usize, IndexError> {
        let mut registry = self.registry_mut();
        if registry.find(id, given, rank)? != Some(old) {
            return Err(unknown(id));
        }
        let (number, target) = at(old, Tier::Device);
        let cell = self.cell(number).ok_or_else(|| unknown(id))?;
        let mut shard = cell.write();
        let gone = shard.retire(target.lane);
        self.memberships.fetch_sub(gone, Ordering::Relaxed);
        let new = match new {
            Some(new) => {
                shard.show(new.lane as usize % LANES);
                new
            }
            None => {
                // The lane that was just retired is there in the worst case.
                let (lane, generation) = shard.open_lane(true).ok_or(IndexError::TooManyWorkers)?;
                Holder { lane: (number * LANES + lane) as u32, generation }
            }
        };
        drop(shard);
        registry.name(id, rank, new);
        Ok(gone)
    }

    /// Stores an inventory, chain by chain where it is in order.
    fn fill(
        &self,
        holder: Holder,
        tier: Tier,
        inventory: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<Applied, Retired> {
        let mut applied = Applied::default();
        let mut hashes = Vec::new();
        for chain in inventory.chunk_by(|one, next| next.0 == Some(one.1)) {
            hashes.clear();
            hashes.extend(chain.iter().map(|(_, hash)| *hash));
            let stored = self.store(holder, tier, chain[0].0, &hashes)?;
            applied.added += stored.added;
            applied.unchanged += stored.unchanged;
        }
        Ok(applied)
    }

    fn store(
        &self,
        holder: Holder,
        tier: Tier,
        mut parent: Option<BlockHash>,
        chain: &[BlockHash],
    ) -> Result<Applied, Retired> {
        let (shard, target) = at(holder, tier);
        let mut added = 0;
        let stored = self.sections(shard, chain, |shard, rest, wanted| {
            let written = shard.store(target, parent, rest, wanted)?;
            added += written.pairs;
            parent = rest[..written.blocks].last().copied();
            Ok(written)
        });
        // Once for all: writers of other shards count here too.
        self.memberships.fetch_add(added, Ordering::Relaxed);
        stored.map(|()| Applied { added, unchanged: chain.len() - added, ..Applied::default() })
    }

    fn remove(&self, holder: Holder, tier: Tier, blocks: &[BlockHash]) -> Result<Applied, Retired> {
        let (shard, target) = at(holder, tier);
        let mut removed = 0;
        let gone = self.sections(shard, blocks, |shard, rest, wanted| {
            let written = shard.remove(target, rest, wanted)?;
            removed += written.pairs;
            Ok(written)
        });
        self.memberships.fetch_sub(removed, Ordering::Relaxed);
        gone.map(|()| Applied { removed, unchanged: blocks.len() - removed, ..Applied::default() })
    }

    /// Writes blocks in as many sections as it takes, each with the upkeep that the shard wants after it.
    fn sections(
        &self,
        shard: usize,
        mut blocks: &[BlockHash],
        mut write: impl FnMut(&mut Shard, &[BlockHash], &dyn Fn() -> bool) -> Result<Written, Retired>,
    ) -> Result<(), Retired> {
        let cell = self.cell(shard).ok_or(Retired)?;
        let wanted = || cell.is_wanted();
        while !blocks.is_empty() {
            let (written, wants) = self.on(shard, |shard| {
                let written = write(shard, blocks, &wanted)?;
                Ok((written, shard.wants()))
            })?;
            blocks = &blocks[written.blocks..];
            self.upkeep(shard, written.blocks, wants)?;
        }
        Ok(())
    }

    /// One section of writing.
    fn on<T>(&self, shard: usize, write: impl FnOnce(&mut Shard) -> Result<T, Retired>) -> Result<T, Retired> {
        let cell = self.cell(shard).ok_or(Retired)?;
        cell.let_readers_in();
        write(&mut cell.write())
    }

    /// What a shard wants after a change of so many blocks, each in a section of its own: look-ups get in before it.
    fn upkeep(&self, shard: usize, changed: usize, wants: Wants) -> Result<(), Retired> {
        if wants.memory {
            // Asked for while nobody waits.
            let memory = Page::some();
            self.on(shard, |shard| {
                shard.blocks.pages.keep(memory);
                Ok(())
            })?;
        }
        if wants.tidy {
            self.on(shard, |shard| {
                shard.tidy(changed);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// The lane of a rank; it is opened at its first event.
    fn holder(&self, id: &WorkerId, given: Incarnation, rank: u16) -> Result<Holder, IndexError> {
        if let Some(holder) = self.registry().find(id, given, rank)? {
            return Ok(holder);
        }
        let mut registry = self.registry_mut();
        if let Some(holder) = registry.find(id, given, rank)? {
            return Ok(holder);
        }
        let holder = self.open_lane(&registry).ok_or(IndexError::TooManyWorkers)?;
        registry.name(id, rank, holder);
        Ok(holder)
    }

    /// A lane in the shard that has fewest in use.
    fn open_lane(&self, registry: &Registry) -> Option<Holder> {
        let in_use = |shard: usize| registry.used.get(shard).copied().unwrap_or(0);
        let shards = self.used.load(Ordering::Acquire).max(self.limits.shards);
        let fewest = (0..shards).min_by_key(|shard| in_use(*shard)).filter(|shard| in_use(*shard) < LANES_GIVEN);
        let number = fewest.unwrap_or(shards);
        if number >= SHARDS_MAX {
            return None;
        }
        for shard in &self.shards[..=number] {
            shard.get_or_init(Box::default);
        }
        self.used.fetch_max(number + 1, Ordering::Release);
        let cell: &ShortLock<Shard> = self.cell(number)?;
        let (lane, generation) = cell.write().open_lane(true)?;
        Some(Holder { lane: (number * LANES + lane) as u32, generation })
    }

    fn retire_all(&self, registry: &mut Registry, id: &WorkerId) -> bool {
        let Some(lanes) = registry.remove(id) else { return false };
        for holder in lanes {
            let (shard, target) = at(holder, Tier::Device);
            self.retire(shard, target);
        }
        true
    }

    fn retire(&self, shard: usize, target: Target) {
        let retired = self.on(shard, |shard| {
            shard.lane(target.lane, target.generation)?;
            self.memberships.fetch_sub(shard.retire(target.lane), Ordering::Relaxed);
            Ok(())
        });
        // A lane that has another use by now holds nothing of this one.
        retired.unwrap_or(());
    }

    /// Takes from the worker that holds most until the bound is kept, and a little more, so that not every event pays.
    fn enforce_limit(&self) -> usize {
        let most = self.limits.memberships_max;
        if self.memberships() <= most {
            return 0;
        }
        let goal = most - most / 1024;
        let mut evicted = 0;
        while let Some(excess) = self.memberships().checked_sub(goal).filter(|excess| *excess > 0) {
            let largest = self.cells().enumerate().filter_map(|(at, cell)| {
                let (lane, blocks) = cell.read().largest()?;
                Some((blocks, at, lane))
            });
            let Some((_, shard, lane)) = largest.max() else { break };
            let gone = self.on(shard, |shard| {
                let gone = shard.evict(lane, excess.min(UPKEEP));
                self.memberships.fetch_sub(gone, Ordering::Relaxed);
                Ok(gone)
            });
            let gone = gone.unwrap_or(0);
            if gone == 0 {
                break;
            }
            evicted += gone;
        }
        evicted
    }
}

fn unknown(id: &WorkerId) -> IndexError {
    IndexError::UnknownWorker(id.clone())
}

/// Fetches what a walk through each of these shards reads first, so that their waits overlap. A shard that is being written
/// to is passed over.
fn fetch_ahead(cells: &[OnceLock<Box<ShortLock<Shard>>>], chain: &[BlockHash]) {
    let Some(first) = chain.first().filter(|_| cells.len() > 1) else { return };
    let print = Print::of(*first);
    let shards = || cells.iter().filter_map(|cell| cell.get()?.try_read());
    shards().for_each(|shard| shard.blocks.warm(print));
    shards().for_each(|shard| shard.blocks.warm_piece(*first, print));
}

/// Where a holder's blocks are.
fn at(holder: Holder, tier: Tier) -> (usize, Target) {
    let lane = holder.lane as usize;
    (lane / LANES, Target { lane: lane % LANES, generation: holder.generation, tier })
}
