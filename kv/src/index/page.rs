//! Storage of a prefix index shard: pages of 64 slots, each holding one block hash.
//!
//! Per tier, a slot has an *owner mask* of the worker ranks that cache its block. A rank's bit in
//! these masks is its *lane*. A slot is *linked* if the previous slot holds the block's parent.
//!
//! New blocks are appended to the *open* page, so a prompt's blocks (its *chain*) are mostly
//! contiguous. A page is freed with its last block. A full page takes 26 bytes per block, plus 16
//! if any block is offloaded.

use std::sync::atomic::{AtomicU64, Ordering};

use starling_ids::BlockHash;

use super::prefetch::prefetch;
use crate::tier::Tier;

pub(super) const PAGE_SLOTS: usize = 64;
/// Slots covered by one `common_owners` summary.
pub(super) const SEGMENT_SLOTS: usize = 16;
/// Freed pages kept for reuse (100 KiB).
const MAX_SPARE_PAGES: usize = 64;
/// Pages preallocated at a time (25 KiB).
const ALLOC_BATCH_PAGES: usize = 16;
/// Size of a throwaway allocation that grows the heap before each batch of pages is allocated. Also
/// leaves space for hash table growth.
const HEAP_RESERVE_BYTES: usize = 64 << 10;
/// Sentinel for a missing page or slot.
pub(super) const INVALID_ID: u32 = u32::MAX;

/// `page_id * PAGE_SLOTS + offset`.
pub(super) type SlotId = u32;

/// Returns `(page_id, offset)`.
pub(super) fn split_slot(slot: SlotId) -> (u32, usize) {
    (slot / PAGE_SLOTS as u32, slot as usize % PAGE_SLOTS)
}

pub(super) fn join_slot(page: u32, offset: usize) -> SlotId {
    page * PAGE_SLOTS as u32 + offset as u32
}

/// Per-slot owner masks for the offload tiers.
#[derive(Debug, Clone)]
pub(super) struct OffloadOwners {
    pub(super) host: [u64; PAGE_SLOTS],
    pub(super) disk: [u64; PAGE_SLOTS],
}

/// A page of block slots. Sets of slots and sets of lanes (worker ranks) are both `u64` bitmasks.
#[derive(Debug)]
pub(super) struct Page {
    /// Block hash of each slot. A freed slot keeps its last hash.
    pub(super) hashes: [BlockHash; PAGE_SLOTS],
    /// Per slot, the lanes that cache the block on the device.
    pub(super) device: [u64; PAGE_SLOTS],
    /// Per 16-slot segment, lanes known to cache all 16 blocks on the device, which lets lookups
    /// skip the segment. May omit lanes that qualify.
    pub(super) common_owners: [u64; PAGE_SLOTS / SEGMENT_SLOTS],
    /// Bit `i` is set if slot `i - 1` holds the parent of the block in slot `i`.
    pub(super) links: u64,
    /// Slots in use.
    pub(super) live: u64,
    /// CLOCK reference bits, set by lookups.
    pub(super) referenced: AtomicU64,
    /// Slots `0..allocated` have been assigned a block, though some may have been freed since.
    pub(super) allocated: u32,
    /// The page opened after this one. May be stale.
    pub(super) next: u32,
    /// The page opened before this one. May be stale.
    pub(super) prev: u32,
    /// Logical creation time: the number of pages opened earlier.
    pub(super) created_at: u32,
    pub(super) offloaded: Option<Box<OffloadOwners>>,
}

impl Page {
    const fn new(created_at: u32) -> Self {
        Self {
            hashes: [BlockHash(0); PAGE_SLOTS],
            device: [0; PAGE_SLOTS],
            common_owners: [0; PAGE_SLOTS / SEGMENT_SLOTS],
            links: 0,
            live: 0,
            referenced: AtomicU64::new(0),
            allocated: 0,
            next: INVALID_ID,
            prev: INVALID_ID,
            created_at,
            offloaded: None,
        }
    }

    pub(super) fn allocate_batch() -> PageBatch {
        // Grow the heap with one system call instead of one per few kilobytes. `black_box` keeps
        // the allocation from being optimized out.
        drop(std::hint::black_box(Vec::<u8>::with_capacity(
            HEAP_RESERVE_BYTES,
        )));
        (0..ALLOC_BATCH_PAGES)
            .map(|_| Box::new(Self::new(0)))
            .collect()
    }

