//! Block storage of a prefix index shard. Each block hash occupies one slot of a 64-slot page, and
//! new blocks are appended to the *open* page.
//!
//! A block is *linked* if its slot directly follows its parent's in the same page; otherwise it is
//! a *head*. A head and the linked blocks after it form a *run*. A lookup walks a prompt's block
//! hashes (its *chain*) by moving either to the adjacent slot or to a head, so only heads need a
//! hash table entry here.

use starling_ids::BlockHash;

use super::hash_table::{Fingerprint, HashSource, SlotTable};
use super::page::{PAGE_SLOTS, Page, PageArena, SlotId, join_slot, set_bits, split_slot};
use super::prefetch::prefetch;

/// Blocks written per batch (about 1 µs), sized to the cache misses a CPU can keep in flight.
/// Writers yield to readers between batches.
pub(super) const BATCH_SIZE: usize = 16;

pub(super) type FingerprintBatch = [Fingerprint; BATCH_SIZE];

/// Fingerprints the first [`BATCH_SIZE`] hashes and calls `prefetch_entry` on each.
#[inline]
pub(super) fn fingerprint_batch(
    hashes: &[BlockHash],
    prefetch_entry: impl Fn(Fingerprint),
) -> FingerprintBatch {
    let mut fingerprints = [Fingerprint::default(); BATCH_SIZE];
    for (fingerprint, hash) in fingerprints.iter_mut().zip(hashes) {
        *fingerprint = Fingerprint::from_hash(*hash);
        prefetch_entry(*fingerprint);
    }
    fingerprints
}

/// Prefetch distance in pages. Loading a page takes about five times as long as scanning it.
const PREFETCH_PAGES: usize = 6;

/// Indices into the chain up to which a lookup has prefetched `heads` buckets and pages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PrefetchCursor {
    buckets: usize,
    pages: usize,
}

#[derive(Debug, Default)]
pub(super) struct BlockStore {
    /// Slots of the head blocks: those not stored directly after their parent.
    heads: SlotTable,
    pub(super) pages: PageArena,
}

impl BlockStore {
    /// Prefetches the head table's bucket for `fingerprint`.
    #[inline]
    pub(super) fn prefetch(&self, fingerprint: Fingerprint) {
        self.heads.prefetch(fingerprint);
    }

    #[inline]
    pub(super) fn find_head(&self, fingerprint: Fingerprint, hash: BlockHash) -> Option<SlotId> {
        self.heads
            .probe(fingerprint, |slot| self.pages.hash(slot) == hash)
    }

    /// Prefetches the page data of the run that starts at head `hash`.
    pub(super) fn prefetch_run(&self, hash: BlockHash, fingerprint: Fingerprint) {
        let Some(slot) = self.find_head(fingerprint, hash) else {
            return;
        };
        let (page_id, offset) = split_slot(slot);
        self.pages.get(page_id).prefetch_from(offset);
    }

    /// Prefetches upcoming pages, assuming that `chain[from..]` fills whole pages. The first block
    /// of a page is always a head, so every 64th hash locates a page through `heads`, without
    /// waiting for the previous page to load.
    #[inline]
    pub(super) fn prefetch_pages(
        &self,
        chain: &[BlockHash],
        from: usize,
        cursor: &mut PrefetchCursor,
    ) {
        if cursor.pages < from || !(cursor.pages - from).is_multiple_of(PAGE_SLOTS) {
            *cursor = PrefetchCursor {
                buckets: from,
                pages: from,
            };
        }

        let within =
            |offset: usize, pages: usize| offset < chain.len().min(from + pages * PAGE_SLOTS);
        while within(cursor.buckets, 2 * PREFETCH_PAGES) {
            self.heads
                .prefetch(Fingerprint::from_hash(chain[cursor.buckets]));
            cursor.buckets += PAGE_SLOTS;
        }

        while within(cursor.pages, PREFETCH_PAGES) {
            let fingerprint = Fingerprint::from_hash(chain[cursor.pages]);
            if let Some(slot) = self.heads.probe_unverified(fingerprint) {
                self.pages.get(split_slot(slot).0).prefetch_summary();
            }
            cursor.pages += PAGE_SLOTS;
        }
    }

