//! One shard of the prefix index: the cached blocks of up to 64 worker ranks.
//!
//! Each block hash occupies a slot in a 64-slot page, with a per-tier *owner mask* of the ranks
//! that cache it. A rank's bit in these masks is its *lane*, and each set bit is an *entry*. A lane
//! that is no longer used is *retired*, and can be reused once a *sweep* has cleared its bit from
//! all pages.
//!
//! Writes keep each lane's counts and digests consistent with the pages. Their cost, including
//! maintenance, is linear in the number of blocks.

use starling_ids::BlockHash;

use super::blocks::{BATCH_SIZE, BlockStore, FingerprintBatch, fingerprint_batch};
use super::hash_table::{Fingerprint, SlotTable};
use super::page::{PAGE_SLOTS, SEGMENT_SLOTS, SlotId, join_slot, set_bits, split_slot};
use crate::hash::BucketDigests;
use crate::tier::Tier;

/// Maximum blocks written in one critical section when no reader is waiting.
const MAX_BLOCKS_PER_LOCK: usize = 256;
/// Lanes per shard, one per bit of an owner mask.
pub(super) const LANES: usize = 64;

/// Block count and digests of one lane on one tier.
#[derive(Debug, Default)]
pub(super) struct TierSummary {
    pub(super) blocks: usize,
    pub(super) digests: BucketDigests,
}

#[derive(Debug, Default)]
pub(super) struct Lane {
    pub(super) summaries: [TierSummary; 3],
    /// Slots of the lane's blocks on all tiers. A retired lane keeps its table until it is swept.
    pub(super) table: SlotTable,
}

impl Lane {
    pub(super) fn entries(&self) -> usize {
        self.summaries.iter().map(|summary| summary.blocks).sum()
    }
}

/// Shard state. Sets of lanes are `u64` bitmasks.
#[derive(Debug, Default)]
pub(super) struct Shard {
    pub(super) blocks: BlockStore,
    pub(super) lanes: Vec<Lane>,
    /// Per-lane counter, incremented on retirement to invalidate old handles. Kept outside `Lane`
    /// because a lookup reads many of them.
    pub(super) generations: Vec<u32>,
    /// Lanes visible to lookups.
    pub(super) active: u64,
    /// Lanes hidden from lookups while they are rebuilt from a worker's cache snapshot.
    pub(super) hidden: u64,
    /// Retired lanes that the current sweep is clearing from the pages.
    pub(super) sweeping: u64,
    /// Retired lanes waiting for the next sweep.
    pub(super) sweep_pending: u64,
    /// Pages remaining in the current sweep.
    pub(super) sweep_range: std::ops::Range<u32>,
    /// Next page to consider for compaction.
    pub(super) compaction_cursor: u32,
    /// `(page_id, created_at)`, oldest first.
    pub(super) eviction_queue: std::collections::VecDeque<(u32, u32)>,
    /// Entries across all lanes and tiers.
    pub(super) entries: usize,
    /// Entries on offload tiers.
    pub(super) offloaded: usize,
}

/// The lane and tier that an operation applies to.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaneTarget {
    pub(super) lane: usize,
    pub(super) generation: u32,
    pub(super) tier: Tier,
}

/// Progress made in one critical section.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteProgress {
    /// Input blocks consumed.
    pub(super) blocks: usize,
    /// Entries added or removed.
    pub(super) entries: usize,
}

/// Error for a stale lane handle: the rank was removed or moved to another lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LaneRetired;

impl Shard {
    pub(super) fn live_lanes(&self) -> u64 {
        self.active | self.hidden
    }

    /// Lanes that have not been fully swept from the pages yet.
    pub(super) fn retired_lanes(&self) -> u64 {
        self.sweep_pending | self.sweeping
    }

    pub(super) fn lane(&self, lane: usize, generation: u32) -> Result<&Lane, LaneRetired> {
        self.lanes
            .get(lane)
            .filter(|_| self.generations[lane] == generation)
            .ok_or(LaneRetired)
    }

