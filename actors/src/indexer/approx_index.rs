//! Estimates the cache contents of a worker that publishes no KV events from the prompts routed to
//! it. Pass-through prompts, whose tokens only the engine knows, are estimated on every worker.
//!
//! The estimate is an LRU set with a TTL, bounded by the worker's block pool. As in an engine's
//! prefix cache, a prompt's last blocks are evicted first.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use starling_ids::BlockHash;

/// How long a block is assumed to stay cached after its last use.
pub(super) const APPROX_TTL: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct ApproxIndex {
    expiries: HashMap<BlockHash, Duration>,
    /// Ordered by expiry. Entries superseded by a later use are skipped lazily.
    expiry_queue: VecDeque<(Duration, BlockHash)>,
}

impl ApproxIndex {
    /// Inserts or refreshes a prompt's blocks and returns those evicted to stay within
    /// `max_blocks`.
    pub(super) fn insert(
        &mut self,
        chain: &[BlockHash],
        max_blocks: usize,
        now: Duration,
    ) -> Vec<BlockHash> {
        let expires_at = now + APPROX_TTL;
        for hash in chain.iter().rev() {
            self.expiries.insert(*hash, expires_at);
            self.expiry_queue.push_back((expires_at, *hash));
        }
        let mut removed = Vec::new();
        while self.expiries.len() > max_blocks.max(1)
            && let Some((expiry, hash)) = self.expiry_queue.pop_front()
        {
            removed.extend(self.remove_if_current(expiry, hash));
        }
        if self.expiry_queue.len() > 2 * self.expiries.len() + 1_024 {
            self.expiry_queue
                .retain(|(expiry, hash)| self.expiries.get(hash) == Some(expiry));
        }
        removed
    }

    /// Removes and returns the expired blocks.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<BlockHash> {
        let mut removed = Vec::new();
        while let Some(&(expiry, hash)) = self.expiry_queue.front()
            && expiry <= now
        {
            self.expiry_queue.pop_front();
            removed.extend(self.remove_if_current(expiry, hash));
        }
        removed
    }

    /// Returns a lower bound on the time at which the next block expires.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        self.expiry_queue.front().map(|(expiry, _)| *expiry)
    }

    /// Removes and returns a block unless a later use has extended its expiry.
    fn remove_if_current(&mut self, expiry: Duration, hash: BlockHash) -> Option<BlockHash> {
        if self.expiries.get(&hash) != Some(&expiry) {
            return None;
        }
        self.expiries.remove(&hash);
        Some(hash)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    fn chain(blocks: std::ops::Range<u128>) -> Vec<BlockHash> {
        blocks.map(BlockHash).collect()
    }

    #[test]
    fn reuse_refreshes_ttl_and_suffix_is_evicted_first() {
        let mut index = ApproxIndex::default();
        let secs = Duration::from_secs;
        assert!(index.insert(&chain(0..3), 100, secs(0)).is_empty());
        index.insert(&chain(10..12), 100, secs(1));
        index.insert(&chain(0..2), 100, secs(60));
        assert_eq!(index.expire(secs(119)), []);
        assert_eq!(
            index.expire(secs(120)),
            [BlockHash(2)],
            "the other blocks were refreshed"
        );
        assert_eq!(index.expire(secs(125)), [BlockHash(11), BlockHash(10)]);
        assert_eq!(index.insert(&chain(20..22), 3, secs(126)), [BlockHash(1)]);
    }

    proptest! {
        #[test]
        fn index_stays_bounded_and_reports_each_removal_once(
            prompts in prop::collection::vec((0u128..200, 1u128..30, 0u64..20), 1..200),
            capacity in 1usize..100,
        ) {
            let mut index = ApproxIndex::default();
            let mut expected = HashSet::new();
            let mut now = Duration::ZERO;
            for (from, len, pause) in prompts {
                now += Duration::from_secs(pause);
                for hash in index.expire(now) {
                    prop_assert!(expected.remove(&hash));
                }
                let removed = index.insert(&chain(from..from + len), capacity, now);
                expected.extend(chain(from..from + len));
                for hash in removed {
                    prop_assert!(expected.remove(&hash));
                }
                prop_assert!(expected.len() <= capacity);
                prop_assert_eq!(expected.len(), index.expiries.len());
                prop_assert!(index.expiry_queue.len() <= 2 * expected.len() + 1_024);
            }
            now += APPROX_TTL;
            prop_assert_eq!(index.expire(now).len(), expected.len());
        }
    }
}
