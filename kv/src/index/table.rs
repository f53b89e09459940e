//! Maps each sampled block to the caches that hold it.
//!
//! Caches are numbered by *slot*. Nearly every block is in one cache, whose slot is stored inline.
//! The others, such as those of a system prompt, have a list of bitmasks, so that a lookup handles 64
//! caches at a time.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Deref;

use super::update::{BlockKey, Media, NUM_MEDIA};
use crate::hash::BuildFoldHasher;

/// Each shard grows and is swept by itself, which bounds the time for which lookups wait.
pub(super) const NUM_SHARDS: usize = 1024;
/// An entry and its control byte, in a table that has just doubled.
pub(super) const BYTES_PER_KEY: usize = 30;
/// Set in a value that numbers a list. Any other value has a slot and its media.
const LIST_BIT: u32 = 1 << 31;

/// The places in which 64 caches hold one block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct HolderWord {
    /// The first slot, divided by 64.
    pub(super) index: usize,
    /// One bitmask of caches per medium.
    masks: [u64; NUM_MEDIA],
}

impl HolderWord {
    fn of_one(slot: usize, media: Media) -> Self {
        let mut word = Self {
            index: slot / 64,
            ..Self::default()
        };
        word.set(slot, media);
        word
    }

    fn unpack(value: u32) -> Self {
        Self::of_one((value >> NUM_MEDIA) as usize, value as Media)
    }

    /// Returns the caches that hold the block in any of `media`.
    pub(super) fn on(&self, media: Media) -> u64 {
        let masks = self.masks.iter().enumerate();
        masks.fold(0, |all, (medium, mask)| {
            all | (mask * u64::from(media >> medium & 1))
        })
    }

    fn set(&mut self, slot: usize, media: Media) {
        let bit = slot % 64;
        for (medium, mask) in self.masks.iter_mut().enumerate() {
            *mask = *mask & !(1 << bit) | u64::from(media >> medium & 1) << bit;
        }
    }

    /// Returns the inline value, if the word has exactly one cache.
    fn pack(&self) -> Option<u32> {
        let caches = Some(self.on(Media::MAX)).filter(|caches| caches.is_power_of_two())?;
        let slot = self.index as u32 * 64 + caches.trailing_zeros();
        let masks = self.masks.iter().rev();
        Some(masks.fold(slot, |value, mask| value << 1 | u32::from(*mask != 0)))
    }
}

/// The caches that hold one block, as non-empty words in ascending order.
#[derive(Debug, Clone, Copy)]
pub(super) enum Holders<'a> {
    One(HolderWord),
    Many(&'a [HolderWord]),
}

impl Holders<'_> {
    pub(super) fn word(&self, index: usize) -> HolderWord {
        let position = self.binary_search_by_key(&index, |word| word.index);
        position.map_or_else(|_| HolderWord::default(), |position| self[position])
    }
}

impl Deref for Holders<'_> {
    type Target = [HolderWord];

    fn deref(&self) -> &[HolderWord] {
        match self {
            Self::One(word) => std::slice::from_ref(word),
            Self::Many(words) => words,
        }
    }
}

/// The holders of the blocks that several caches have.
#[derive(Debug, Default)]
struct HolderLists {
    lists: Vec<Vec<HolderWord>>,
    free: Vec<u32>,
    num_words: usize,
}

impl HolderLists {
    /// Applies `change` to the holders in `value`, and returns their new value unless none is left.
    fn update(&mut self, value: u32, change: impl FnOnce(&mut Vec<HolderWord>)) -> Option<u32> {
        let index = if value & LIST_BIT == 0 {
            self.allocate(HolderWord::unpack(value))
        } else {
            value & !LIST_BIT
        };

        let list = &mut self.lists[index as usize];
        self.num_words -= list.len();
        change(list);
        list.retain(|word| word.on(Media::MAX) != 0);

        let inline = match &list[..] {
            [] => None,
            [word] if word.pack().is_some() => word.pack(),
            _ => {
                self.num_words += list.len();
                return Some(index | LIST_BIT);
            }
        };
        *list = Vec::new();
        self.free.push(index);
        inline
    }

    fn allocate(&mut self, word: HolderWord) -> u32 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.lists.push(Vec::new());
            self.lists.len() as u32 - 1
        });
        self.lists[index as usize] = vec![word];
        self.num_words += 1;
        index
    }
}

#[derive(Debug)]
pub(super) struct BlockTable {
    shards: Vec<HashMap<BlockKey, u32, BuildFoldHasher>>,
    lists: HolderLists,
    num_keys: usize,
}

impl Default for BlockTable {
    fn default() -> Self {
        Self {
            shards: vec![HashMap::default(); NUM_SHARDS],
            lists: HolderLists::default(),
            num_keys: 0,
        }
    }
}