    /// Allocates a lane and returns its index and generation, or `None` if all are in use.
    pub(super) fn open_lane(&mut self, visible: bool) -> Option<(usize, u32)> {
        let free = |shard: &Self| !(shard.live_lanes() | shard.retired_lanes());
        if free(self) == 0 {
            self.sweep_all();
        }
        let lane = set_bits(free(self)).next()?;
        while self.lanes.len() <= lane {
            self.lanes.push(Lane::default());
            self.generations.push(0);
        }
        if visible {
            self.active |= 1 << lane;
        } else {
            self.hidden |= 1 << lane;
        }
        Some((lane, self.generations[lane]))
    }

    /// Discards all contents. Generations advance to invalidate existing owner handles.
    pub(super) fn clear(&mut self) {
        let generations: Vec<_> = self
            .generations
            .iter()
            .map(|generation| generation.wrapping_add(1))
            .collect();
        let lanes = generations.iter().map(|_| Lane::default()).collect();
        *self = Self {
            lanes,
            generations,
            ..Self::default()
        };
    }

    /// Makes a hidden lane visible to lookups.
    pub(super) fn activate(&mut self, lane: usize) {
        self.hidden &= !(1 << lane);
        self.active |= 1 << lane;
    }

    /// Retires a lane and returns its entry count. Large shards sweep the entries incrementally.
    pub(super) fn retire(&mut self, lane: usize) -> usize {
        let Some(state) = self.lanes.get_mut(lane) else {
            return 0;
        };
        self.generations[lane] = self.generations[lane].wrapping_add(1);
        let summaries = std::mem::take(&mut state.summaries);
        let blocks_on = |tier: Tier| summaries[tier as usize].blocks;
        let device = blocks_on(Tier::Device);
        let offloaded = blocks_on(Tier::Host) + blocks_on(Tier::Disk);
        self.entries -= device + offloaded;
        self.offloaded -= offloaded;
        self.active &= !(1 << lane);
        self.hidden &= !(1 << lane);
        if self.entries == 0 {
            self.reset_storage();
        } else if device + offloaded > 0 {
            self.sweep_pending |= 1 << lane;
            self.sweep_if_small();
        }
        device + offloaded
    }

    /// Stores as much of `chain` as fits in one critical section.
    pub(super) fn store(
        &mut self,
        target: LaneTarget,
        parent: Option<BlockHash>,
        chain: &[BlockHash],
        readers_waiting: impl Fn() -> bool,
    ) -> Result<WriteProgress, LaneRetired> {
        self.lane(target.lane, target.generation)?;

        let mut parent_slot = parent.and_then(|hash| self.find(target.lane, hash));
        let progress = self.write_batches(
            chain,
            readers_waiting,
            |shard, batch| {
                let table = &shard.lanes[target.lane].table;
                fingerprint_batch(batch, |fingerprint| {
                    table.prefetch(fingerprint);
                    shard.blocks.prefetch(fingerprint);
                })
            },
            |shard, batch, fingerprints| {
                shard.store_batch(target, &mut parent_slot, batch, fingerprints)
            },
        );

        self.lanes[target.lane].summaries[target.tier as usize].blocks += progress.entries;
        self.entries += progress.entries;
        if target.tier != Tier::Device {
            self.offloaded += progress.entries;
        }
        Ok(progress)
    }

