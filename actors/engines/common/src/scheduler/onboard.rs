//! Tracks sequences that fetch ("onboard") offloaded KV blocks from host memory or disk instead of
//! recomputing them.
//!
//! A fetching sequence holds its destination blocks, and other sequences with the same prefix wait
//! for them. It is not scheduled, but occupies a batch slot and can be preempted. If a fetch fails
//! or times out, only the blocks before the first missing one are kept.

use std::time::Duration;

use starling_ids::{BlockHash, TokenId};
use starling_kv::offload::{FetchId, FetchPlan};
use starling_kv::pool::BlockId;

use super::sequence::PriorityKey;
use super::{Scheduler, SchedulerOutput};

/// The scheduler's view of the offload tiers.
pub trait OffloadLookup {
    /// Given the hashes of consecutive prompt blocks, returns how many leading ones to fetch
    /// instead of recomputing them, and how long to wait for the disk.
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan>;
}

/// Offloading disabled.
impl OffloadLookup for () {
    fn plan_fetch(&mut self, _chain: &[BlockHash]) -> Option<FetchPlan> {
        None
    }
}

/// A request to load blocks from the offload tiers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRequest {
    /// Correlates results with this request.
    pub fetch_id: FetchId,
    /// Hashes of consecutive blocks.
    pub chain: Vec<BlockHash>,
    /// How long to wait for those on disk.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PendingFetch {
    fetch_id: FetchId,
    /// Index of the first fetched block within the sequence.
    first_block: usize,
    num_blocks: usize,
}

/// Destination and expected identity of a block being fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnboardTarget<'a> {
    /// Device block to write to.
    pub block_id: BlockId,
    /// Expected parent hash.
    pub parent: Option<BlockHash>,
    /// Expected tokens.
    pub tokens: &'a [TokenId],
}

impl Scheduler {
    /// Requests the offloaded blocks that follow a newly admitted sequence's cached prefix. Returns
    /// true if a fetch started.
    pub(super) fn try_start_fetch(
        &mut self,
        key: PriorityKey,
        output: &mut SchedulerOutput,
        offload: &mut dyn OffloadLookup,
    ) -> bool {
        let Some(sequence) = self.sequences.get_mut(&key.id) else {
            return false;
        };

        let first_block = sequence.num_cached_blocks;
        let chain = sequence
            .reusable_hashes()
            .get(first_block..)
            .unwrap_or_default();
        if sequence.skip_caching || sequence.fetch_failed || chain.is_empty() {
            return false;
        }

        let Some(fetch_plan) = offload.plan_fetch(chain) else {
            return false;
        };
        let num_blocks = chain.len().min(fetch_plan.blocks);
        let block_ids: Vec<_> = (0..num_blocks)
            .map_while(|_| self.pool.allocate())
            .collect();
        if block_ids.is_empty() {
            return false;
        }

        let chain = chain[..block_ids.len()].to_vec();
        sequence.blocks.extend(block_ids);
        sequence.set_expected_cache_hit(first_block + chain.len());

        self.last_fetch_id += 1;
        let fetch_id = FetchId(self.last_fetch_id);
        self.running.remove(&key);
        let pending = PendingFetch {
            fetch_id,
            first_block,
            num_blocks: chain.len(),
        };
        self.fetching.insert(key, pending);
        output.fetches.push(FetchRequest {
            fetch_id,
            chain,
            timeout: fetch_plan.timeout,
        });
        true
    }

    fn find_fetch(&self, fetch_id: FetchId) -> Option<(PriorityKey, PendingFetch)> {
        let mut fetches = self.fetching.iter().map(|(key, fetch)| (*key, *fetch));
        fetches.find(|(_, fetch)| fetch.fetch_id == fetch_id)
    }

    /// Returns the destination of a fetch's block `index`. Returns `None` after the last block, and
    /// once the fetch has ended or its sequence was removed or preempted.
    pub fn onboard_target(&self, fetch_id: FetchId, index: usize) -> Option<OnboardTarget<'_>> {
        let (key, fetching) = self.find_fetch(fetch_id)?;
        let sequence = self
            .sequences
            .get(&key.id)
            .filter(|_| index < fetching.num_blocks)?;
        let block_index = fetching.first_block + index;
        Some(OnboardTarget {
            block_id: *sequence.blocks.get(block_index)?,
            parent: sequence.hashes()[..block_index].last().copied(),
            tokens: sequence.tokens_in_block(block_index),
        })
    }

    /// Ends a fetch whose first `num_loaded` blocks were written. The sequence runs in the next
    /// step, so no further blocks may be written.
    pub fn complete_fetch(&mut self, fetch_id: FetchId, num_loaded: usize) {
        let Some((key, fetching)) = self.find_fetch(fetch_id) else {
            return;
        };
        self.fetching.remove(&key);
        let Some(mut sequence) = self.sequences.remove(&key.id) else {
            return;
        };
        let num_loaded = num_loaded.min(fetching.num_blocks);
        sequence.fetch_failed |= num_loaded < fetching.num_blocks;
        sequence.num_computed_tokens += num_loaded * self.pool.block_size();
        sequence.set_expected_cache_hit(fetching.first_block + num_loaded);
        // Onboarded blocks count as cache hits, unless the hit count was already reported.
        if sequence.cache_hit_unreported {
            let before = sequence.cache_hit_blocks.unwrap_or(0);
            let after = before.max(fetching.first_block + num_loaded);
            sequence.cache_hit_blocks = Some(after);
            self.stats.cached += ((after - before) * self.pool.block_size()) as u64;
        }
        self.cache_full_blocks(&mut sequence);
        self.sequences.insert(key.id, sequence);
        self.running.insert(key);
    }

    /// Returns the number of sequences waiting for offloaded blocks.
    pub fn num_fetching(&self) -> usize {
        self.fetching.len()
    }
}
