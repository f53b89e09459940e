//! Slot allocator for the disk tier, with LRU eviction.
//!
//! Every block is admitted. A block is useless without its predecessors, so an admission filter that
//! rejects single blocks also wastes the rest of their prompt.
//!
//! A slot is the storage for one KV block. It is never reused while it is being written or is
//! pinned by a reader. Removing a pinned block defers freeing its slot until the last reader unpins
//! it.

use std::collections::{BTreeSet, HashMap};

use starling_ids::BlockHash;

use crate::hash::BuildFoldHasher;

pub(super) type SlotId = u32;

/// LRU entries scanned for an unpinned eviction victim.
const MAX_VICTIM_CANDIDATES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotState {
    Free,
    Writing,
    Stored,
    PendingFree,
}

#[derive(Debug, Clone)]
struct SlotMeta {
    state: SlotState,
    hash: BlockHash,
    parent: Option<BlockHash>,
    checksum: u64,
    /// Logical time of the last use.
    last_used: u64,
    readers: u32,
}

impl SlotMeta {
    fn new(state: SlotState, hash: BlockHash) -> Self {
        Self {
            state,
            hash,
            parent: None,
            checksum: 0,
            last_used: 0,
            readers: 0,
        }
    }

    fn entry(&self, slot: SlotId) -> SlotEntry {
        SlotEntry {
            slot,
            parent: self.parent,
            checksum: self.checksum,
        }
    }
}

/// The result of [`TierSlots::allocate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotAllocation {
    /// A free slot was available.
    Free(SlotId),
    /// The slot was obtained by evicting the given block.
    Replaced(SlotId, BlockHash),
    /// The block is already stored, or all eviction candidates are pinned.
    Rejected,
}

/// Location and metadata of a stored block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SlotEntry {
    pub(super) slot: SlotId,
    pub(super) parent: Option<BlockHash>,
    pub(super) checksum: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct TierSlots {
    capacity: u32,
    /// Grows on demand up to `capacity`.
    metadata: Vec<SlotMeta>,
    free: Vec<SlotId>,
    by_hash: HashMap<BlockHash, SlotId, BuildFoldHasher>,
    /// `(last_used, slot)` of stored blocks, least recently used first.
    lru: BTreeSet<(u64, SlotId)>,
    writing: u32,
    pending_free: u32,
    tick: u64,
}

impl TierSlots {
    pub(super) fn new(capacity: u32) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Restores `entries`, given in LRU order. Duplicates and out-of-range slots are skipped.
    pub(super) fn from_entries(capacity: u32, entries: &[(BlockHash, SlotEntry)]) -> Self {
        let mut slots = Self::new(capacity);
        let valid_entries = || entries.iter().filter(|(_, entry)| entry.slot < capacity);
        let num_slots = valid_entries()
            .map(|(_, entry)| entry.slot + 1)
            .max()
            .unwrap_or(0);
        slots.metadata = vec![SlotMeta::new(SlotState::Free, BlockHash(0)); num_slots as usize];

        for (hash, entry) in valid_entries() {
            slots.tick += 1;
            let meta = &mut slots.metadata[entry.slot as usize];
            if meta.state == SlotState::Stored || slots.by_hash.contains_key(hash) {
                continue;
            }

            *meta = SlotMeta {
                parent: entry.parent,
                checksum: entry.checksum,
                last_used: slots.tick,
                ..SlotMeta::new(SlotState::Stored, *hash)
            };
            slots.by_hash.insert(*hash, entry.slot);
            slots.lru.insert((slots.tick, entry.slot));
        }

        let free = |slot: &SlotId| slots.metadata[*slot as usize].state == SlotState::Free;
        slots.free = (0..num_slots).rev().filter(free).collect();
        slots
    }

    pub(super) fn capacity(&self) -> u32 {
        self.capacity
    }

    pub(super) fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub(super) fn get(&self, hash: BlockHash) -> Option<SlotEntry> {
        let slot = *self.by_hash.get(&hash)?;
        Some(self.metadata.get(slot as usize)?.entry(slot))
    }

