//! The description of an engine's KV pool, and guards that return pinned or reserved blocks to it
//! on drop.

use starling_engine::backend::{BlockId, KvMemory};
use starling_kv::groups::CacheGroups;
use starling_kv::offload::TierReader;

use super::command::EngineCommand;
use super::mailbox::Mailbox;

/// Pinned or reserved KV blocks, released on drop.
#[derive(Debug)]
pub(crate) struct BlockGuard {
    block_ids: Vec<BlockId>,
    mailbox: Mailbox,
}

impl BlockGuard {
    pub(crate) fn new(block_ids: Vec<BlockId>, mailbox: &Mailbox) -> Self {
        Self {
            block_ids,
            mailbox: mailbox.clone(),
        }
    }

    pub(crate) fn block_ids(&self) -> &[BlockId] {
        &self.block_ids
    }

    /// Splits off up to `count` leading blocks into a separate guard.
    pub(crate) fn split_front(&mut self, count: usize) -> Self {
        let rest = self.block_ids.split_off(count.min(self.block_ids.len()));
        let front = std::mem::replace(&mut self.block_ids, rest);
        Self::new(front, &self.mailbox)
    }

    /// Takes over the blocks of `other`, which must be of the same pool.
    pub(crate) fn append(&mut self, other: Self) {
        self.block_ids.extend(other.into_block_ids());
    }

    /// Disarms the guard. The caller must release the blocks.
    pub(crate) fn into_block_ids(mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.block_ids)
    }
}

impl Drop for BlockGuard {
    fn drop(&mut self) {
        if !self.block_ids.is_empty() {
            let block_ids = std::mem::take(&mut self.block_ids);
            self.mailbox
                .send_from_guard(EngineCommand::ReleaseBlocks(block_ids));
        }
    }
}

/// Memory and layout of a worker's KV pool.
#[derive(Debug, Clone)]
pub(crate) struct KvPoolInfo {
    /// Digest of the layout and everything else that determines a block's bytes.
    pub(crate) layout_digest: u64,
    pub(crate) memory: KvMemory,
    /// Whether `memory` is a copy of an external engine's cache.
    pub(crate) is_host_cache: bool,
    pub(crate) groups: CacheGroups,
    /// Reads offloaded blocks. `None` without offload tiers.
    pub(crate) tier_reader: Option<TierReader>,
}