    /// Writes batches until done, a reader is waiting or maintenance is due. Each batch is
    /// prefetched while the previous one is written.
    #[inline]
    fn write_batches(
        &mut self,
        blocks: &[BlockHash],
        readers_waiting: impl Fn() -> bool,
        prefetch_batch: impl Fn(&Self, &[BlockHash]) -> FingerprintBatch,
        mut write: impl FnMut(&mut Self, &[BlockHash], &[Fingerprint]) -> usize,
    ) -> WriteProgress {
        let batch_at = |from: usize| &blocks[from..blocks.len().min(from + BATCH_SIZE)];
        let mut progress = WriteProgress::default();
        let mut fingerprints = [
            prefetch_batch(self, batch_at(0)),
            FingerprintBatch::default(),
        ];

        for current in (0..2).cycle() {
            let batch = batch_at(progress.blocks);
            fingerprints[1 - current] =
                prefetch_batch(self, batch_at(progress.blocks + batch.len()));
            progress.entries += write(self, batch, &fingerprints[current][..batch.len()]);
            progress.blocks += batch.len();

            if progress.blocks == blocks.len()
                || progress.blocks >= MAX_BLOCKS_PER_LOCK
                || readers_waiting()
                || self.maintenance_needs().any()
            {
                break;
            }
        }

        progress
    }

    fn store_batch(
        &mut self,
        target: LaneTarget,
        parent_slot: &mut Option<SlotId>,
        chain: &[BlockHash],
        fingerprints: &[Fingerprint],
    ) -> usize {
        let mut added = 0;
        let mut offset = 0;

        while offset < chain.len() {
            let hash = chain[offset];
            let fingerprint = fingerprints[offset];
            let existing = self.find_existing(*parent_slot, hash, fingerprint);
            let slot = existing.unwrap_or_else(|| self.blocks.add(*parent_slot, hash, fingerprint));
            added += self.add_owner(target, slot, &[hash], &[fingerprint]);
            *parent_slot = Some(slot);
            offset += 1;

            if existing.is_none() {
                let rest = &chain[offset..];
                let fingerprints = &fingerprints[offset..];
                let run = self.blocks.append_run(slot, rest, fingerprints);
                added += self.add_owner(target, slot + 1, &rest[..run], fingerprints);
                *parent_slot = Some(slot + run as u32);
                offset += run;
            }
        }

        added
    }

    #[inline]
    fn find_existing(
        &mut self,
        parent_slot: Option<SlotId>,
        hash: BlockHash,
        fingerprint: Fingerprint,
    ) -> Option<SlotId> {
        let existing = self.blocks.find_child(parent_slot, hash, fingerprint);
        // `find_child` checks the slot after the parent and the table of blocks stored apart from
        // their parents. It can miss a stored block only if the parent's slot is unknown.
        if existing.is_some() || parent_slot.is_some() {
            return existing;
        }
        self.find_linked(hash, fingerprint)
    }

    /// Finds a block stored directly after its parent. The shard-wide table omits such blocks, so
    /// this searches the tables of all lanes, including retired ones.
    #[cold]
    fn find_linked(&self, hash: BlockHash, fingerprint: Fingerprint) -> Option<SlotId> {
        set_bits(self.live_lanes() | self.retired_lanes())
            .map(|lane| &self.lanes[lane].table)
            .filter(|table| table.len() > 0)
            .find_map(|table| self.blocks.find_in_table(table, fingerprint, hash))
    }

    /// Adds the lane as owner of consecutive blocks from `slot`. Returns the number of new entries.
    #[inline]
    fn add_owner(
        &mut self,
        target: LaneTarget,
        slot: SlotId,
        hashes: &[BlockHash],
        fingerprints: &[Fingerprint],
    ) -> usize {
        let LaneTarget { lane, tier, .. } = target;
        let lane_bit = 1 << lane;
        let Lane { summaries, table } = &mut self.lanes[lane];
        let digests = &mut summaries[tier as usize].digests;

        let (page_id, offset) = split_slot(slot);
        let page = self.blocks.pages.get_mut(page_id);
        let Some(page) = page.filter(|_| !hashes.is_empty()) else {
            return 0;
        };

        let (newly_owned, added) = if tier == Tier::Device && page.offloaded.is_none() {
            let added = page.add_owner_run(offset, hashes.len(), lane_bit);
            (added, added)
        } else {
            let mut newly_owned = 0u64;
            let mut added = 0u64;
            for k in 0..hashes.len() {
                newly_owned |= u64::from(page.owners(offset + k) & lane_bit == 0) << k;
                added |= u64::from(page.add_owner(tier, offset + k, lane_bit)) << k;
            }
            (newly_owned, added)
        };

        (offset / SEGMENT_SLOTS..=(offset + hashes.len() - 1) / SEGMENT_SLOTS)
            .for_each(|segment| page.update_summary(segment));
        set_bits(added).for_each(|k| digests.toggle(hashes[k]));
        set_bits(newly_owned)
            .for_each(|k| table.insert(fingerprints[k], slot + k as u32, &self.blocks.pages));
        added.count_ones() as usize
    }

