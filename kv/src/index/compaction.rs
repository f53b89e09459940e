//! Incremental maintenance of a prefix index shard: sweeping, page compaction and eviction.
//!
//! A shard stores block hashes in 64-slot pages, each hash with a bitmask of the worker ranks that
//! cache (*own*) it. A rank's bit is its *lane*. Removing a rank only marks the lane as *retired*;
//! a *sweep* then clears that bit from every page so that the lane can be reused.
//!
//! The work per call is proportional to the write that triggered it. Compaction keeps overall page
//! occupancy at 60% or more, with four pages of slack.

use super::hash_table::{Fingerprint, SlotTable};
use super::page::{PAGE_SLOTS, join_slot, set_bits};
use super::shard::Shard;
use crate::tier::Tier;

/// Pages with at most this many live blocks are compaction candidates.
const SPARSE_PAGE_BLOCKS: usize = PAGE_SLOTS * 6 / 10;
/// Shards up to this size sweep a retired lane immediately instead of incrementally.
const MAX_EAGER_SWEEP_PAGES: u32 = 512;
/// Pages scanned per compaction call.
const MAX_SCANNED_PAGES: usize = 256;

/// Maintenance that a shard needs before its next write.
#[derive(Debug, Clone, Copy)]
pub(super) struct MaintenanceNeeds {
    /// A sweep or compaction is pending.
    pub(super) cleanup: bool,
    /// The pool of preallocated pages is empty.
    pub(super) spare_pages: bool,
}

impl MaintenanceNeeds {
    pub(super) fn any(self) -> bool {
        self.cleanup || self.spare_pages
    }
}

impl Shard {
    pub(super) fn maintenance_needs(&self) -> MaintenanceNeeds {
        MaintenanceNeeds {
            cleanup: self.retired_lanes() != 0 || self.is_sparse(),
            spare_pages: self.blocks.pages.needs_spare_pages(),
        }
    }

    /// Sweeps and compacts in proportion to a write of `changed` blocks.
    pub(super) fn run_maintenance(&mut self, changed: usize) {
        if self.retired_lanes() != 0 {
            self.sweep_pages(8 + changed / 8);
        }
        if self.is_sparse() {
            self.compact(PAGE_SLOTS + changed);
        }
    }

    /// Returns whether under 60% of the slots are in use, not counting four pages' worth of slots.
    fn is_sparse(&self) -> bool {
        let slots = self.blocks.pages.count().saturating_sub(4) * PAGE_SLOTS;
        self.blocks.pages.blocks * 10 < slots * 6
    }

    /// Moves about `budget` blocks out of sparse pages.
    fn compact(&mut self, budget: usize) {
        let mut moved = 0;
        for _ in 0..MAX_SCANNED_PAGES {
            if moved >= budget || !self.is_sparse() {
                break;
            }
            let page_id = self.compaction_cursor;
            self.compaction_cursor = if page_id + 1 < self.blocks.pages.id_limit() {
                page_id + 1
            } else {
                0
            };
            let live = self.blocks.pages.live_slots(page_id);
            if live == 0 || live > SPARSE_PAGE_BLOCKS || page_id == self.blocks.pages.open_page_id {
                continue;
            }
            self.evacuate_page(page_id);
            moved += live;
        }
    }

    /// Moves the blocks that some rank still caches to the page currently being filled, then frees
    /// page `page_id`.
    fn evacuate_page(&mut self, page_id: u32) {
        let retired_lanes = self.retired_lanes();
        let live_lanes = self.live_lanes();
        let page = self.blocks.pages.get(page_id);
        let live = page.live;
        let links = page.links;

        let mut last: Option<(usize, u32)> = None;
        let mut moved = 0u64;
        for offset in set_bits(live) {
            let page = self.blocks.pages.get(page_id);
            let owners = page.owners(offset) & live_lanes;
            let hash = page.hashes[offset];
            if owners == 0 {
                continue;
            }

            let parent = last
                .filter(|(old, _)| *old + 1 == offset && links >> offset & 1 == 1)
                .map(|(_, new)| new);
            let new = self.blocks.relocate(page_id, offset, parent, retired_lanes);
            let fingerprint = Fingerprint::from_hash(hash);
            let old = join_slot(page_id, offset);
            set_bits(owners)
                .for_each(|lane| self.lanes[lane].table.relocate(fingerprint, old, new));

            last = Some((offset, new));
            moved |= 1 << offset;
        }

        self.blocks.pages.free_slots(page_id, moved);
        self.blocks.free_slots(page_id, live & !moved);
    }

    /// Clears retired lanes from up to `pages` pages.
    fn sweep_pages(&mut self, pages: usize) {
        for _ in 0..pages {
            if self.sweep_range.is_empty() {
                set_bits(self.sweeping)
                    .for_each(|lane| self.lanes[lane].table = SlotTable::default());
                self.sweeping = std::mem::take(&mut self.sweep_pending);
                if self.sweeping == 0 {
                    return;
                }
                self.sweep_range = 0..self.blocks.pages.id_limit();
            }

            let Some(page_id) = self.sweep_range.next() else {
                return;
            };
            let retired_lanes = self.retired_lanes();
            let live_lanes = self.live_lanes();
            if let Some(page) = self.blocks.pages.get_mut(page_id) {
                let unowned = page.remove_lanes(retired_lanes, live_lanes);
                self.blocks.free_slots(page_id, unowned);
            }
        }

        if self.sweep_range.is_empty() {
            set_bits(self.sweeping).for_each(|lane| self.lanes[lane].table = SlotTable::default());
            self.sweeping = 0;
        }
    }

