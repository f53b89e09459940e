//! Explains prefix cache misses.
//!
//! Three prefix lengths split a prompt into ranges:
//!
//! ```text
//! 0 ........ reused ............. cached ......... seen ......... end
//!   cache hit       on a worker         evicted        new tokens
//!                   that was not used
//! ```
//!
//! `cached` comes from the prefix index and `seen` from a [`PromptHistory`]. Both are keyed by
//! block hashes, which include the cache salt, so one tenant's prompts never explain another's
//! misses.

use std::fmt;

use starling_ids::BlockHash;
use starling_kv::index::Precision;
use starling_protocol::cache_miss::{CacheMiss, CacheMissReason};

use crate::router::integer_hash::mix;
use crate::router::request::SchedulingRequest;
use crate::router::stats::prefix_lengths::geometric_prefix_lengths;
use crate::router::workers::offloaded_hits::OffloadedHits;
use crate::router::workers::table::{WorkerHealth, WorkerSlot, WorkerTable};

/// Capacity of a [`PromptHistory`]: 4 MiB per model version. A prompt of 8,192 tokens uses at most
/// 56 entries.
const HISTORY_ENTRIES: usize = 1 << 20;

/// The hash of a prompt prefix that a [`PromptHistory`] can record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Checkpoint(u64);

impl Checkpoint {
    fn new(hash: BlockHash) -> Self {
        Self(mix((hash.0 >> 64) as u64, hash.0 as u64))
    }

    fn index(self) -> usize {
        self.0 as usize % HISTORY_ENTRIES
    }

    /// Never 0, which marks an empty entry.
    fn fingerprint(self) -> u32 {
        (self.0 >> 32) as u32 | 1
    }
}

/// Prefixes of recently prefilled prompts, in a direct-mapped table of fingerprints.
///
/// Only whole prompts and prefixes of geometrically spaced lengths are recorded, so the work is
/// logarithmic in the prompt length and a partial match is up to one eighth too short. New entries
/// overwrite old ones, which also shortens matches.
#[derive(Default)]
pub(crate) struct PromptHistory {
    /// Empty until the first insertion.
    fingerprints: Vec<u32>,
}

impl PromptHistory {
    /// Returns the length in blocks of the longest recorded prefix of `hashes`, and the checkpoints
    /// beyond that prefix.
    pub(crate) fn lookup(&self, hashes: &[BlockHash]) -> (u32, Vec<Checkpoint>) {
        let mut unseen = Vec::new();
        for length in geometric_prefix_lengths(hashes.len()) {
            let checkpoint = Checkpoint::new(hashes[length - 1]);
            if self.fingerprints.get(checkpoint.index()) == Some(&checkpoint.fingerprint()) {
                return (u32::try_from(length).unwrap_or(u32::MAX), unseen);
            }
            unseen.push(checkpoint);
        }
        (0, unseen)
    }

    pub(crate) fn insert(&mut self, checkpoints: &[Checkpoint]) {
        if self.fingerprints.is_empty() && !checkpoints.is_empty() {
            self.fingerprints = vec![0; HISTORY_ENTRIES];
        }
        for checkpoint in checkpoints {
            self.fingerprints[checkpoint.index()] = checkpoint.fingerprint();
        }
    }
}

impl fmt::Debug for PromptHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PromptHistory").finish_non_exhaustive()
    }
}

/// The state of the caches when a request was routed.
pub(crate) struct CacheState<'a> {
    pub(crate) workers: &'a WorkerTable,
    /// Blocks on the device, by worker slot.
    pub(crate) hits: &'a [u32],
    /// Blocks in offload tiers, by worker slot; empty if there are none.
    pub(crate) offloaded: &'a [OffloadedHits],
    pub(crate) selected: WorkerSlot,
    /// Prompt tokens that the decision leaves to compute.
    pub(crate) prefill_tokens: u64,
    /// The match length in the [`PromptHistory`].
    pub(crate) seen_blocks: u32,
}

