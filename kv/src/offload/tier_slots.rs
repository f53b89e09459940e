//! Slot allocator for the disk tier, with LRU eviction.
//!
//! Every block is admitted. A block is useless without its predecessors, so an admission filter that
//! rejects single blocks also wastes the rest of their prompt.
//!
//! A slot is the storage for one KV block. Reads do not pin it: a read that overlaps the slot's next
//! write fails checksum verification.

use std::collections::{BTreeMap, HashSet};

use starling_ids::BlockHash;

use crate::bucket_map::BucketMap;

pub(super) type SlotId = u32;

/// Location and metadata of a stored block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SlotEntry {
    pub(super) slot: SlotId,
    pub(super) parent: Option<BlockHash>,
    pub(super) checksum: u64,
}

#[derive(Debug, Default)]
pub(super) struct TierSlots {
    pub(super) capacity: u32,
    /// This slot and all later ones have never been used.
    first_unused: SlotId,
    free: Vec<SlotId>,
    /// The stored blocks, each with the logical time of its last use.
    blocks: BucketMap<BlockHash, (SlotEntry, i64)>,
    /// The stored blocks by the time of their last use.
    lru: BTreeMap<i64, BlockHash>,
    tick: i64,
}

impl TierSlots {
    /// Restores the blocks of `writes`, given oldest first. The last write wins, both per slot and
    /// per block. Slots beyond `capacity` are skipped.
    pub(super) fn new(capacity: u32, writes: &[(BlockHash, SlotEntry)]) -> Self {
        let mut seen_slots = HashSet::new();
        let mut seen_blocks = HashSet::new();
        let mut live = Vec::new();
        for (hash, entry) in writes.iter().rev() {
            let is_last_of_slot = seen_slots.insert(entry.slot);
            let is_last_of_block = seen_blocks.insert(*hash);
            if is_last_of_slot && is_last_of_block && entry.slot < capacity {
                live.push((*hash, *entry));
            }
        }

        let used: HashSet<SlotId> = live.iter().map(|(_, entry)| entry.slot).collect();
        let first_unused = used.iter().max().map_or(0, |slot| slot + 1);
        let free = (0..first_unused).rev().filter(|slot| !used.contains(slot));
        let mut slots = Self {
            capacity,
            first_unused,
            free: free.collect(),
            ..Self::default()
        };

        for (hash, entry) in live.into_iter().rev() {
            slots.insert(hash, entry);
        }
        slots
    }

    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(super) fn get(&self, hash: BlockHash) -> Option<SlotEntry> {
        Some(self.blocks.get(&hash)?.0)
    }