    /// Appends blocks after `parent` until the open page is full or a block may already be stored.
    /// Returns the number appended.
    ///
    /// `parent` was just added, so nothing is linked to it. If its child is already stored, that
    /// child is a head, and checking `heads` is enough.
    #[inline]
    pub(super) fn append_run(
        &mut self,
        parent: SlotId,
        hashes: &[BlockHash],
        fingerprints: &[Fingerprint],
    ) -> usize {
        let (page_id, offset) = split_slot(parent);
        let is_tail = page_id == self.pages.open_page_id
            && self.pages.get(page_id).allocated as usize == offset + 1;
        let free_slots = if is_tail { PAGE_SLOTS - 1 - offset } else { 0 };
        let is_absent = |fingerprint: &&Fingerprint| self.heads.is_definitely_absent(**fingerprint);
        let len = fingerprints
            .iter()
            .take(free_slots.min(hashes.len()))
            .take_while(is_absent)
            .count();
        self.pages.append_run(offset + 1, &hashes[..len]);
        len
    }

    /// Looks up a live block in `table`, which indexes all blocks of one worker rank.
    #[inline]
    pub(super) fn find_in_table(
        &self,
        table: &SlotTable,
        fingerprint: Fingerprint,
        hash: BlockHash,
    ) -> Option<SlotId> {
        table.probe(fingerprint, |slot| {
            let (page_id, offset) = split_slot(slot);
            self.pages.get(page_id).contains(offset, hash)
        })
    }

    /// Finds a live block in the slot after `parent` or among the heads. A head that turns out to
    /// directly follow `parent` is converted to a linked block.
    #[inline]
    pub(super) fn find_child(
        &mut self,
        parent: Option<SlotId>,
        hash: BlockHash,
        fingerprint: Fingerprint,
    ) -> Option<SlotId> {
        let Some(next) = parent.and_then(|parent| self.adjacent_slot(parent, hash)) else {
            return self.find_head(fingerprint, hash);
        };
        let (page_id, offset) = split_slot(next);
        let page = self.pages.get_mut(page_id);
        let Some(page) = page.filter(|page| page.live >> offset & 1 == 1) else {
            return self.find_head(fingerprint, hash);
        };
        if offset > 0 && page.links >> offset & 1 == 0 {
            page.links |= 1 << offset;
            self.heads.remove(fingerprint, next, &self.pages);
        }
        Some(next)
    }

    /// Returns the slot after `parent` if it contains `hash`, whether live or freed.
    #[inline]
    fn adjacent_slot(&self, parent: SlotId, hash: BlockHash) -> Option<SlotId> {
        let (page_id, offset) = split_slot(parent);
        let page = self.pages.get(page_id);
        if offset + 1 < PAGE_SLOTS {
            return (offset + 1 < page.allocated as usize && page.hashes[offset + 1] == hash)
                .then_some(parent + 1);
        }
        let next = self.pages.get(page.next);
        (next.allocated > 0 && next.hashes[0] == hash).then(|| join_slot(page.next, 0))
    }

    /// Allocates a slot for a block, reusing its previous slot next to `parent` if possible.
    #[inline]
    pub(super) fn add(
        &mut self,
        parent: Option<SlotId>,
        hash: BlockHash,
        fingerprint: Fingerprint,
    ) -> SlotId {
        let slot = match parent.and_then(|parent| self.adjacent_slot(parent, hash)) {
            Some(slot) => {
                self.pages.revive(slot);
                slot
            }
            None => self.pages.append(hash),
        };
        let (page_id, offset) = split_slot(slot);
        let linked = offset > 0 && parent.is_some_and(|parent| parent + 1 == slot);
        if linked && let Some(page) = self.pages.get_mut(page_id) {
            page.links |= 1 << offset;
        } else {
            self.heads.insert(fingerprint, slot, &self.pages);
        }
        slot
    }