    /// Resets everything except the hashes, which are never read for unallocated slots.
    fn reset(&mut self, created_at: u32) {
        let hashes = self.hashes;
        *self = Self {
            hashes,
            ..Self::new(created_at)
        };
    }

    pub(super) fn prefetch_for_removal(&self) {
        self.hashes.chunks(4).for_each(|line| prefetch(&line[0]));
        self.device.chunks(8).for_each(|line| prefetch(&line[0]));
        prefetch(&self.links);
    }

    /// Prefetches the fields that a lookup starting at `offset` reads.
    pub(super) fn prefetch_from(&self, offset: usize) {
        self.device[offset..]
            .chunks(8)
            .for_each(|line| prefetch(&line[0]));
        prefetch(&self.common_owners);
        prefetch(&self.links);
        prefetch(&self.hashes[PAGE_SLOTS - 1]);
    }

    /// Prefetches the fields that a lookup reads if no lane's match ends in this page.
    pub(super) fn prefetch_summary(&self) {
        prefetch(&self.common_owners);
        prefetch(&self.links);
        prefetch(&self.next);
        prefetch(&self.hashes[PAGE_SLOTS - 1]);
    }

    /// Returns whether the slot is live and stores `hash`.
    pub(super) fn contains(&self, offset: usize, hash: BlockHash) -> bool {
        self.hashes[offset] == hash && self.live >> offset & 1 == 1
    }

    /// Returns how many slots from `offset` match a prefix of `chain`. Slot `offset` must hold
    /// `chain[0]`.
    ///
    /// A block's hash covers its ancestors, so among consecutive linked slots, one match implies
    /// that all earlier slots match.
    pub(super) fn match_len(&self, offset: usize, chain: &[BlockHash]) -> usize {
        let linked = if offset + 1 < PAGE_SLOTS {
            (!(self.links >> (offset + 1))).trailing_zeros() as usize
        } else {
            0
        };
        let max_len = (1 + linked).min(chain.len()).min(PAGE_SLOTS - offset);
        if self.hashes[offset + max_len - 1] == chain[max_len - 1] {
            return max_len;
        }
        // Binary search for the first mismatch.
        let mut last_match = 0;
        let mut first_mismatch = max_len - 1;
        while first_mismatch - last_match > 1 {
            let middle = last_match.midpoint(first_mismatch);
            if self.hashes[offset + middle] == chain[middle] {
                last_match = middle
            } else {
                first_mismatch = middle
            }
        }
        first_mismatch
    }

    /// Sets the reference bits of `len` slots from `offset`.
    pub(super) fn touch(&self, offset: usize, len: usize) {
        let slots = (u64::MAX >> (PAGE_SLOTS - len)) << offset;
        if self.referenced.load(Ordering::Relaxed) & slots != slots {
            self.referenced.fetch_or(slots, Ordering::Relaxed);
        }
    }

    /// Lanes that hold the block on any tier.
    pub(super) fn owners(&self, offset: usize) -> u64 {
        self.device[offset]
            | self.offloaded.as_ref().map_or(0, |offloaded| {
                offloaded.host[offset] | offloaded.disk[offset]
            })
    }

    pub(super) fn owners_on(&self, tier: Tier, offset: usize) -> u64 {
        match (tier, &self.offloaded) {
            (Tier::Device, _) => self.device[offset],
            (Tier::Host, Some(offloaded)) => offloaded.host[offset],
            (Tier::Disk, Some(offloaded)) => offloaded.disk[offset],
            (_, None) => 0,
        }
    }

    /// Returns `false` if the lane was already an owner.
    pub(super) fn add_owner(&mut self, tier: Tier, offset: usize, lane_bit: u64) -> bool {
        let owners = match tier {
            Tier::Device => &mut self.device[offset],
            Tier::Host => &mut self.offloaded_mut().host[offset],
            Tier::Disk => &mut self.offloaded_mut().disk[offset],
        };
        let added = *owners & lane_bit == 0;
        *owners |= lane_bit;
        added
    }

    fn offloaded_mut(&mut self) -> &mut OffloadOwners {
        self.offloaded.get_or_insert_with(|| {
            Box::new(OffloadOwners {
                host: [0; PAGE_SLOTS],
                disk: [0; PAGE_SLOTS],
            })
        })
    }