impl BlockTable {
    pub(super) fn get(&self, key: Option<BlockKey>) -> Holders<'_> {
        match key.and_then(|key| self.shards[shard_of(key)].get(&key)) {
            None => Holders::Many(&[]),
            Some(value) if value & LIST_BIT == 0 => Holders::One(HolderWord::unpack(*value)),
            Some(value) => Holders::Many(&self.lists.lists[(value & !LIST_BIT) as usize]),
        }
    }

    /// Loads the entries of `keys` into the CPU's cache. In a large table nearly every access is a
    /// cache miss, and only a loop this short lets the CPU wait for several at once.
    pub(super) fn prefetch(&self, keys: &[BlockKey]) {
        let is_present = |key: &&BlockKey| self.shards[shard_of(**key)].contains_key(key);
        std::hint::black_box(keys.iter().filter(is_present).count());
    }

    /// Sets the places in which the cache in `slot` holds a block.
    pub(super) fn set(&mut self, key: BlockKey, slot: usize, media: Media) {
        let inline = (media != 0).then_some((slot as u32) << NUM_MEDIA | u32::from(media));
        let mut entry = match self.shards[shard_of(key)].entry(key) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                if let Some(value) = inline {
                    entry.insert(value);
                    self.num_keys += 1;
                }
                return;
            }
        };

        let value = if *entry.get() >> NUM_MEDIA == slot as u32 {
            inline
        } else {
            self.lists.update(*entry.get(), |list| {
                match list.binary_search_by_key(&(slot / 64), |word| word.index) {
                    Ok(position) => list[position].set(slot, media),
                    Err(position) => {
                        list.reserve_exact(1);
                        list.insert(position, HolderWord::of_one(slot, media));
                    }
                }
            })
        };
        match value {
            Some(value) => *entry.get_mut() = value,
            None => {
                entry.remove();
                self.num_keys -= 1;
            }
        }
    }

    /// Removes from one shard the keys that are not `is_kept`, and the caches in the bitmask
    /// `retired`. Returns the number of keys visited.
    pub(super) fn sweep(
        &mut self,
        shard: usize,
        retired: &[u64],
        is_kept: impl Fn(BlockKey) -> bool,
    ) -> usize {
        let retired_in = |index: usize| retired.get(index).copied().unwrap_or(0);
        let shard = &mut self.shards[shard];
        let num_visited = shard.len();

        shard.retain(|key, value| {
            if *value & LIST_BIT == 0 {
                let slot = (*value >> NUM_MEDIA) as usize;
                return is_kept(*key) && retired_in(slot / 64) >> (slot % 64) & 1 == 0;
            }

            let updated = self.lists.update(*value, |list| {
                list.retain(|_| is_kept(*key));
                for word in list {
                    word.masks = word.masks.map(|mask| mask & !retired_in(word.index));
                }
            });
            updated.inspect(|updated| *value = *updated).is_some()
        });
        shard.shrink_to_fit();

        self.num_keys -= num_visited - shard.len();
        num_visited
    }

    /// Estimates the memory of the current entries. Capacity left by removed entries is not counted,
    /// and is freed by the next sweep.
    pub(super) fn memory_bytes(&self) -> usize {
        let num_lists = self.lists.lists.len() - self.lists.free.len();
        self.num_keys * BYTES_PER_KEY
            + num_lists * size_of::<Vec<HolderWord>>()
            + self.lists.num_words * size_of::<HolderWord>()
    }
}

fn shard_of(key: BlockKey) -> usize {
    (key.bits() >> 40) as usize % NUM_SHARDS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::{HashSeed, block_hashes};

    fn allocated_bytes(table: &BlockTable) -> usize {
        // The standard map fills 7 of 8 buckets, each of which has a control byte.
        let num_buckets = table.shards.iter().map(|it| it.capacity() * 8 / 7);
        num_buckets.sum::<usize>() * (size_of::<(BlockKey, u32)>() + 1)
    }

    #[test]
    fn estimate_covers_the_allocation_and_a_sweep_frees_it() {
        let mut table = BlockTable::default();
        for token in 1..=120_000 {
            let hash = block_hashes(HashSeed(1), &[token], 1)[0];
            table.set(BlockKey::new(hash).unwrap(), 0, 1);
            if token % 10_000 == 0 {
                assert!(allocated_bytes(&table) <= table.memory_bytes(), "{token}");
            }
        }

        for shard in 0..NUM_SHARDS {
            table.sweep(shard, &[1], |_| true);
        }
        assert_eq!((allocated_bytes(&table), table.memory_bytes()), (0, 0));
    }
}
