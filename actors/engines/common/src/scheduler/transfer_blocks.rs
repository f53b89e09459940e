//! Pins blocks for outgoing KV transfers and reserves blocks for incoming ones.
//!
//! Together these may hold at most half of the pool, so that transfers cannot starve local
//! sequences.

use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::pool::{BlockId, BlockKey, CommitOutcome};

use super::Scheduler;

impl Scheduler {
    /// Pins the cached prefix of `tokens`. Both `hashes` (one per full block) and tokens must match.
    pub fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        let mut block_ids = self.pool.match_prefix(hashes, tokens);
        block_ids.truncate(self.transfer_capacity());
        block_ids
            .iter()
            .for_each(|block_id| self.pool.pin(*block_id));
        self.num_transfer_blocks += block_ids.len();
        block_ids
    }

    /// Releases pinned or reserved blocks.
    pub fn release_blocks(&mut self, block_ids: &[BlockId]) {
        self.pool.release_all(block_ids);
        self.num_transfer_blocks = self.num_transfer_blocks.saturating_sub(block_ids.len());
    }

    /// Reserves blocks for an incoming transfer, all or none.
    pub fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>> {
        if blocks > self.transfer_capacity() {
            return None;
        }
        let mut block_ids = Vec::with_capacity(blocks);
        block_ids.extend((0..blocks).map_while(|_| self.pool.allocate()));
        if block_ids.len() < blocks {
            self.pool.release_all(&block_ids);
            return None;
        }
        self.num_transfer_blocks += blocks;
        Some(block_ids)
    }

    /// Adds received blocks to the prefix cache. `block_ids` hold the KV data of `tokens`, starting
    /// at block number `first`. They are discarded unless all earlier blocks are cached.
    pub fn commit_blocks(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        block_ids: &[BlockId],
    ) {
        let hashes = block_hashes(seed, tokens, self.pool.block_size());
        self.commit_hashed_blocks(&hashes, tokens, first, block_ids);
    }

    /// Like [`Scheduler::commit_blocks`], given the block hashes of `tokens`.
    pub(crate) fn commit_hashed_blocks(
        &mut self,
        hashes: &[BlockHash],
        tokens: &[TokenId],
        first: usize,
        block_ids: &[BlockId],
    ) {
        let block_size = self.pool.block_size();
        let mut pinned = self
            .pool
            .match_prefix(hashes.get(..first).unwrap_or_default(), tokens);

        self.num_transfer_blocks = self.num_transfer_blocks.saturating_sub(block_ids.len());
        if pinned.len() < first || hashes.len() < first + block_ids.len() {
            self.pool.release_all(block_ids);
            return;
        }

        pinned.iter().for_each(|block_id| self.pool.pin(*block_id));
        let mut committed = 0;
        for (index, block_id) in (first..).zip(block_ids) {
            let key = BlockKey {
                hash: hashes[index],
                parent: pinned.last().copied(),
                tokens: &tokens[index * block_size..(index + 1) * block_size],
            };
            match self.pool.commit(*block_id, key) {
                CommitOutcome::Stored => pinned.push(*block_id),
                CommitOutcome::Shared(existing) => pinned.push(existing),
                CommitOutcome::Private => break,
            }
            committed += 1;
        }

        // A hash collision ends the loop early. Release the remaining blocks, which cannot be
        // cached without their predecessor.
        self.pool.release_all(&block_ids[committed..]);
        self.pool.release_all(&pinned);
    }

    /// Returns the number of blocks pinned or reserved by transfers.
    pub fn num_transfer_blocks(&self) -> usize {
        self.num_transfer_blocks
    }

    /// Returns how many more blocks transfers may hold.
    pub(crate) fn transfer_capacity(&self) -> usize {
        (self.limits.kv_blocks as usize / 2).saturating_sub(self.num_transfer_blocks)
    }
}
