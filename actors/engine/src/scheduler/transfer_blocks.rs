//! Pins blocks for outgoing KV transfers and reserves blocks for incoming ones.
//!
//! Together these may hold at most half of the pool, so that transfers cannot starve local
//! sequences.

use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::pool::{BlockKey, BlockSlot, CommitOutcome};

use super::Scheduler;

impl Scheduler {
    /// Pins the cached prefix of `tokens`, skipping the first `from` blocks, which the caller has
    /// already pinned. Both `hashes` (one per full block) and tokens must match.
    pub fn pin_prefix(
        &mut self,
        hashes: &[BlockHash],
        tokens: &[TokenId],
        from: usize,
    ) -> Vec<BlockSlot> {
        let mut slots = self.pool.match_prefix(hashes, tokens);
        slots.drain(..from.min(slots.len()));
        slots.truncate(self.transfer_capacity());
        slots.iter().for_each(|slot| self.pool.pin(*slot));
        self.num_transfer_blocks += slots.len();
        slots
    }

    /// Releases pinned or reserved blocks.
    pub fn release_blocks(&mut self, slots: &[BlockSlot]) {
        self.pool.release_all(slots);
        self.num_transfer_blocks = self.num_transfer_blocks.saturating_sub(slots.len());
    }

    /// Reserves slots for incoming blocks, all or none.
    pub fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockSlot>> {
        if blocks > self.transfer_capacity() {
            return None;
        }
        let mut slots = Vec::with_capacity(blocks);
        slots.extend((0..blocks).map_while(|_| self.pool.allocate()));
        if slots.len() < blocks {
            self.pool.release_all(&slots);
            return None;
        }
        self.num_transfer_blocks += blocks;
        Some(slots)
    }

    /// Caches the received blocks of `tokens` starting at index `first`. All earlier blocks must
    /// already be cached.
    pub fn commit_blocks(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        slots: &[BlockSlot],
    ) {
        let block_size = self.pool.block_size();
        let hashes = block_hashes(seed, tokens, block_size);
        let mut pinned = self
            .pool
            .match_prefix(hashes.get(..first).unwrap_or_default(), tokens);
        self.num_transfer_blocks = self.num_transfer_blocks.saturating_sub(slots.len());
        if pinned.len() < first || hashes.len() < first + slots.len() {
            self.pool.release_all(slots);
            return;
        }
        pinned.iter().for_each(|slot| self.pool.pin(*slot));
        let mut committed = 0;
        for (index, slot) in (first..).zip(slots) {
            let key = BlockKey {
                hash: hashes[index],
                parent: pinned.last().copied(),
                tokens: &tokens[index * block_size..(index + 1) * block_size],
            };
            match self.pool.commit(*slot, key) {
                CommitOutcome::Stored => pinned.push(*slot),
                CommitOutcome::Shared(existing) => pinned.push(existing),
                CommitOutcome::Private => break,
            }
            committed += 1;
        }
        // After a hash collision, the remaining blocks have no cached parent.
        self.pool.release_all(&slots[committed..]);
        self.pool.release_all(&pinned);
    }

    /// Returns the number of blocks pinned or reserved by transfers.
    pub fn num_transfer_blocks(&self) -> usize {
        self.num_transfer_blocks
    }

    fn transfer_capacity(&self) -> usize {
        (self.limits.kv_blocks as usize / 2).saturating_sub(self.num_transfer_blocks)
    }
}