impl CacheState<'_> {
    /// Returns the ranges of full blocks that are computed, in prompt order.
    pub(crate) fn explain_misses(
        &self,
        request: &SchedulingRequest<'_>,
        is_ejected: impl Fn(WorkerSlot) -> bool,
    ) -> Vec<CacheMiss> {
        let block_size = request.block_size.max(1);
        let total = u32::try_from(request.hashes.len()).unwrap_or(u32::MAX);
        let prefill_tokens = u32::try_from(self.prefill_tokens).unwrap_or(u32::MAX);
        // Round up, because the last token is computed even if its block is cached.
        let reused_tokens = request.prompt_tokens.saturating_sub(prefill_tokens);
        let reused = reused_tokens.div_ceil(block_size);
        let mut start = reused.max(self.hits[self.selected]);
        let mut misses = Vec::new();
        if start >= total {
            return misses;
        }

        let (holder, cached) = self.longest_prefix();
        let new_tokens = match start.max(cached).max(self.seen_blocks) {
            0 => CacheMissReason::FirstSeen,
            _ => CacheMissReason::Diverged,
        };

        let mut add_range = |end: u32, reason, worker| {
            let end = end.min(total);
            if end > start {
                misses.push(CacheMiss {
                    reason,
                    start_token: start.saturating_mul(block_size),
                    end_token: end.saturating_mul(block_size),
                    worker,
                });
                start = end;
            }
        };

        if cached > reused {
            let reason = if holder == self.selected {
                CacheMissReason::Offloaded
            } else if self.is_eligible(request, holder) && !is_ejected(holder) {
                CacheMissReason::WorkerBusy
            } else {
                CacheMissReason::WorkerIneligible
            };
            add_range(cached, reason, self.workers.worker_id(holder).cloned());
        }

        // The blocks after the index's last sample may well be cached.
        let seen_blocks = Precision::FULL.round_down(self.seen_blocks);
        add_range(seen_blocks, CacheMissReason::Evicted, None);
        add_range(total, new_tokens, None);
        misses
    }

    /// Returns the worker with the longest prefix across all tiers, and that length in blocks.
    fn longest_prefix(&self) -> (WorkerSlot, u32) {
        let on_device = self.hits.iter().copied().max().unwrap_or(0);
        let slot = self.hits.iter().position(|hits| *hits == on_device);
        let mut longest = (slot.unwrap_or(self.selected), on_device);
        for (slot, offloaded) in self.offloaded.iter().enumerate() {
            let [.., length] = offloaded.depths();
            if length > longest.1 || (length == longest.1 && slot == self.selected) {
                longest = (slot, length);
            }
        }
        longest
    }

    fn is_eligible(&self, request: &SchedulingRequest<'_>, slot: WorkerSlot) -> bool {
        let workers = self.workers;
        let Some(worker) = workers.worker_id(slot) else {
            return false;
        };
        let constraints = request.constraints.zip(workers.attributes(slot));
        workers.health[slot] == WorkerHealth::Healthy
            && workers.limits[slot].role.can_decode()
            && !request.failed.contains(worker)
            && constraints
                .is_none_or(|(constraints, attributes)| constraints.allows(worker, attributes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chain(prompt: u128, blocks: usize) -> Vec<BlockHash> {
        (0..blocks as u128)
            .map(|index| BlockHash((prompt << 64) + index))
            .collect()
    }

    fn record(history: &mut PromptHistory, hashes: &[BlockHash]) {
        let (_, unseen) = history.lookup(hashes);
        history.insert(&unseen);
    }

    proptest! {
        #[test]
        fn match_is_at_most_one_eighth_short(blocks in 1usize..4_096, shared in 0usize..4_096) {
            let shared = shared.min(blocks);
            let mut history = PromptHistory::default();
            record(&mut history, &chain(1, blocks));
            let fork = [chain(1, shared), chain(2, 40)].concat();
            let matched = history.lookup(&fork).0 as usize;
            prop_assert!((shared - shared / 8..=shared).contains(&matched), "{matched}");
        }
    }

    #[test]
    fn repeated_prompt_matches_exactly_with_logarithmic_work() {
        let mut history = PromptHistory::default();
        assert_eq!(history.lookup(&chain(1, 512)).1.len(), 56);
        record(&mut history, &chain(1, 501));
        assert_eq!(history.lookup(&chain(1, 501)).0, 501);
    }

    #[test]
    fn full_history_keeps_its_size_and_matches_no_new_prompt() {
        let mut history = PromptHistory::default();
        for prompt in 0..100_000 {
            let (seen, unseen) = history.lookup(&chain(prompt, 16));
            assert_eq!(seen, 0);
            history.insert(&unseen);
        }
        assert_eq!(history.fingerprints.len(), HISTORY_ENTRIES);
        assert_eq!(history.lookup(&chain(99_999, 16)).0, 16);
    }
}