    /// Iterates over stored blocks, least recently used first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (BlockHash, SlotEntry)> + '_ {
        let hashes = self.lru.values();
        hashes.filter_map(|hash| Some((*hash, self.get(*hash)?)))
    }

    pub(super) fn list_bucket(&self, bucket: usize) -> impl Iterator<Item = BlockHash> {
        self.blocks.bucket(bucket).map(|(hash, _)| *hash)
    }

    /// Marks a block as most recently used. Returns false if it is not stored.
    pub(super) fn touch(&mut self, hash: BlockHash) -> bool {
        let Some(entry) = self.get(hash) else {
            return false;
        };
        self.insert(hash, entry);
        true
    }

    /// Marks a block as least recently used. Returns false if it is not stored.
    pub(super) fn demote(&mut self, hash: BlockHash) -> bool {
        let Some((_, last_used)) = self.blocks.get_mut(&hash) else {
            return false;
        };

        self.tick += 1;
        self.lru.remove(&std::mem::replace(last_used, -self.tick));
        self.lru.insert(-self.tick, hash);
        true
    }

    /// Reserves a slot, and evicts the LRU block if none is free. Returns the slot and that block.
    pub(super) fn allocate(&mut self) -> Option<(SlotId, Option<BlockHash>)> {
        if let Some(slot) = self.free.pop() {
            return Some((slot, None));
        }
        if self.first_unused < self.capacity {
            self.first_unused += 1;
            return Some((self.first_unused - 1, None));
        }

        let (_, evicted) = self.lru.pop_first()?;
        let (entry, _) = self.blocks.remove(&evicted)?;
        Some((entry.slot, Some(evicted)))
    }

    /// Stores a block that was written to a reserved slot, as the most recently used.
    pub(super) fn insert(&mut self, hash: BlockHash, entry: SlotEntry) {
        self.tick += 1;
        if let Some((_, last_used)) = self.blocks.insert(hash, (entry, self.tick)) {
            self.lru.remove(&last_used);
        }
        self.lru.insert(self.tick, hash);
    }

    /// Frees a reserved slot.
    pub(super) fn release(&mut self, slot: SlotId) {
        self.free.push(slot);
    }

    /// Removes a block and frees its slot.
    pub(super) fn remove(&mut self, hash: BlockHash) {
        if let Some((entry, last_used)) = self.blocks.remove(&hash) {
            self.lru.remove(&last_used);
            self.release(entry.slot);
        }
    }

    /// Asserts that each slot is either free or holds one block, so none may be reserved.
    pub(super) fn check_invariants(&self) {
        let stored = self.iter().map(|(_, entry)| entry.slot);
        let mut slots: Vec<_> = stored.chain(self.free.iter().copied()).collect();
        slots.sort_unstable();

        assert_eq!(slots, Vec::from_iter(0..self.first_unused));
        assert_eq!(self.lru.len(), self.blocks.len());
        assert!(self.first_unused <= self.capacity);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(slot: SlotId) -> SlotEntry {
        SlotEntry {
            slot,
            parent: None,
            checksum: 0,
        }
    }

    /// Stores a block, and returns the one that it evicted.
    fn put(slots: &mut TierSlots, hash: u128) -> Option<u128> {
        let (slot, evicted) = slots.allocate().expect("no slot is reserved");
        slots.insert(BlockHash(hash), entry(slot));
        evicted.map(|hash| hash.0)
    }

    fn restore(writes: &[(u128, SlotId)]) -> TierSlots {
        let write = |(hash, slot): &(u128, SlotId)| (BlockHash(*hash), entry(*slot));
        let slots = TierSlots::new(4, &Vec::from_iter(writes.iter().map(write)));
        slots.check_invariants();
        slots
    }

    fn list(slots: &TierSlots) -> Vec<(u128, SlotId)> {
        let blocks = slots.iter();
        blocks.map(|(hash, entry)| (hash.0, entry.slot)).collect()
    }

    #[test]
    fn lru_block_is_evicted() {
        let mut slots = TierSlots::new(2, &[]);
        put(&mut slots, 1);
        put(&mut slots, 2);
        assert!(slots.touch(BlockHash(1)));
        assert_eq!(put(&mut slots, 3), Some(2));
        slots.check_invariants();
    }

    #[test]
    fn last_write_wins_per_slot_and_block() {
        let restored = |writes: &[(u128, SlotId)]| list(&restore(writes));
        assert_eq!(
            restored(&[(1, 2), (2, 0), (3, 2), (2, 1)]),
            [(3, 2), (2, 1)]
        );
        assert_eq!(
            restored(&[(1, 0), (1, 1), (2, 0), (3, 1)]),
            [(2, 0), (3, 1)]
        );
        assert_eq!(restored(&[(1, 0), (2, 0), (2, 1)]), [(2, 1)]);
    }

    #[test]
    fn restore_skips_slots_out_of_range_and_fills_the_gaps_first() {
        let mut slots = restore(&[(3, 2), (2, 1), (9, 4)]);
        assert_eq!(list(&slots), [(3, 2), (2, 1)]);

        let evicted = [5, 6, 7].map(|hash| put(&mut slots, hash));
        assert_eq!(evicted, [None, None, Some(3)]);
    }

    proptest! {
        #[test]
        fn random_operations_match_lru_list(
            num_slots in 1u32..6,
            steps in prop::collection::vec((0u128..12, 0u8..5), 1..120),
        ) {
            let mut slots = TierSlots::new(num_slots, &[]);
            let mut model: Vec<u128> = Vec::new();
            for (hash, kind) in steps {
                let is_full = model.len() == num_slots as usize;
                match kind {
                    0..=2 if slots.touch(BlockHash(hash)) => {
                        model.retain(|other| *other != hash);
                        model.push(hash);
                    }
                    0..=2 => {
                        prop_assert_eq!(put(&mut slots, hash), is_full.then(|| model.remove(0)));
                        model.push(hash);
                    }
                    3 => {
                        let (slot, evicted) = slots.allocate().expect("no slot is reserved");
                        prop_assert_eq!(evicted, is_full.then(|| BlockHash(model.remove(0))));
                        slots.release(slot);
                    }
                    _ => {
                        slots.remove(BlockHash(hash));
                        model.retain(|other| *other != hash);
                    }
                }
                slots.check_invariants();
                let stored: Vec<u128> = slots.iter().map(|(hash, _)| hash.0).collect();
                prop_assert_eq!(&stored, &model);
            }
        }
    }
}