    /// Iterates over stored blocks, least recently used first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (BlockHash, SlotEntry)> + '_ {
        self.lru.iter().filter_map(|(_, slot)| {
            let meta = self.metadata.get(*slot as usize)?;
            Some((meta.hash, meta.entry(*slot)))
        })
    }

    /// Marks a block as most recently used. Touch a prompt's blocks from last to first, so that
    /// later blocks are evicted before the prefix they depend on.
    pub(super) fn touch(&mut self, hash: BlockHash) {
        let Some(slot) = self.by_hash.get(&hash).copied() else {
            return;
        };
        self.tick += 1;
        let tick = self.tick;
        if let Some(meta) = self.metadata.get_mut(slot as usize) {
            self.lru.remove(&(meta.last_used, slot));
            meta.last_used = tick;
            self.lru.insert((tick, slot));
        }
    }

    /// Reserves a slot for a new block, evicting the LRU block if none is free.
    pub(super) fn allocate(&mut self, hash: BlockHash) -> SlotAllocation {
        if self.by_hash.contains_key(&hash) {
            return SlotAllocation::Rejected;
        }
        if let Some(slot) = self.allocate_free(hash) {
            return SlotAllocation::Free(slot);
        }
        let unpinned = self
            .iter()
            .take(MAX_VICTIM_CANDIDATES)
            .find(|(_, entry)| self.metadata[entry.slot as usize].readers == 0);
        let Some((victim, _)) = unpinned else {
            return SlotAllocation::Rejected;
        };
        self.remove(victim);
        match self.allocate_free(hash) {
            Some(slot) => SlotAllocation::Replaced(slot, victim),
            None => SlotAllocation::Rejected,
        }
    }

    fn allocate_free(&mut self, hash: BlockHash) -> Option<SlotId> {
        let fresh = SlotMeta::new(SlotState::Writing, hash);
        let slot = match self.free.pop() {
            Some(slot) => {
                self.metadata[slot as usize] = fresh;
                slot
            }
            None if (self.metadata.len() as u64) < u64::from(self.capacity) => {
                self.metadata.push(fresh);
                (self.metadata.len() - 1) as SlotId
            }
            None => return None,
        };
        self.writing += 1;
        Some(slot)
    }

    /// Marks a slot as written. Frees it and returns `false` if the block was stored elsewhere
    /// meanwhile.
    pub(super) fn commit_write(
        &mut self,
        slot: SlotId,
        parent: Option<BlockHash>,
        checksum: u64,
    ) -> bool {
        let meta = self.metadata.get_mut(slot as usize);
        let Some(meta) = meta.filter(|meta| meta.state == SlotState::Writing) else {
            return false;
        };
        if self.by_hash.contains_key(&meta.hash) {
            self.abort_write(slot);
            return false;
        }
        self.tick += 1;
        self.writing -= 1;
        meta.state = SlotState::Stored;
        meta.parent = parent;
        meta.checksum = checksum;
        meta.last_used = self.tick;
        self.by_hash.insert(meta.hash, slot);
        self.lru.insert((meta.last_used, slot));
        true
    }

    /// Frees a slot after a failed write.
    pub(super) fn abort_write(&mut self, slot: SlotId) {
        if let Some(meta) = self.metadata.get_mut(slot as usize)
            && meta.state == SlotState::Writing
        {
            meta.state = SlotState::Free;
            self.writing -= 1;
            self.free.push(slot);
        }
    }

    /// Removes a block. Its slot is freed once unpinned.
    pub(super) fn remove(&mut self, hash: BlockHash) -> bool {
        let Some(slot) = self.by_hash.remove(&hash) else {
            return false;
        };
        let meta = &mut self.metadata[slot as usize];
        self.lru.remove(&(meta.last_used, slot));
        if meta.readers == 0 {
            meta.state = SlotState::Free;
            self.free.push(slot);
        } else {
            meta.state = SlotState::PendingFree;
            self.pending_free += 1;
        }
        true
    }

    pub(super) fn pin(&mut self, hash: BlockHash) -> Option<SlotEntry> {
        let stored = self.get(hash)?;
        self.metadata[stored.slot as usize].readers += 1;
        Some(stored)
    }

    pub(super) fn unpin(&mut self, slot: SlotId) {
        let meta = self.metadata.get_mut(slot as usize);
        let Some(meta) = meta.filter(|meta| meta.readers > 0) else {
            return;
        };
        meta.readers -= 1;
        if meta.readers == 0 && meta.state == SlotState::PendingFree {
            meta.state = SlotState::Free;
            self.pending_free -= 1;
            self.free.push(slot);
        }
    }

    /// Counts slots being written, pinned or waiting to be freed; 0 when idle.
    pub(super) fn num_busy(&self) -> u32 {
        self.writing
            + self.pending_free
            + self.metadata.iter().filter(|meta| meta.readers > 0).count() as u32
    }

    /// Asserts that the counters and maps match the slot states.
    pub(super) fn check_invariants(&self) {
        let states = self.metadata.iter().map(|meta| meta.state);
        let count = |expected| states.clone().filter(|state| *state == expected).count();
        assert_eq!(count(SlotState::Free), self.free.len());
        assert_eq!(count(SlotState::Writing), self.writing as usize);
        assert_eq!(count(SlotState::Stored), self.by_hash.len());
        assert_eq!(count(SlotState::PendingFree), self.pending_free as usize);

        assert_eq!(self.lru.len(), self.by_hash.len());
        assert!(self.metadata.len() <= self.capacity as usize);
        for (hash, slot) in &self.by_hash {
            assert_eq!(self.metadata[*slot as usize].hash, *hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block(n: u64) -> BlockHash {
        BlockHash(u128::from(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * 0x1_0000_0001_0000_0001)
    }

    fn put(slots: &mut TierSlots, n: u64) -> SlotAllocation {
        let allocation = slots.allocate(block(n));
        if let SlotAllocation::Free(slot) | SlotAllocation::Replaced(slot, _) = allocation {
            assert!(slots.commit_write(slot, None, n));
        }
        allocation
    }

    #[test]
    fn lru_block_is_evicted() {
        let mut slots = TierSlots::new(2);
        put(&mut slots, 1);
        put(&mut slots, 2);
        slots.touch(block(1));
        assert!(
            matches!(put(&mut slots, 3), SlotAllocation::Replaced(_, evicted) if evicted == block(2))
        );
        slots.check_invariants();
    }

    #[test]
    fn pinned_slot_is_not_reused() {
        let mut slots = TierSlots::new(1);
        put(&mut slots, 1);
        let pinned = slots.pin(block(1)).expect("block is stored");
        assert_eq!(put(&mut slots, 2), SlotAllocation::Rejected);
        assert!(slots.remove(block(1)));
        assert_eq!(
            put(&mut slots, 2),
            SlotAllocation::Rejected,
            "the slot is still pinned"
        );
        slots.check_invariants();
        slots.unpin(pinned.slot);
        assert_eq!(put(&mut slots, 2), SlotAllocation::Free(pinned.slot));
        assert_eq!(slots.num_busy(), 0);
    }

    #[test]
    fn restore_skips_duplicate_and_out_of_range_slots() {
        let entry = |slot, checksum| SlotEntry {
            slot,
            parent: None,
            checksum,
        };
        let mut slots = TierSlots::from_entries(
            4,
            &[
                (block(3), entry(2, 3)),
                (block(2), entry(1, 4)),
                (block(9), entry(4, 9)),
                (block(4), entry(2, 5)),
            ],
        );
        slots.check_invariants();
        assert_eq!(slots.get(block(4)), None, "block 4 duplicates a slot");
        assert_eq!(slots.get(block(2)), Some(entry(1, 4)));
        assert_eq!(slots.len(), 2);

        put(&mut slots, 5);
        put(&mut slots, 6);
        assert!(
            matches!(put(&mut slots, 7), SlotAllocation::Replaced(2, evicted) if evicted == block(3))
        );
    }

    proptest! {
        #[test]
        fn random_operations_match_hash_map_model(
            num_slots in 1u32..6,
            steps in prop::collection::vec((0u64..12, 0u8..7), 1..120),
        ) {
            let mut slots = TierSlots::new(num_slots);
            let mut model = std::collections::HashMap::new();
            let mut writing: Vec<(SlotId, u64)> = Vec::new();
            let mut pinned: Vec<SlotId> = Vec::new();
            for (n, kind) in steps {
                match kind {
                    0 | 1 => match slots.allocate(block(n)) {
                        SlotAllocation::Free(slot) => writing.push((slot, n)),
                        SlotAllocation::Replaced(slot, evicted) => {
                            prop_assert!(model.remove(&evicted).is_some());
                            writing.push((slot, n));
                        }
                        SlotAllocation::Rejected => {}
                    },
                    2 => if let Some((slot, n)) = writing.pop() {
                        if slots.commit_write(slot, None, n) {
                            prop_assert!(model.insert(block(n), n).is_none());
                        } else {
                            prop_assert!(model.contains_key(&block(n)));
                        }
                    },
                    3 => if let Some((slot, _)) = writing.pop() { slots.abort_write(slot) },
                    4 => prop_assert_eq!(slots.remove(block(n)), model.remove(&block(n)).is_some()),
                    5 => pinned.extend(slots.pin(block(n)).map(|stored| stored.slot)),
                    _ => {
                        pinned.pop().into_iter().for_each(|slot| slots.unpin(slot));
                        slots.touch(block(n));
                    }
                }
                slots.check_invariants();
                prop_assert_eq!(slots.len(), model.len());
                let mut owned: Vec<SlotId> = writing.iter().map(|(slot, _)| *slot).chain(slots.iter().map(|(_, s)| s.slot)).collect();
                owned.sort_unstable();
                let total = owned.len();
                owned.dedup();
                prop_assert_eq!(owned.len(), total, "a slot has two owners");
            }
        }
    }
}
