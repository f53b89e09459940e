//! Admits waiting sequences to the running batch.
//!
//! Admission never preempts. A sequence whose next prefix block is being computed by another
//! sequence waits and reuses that block.

use starling_kv::pool::{BlockId, BlockState};

use super::sequence::{PriorityKey, Sequence};
use super::{OffloadLookup, Scheduler, SchedulerOutput};

/// Result of trying to admit a sequence.
#[derive(Debug, PartialEq, Eq)]
enum Admission {
    Admitted,
    /// Admitted, but waiting for blocks from an offload tier.
    Fetching,
    /// Another sequence is filling the next prefix block. Later sequences may skip ahead.
    PrefixInFlight,
    /// Too few free blocks. Later sequences must wait too, to prevent starvation.
    NoCapacity,
}

impl Scheduler {
    /// Admits sequences in priority order while batch slots and token budget remain.
    pub(super) fn schedule_waiting(
        &mut self,
        output: &mut SchedulerOutput,
        offload: &mut dyn OffloadLookup,
    ) {
        let free_batch_slots = self.free_batch_slots();
        if free_batch_slots == 0 || output.token_budget == 0 || self.waiting.is_empty() {
            return;
        }
        let queue: Vec<PriorityKey> = self.waiting.iter().copied().collect();
        for key in queue {
            if output.admitted.len() == free_batch_slots || output.token_budget == 0 {
                break;
            }
            match self.try_admit(key, output, offload) {
                Admission::Admitted => self.schedule_sequence(key, output),
                Admission::Fetching => {}
                Admission::PrefixInFlight => continue,
                Admission::NoCapacity => break,
            }
            output.admitted.push(key.id);
        }
    }

    fn try_admit(
        &mut self,
        key: PriorityKey,
        output: &mut SchedulerOutput,
        offload: &mut dyn OffloadLookup,
    ) -> Admission {
        let Some(sequence) = self.sequences.get(&key.id) else {
            return Admission::NoCapacity;
        };

        let is_inflight = |hash: &_| self.inflight_blocks.contains_key(hash);
        if sequence.blocked_on.as_ref().is_some_and(is_inflight) {
            return Admission::PrefixInFlight;
        }

        if !sequence.blocks().is_empty() {
            // Only a sequence migrated from another worker holds blocks while waiting. It needs no
            // prefix cache lookup.
            if self.num_active() > 0 && !self.can_allocate(sequence, &[]) {
                return Admission::NoCapacity;
            }
            self.resume(key);
            return Admission::Admitted;
        }

        let matched = self.find_cached_blocks(sequence);
        let next = sequence.reusable_hashes().get(matched.len());
        let inflight_hash = next.copied().filter(is_inflight);
        let fits = self.num_active() == 0 || self.can_allocate(sequence, &matched);

        let Some(sequence) = self.sequences.get_mut(&key.id) else {
            return Admission::NoCapacity;
        };
        sequence.set_expected_cache_hit(matched.len());
        sequence.blocked_on = inflight_hash;
        if inflight_hash.is_some() {
            return Admission::PrefixInFlight;
        }
        if !fits {
            return Admission::NoCapacity;
        }

        self.start_running(key, matched);
        if self.try_start_fetch(key, output, offload) {
            Admission::Fetching
        } else {
            Admission::Admitted
        }
    }

    /// Moves a sequence to the running set and pins its cached prefix. Marks its remaining full
    /// blocks as in flight, so that sequences with the same prefix wait for them.
    fn start_running(&mut self, key: PriorityKey, matched: Vec<BlockId>) {
        let Some(sequence) = self.sequences.get_mut(&key.id) else {
            return;
        };
        matched.iter().for_each(|block_id| self.pool.pin(*block_id));
        let cached = matched.len() * self.pool.block_size();
        sequence.num_computed_tokens = cached;
        sequence.num_cached_blocks = matched.len();
        if sequence.cache_hit_blocks.is_none() {
            sequence.cache_hit_blocks = Some(matched.len());
            self.stats.cached += cached as u64;
        }
        sequence.blocks = matched;
        // Prompt logprobs take one step per token, so sequences with the same prefix must not wait
        // for these blocks.
        if !sequence.skip_caching && sequence.unscored.is_empty() {
            for hash in sequence.uncached_hashes() {
                self.inflight_blocks.entry(*hash).or_insert(key.id);
            }
        }
        self.waiting.remove(&key);
        self.running.insert(key);
    }

    /// Returns the longest reusable prefix that is cached.
    pub(super) fn find_cached_blocks(&self, sequence: &Sequence) -> Vec<BlockId> {
        if sequence.skip_caching {
            return Vec::new();
        }
        self.pool
            .match_prefix(sequence.reusable_hashes(), sequence.tokens())
    }

    /// Returns whether the pool can hold the sequence plus one output token, after setting aside
    /// the blocks that active sequences still need and 1% of the pool.
    fn can_allocate(&self, sequence: &Sequence, matched: &[BlockId]) -> bool {
        let evictable_hits = matched
            .iter()
            .filter(|block_id| self.pool.state(**block_id) == BlockState::Ready)
            .count();
        let needed = sequence.num_blocks_needed().saturating_sub(matched.len());
        let outstanding: usize = self
            .running
            .iter()
            .chain(self.fetching.keys())
            .filter_map(|key| self.sequences.get(&key.id))
            .map(Sequence::num_blocks_needed)
            .sum();
        let watermark = self.limits.kv_blocks as usize / 100;
        needed + evictable_hits + outstanding + watermark <= self.pool.available() as usize
    }
}