    /// Adds a device owner to `len` slots. Returns the newly owned slots as a mask relative to
    /// `offset`.
    #[inline]
    pub(super) fn add_owner_run(&mut self, offset: usize, len: usize, lane_bit: u64) -> u64 {
        let mut added = 0;
        for (k, owners) in self.device[offset..offset + len].iter_mut().enumerate() {
            added |= u64::from(*owners & lane_bit == 0) << k;
            *owners |= lane_bit;
        }
        added
    }

    /// Returns `false` if the lane was not an owner.
    pub(super) fn remove_owner(&mut self, tier: Tier, offset: usize, lane_bit: u64) -> bool {
        let owners = match (tier, &mut self.offloaded) {
            (Tier::Device, _) => {
                self.common_owners[offset / SEGMENT_SLOTS] &= !lane_bit;
                &mut self.device[offset]
            }
            (Tier::Host, Some(offloaded)) => &mut offloaded.host[offset],
            (Tier::Disk, Some(offloaded)) => &mut offloaded.disk[offset],
            (_, None) => return false,
        };
        let removed = *owners & lane_bit != 0;
        *owners &= !lane_bit;
        removed
    }

    /// Returns how many live slots match `hashes`, going backward from `offset`. Slot `offset` must
    /// hold `hashes[0]`.
    #[inline]
    pub(super) fn match_len_backward(&self, offset: usize, hashes: &[BlockHash]) -> usize {
        let matching = self.hashes[..=offset]
            .iter()
            .rev()
            .zip(hashes)
            .take_while(|(stored, hash)| stored == hash);
        let live_len = (!(self.live << (PAGE_SLOTS - 1 - offset))).leading_zeros() as usize;
        matching.count().clamp(1, live_len.max(1))
    }

    /// Removes an owner from `len` slots. Returns three slot masks: removed from `tier`, no longer
    /// owned by the lane on any tier, and no longer owned by any of `live_lanes`.
    #[inline]
    pub(super) fn remove_owner_run(
        &mut self,
        tier: Tier,
        offset: usize,
        len: usize,
        lane_bit: u64,
        live_lanes: u64,
    ) -> (u64, u64, u64) {
        if tier != Tier::Device || self.offloaded.is_some() {
            return self.remove_owner_run_tiered(tier, offset, len, lane_bit, live_lanes);
        }
        let mut removed = 0;
        let mut unowned = 0;
        for (k, owners) in self.device[offset..offset + len].iter_mut().enumerate() {
            removed |= u64::from(*owners & lane_bit != 0) << (offset + k);
            *owners &= !lane_bit;
            unowned |= u64::from(*owners & live_lanes == 0) << (offset + k);
        }
        (offset / SEGMENT_SLOTS..=(offset + len - 1) / SEGMENT_SLOTS)
            .for_each(|segment| self.common_owners[segment] &= !lane_bit);
        (removed, removed, unowned & removed)
    }

    fn remove_owner_run_tiered(
        &mut self,
        tier: Tier,
        offset: usize,
        len: usize,
        lane_bit: u64,
        live_lanes: u64,
    ) -> (u64, u64, u64) {
        let mut removed = 0;
        let mut fully_removed = 0;
        let mut unowned = 0;
        for offset in offset..offset + len {
            if !self.remove_owner(tier, offset, lane_bit) {
                continue;
            }
            let owners = self.owners(offset);
            removed |= 1 << offset;
            fully_removed |= u64::from(owners & lane_bit == 0) << offset;
            unowned |= u64::from(owners & live_lanes == 0) << offset;
        }
        (removed, fully_removed, unowned)
    }

    /// Removes `lanes` from every slot. Returns the slots that none of `live_lanes` owns.
    pub(super) fn remove_lanes(&mut self, lanes: u64, live_lanes: u64) -> u64 {
        let mut unowned = 0;
        let mut all_owners = 0;
        for (offset, owners) in self.device.iter_mut().enumerate() {
            all_owners |= *owners;
            *owners &= !lanes;
            unowned |= u64::from(*owners & live_lanes == 0) << offset;
        }
        self.common_owners
            .iter_mut()
            .for_each(|common_owners| *common_owners &= !lanes);

        if let Some(OffloadOwners { host, disk }) = self.offloaded.as_deref_mut() {
            for (offset, (host, disk)) in host.iter_mut().zip(disk).enumerate() {
                all_owners |= *host | *disk;
                *host &= !lanes;
                *disk &= !lanes;
                if (*host | *disk) & live_lanes != 0 {
                    unowned &= !(1 << offset);
                }
            }
        }

        if all_owners & lanes == 0 {
            0
        } else {
            unowned & self.live
        }
    }

