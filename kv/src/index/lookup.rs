//! Walks the sampled blocks of a prompt, while narrowing the bitmasks of the caches that still match.
//!
//! A sample stands for the blocks since the previous one. A cache costs time only where its match
//! ends or changes tier, so the walk hardly depends on the number of workers.

use std::iter::{successors, zip};

use starling_ids::BlockHash;

use super::caches::Caches;
use super::table::{BlockTable, HolderWord, Holders};
use super::update::{BlockKey, DEVICE, DISK, HOST, SHARED};
use super::{Overlap, Precision};

/// Index entries to prefetch at once. A larger batch wastes more loads past the end of the match.
const PREFETCH_BATCH: usize = 16;

/// The blocks of the index and their holders.
#[derive(Clone, Copy)]
pub(super) struct IndexView<'a> {
    pub(super) table: &'a BlockTable,
    pub(super) caches: &'a Caches,
    pub(super) precision: Precision,
}

/// The holders of one block.
pub(super) struct Block<'a> {
    holders: Holders<'a>,
    /// The caches that have the block on disk because it is in their shared store, if it is.
    store_users: Option<&'a [u64]>,
}

impl Block<'_> {
    pub(super) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    /// Returns the caches in word `index` that have the block on the device, the host and disk.
    pub(super) fn tiers(&self, index: usize) -> [u64; 3] {
        let word = self.holders.word(index);
        let shared = self.store_users.map_or(0, |users| users[index]);
        [word.on(DEVICE), word.on(HOST), word.on(DISK) | shared]
    }
}

impl<'a> IndexView<'a> {
    pub(super) fn find(self, hash: BlockHash) -> Block<'a> {
        let holders = self.table.get(BlockKey::new(hash));
        let is_written = |word: &HolderWord| word.on(SHARED) & self.caches.active[word.index] != 0;
        let is_shared = holders.iter().any(is_written);
        Block {
            holders,
            store_users: is_shared.then_some(&self.caches.store_users),
        }
    }

    /// Returns each cache's match of `chain`, if it has the first block.
    pub(super) fn match_prefixes(self, chain: &[BlockHash]) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        let Some(first) = chain.first().map(|hash| self.find(*hash)) else {
            return overlaps;
        };

        let start_walk = |(index, active): (usize, &u64)| {
            let [device, host, disk] = first.tiers(index);
            let matching = active & (device | host | disk);
            (matching != 0).then(|| Walk::new(index, matching))
        };
        let words = self.caches.active.iter().enumerate();
        let mut walks = Vec::from_iter(words.filter_map(start_walk));

        let mut matched = 0;
        let depths = Vec::from_iter(self.precision.depths(chain.len()));
        for (position, &depth) in depths.iter().enumerate() {
            if position.is_multiple_of(PREFETCH_BATCH) {
                let upcoming = depths[position..].iter().take(PREFETCH_BATCH);
                let keys = upcoming.filter_map(|depth| BlockKey::new(chain[*depth as usize - 1]));
                self.table.prefetch(&Vec::from_iter(keys));
            }

            let block = self.find(chain[depth as usize - 1]);
            walks.retain_mut(|walk| {
                walk.advance(block.tiers(walk.index), matched, self.caches, &mut overlaps)
            });
            if walks.is_empty() {
                break;
            }
            matched = depth;
        }

        for walk in &mut walks {
            walk.advance([0; 3], matched, self.caches, &mut overlaps);
        }
        overlaps
    }
}

/// The state of a lookup for the 64 caches of one word.
struct Walk {
    index: usize,
    matching: u64,
    /// The caches that have had every block on the device.
    on_device: u64,
    device_blocks: [u32; 64],
    /// The caches whose fastest copy of the last block was on the host, and on disk.
    in_tier: [u64; 2],
    /// The blocks in those tiers. While a cache is in a tier, its depth of entry is subtracted.
    tier_blocks: [[u32; 64]; 2],
}

impl Walk {
    fn new(index: usize, matching: u64) -> Self {
        Self {
            index,
            matching,
            on_device: matching,
            device_blocks: [0; 64],
            in_tier: [0; 2],
            tier_blocks: [[0; 64]; 2],
        }
    }

    /// Applies the holders of the next sample, and appends to `overlaps` the caches whose match ends
    /// at `matched` blocks. Returns whether any cache still matches.
    fn advance(
        &mut self,
        [device, host, disk]: [u64; 3],
        matched: u32,
        caches: &Caches,
        overlaps: &mut Vec<Overlap>,
    ) -> bool {
        for bit in set_bits(self.on_device & !device) {
            self.device_blocks[bit] = matched;
        }
        self.on_device &= device;

        let offloaded = self.matching & !device;
        let in_tier = [offloaded & host, offloaded & !host & disk];
        for ((old, new), blocks) in zip(zip(self.in_tier, in_tier), &mut self.tier_blocks) {
            for bit in set_bits(new & !old) {
                blocks[bit] = blocks[bit].wrapping_sub(matched);
            }
            for bit in set_bits(old & !new) {
                blocks[bit] = blocks[bit].wrapping_add(matched);
            }
        }
        self.in_tier = in_tier;

        let ended = offloaded & !(host | disk);
        overlaps.extend(set_bits(ended).map(|bit| Overlap {
            owner: caches.owner(self.index * 64 + bit),
            device: self.device_blocks[bit],
            total: matched,
            host: self.tier_blocks[0][bit],
            disk: self.tier_blocks[1][bit],
            branch_point: 0,
        }));
        self.matching &= !ended;
        self.matching != 0
    }
}

fn set_bits(word: u64) -> impl Iterator<Item = usize> {
    let non_zero = |word: u64| (word != 0).then_some(word);
    let words = successors(non_zero(word), move |word| non_zero(word & (word - 1)));
    words.map(|word| word.trailing_zeros() as usize)
}
