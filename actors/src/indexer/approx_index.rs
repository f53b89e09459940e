//! Estimates the cache contents of a worker that publishes no KV events from the prompts routed to
//! it. Pass-through prompts, whose tokens only the engine knows, are estimated on every worker.
//!
//! The estimate is an LRU set with a TTL, bounded by the worker's block pool. As in an engine's
//! prefix cache, a prompt's last blocks are evicted first. Only the blocks that the index samples are
//! kept, each of which stands for those since the previous one.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::index::{CacheSummary, IndexUpdate, Precision};

/// How long a block is assumed to stay cached after its last use.
pub(super) const APPROX_TTL: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
struct Sample {
    expires_at: Duration,
    num_blocks: usize,
}

#[derive(Debug, Default)]
pub(super) struct ApproxIndex {
    samples: HashMap<BlockHash, Sample>,
    /// Ordered by expiry. Entries superseded by a later use are skipped lazily.
    expiry_queue: VecDeque<(Duration, BlockHash)>,
    num_blocks: usize,
    summary: CacheSummary,
}

impl ApproxIndex {
    /// Inserts or refreshes a prompt's blocks, and evicts others to stay within `max_blocks`.
    pub(super) fn insert(&mut self, chain: &[BlockHash], max_blocks: usize, now: Duration) {
        let expires_at = now + APPROX_TTL;
        let mut blocks = Vec::new();
        let mut previous = 0;
        for depth in Precision::FULL
            .depths(chain.len())
            .map(|depth| depth as usize)
        {
            let num_blocks = depth - std::mem::replace(&mut previous, depth);
            let sample = Sample {
                expires_at,
                num_blocks,
            };
            let replaced = self.samples.insert(chain[depth - 1], sample);
            self.num_blocks += num_blocks;
            self.num_blocks -= replaced.map_or(0, |sample| sample.num_blocks);
            blocks.push(chain[depth - 1]);
        }

        let entries = blocks.iter().rev().map(|hash| (expires_at, *hash));
        self.expiry_queue.extend(entries);
        let parent = None;
        self.summary.apply(&KvEvent::Stored { parent, blocks });

        self.evict_while(|this, _| this.num_blocks > max_blocks.max(1));
        if self.expiry_queue.len() > 2 * self.samples.len() + 1_024 {
            let samples = &self.samples;
            self.expiry_queue
                .retain(|(expiry, hash)| is_current(samples, *expiry, hash));
        }
    }

    /// Removes the expired blocks.
    pub(super) fn expire(&mut self, now: Duration) {
        self.evict_while(|_, expiry| expiry <= now);
    }

    /// Returns a lower bound on the time at which the next block expires.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        self.expiry_queue.front().map(|(expiry, _)| *expiry)
    }

    /// Returns the changes since the last call.
    pub(super) fn take_updates(&mut self) -> Vec<IndexUpdate> {
        self.summary.take_updates()
    }

    fn evict_while(&mut self, should_evict: impl Fn(&Self, Duration) -> bool) {
        let mut blocks = Vec::new();
        while let Some(&(expiry, hash)) = self.expiry_queue.front()
            && should_evict(self, expiry)
        {
            self.expiry_queue.pop_front();
            if is_current(&self.samples, expiry, &hash) {
                self.num_blocks -= self.samples.remove(&hash).map_or(0, |it| it.num_blocks);
                blocks.push(hash);
            }
        }
        self.summary.apply(&KvEvent::Removed { blocks });
    }
}

/// Returns false if a later use has extended the block's expiry.
fn is_current(samples: &HashMap<BlockHash, Sample>, expiry: Duration, hash: &BlockHash) -> bool {
    samples.get(hash).is_some_and(|it| it.expires_at == expiry)
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;
    use proptest::prelude::*;

    use super::*;

    fn chain(blocks: std::ops::Range<u128>) -> Vec<BlockHash> {
        blocks.map(BlockHash).collect()
    }

    fn contents(index: &ApproxIndex) -> Vec<u128> {
        index.samples.keys().map(|hash| hash.0).sorted().collect()
    }

    #[test]
    fn reuse_refreshes_ttl_and_suffix_is_evicted_first() {
        let mut index = ApproxIndex::default();
        let secs = Duration::from_secs;
        index.insert(&chain(0..3), 100, secs(0));
        index.insert(&chain(10..12), 100, secs(1));
        index.insert(&chain(0..2), 100, secs(60));

        for (now, expected) in [
            (119, &[0, 1, 2, 10, 11][..]),
            (120, &[0, 1, 10, 11]),
            (125, &[0, 1]),
        ] {
            index.expire(secs(now));
            assert_eq!(contents(&index), expected);
        }

        index.insert(&chain(20..22), 3, secs(126));
        assert_eq!(contents(&index), [0, 20, 21]);
    }

    #[test]
    fn long_prompts_count_with_their_whole_length() {
        let mut index = ApproxIndex::default();
        index.insert(&chain(0..4_096), 5_120, Duration::ZERO);
        index.insert(&chain(10_000..14_096), 5_120, Duration::from_secs(1));

        let first = contents(&index).into_iter().filter(|hash| *hash < 10_000);
        assert_eq!(first.max(), Some(1_023));
    }

    proptest! {
        #[test]
        fn index_stays_bounded_and_publishes_what_it_holds(
            prompts in prop::collection::vec((0u128..200, 1u128..200, 0u64..20), 1..50),
            capacity in 1usize..300,
        ) {
            let mut index = ApproxIndex::default();
            let mut now = Duration::ZERO;
            for (from, len, pause) in prompts {
                now += Duration::from_secs(pause);
                index.expire(now);
                index.insert(&chain(from..from + len), capacity, now);

                prop_assert!(index.num_blocks <= capacity);
                prop_assert_eq!(index.summary.snapshot().len(), index.samples.len());
                prop_assert!(index.expiry_queue.len() <= 2 * index.samples.len() + 1_024);
            }

            index.expire(now + APPROX_TTL);
            prop_assert_eq!((index.num_blocks, index.summary.snapshot().len()), (0, 0));
        }
    }
}