    pub(super) fn update_summary(&mut self, segment: usize) {
        let owners = &self.device[segment * SEGMENT_SLOTS..(segment + 1) * SEGMENT_SLOTS];
        self.common_owners[segment] = owners
            .iter()
            .fold(u64::MAX, |common_owners, owners| common_owners & owners);
    }

    /// Frees a slot but keeps its hash, so the block can reclaim the slot if it is stored again.
    pub(super) fn free_slot(&mut self, offset: usize) {
        self.live &= !(1 << offset);
        self.links &= !(1 << offset);
        if offset + 1 < PAGE_SLOTS {
            self.links &= !(1 << (offset + 1));
        }
        self.device[offset] = 0;
        if let Some(offloaded) = &mut self.offloaded {
            offloaded.host[offset] = 0;
            offloaded.disk[offset] = 0;
        }
        *self.referenced.get_mut() &= !(1 << offset);
    }
}

pub(super) type PageBatch = Vec<Box<Page>>;

/// Placeholder returned for freed pages.
static EMPTY_PAGE: Page = Page::new(0);

/// All pages of a shard.
#[derive(Debug)]
pub(super) struct PageArena {
    pages: Vec<Option<Box<Page>>>,
    /// Live slot count per page.
    live: Vec<u8>,
    free: Vec<u32>,
    /// Preallocated and recycled pages. Allocating a page under the shard lock would roughly double
    /// the lock hold time.
    spare: PageBatch,
    /// The page that new blocks go to.
    pub(super) open_page_id: u32,
    /// Total live slots.
    pub(super) blocks: usize,
    num_pages_opened: u32,
}

impl Default for PageArena {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            live: Vec::new(),
            free: Vec::new(),
            spare: Vec::new(),
            open_page_id: INVALID_ID,
            blocks: 0,
            num_pages_opened: 0,
        }
    }
}

impl PageArena {
    /// Returns the page, or an empty placeholder if it was freed.
    pub(super) fn get(&self, page: u32) -> &Page {
        self.pages
            .get(page as usize)
            .and_then(Option::as_deref)
            .unwrap_or(&EMPTY_PAGE)
    }

    pub(super) fn get_mut(&mut self, page: u32) -> Option<&mut Page> {
        self.pages.get_mut(page as usize)?.as_deref_mut()
    }

    pub(super) fn hash(&self, slot: SlotId) -> BlockHash {
        let (page, offset) = split_slot(slot);
        self.get(page).hashes[offset]
    }

    /// Appends a block with empty owner masks and no parent link.
    pub(super) fn append(&mut self, hash: BlockHash) -> SlotId {
        if self.open_page_id == INVALID_ID
            || self.get(self.open_page_id).allocated as usize == PAGE_SLOTS
        {
            self.open_page();
        }
        let open = self.open_page_id;
        let Some(page) = self.get_mut(open) else {
            return INVALID_ID;
        };
        let offset = page.allocated as usize;
        page.allocated += 1;
        page.hashes[offset] = hash;
        page.live |= 1 << offset;
        self.live[open as usize] += 1;
        self.blocks += 1;
        join_slot(open, offset)
    }

    /// Appends blocks, each the child of the one before it, at `offset`, the first unallocated slot
    /// of the open page. They must fit in the page.
    #[inline]
    pub(super) fn append_run(&mut self, offset: usize, hashes: &[BlockHash]) {
        let open = self.open_page_id;
        let Some(page) = self.get_mut(open).filter(|_| !hashes.is_empty()) else {
            return;
        };
        page.hashes[offset..offset + hashes.len()].copy_from_slice(hashes);
        page.allocated += hashes.len() as u32;
        let slots = (u64::MAX >> (PAGE_SLOTS - hashes.len())) << offset;
        page.live |= slots;
        page.links |= slots;
        self.live[open as usize] += hashes.len() as u8;
        self.blocks += hashes.len();
    }