    pub(super) fn sweep_if_small(&mut self) {
        if self.blocks.pages.id_limit() <= MAX_EAGER_SWEEP_PAGES {
            self.sweep_all();
        }
    }

    /// Sweeps all retired lanes, then compacts fully.
    pub(super) fn sweep_all(&mut self) {
        while self.retired_lanes() != 0 {
            self.sweep_pages(MAX_EAGER_SWEEP_PAGES as usize);
        }
        while self.is_sparse() {
            self.compact(usize::MAX);
        }
    }

    /// Releases all storage. The shard must have no entries.
    pub(super) fn reset_storage(&mut self) {
        self.blocks = super::blocks::BlockStore::default();
        self.lanes
            .iter_mut()
            .for_each(|lane| lane.table = SlotTable::default());
        self.sweeping = 0;
        self.sweep_pending = 0;
        self.compaction_cursor = 0;
        self.sweep_range = 0..0;
        self.eviction_queue.clear();
    }

    /// Evicts about `max_entries` entries of `lane` by CLOCK (second chance): oldest page first,
    /// and last slot first within a page, so children go before their parents. Returns the number
    /// evicted.
    pub(super) fn evict(&mut self, lane: usize, max_entries: usize) -> usize {
        if self.eviction_queue.len() > 2 * self.blocks.pages.count()
            || self.eviction_queue.is_empty()
        {
            self.rebuild_eviction_queue();
        }

        let mut evicted = 0;
        // Two passes suffice, because the first clears the reference bits.
        for _ in 0..self.eviction_queue.len() + 2 * (self.blocks.pages.count() + 1) {
            if evicted >= max_entries {
                break;
            }
            let Some((page_id, created_at)) = self.eviction_queue.pop_front() else {
                self.rebuild_eviction_queue();
                continue;
            };
            if self.blocks.pages.get(page_id).created_at != created_at {
                continue;
            }

            evicted += self.evict_from(page_id, lane, max_entries - evicted);
            if evicted >= max_entries {
                self.eviction_queue.push_front((page_id, created_at));
            }
        }

        self.entries -= evicted;
        self.run_maintenance(evicted);
        evicted
    }

    fn rebuild_eviction_queue(&mut self) {
        let pages = &self.blocks.pages;
        let mut queue: Vec<(u32, u32)> = (0..pages.id_limit())
            .filter(|page_id| pages.live_slots(*page_id) > 0)
            .map(|page_id| (page_id, pages.get(page_id).created_at))
            .collect();
        queue.sort_unstable_by_key(|(_, created_at)| *created_at);
        self.eviction_queue = queue.into();
    }

    fn evict_from(&mut self, page_id: u32, lane: usize, max_entries: usize) -> usize {
        let bit = 1 << lane;
        let live_lanes = self.live_lanes();
        let Some(page) = self.blocks.pages.get_mut(page_id) else {
            return 0;
        };

        let referenced = *page.referenced.get_mut();
        let mut evicted = 0;
        let mut removed = 0u64;
        let mut unowned = 0u64;
        let mut spared = 0u64;
        for offset in (0..PAGE_SLOTS).rev() {
            if evicted >= max_entries {
                break;
            }
            if page.owners(offset) & bit == 0 {
                continue;
            }
            if referenced >> offset & 1 == 1 {
                spared |= 1 << offset;
                continue;
            }

            for tier in Tier::ALL {
                if page.remove_owner(tier, offset, bit) {
                    let summary = &mut self.lanes[lane].summaries[tier as usize];
                    summary.blocks -= 1;
                    summary.digests.toggle(page.hashes[offset]);
                    self.offloaded -= usize::from(tier != Tier::Device);
                    evicted += 1;
                }
            }
            removed |= 1 << offset;
            unowned |= u64::from(page.owners(offset) & live_lanes == 0) << offset;
        }

        // Clear reference bits only when the clock hand moves past this page.
        if evicted < max_entries {
            *page.referenced.get_mut() &= !spared;
        }

        let pages = &self.blocks.pages;
        for offset in set_bits(removed) {
            let slot = join_slot(page_id, offset);
            let fingerprint = Fingerprint::from_hash(pages.hash(slot));
            self.lanes[lane].table.remove(fingerprint, slot, pages);
        }

        self.blocks.free_slots(page_id, unowned);
        evicted
    }

    /// Returns the lane with the most entries and its entry count.
    pub(super) fn largest_lane(&self) -> Option<(usize, usize)> {
        set_bits(self.live_lanes())
            .map(|lane| (lane, self.lanes[lane].entries()))
            .max_by_key(|(_, entries)| *entries)
    }
}
