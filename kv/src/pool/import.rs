//! Imports externally computed blocks into the pool.

use starling_ids::{BlockHash, TokenId};

use super::{BlockKey, BlockPool, BlockSlot};

impl BlockPool {
    /// Adds an externally computed block to the prefix cache.
    ///
    /// The block is visible immediately, so the caller must write its data before using the pool
    /// again.
    pub fn import_block(
        &mut self,
        hash: BlockHash,
        parent: Option<BlockHash>,
        tokens: &[TokenId],
    ) -> Result<ImportOutcome, PoolImportError> {
        if tokens.len() != self.block_size {
            return Err(PoolImportError::WrongLength {
                tokens: tokens.len(),
                block_size: self.block_size,
            });
        }
        let parent = match parent {
            Some(hash) => Some(
                self.slot_of(hash)
                    .ok_or(PoolImportError::MissingParent(hash))?,
            ),
            None => None,
        };
        let key = BlockKey {
            hash,
            parent,
            tokens,
        };
        if let Some(existing) = self.slot_of(hash) {
            return if self.matches_key(existing, key) {
                Ok(ImportOutcome::AlreadyCached)
            } else {
                Err(PoolImportError::HashCollision(hash))
            };
        }
        // Pin the parent so that the allocation cannot evict it.
        if let Some(parent) = parent {
            self.pin_without_hit(parent);
        }
        let slot = self.allocate();
        if let Some(slot) = slot {
            self.register(slot, key);
            self.blocks[slot.0 as usize].last_used = self.tick;
            self.mark_evictable(slot);
        }
        if let Some(parent) = parent {
            self.release(parent);
        }
        slot.map(ImportOutcome::Allocated)
            .ok_or(PoolImportError::PoolExhausted)
    }
}

/// The result of [`BlockPool::import_block`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The caller must write the block's data to this slot.
    Allocated(BlockSlot),
    /// An identical block is already cached.
    AlreadyCached,
}

/// Failure to import a block into the pool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolImportError {
    /// The token count differs from the block size.
    #[error("block has {tokens} tokens, expected {block_size}")]
    WrongLength {
        /// Tokens in the block.
        tokens: usize,
        /// The pool's block size.
        block_size: usize,
    },
    /// The parent block is not cached.
    #[error("parent block {0} is not cached")]
    MissingParent(BlockHash),
    /// A cached block has the same hash but different content.
    #[error("block hash {0} collides with different cached content")]
    HashCollision(BlockHash),
    /// All blocks are in use.
    #[error("every block is in use")]
    PoolExhausted,
}
