//! Live migration of sequences and their KV blocks between engines.
//!
//! The source engine keeps decoding while the sequence's full blocks are pinned and copied. It then
//! removes the sequence and sends the remaining blocks, including the partial one. The target
//! engine resumes it immediately, or queues it if the batch is full. A queued sequence keeps its
//! blocks unless running sequences need them.
//!
//! Blocks pinned for migration count toward the limit on blocks held by KV transfers, but may
//! exceed it: the sequence already holds them, so pinning uses no extra memory.

use starling_kv::pool::BlockId;

use super::sequence::PriorityKey;
use super::{Scheduler, Sequence};
use crate::error::SubmitError;
use crate::interface::kv_cache::{IncomingBlocks, MigratedSequence};
use crate::interface::{SequenceId, SequenceRequest};

impl Scheduler {
    /// Pins a sequence's full blocks, skipping the first `from`, which the caller has already
    /// pinned. Returns `None` if the sequence is unknown.
    pub fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        let sequence = self.sequences.get(&id)?;
        let full = sequence
            .blocks
            .get(from..sequence.num_cached_blocks)
            .unwrap_or_default();
        let block_ids = full.to_vec();
        block_ids
            .iter()
            .for_each(|block_id| self.pool.pin(*block_id));
        self.num_transfer_blocks += block_ids.len();
        Some(block_ids)
    }

    /// Removes a sequence for migration. Returns `None` if it has already finished.
    pub fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        let mut sequence = self.remove_sequence(id)?;
        let block_size = self.pool.block_size();
        let num_computed_blocks = sequence
            .num_computed_tokens
            .div_ceil(block_size)
            .min(sequence.blocks.len());
        let mut prefix = std::mem::take(&mut sequence.blocks);
        let unused_blocks = prefix.split_off(num_computed_blocks);
        let block_ids = prefix.split_off(from.min(num_computed_blocks));
        self.num_transfer_blocks += block_ids.len();
        self.pool.release_all(&unused_blocks);
        self.pool.release_all(&prefix);
        // Preemption resets `num_computed_tokens`, but the first `from` blocks are pinned by the
        // caller and still hold valid KV data.
        let num_computed_tokens = sequence.num_computed_tokens.max(from * block_size);
        Some(MigratedSequence {
            block_ids,
            tokens: sequence.tokens().to_vec(),
            num_computed_tokens,
        })
    }

    /// Resumes a migrated sequence. Takes ownership of `incoming`, even on failure.
    ///
    /// # Errors
    /// Same as [`Scheduler::submit`].
    pub fn migrate_in(
        &mut self,
        request: &SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        let IncomingBlocks {
            local,
            received,
            num_computed_tokens,
        } = incoming;
        self.num_transfer_blocks = self
            .num_transfer_blocks
            .saturating_sub(local.len() + received.len());

        if let Err(error) = self.validate(request) {
            self.pool.release_all(&received);
            self.pool.release_all(&local);
            return Err(error);
        }

        self.cancel(request.id);
        self.arrival_counter += 1;
        let mut sequence = Sequence::new(request, self.arrival_counter, self.pool.block_size());

        let num_local = local.len();
        let cached = self.pool.match_prefix(
            sequence.hashes().get(..num_local).unwrap_or_default(),
            sequence.tokens(),
        );
        sequence.blocks = local;
        if cached == sequence.blocks {
            sequence.num_cached_blocks = num_local;
            self.attach_received_blocks(&mut sequence, received, num_computed_tokens);
        } else {
            self.pool.release_all(&received);
            self.pool.release_all(&sequence.reset());
            sequence.cache_hit_blocks = Some(0);
        }

        self.run_or_enqueue(sequence);
        Ok(())
    }

    /// Appends the received blocks to the sequence and caches the full ones.
    fn attach_received_blocks(
        &mut self,
        sequence: &mut Sequence,
        received: Vec<BlockId>,
        num_computed_tokens: usize,
    ) {
        let block_size = self.pool.block_size();
        // The last token is always computed, for its logits.
        let num_computed_tokens =
            num_computed_tokens.min(sequence.tokens().len().saturating_sub(1));
        let needed = num_computed_tokens.div_ceil(block_size);
        let missing = needed.saturating_sub(sequence.blocks.len());
        let mut received = received.into_iter();
        sequence.blocks.extend(received.by_ref().take(missing));
        self.pool.release_all(received.as_slice());
        sequence.num_computed_tokens = num_computed_tokens.min(sequence.blocks.len() * block_size);
        self.cache_full_blocks(sequence);
        let full_blocks = sequence.num_computed_tokens / block_size;
        sequence.cache_hit_blocks = Some(full_blocks);
        sequence.partial_block_tokens = sequence.num_computed_tokens - full_blocks * block_size;
    }

    fn run_or_enqueue(&mut self, mut sequence: Sequence) {
        let key = sequence.key();
        let has_batch_slot = self.free_batch_slots() > 0;
        if !has_batch_slot && sequence.blocks().is_empty() {
            // The sequence has no blocks, so treat it like a new request, whose prefix cache hit is
            // determined at admission.
            sequence.cache_hit_blocks = None;
            sequence.partial_block_tokens = 0;
        }
        self.sequences.insert(key.id, sequence);
        if has_batch_slot {
            self.resume(key);
        } else {
            self.waiting.insert(key);
        }
    }

    /// Starts running a sequence with the blocks it already holds.
    pub(super) fn resume(&mut self, key: PriorityKey) {
        let Some(sequence) = self.sequences.get(&key.id) else {
            return;
        };
        self.stats.cached += sequence.num_computed_tokens as u64;
        if !sequence.skip_caching {
            for hash in sequence.uncached_hashes() {
                self.inflight_blocks.entry(*hash).or_insert(key.id);
            }
        }
        self.waiting.remove(&key);
        self.running.insert(key);
    }

    /// Releases the blocks of the lowest-priority waiting sequence that holds any. Returns false if
    /// there is none.
    pub(super) fn reclaim_waiting_blocks(&mut self) -> bool {
        for key in self.waiting.iter().rev() {
            if let Some(sequence) = self.sequences.get_mut(&key.id)
                && !sequence.blocks().is_empty()
            {
                sequence.cache_hit_blocks = None;
                sequence.partial_block_tokens = 0;
                self.pool.release_all(&sequence.reset());
                return true;
            }
        }
        false
    }
}