    /// Finds a block's slot, trying the table of `lane` first.
    fn find(&self, lane: usize, hash: BlockHash) -> Option<SlotId> {
        let fingerprint = Fingerprint::from_hash(hash);
        self.blocks
            .find_in_table(&self.lanes[lane].table, fingerprint, hash)
            .or_else(|| self.blocks.find_head(fingerprint, hash))
            .or_else(|| self.find_linked(hash, fingerprint))
    }

    /// Removes as many of `hashes` as fit in one critical section.
    pub(super) fn remove(
        &mut self,
        target: LaneTarget,
        hashes: &[BlockHash],
        readers_waiting: impl Fn() -> bool,
    ) -> Result<WriteProgress, LaneRetired> {
        self.lane(target.lane, target.generation)?;

        let mut last = None;
        let mut pending_free = (0, 0);
        let progress = self.write_batches(
            hashes,
            readers_waiting,
            |shard, batch| {
                fingerprint_batch(batch, |fingerprint| {
                    shard.lanes[target.lane].table.prefetch(fingerprint)
                })
            },
            |shard, batch, fingerprints| {
                shard.remove_batch(target, batch, fingerprints, &mut last, &mut pending_free)
            },
        );

        self.blocks.free_slots(pending_free.0, pending_free.1);
        self.lanes[target.lane].summaries[target.tier as usize].blocks -= progress.entries;
        self.entries -= progress.entries;
        if target.tier != Tier::Device {
            self.offloaded -= progress.entries;
        }
        Ok(progress)
    }

    /// Removes `hashes` from the lane and returns the number of entries removed. `pending_free` is
    /// a page ID and a mask of its slots left without an owner, which are freed together when
    /// removal moves on to another page.
    fn remove_batch(
        &mut self,
        target: LaneTarget,
        hashes: &[BlockHash],
        fingerprints: &[Fingerprint],
        last: &mut Option<SlotId>,
        pending_free: &mut (u32, u64),
    ) -> usize {
        let LaneTarget { lane, tier, .. } = target;
        let lane_bit = 1 << lane;
        let live_lanes = self.live_lanes();
        let Self { blocks, lanes, .. } = self;
        let Lane { summaries, table } = &mut lanes[lane];
        let digests = &mut summaries[tier as usize].digests;

        let mut removed = 0;
        let mut k = 0;
        while k < hashes.len() {
            let hash = hashes[k];
            let fingerprint = fingerprints[k];
            let adjacent = last.and_then(|last| find_adjacent(blocks, last, hash));
            let Some(slot) = adjacent.or_else(|| blocks.find_in_table(table, fingerprint, hash))
            else {
                k += 1;
                continue;
            };

            let (page_id, offset) = split_slot(slot);
            if last.is_none_or(|last| split_slot(last).0 != page_id) {
                let page = blocks.pages.get(page_id);
                page.prefetch_for_removal();
                // Workers evict a sequence from its last block backward, so the previous page is
                // usually needed next.
                blocks.pages.get(page.prev).prefetch_for_removal();
                blocks.free_slots(pending_free.0, pending_free.1);
                *pending_free = (page_id, 0);
            }

            let Some(page) = blocks.pages.get_mut(page_id) else {
                return removed;
            };
            let run = page.match_len_backward(offset, &hashes[k..]);
            *last = Some(slot + 1 - run as u32);
            let (removed_slots, fully_removed, unowned) =
                page.remove_owner_run(tier, offset + 1 - run, run, lane_bit, live_lanes);
            pending_free.1 |= unowned;
            removed += removed_slots.count_ones() as usize;

            set_bits(removed_slots)
                .for_each(|position| digests.toggle(hashes[k + offset - position]));
            for position in set_bits(fully_removed) {
                let slot = join_slot(page_id, position);
                table.remove(fingerprints[k + offset - position], slot, &blocks.pages);
            }
            k += run;
        }

        removed
    }

