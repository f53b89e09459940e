//! Estimates the cache contents of a worker that publishes no KV events from the prompts routed to
//! it. Pass-through prompts, whose tokens only the engine knows, are estimated on every worker.
//!
//! Each tier is an LRU set of the tier's size. As in an engine's prefix cache, a prompt's last blocks
//! are evicted first, and no block expires with time. Only the blocks that the index samples are
//! kept, each of which stands for those since the previous one.

use std::collections::{HashMap, VecDeque};

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::index::{CacheSummary, IndexUpdate, Precision, Tier, TierSizes};

#[derive(Debug, Default)]
pub(super) struct ApproxIndex {
    device: LruSet,
    offloaded: LruSet,
    summary: CacheSummary,
}

impl ApproxIndex {
    /// Inserts or refreshes a prompt's blocks, and returns the changes to the index.
    pub(super) fn insert(&mut self, chain: &[BlockHash], sizes: TierSizes) -> Vec<IndexUpdate> {
        let mut previous = 0;
        let samples = Precision::FULL.depths(chain.len()).map(|depth| {
            let depth = depth as usize;
            let num_blocks = depth - std::mem::replace(&mut previous, depth);
            (chain[depth - 1], num_blocks)
        });
        let samples = Vec::from_iter(samples);
        let blocks = Vec::from_iter(samples.iter().map(|(hash, _)| *hash));
        let parent = None;

        if sizes.offloaded > 0 {
            let tier = Tier::Host;
            self.offloaded.insert(&samples);
            self.summary.apply(&KvEvent::OffloadStored {
                tier,
                parent,
                blocks: blocks.clone(),
            });
            let blocks = self.offloaded.shrink_to(sizes.offloaded);
            self.summary
                .apply(&KvEvent::OffloadRemoved { tier, blocks });
        }

        self.device.insert(&samples);
        self.summary.apply(&KvEvent::Stored { parent, blocks });
        let blocks = self.device.shrink_to(sizes.device.max(1));
        self.summary.apply(&KvEvent::Removed { blocks });

        self.summary.take_updates()
    }
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    /// The number of the last prompt that had the block.
    last_use: u64,
    num_blocks: usize,
}

#[derive(Debug, Default)]
struct LruSet {
    samples: HashMap<BlockHash, Sample>,
    /// Least recently used first. Entries superseded by a later use are skipped lazily.
    uses: VecDeque<(u64, BlockHash)>,
    num_prompts: u64,
    num_blocks: usize,
}

impl LruSet {
    /// Adds a prompt's sampled blocks, each with the number of blocks that it stands for.
    fn insert(&mut self, prompt: &[(BlockHash, usize)]) {
        self.num_prompts += 1;
        let last_use = self.num_prompts;
        for &(hash, num_blocks) in prompt.iter().rev() {
            let sample = Sample {
                last_use,
                num_blocks,
            };
            let replaced = self.samples.insert(hash, sample);
            self.num_blocks += num_blocks;
            self.num_blocks -= replaced.map_or(0, |sample| sample.num_blocks);
            self.uses.push_back((last_use, hash));
        }
    }

    /// Evicts down to `max_blocks`, and returns the evicted samples.
    fn shrink_to(&mut self, max_blocks: u32) -> Vec<BlockHash> {
        let mut evicted = Vec::new();
        while self.num_blocks > max_blocks as usize
            && let Some((used, hash)) = self.uses.pop_front()
        {
            if is_last_use(&self.samples, used, &hash) {
                self.num_blocks -= self.samples.remove(&hash).map_or(0, |it| it.num_blocks);
                evicted.push(hash);
            }
        }

        if self.uses.len() > 2 * self.samples.len() + 1_024 {
            let samples = &self.samples;
            (self.uses).retain(|(used, hash)| is_last_use(samples, *used, hash));
        }
        evicted
    }
}

fn is_last_use(samples: &HashMap<BlockHash, Sample>, used: u64, hash: &BlockHash) -> bool {
    samples.get(hash).is_some_and(|it| it.last_use == used)
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;
    use proptest::prelude::*;

    use super::*;

    fn chain(blocks: std::ops::Range<u128>) -> Vec<BlockHash> {
        blocks.map(BlockHash).collect()
    }

    fn contents(set: &LruSet) -> Vec<u128> {
        set.samples.keys().map(|hash| hash.0).sorted().collect()
    }

    fn sizes(device: u32, offloaded: u32) -> TierSizes {
        TierSizes { device, offloaded }
    }

    #[test]
    fn reuse_refreshes_blocks_and_suffix_is_evicted_first() {
        let mut index = ApproxIndex::default();
        index.insert(&chain(0..3), sizes(5, 0));
        index.insert(&chain(10..12), sizes(5, 0));
        index.insert(&chain(0..2), sizes(5, 0));

        index.insert(&chain(20..22), sizes(5, 0));
        assert_eq!(contents(&index.device), [0, 1, 10, 20, 21]);
        assert!(contents(&index.offloaded).is_empty());
    }

    #[test]
    fn offload_tier_keeps_what_the_device_evicts() {
        let mut index = ApproxIndex::default();
        for first in [0, 10, 20] {
            index.insert(&chain(first..first + 2), sizes(2, 4));
        }

        assert_eq!(contents(&index.device), [20, 21]);
        assert_eq!(contents(&index.offloaded), [10, 11, 20, 21]);
    }

    #[test]
    fn long_prompts_count_with_their_whole_length() {
        let mut index = ApproxIndex::default();
        index.insert(&chain(0..4_096), sizes(5_120, 0));
        index.insert(&chain(10_000..14_096), sizes(5_120, 0));

        let first = contents(&index.device).into_iter();
        assert_eq!(first.filter(|hash| *hash < 10_000).max(), Some(1_023));
    }

    proptest! {
        #[test]
        fn index_stays_bounded_and_publishes_what_it_holds(
            prompts in prop::collection::vec((0u128..200, 1u128..200), 1..50),
            (device, offloaded) in (1u32..300, 0u32..600),
        ) {
            let mut index = ApproxIndex::default();
            for (from, len) in prompts {
                index.insert(&chain(from..from + len), sizes(device, offloaded));

                for (set, size) in [(&index.device, device), (&index.offloaded, offloaded)] {
                    prop_assert!(set.num_blocks <= size as usize);
                    prop_assert!(set.uses.len() <= 2 * set.samples.len() + 1_024);
                }
                let held = index.device.samples.keys().chain(index.offloaded.samples.keys());
                prop_assert_eq!(index.summary.snapshot().len(), held.unique().count());
            }
        }
    }
}
