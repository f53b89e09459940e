//! Pins, reserves and imports KV blocks for transfers. Runs on the engine thread between steps.

use std::sync::Arc;

use starling_engine::Engine;

use crate::engine_handle::block_guards::{BlockGuard, BlockReleaser};
use crate::engine_handle::command::{BlockImport, BlockReservation, PinRequest, ReserveRequest};

/// Hands out an engine's blocks in guards that return them on drop.
#[derive(Debug)]
pub(crate) struct TransferBlocks {
    release_queue: Arc<BlockReleaser>,
}

impl TransferBlocks {
    pub(crate) fn new(release_queue: Arc<BlockReleaser>) -> Self {
        Self { release_queue }
    }

    /// Returns released blocks to the engine's pool.
    pub(crate) fn release_queued(&self, engine: &mut dyn Engine) {
        let released = self.release_queue.take();
        if !released.is_empty() {
            engine.release_blocks(&released);
        }
    }

    /// Pins the cached part of a prefix.
    pub(crate) fn pin_prefix(&self, engine: &mut dyn Engine, request: PinRequest) {
        if !request.reply.is_closed() {
            let block_ids = engine.pin_prefix(&request.hashes, &request.tokens, 0);
            let pins = BlockGuard::new(block_ids, &self.release_queue);
            // If the caller was canceled meanwhile, the dropped guard unpins the blocks.
            request.reply.send(pins).ok();
        }
    }

    /// Pins the cached part of a prefix and reserves blocks for the rest.
    pub(crate) fn reserve(&self, engine: &mut dyn Engine, request: ReserveRequest) {
        let block_ids = engine.pin_prefix(&request.hashes, &request.tokens, 0);
        let cached = BlockGuard::new(block_ids, &self.release_queue);
        let missing = request.hashes.len() - cached.block_ids().len();
        let reservation = engine.reserve(missing + request.extra).map(|block_ids| {
            let reserved = BlockGuard::new(block_ids, &self.release_queue);
            BlockReservation { cached, reserved }
        });
        // If the caller was canceled, the dropped guards release the blocks.
        request.reply.send(reservation).ok();
    }

    /// Adds received blocks to the prefix cache.
    pub(crate) fn import_blocks(&self, engine: &mut dyn Engine, import: &mut BlockImport) {
        if let Some(received) = import.received.take() {
            let block_ids = received.into_block_ids();
            // A partial block cannot be cached.
            let num_full =
                import.tokens.len() / (engine.capabilities().card.block_size as usize).max(1);
            let (full_block_ids, partial_block_ids) = block_ids.split_at(
                block_ids
                    .len()
                    .min(num_full.saturating_sub(import.first_block)),
            );
            engine.commit_blocks(
                import.seed,
                &import.tokens,
                import.first_block,
                full_block_ids,
            );
            engine.release_blocks(partial_block_ids);
        }
        if let Some(cached) = import.cached.take() {
            engine.release_blocks(&cached.into_block_ids());
        }
    }
}
