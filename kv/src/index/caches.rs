//! The caches in the index, and the slots that number them.
//!
//! A cache is *hidden* while its snapshot arrives, then *active*, and at last *retired*. The blocks of
//! retired caches stay in the table until a sweep removes them, which frees their slots.

use starling_ids::WorkerId;

use super::update::{IndexUpdate, Media, NUM_CLASSES, NUM_MEDIA, SHARED, SPARSE_CLASS};
use super::{CacheOwner, Precision};
use crate::groups::CacheGroups;

/// The number of sampled blocks in each class and medium, whether or not the table stores them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BlockCounts([[i64; NUM_MEDIA]; NUM_CLASSES]);

impl BlockCounts {
    fn record(&mut self, update: IndexUpdate) {
        for (medium, count) in self.0[update.key().class()].iter_mut().enumerate() {
            let bit = |media: Media| i64::from(media >> medium & 1);
            *count += bit(update.new_media()) - bit(update.old_media());
        }
    }

    fn subtract(&mut self, other: &Self) {
        for (count, other) in std::iter::zip(self.0.as_flattened_mut(), other.0.as_flattened()) {
            *count -= other;
        }
    }

    /// Counts the copies in `media` of the blocks whose class `is_counted`.
    pub(super) fn sum(&self, media: Media, is_counted: impl Fn(usize) -> bool) -> usize {
        let classes = (0..NUM_CLASSES).filter(|class| is_counted(*class));
        let counts = classes.flat_map(|class| self.0[class].into_iter().enumerate());
        let counts = counts.filter(|(medium, _)| media >> medium & 1 == 1);
        counts.map(|(_, count)| count.max(0) as usize).sum()
    }
}

#[derive(Debug)]
pub(super) struct Cache {
    pub(super) worker: WorkerId,
    /// The table has all blocks of this cache that this precision samples.
    pub(super) precision: Precision,
    /// `None` for a dense model.
    pub(super) groups: Option<CacheGroups>,
    counts: BlockCounts,
}

impl Cache {
    pub(super) fn has_checkpoints(&self, media: Media) -> bool {
        self.counts.sum(media, |class| class == SPARSE_CLASS) > 0
    }
}

#[derive(Debug, Default)]
struct Slot {
    /// Distinguishes the successive caches in this slot.
    generation: u32,
    cache: Option<Cache>,
}

#[derive(Debug, Default)]
pub(super) struct Caches {
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// Routers remember handles, so none may be given out twice.
    pub(super) last_generation: u32,
    /// A bit for each slot whose cache lookups see.
    pub(super) active: Vec<u64>,
    /// A bit for each slot whose cache has a block in a shared store. Engines do not name their
    /// stores, so these caches are assumed to share a single store.
    pub(super) store_users: Vec<u64>,
    /// The sum over the hidden and the active caches.
    pub(super) counts: BlockCounts,
    /// The slots whose blocks await a sweep.
    pub(super) retired: Vec<usize>,
    /// The number of those blocks.
    pub(super) num_stale: usize,
}

impl Caches {
    pub(super) fn add(&mut self, worker: WorkerId, precision: Precision) -> CacheOwner {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        self.active.resize(self.slots.len().div_ceil(64), 0);
        self.store_users.resize(self.active.len(), 0);

        self.last_generation = self.last_generation.wrapping_add(1);
        self.slots[slot].generation = self.last_generation;
        self.slots[slot].cache = Some(Cache {
            worker,
            precision,
            groups: None,
            counts: BlockCounts::default(),
        });
        self.owner(slot)
    }

    pub(super) fn owner(&self, slot: usize) -> CacheOwner {
        CacheOwner {
            slot: slot as u32,
            generation: self.slots[slot].generation,
        }
    }

    pub(super) fn get(&self, owner: CacheOwner) -> Option<&Cache> {
        let slot = self.slots.get(owner.slot())?;
        slot.cache
            .as_ref()
            .filter(|_| slot.generation == owner.generation)
    }

    pub(super) fn get_mut(&mut self, owner: CacheOwner) -> Option<&mut Cache> {
        let slot = self.slots.get_mut(owner.slot())?;
        slot.cache
            .as_mut()
            .filter(|_| slot.generation == owner.generation)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Cache> {
        self.slots.iter().filter_map(|slot| slot.cache.as_ref())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Cache> {
        self.slots.iter_mut().filter_map(|slot| slot.cache.as_mut())
    }

    /// Counts `updates`. Returns false if `owner` is retired.
    pub(super) fn record(&mut self, owner: CacheOwner, updates: &[IndexUpdate]) -> bool {
        let Some(cache) = self.get_mut(owner) else {
            return false;
        };
        updates.iter().for_each(|it| cache.counts.record(*it));

        let uses_store = cache.counts.sum(SHARED, |_| true) > 0;
        set_bit(&mut self.store_users, owner.slot(), uses_store);
        updates.iter().for_each(|it| self.counts.record(*it));
        true
    }

    pub(super) fn activate(&mut self, owner: CacheOwner) {
        if self.get(owner).is_some() {
            set_bit(&mut self.active, owner.slot(), true);
        }
    }

    pub(super) fn retire(&mut self, owner: CacheOwner) {
        let Some(counts) = self.get(owner).map(|cache| cache.counts) else {
            return;
        };
        let slot = owner.slot();
        self.slots[slot].cache = None;
        set_bit(&mut self.active, slot, false);
        set_bit(&mut self.store_users, slot, false);

        self.counts.subtract(&counts);
        self.num_stale += counts.sum(Media::MAX, |_| true);
        self.retired.push(slot);
    }

    /// Returns whether enough is retired to be worth a pass over the table.
    pub(super) fn needs_sweep(&self) -> bool {
        let num_live = self.counts.sum(Media::MAX, |_| true);
        self.num_stale > num_live / 8 || self.retired.len() > self.slots.len() / 2
    }

    /// Makes swept slots available again.
    pub(super) fn release(&mut self, slots: Vec<usize>) {
        self.free.extend(slots);
    }
}

pub(super) fn set_bit(words: &mut [u64], slot: usize, is_set: bool) {
    let word = &mut words[slot / 64];
    *word = *word & !(1 << (slot % 64)) | u64::from(is_set) << (slot % 64);
}
