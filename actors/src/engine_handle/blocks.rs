//! The description of an engine's KV pool, and guards that return pinned or reserved blocks to it on drop.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use starling_engine::Waker;
use starling_engine::backend::BlockSlot;
use starling_engine::backend::KvMemory;
use starling_kv::layout::KvLayout;
use starling_kv::offload::TierReader;
use starling_kv::pool::ReturnBin;

use super::command::Command;

/// Blocks that nobody holds any more, on their way back to the engine.
#[derive(Debug)]
pub(crate) struct Returns {
    bin: ReturnBin,
    wake: SyncSender<Command>,
}

impl Returns {
    pub(crate) fn new(wake: SyncSender<Command>) -> Arc<Self> {
        Arc::new(Self { bin: ReturnBin::default(), wake })
    }

    /// Gives blocks back at the engine's next turn.
    pub(crate) fn push(&self, slots: &[BlockSlot]) {
        // A full channel wakes the thread as well; a closed one has no pool any more.
        self.bin.push(slots, || drop(self.wake.try_send(Command::Wake)));
    }

    /// What wakes the thread for news of its engine.
    pub(crate) fn waker(&self) -> Waker {
        let wake = self.wake.clone();
        // A full channel wakes the thread as well.
        Arc::new(move || drop(wake.try_send(Command::Wake)))
    }

    /// All since the last call. Cheap when there are none.
    pub(crate) fn take(&self) -> Vec<BlockSlot> {
        self.bin.take()
    }
}

/// Lent or reserved blocks; dropping it gives them back.
#[derive(Debug)]
pub(crate) struct Blocks {
    slots: Vec<BlockSlot>,
    returns: Arc<Returns>,
}

impl Blocks {
    pub(crate) fn new(slots: Vec<BlockSlot>, returns: &Arc<Returns>) -> Self {
        Self { slots, returns: returns.clone() }
    }

    pub(crate) fn slots(&self) -> &[BlockSlot] {
        &self.slots
    }

    /// The first so many of them, as a guard of their own.
    pub(crate) fn split_front(&mut self, count: usize) -> Self {
        let rest = self.slots.split_off(count.min(self.slots.len()));
        Self::new(std::mem::replace(&mut self.slots, rest), &self.returns)
    }

    /// Hands them to somebody who gives them back otherwise.
    pub(crate) fn take(mut self) -> Vec<BlockSlot> {
        std::mem::take(&mut self.slots)
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        self.returns.push(&self.slots);
    }
}

/// Where a worker's blocks lie, and how.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    /// Digest of their layout, and of all else that their bytes depend on.
    pub(crate) layout: u64,
    /// The layout, as far as its engine says.
    pub(crate) shape: Option<KvLayout>,
    /// What their numbers depend on; 0 when that cannot be said.
    pub(crate) numbers: u64,
    pub(crate) memory: KvMemory,
    /// Reads what its engine keeps below the device, when there is a tier.
    pub(crate) lower: Option<TierReader>,
}