    fn open_page(&mut self) {
        let mut page = self.spare.pop().unwrap_or_else(|| Box::new(Page::new(0)));
        page.reset(self.num_pages_opened);
        page.prev = self.open_page_id;
        self.num_pages_opened = self.num_pages_opened.wrapping_add(1);
        let page_id = match self.free.pop() {
            Some(page_id) => {
                self.pages[page_id as usize] = Some(page);
                page_id
            }
            None => {
                self.pages.push(Some(page));
                self.live.push(0);
                self.pages.len() as u32 - 1
            }
        };
        let prev = std::mem::replace(&mut self.open_page_id, page_id);
        match self.get_mut(prev) {
            Some(page) if page.live == 0 => self.free_page(prev),
            Some(page) => page.next = page_id,
            None => {}
        }
    }

    /// Marks a freed slot as live again.
    pub(super) fn revive(&mut self, slot: SlotId) {
        let (page, offset) = split_slot(slot);
        if let Some(entry) = self.get_mut(page) {
            entry.live |= 1 << offset;
            self.live[page as usize] += 1;
            self.blocks += 1;
        }
    }

    /// Frees the slots in the mask, and the page too if it is empty and not open.
    pub(super) fn free_slots(&mut self, page: u32, slots: u64) {
        let Some(entry) = self.get_mut(page) else {
            return;
        };
        set_bits(slots).for_each(|offset| entry.free_slot(offset));
        let is_empty = entry.live == 0;
        let freed = slots.count_ones();
        self.live[page as usize] -= freed as u8;
        self.blocks -= freed as usize;
        if is_empty && page != self.open_page_id {
            self.free_page(page);
        }
    }

    /// Copies a slot's owners, except `retired_lanes`, and its reference bit to another slot.
    pub(super) fn copy_owners(
        &mut self,
        from: u32,
        offset: usize,
        to: u32,
        target_offset: usize,
        retired_lanes: u64,
    ) {
        let page = self.get(from);
        let device = page.device[offset] & !retired_lanes;
        let host = page.owners_on(Tier::Host, offset) & !retired_lanes;
        let disk = page.owners_on(Tier::Disk, offset) & !retired_lanes;
        let referenced = page.referenced.load(Ordering::Relaxed) >> offset & 1;

        let Some(page) = self.get_mut(to) else { return };
        page.device[target_offset] = device;
        if host | disk != 0 {
            let offloaded = page.offloaded_mut();
            offloaded.host[target_offset] = host;
            offloaded.disk[target_offset] = disk;
        }
        *page.referenced.get_mut() |= referenced << target_offset;

        if target_offset % SEGMENT_SLOTS == SEGMENT_SLOTS - 1 {
            page.update_summary(target_offset / SEGMENT_SLOTS);
        }
    }

    pub(super) fn needs_spare_pages(&self) -> bool {
        self.spare.is_empty()
    }

    pub(super) fn add_spare_pages(&mut self, pages: PageBatch) {
        self.spare.extend(pages);
    }

    fn free_page(&mut self, page: u32) {
        let memory = self.pages[page as usize].take();
        self.spare
            .extend(memory.filter(|_| self.spare.len() < MAX_SPARE_PAGES));
        self.free.push(page);
    }

    /// Exclusive upper bound of page IDs.
    pub(super) fn id_limit(&self) -> u32 {
        self.pages.len() as u32
    }

    /// Number of pages in use.
    pub(super) fn count(&self) -> usize {
        self.pages.len() - self.free.len()
    }

    pub(super) fn live_slots(&self, page: u32) -> usize {
        self.live
            .get(page as usize)
            .map_or(0, |live| usize::from(*live))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let in_use = self.pages.iter().flatten();
        let offloaded = in_use.filter(|page| page.offloaded.is_some()).count();
        let pages = (self.count() + self.spare.len()) * size_of::<Page>()
            + offloaded * size_of::<OffloadOwners>();
        pages + self.pages.capacity() * 8 + self.live.capacity() + self.free.capacity() * 4
    }
}

/// Iterates over the indices of set bits, lowest first.
pub(super) fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let offset = mask.trailing_zeros() as usize;
        (mask != 0).then(|| {
            mask &= mask - 1;
            offset
        })
    })
}