    /// Lists a lane's blocks on one tier in slot order, optionally limited to a digest bucket.
    pub(super) fn list_blocks(
        &self,
        target: LaneTarget,
        bucket: Option<usize>,
    ) -> Result<Vec<BlockHash>, LaneRetired> {
        let lane = self.lane(target.lane, target.generation)?;
        let mut slots: Vec<SlotId> = lane.table.slots().collect();
        slots.sort_unstable();
        let hash_if_owned = |slot: SlotId| {
            let (page_id, offset) = split_slot(slot);
            let page = self.blocks.pages.get(page_id);
            (page.owners_on(target.tier, offset) >> target.lane & 1 == 1)
                .then(|| page.hashes[offset])
        };
        let in_bucket =
            |hash: &BlockHash| bucket.is_none_or(|bucket| BucketDigests::bucket(*hash) == bucket);
        let owned = slots.into_iter().filter_map(hash_if_owned);
        Ok(owned.filter(in_bucket).collect())
    }
}

/// Looks for `hash` in the slots next to `last`, the slot of the previous removal. Workers tend to
/// evict consecutive blocks, usually in reverse order.
#[inline]
fn find_adjacent(blocks: &BlockStore, last: SlotId, hash: BlockHash) -> Option<SlotId> {
    let (page_id, offset) = split_slot(last);
    let page = blocks.pages.get(page_id);
    if offset > 0 && page.contains(offset - 1, hash) {
        return Some(last - 1);
    }
    (offset + 1 < PAGE_SLOTS && page.contains(offset + 1, hash)).then_some(last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Shard {
        pub(crate) fn check_invariants(&self) {
            self.blocks.check_invariants();

            let mut entries = [[0; 3]; LANES];
            let mut owned = [0; LANES];
            for page_id in 0..self.blocks.pages.id_limit() {
                let page = self.blocks.pages.get(page_id);
                for offset in set_bits(page.live) {
                    let slot = join_slot(page_id, offset);
                    let hash = page.hashes[offset];
                    for lane in set_bits(page.owners(offset) & self.live_lanes()) {
                        let found = self.blocks.find_in_table(
                            &self.lanes[lane].table,
                            Fingerprint::from_hash(hash),
                            hash,
                        );
                        assert_eq!(found, Some(slot), "lane table is missing an owned block");
                        owned[lane] += 1;
                        for tier in Tier::ALL {
                            entries[lane][tier as usize] +=
                                (page.owners_on(tier, offset) >> lane & 1) as usize;
                        }
                    }
                }
            }

            for lane in set_bits(self.live_lanes()) {
                assert_eq!(
                    self.lanes[lane].table.len(),
                    owned[lane],
                    "lane table has extra entries"
                );
                let counts = self.lanes[lane]
                    .summaries
                    .each_ref()
                    .map(|summary| summary.blocks);
                assert_eq!(counts, entries[lane], "lane counts must match the pages");
            }

            assert_eq!(self.entries, entries.iter().flatten().sum::<usize>());
            assert_eq!(
                self.offloaded,
                entries
                    .iter()
                    .map(|tiers| tiers[1] + tiers[2])
                    .sum::<usize>()
            );
        }
    }
}