    /// Frees the slots in the mask `slots`, whose blocks no worker caches anymore. A block linked
    /// to a freed one becomes a head.
    pub(super) fn free_slots(&mut self, page_id: u32, slots: u64) {
        if slots == 0 {
            return;
        }
        let page = self.pages.get(page_id);
        let fingerprint = |offset: usize| Fingerprint::from_hash(page.hashes[offset]);
        let linked = page.links;
        let orphans = (slots << 1) & linked & page.live & !slots;
        for offset in set_bits(slots & !linked) {
            let slot = join_slot(page_id, offset);
            self.heads.remove(fingerprint(offset), slot, &self.pages);
        }
        for offset in set_bits(orphans) {
            let slot = join_slot(page_id, offset);
            self.heads.insert(fingerprint(offset), slot, &self.pages);
        }
        self.pages.free_slots(page_id, slots);
    }

    /// Moves a live block to the open page, linked to `parent` if adjacent. Returns the new slot.
    pub(super) fn relocate(
        &mut self,
        page_id: u32,
        offset: usize,
        parent: Option<SlotId>,
        retired_lanes: u64,
    ) -> SlotId {
        let old = join_slot(page_id, offset);
        let hash = self.pages.get(page_id).hashes[offset];
        let was_head = self.pages.get(page_id).links >> offset & 1 == 0;

        let new = self.pages.append(hash);
        let (target_page, target_offset) = split_slot(new);
        let linked = target_offset > 0 && parent.is_some_and(|parent| parent + 1 == new);
        if linked && let Some(page) = self.pages.get_mut(target_page) {
            page.links |= 1 << target_offset;
        }

        let fingerprint = Fingerprint::from_hash(hash);
        match (was_head, linked) {
            (true, false) => self.heads.relocate(fingerprint, old, new),
            (true, true) => self.heads.remove(fingerprint, old, &self.pages),
            (false, false) => self.heads.insert(fingerprint, new, &self.pages),
            (false, true) => {}
        }

        self.pages
            .copy_owners(page_id, offset, target_page, target_offset, retired_lanes);
        new
    }

    /// Returns the slot at `offset`, which may roll over to the next page, if it contains `hash`.
    pub(super) fn next_slot(
        &self,
        page: &Page,
        page_id: u32,
        offset: usize,
        hash: BlockHash,
    ) -> Option<SlotId> {
        if offset < PAGE_SLOTS {
            return page
                .contains(offset, hash)
                .then(|| join_slot(page_id, offset));
        }
        self.pages
            .get(page.next)
            .contains(0, hash)
            .then(|| join_slot(page.next, 0))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.heads.heap_bytes() + self.pages.heap_bytes()
    }
}

impl HashSource for PageArena {
    fn hash(&self, slot: u32) -> BlockHash {
        PageArena::hash(self, slot)
    }

    fn prefetch(&self, slot: u32) {
        let (page_id, offset) = split_slot(slot);
        prefetch(&self.get(page_id).hashes[offset]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl BlockStore {
        pub(crate) fn check_invariants(&self) {
            let mut heads = 0;
            for page_id in 0..self.pages.id_limit() {
                let page = self.pages.get(page_id);
                assert_eq!(
                    page.links & (!page.live | !(page.live << 1)),
                    0,
                    "links must join live slots"
                );
                assert_eq!(
                    page.live.count_ones() as usize,
                    self.pages.live_slots(page_id)
                );

                for offset in set_bits(page.live) {
                    let slot = join_slot(page_id, offset);
                    let found = self.find_head(
                        Fingerprint::from_hash(page.hashes[offset]),
                        page.hashes[offset],
                    );
                    let head = page.links >> offset & 1 == 0;
                    heads += usize::from(head);
                    assert_eq!(found, head.then_some(slot), "a block is a head or linked");
                }

                for (segment, common) in page.common_owners.iter().enumerate() {
                    let exact = page.device[segment * 16..][..16]
                        .iter()
                        .fold(u64::MAX, |common, owners| common & owners);
                    assert_eq!(common & !exact, 0, "segment summary contains an extra lane");
                }
            }

            assert_eq!(heads, self.heads.len());
        }
    }
}
