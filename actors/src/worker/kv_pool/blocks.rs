//! Blocks of a pool as the source or the destination of a transfer.

use std::sync::Arc;

use parking_lot::Mutex;
use starling_kv_transport::{BlockPosition, EngineBlock, EngineCache, HeldBlocks};

use crate::worker::engine_handle::block_guards::BlockGuard;

/// Consecutive blocks of a sequence, pinned or reserved.
#[derive(Debug)]
pub(super) struct PoolBlocks {
    cache: Arc<EngineCache>,
    first_block: usize,
    guard: Mutex<BlockGuard>,
}

impl PoolBlocks {
    pub(super) fn new(
        cache: &Arc<EngineCache>,
        first_block: usize,
        guard: BlockGuard,
    ) -> Arc<Self> {
        Arc::new(Self {
            cache: cache.clone(),
            first_block,
            guard: Mutex::new(guard),
        })
    }

    /// Takes the first `count` blocks. The others stay reserved while a copy may write to them.
    pub(super) fn into_prefix(self: Arc<Self>, count: usize) -> BlockGuard {
        self.guard.lock().split_front(count)
    }
}

/// Returns a function that numbers successive batches of pinned blocks, from `next_block` on.
pub(super) fn number_batches(
    cache: Arc<EngineCache>,
    mut next_block: usize,
) -> impl FnMut(BlockGuard) -> Arc<dyn HeldBlocks> {
    move |pins| {
        let first_block = next_block;
        next_block += pins.block_ids().len();
        PoolBlocks::new(&cache, first_block, pins)
    }
}

impl HeldBlocks for PoolBlocks {
    fn cache(&self) -> &Arc<EngineCache> {
        &self.cache
    }

    fn blocks(&self) -> Vec<EngineBlock> {
        let guard = self.guard.lock();
        let blocks = (self.first_block + 1..).zip(guard.block_ids());
        let blocks = blocks.map(|(end, id)| EngineBlock {
            position: BlockPosition { group: 0, end },
            ids: vec![id.0],
        });
        blocks.collect()
    }

    // A pool's blocks are complete when they are pinned, and it never takes them back.

    fn step(&self) -> u64 {
        0
    }

    fn keep_alive(&self) {}

    fn is_held(&self) -> bool {
        true
    }

    fn mark_loaded(&self) {}
}
