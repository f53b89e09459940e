//! Pins, reserves and imports KV blocks for transfers. Runs on the engine thread between steps.

use std::sync::Arc;

use starling_engine::Engine;

use crate::engine_handle::blocks::{BlockGuard, BlockReleaser};
use crate::engine_handle::command::{
    BlockImport, BlockReservation, PinnedBlocks, PrefixWatch, ReserveRequest,
};
use crate::engine_handle::request::RequestKey;

/// Tracks the prefixes being pinned for transfer.
#[derive(Debug)]
pub(crate) struct TransferBlocks {
    release_queue: Arc<BlockReleaser>,
    watches: Vec<PrefixWatch>,
}

impl TransferBlocks {
    pub(crate) fn new(release_queue: Arc<BlockReleaser>) -> Self {
        Self {
            release_queue,
            watches: Vec::new(),
        }
    }

    /// Returns released blocks to the engine's pool.
    pub(crate) fn release_queued(&self, engine: &mut dyn Engine) {
        let released = self.release_queue.take();
        if !released.is_empty() {
            engine.release_blocks(&released);
        }
    }

    pub(crate) fn watch(&mut self, watch: PrefixWatch) {
        self.watches.push(watch);
    }

    /// Pins newly available blocks of each watched prefix.
    pub(crate) fn pin_ready_blocks(
        &mut self,
        engine: &mut dyn Engine,
        is_running: impl Fn(RequestKey) -> bool,
    ) {
        let release_queue = &self.release_queue;
        self.watches.retain_mut(|watch| {
            if watch.pinned_tx.is_closed() {
                return false;
            }
            let slots = engine.pin_prefix(&watch.hashes, &watch.tokens, watch.num_pinned);
            watch.num_pinned += slots.len();
            let is_last =
                watch.num_pinned == watch.hashes.len() || !watch.prefill.is_some_and(&is_running);
            if slots.is_empty() && !is_last {
                return true;
            }
            // The channel cannot be full. If it is closed, the dropped guard unpins the blocks.
            watch
                .pinned_tx
                .try_send(PinnedBlocks {
                    pins: BlockGuard::new(slots, release_queue),
                    is_last,
                })
                .is_ok()
                && !is_last
        });
    }

    /// Pins the cached part of a prefix and reserves blocks for the rest.
    pub(crate) fn reserve(&self, engine: &mut dyn Engine, request: ReserveRequest) {
        let cached = BlockGuard::new(
            engine.pin_prefix(&request.hashes, &request.tokens, 0),
            &self.release_queue,
        );
        let missing = request.hashes.len() - cached.slots().len();
        let reserved = engine
            .reserve(missing + request.extra)
            .map(|slots| BlockGuard::new(slots, &self.release_queue));
        // If the caller was canceled, the dropped guards release the blocks.
        request
            .reply
            .send(reserved.map(|reserved| BlockReservation { cached, reserved }))
            .ok();
    }

    /// Adds received blocks to the prefix cache.
    pub(crate) fn import_blocks(&self, engine: &mut dyn Engine, import: &mut BlockImport) {
        if let Some(received) = import.received.take() {
            let slots = received.into_slots();
            // A partial block cannot be cached.
            let num_full =
                import.tokens.len() / (engine.capabilities().card.block_size as usize).max(1);
            let (full_slots, partial_slots) =
                slots.split_at(slots.len().min(num_full.saturating_sub(import.first_block)));
            engine.commit_blocks(import.seed, &import.tokens, import.first_block, full_slots);
            engine.release_blocks(partial_slots);
        }
        if let Some(cached) = import.cached.take() {
            engine.release_blocks(&cached.into_slots());
        }
    }
}
