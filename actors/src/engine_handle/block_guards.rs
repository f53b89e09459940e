//! The description of an engine's KV pool, and guards that return pinned or reserved blocks to it
//! on drop.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use starling_engine::Waker;
use starling_engine::backend::{BlockId, KvMemory};
use starling_kv::groups::CacheGroups;
use starling_kv::offload::TierReader;
use starling_kv::pool::ReleaseQueue;

use super::command::EngineCommand;

/// Released blocks waiting to be returned to the engine's pool.
#[derive(Debug)]
pub(crate) struct BlockReleaser {
    queue: ReleaseQueue,
    wake: SyncSender<EngineCommand>,
}

impl BlockReleaser {
    pub(crate) fn new(wake: SyncSender<EngineCommand>) -> Arc<Self> {
        Arc::new(Self {
            queue: ReleaseQueue::default(),
            wake,
        })
    }

    /// Queues blocks for release before the next step.
    pub(crate) fn push(&self, block_ids: &[BlockId]) {
        // Send errors are harmless. If the channel is full, the queued commands will wake the
        // engine thread. If it is closed, the pool no longer exists.
        self.queue
            .push(block_ids, || drop(self.wake.try_send(EngineCommand::Wake)));
    }

    /// Returns a callback that wakes the engine thread.
    pub(crate) fn waker(&self) -> Waker {
        let wake = self.wake.clone();
        // If the channel is full, the queued commands will wake the engine thread.
        Arc::new(move || drop(wake.try_send(EngineCommand::Wake)))
    }

    /// Drains the queue. Cheap when empty.
    pub(crate) fn take(&self) -> Vec<BlockId> {
        self.queue.take()
    }
}

/// Pinned or reserved KV blocks, released on drop.
#[derive(Debug)]
pub(crate) struct BlockGuard {
    block_ids: Vec<BlockId>,
    release_queue: Arc<BlockReleaser>,
}

impl BlockGuard {
    pub(crate) fn new(block_ids: Vec<BlockId>, release_queue: &Arc<BlockReleaser>) -> Self {
        Self {
            block_ids,
            release_queue: release_queue.clone(),
        }
    }

    pub(crate) fn block_ids(&self) -> &[BlockId] {
        &self.block_ids
    }

    /// Splits off up to `count` leading blocks into a separate guard.
    pub(crate) fn split_front(&mut self, count: usize) -> Self {
        let rest = self.block_ids.split_off(count.min(self.block_ids.len()));
        let front = std::mem::replace(&mut self.block_ids, rest);
        Self::new(front, &self.release_queue)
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
        self.release_queue.push(&self.block_ids);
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
