//! Pins, reserves and imports KV blocks for transfers, handing them out in guards that release them
//! on drop.

use starling_engine::KvCache;

use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::{BlockImport, BlockReservation, PinRequest, ReserveRequest};
use crate::engine_handle::mailbox::Mailbox;

/// Pins the cached part of a prefix.
pub(crate) fn pin_prefix(kv: &mut dyn KvCache, mailbox: &Mailbox, request: PinRequest) {
    if !request.reply.is_closed() {
        let block_ids = kv.pin_prefix(&request.hashes, &request.tokens);
        let pins = BlockGuard::new(block_ids, mailbox);
        // If the caller was canceled meanwhile, the dropped guard unpins the blocks.
        request.reply.send(pins).ok();
    }
}

/// Pins the cached part of a prefix and reserves blocks for the rest.
pub(crate) fn reserve(kv: &mut dyn KvCache, mailbox: &Mailbox, request: ReserveRequest) {
    let block_ids = kv.pin_prefix(&request.hashes, &request.tokens);
    let cached = BlockGuard::new(block_ids, mailbox);
    let missing = request.hashes.len() - cached.block_ids().len();
    let reservation = kv.reserve(missing + request.extra).map(|block_ids| {
        let reserved = BlockGuard::new(block_ids, mailbox);
        BlockReservation { cached, reserved }
    });
    // If the caller was canceled, the dropped guards release the blocks.
    request.reply.send(reservation).ok();
}

/// Adds received blocks to the prefix cache.
pub(crate) fn import_blocks(kv: &mut dyn KvCache, import: &mut BlockImport) {
    let cached = import.cached.take().map(BlockGuard::into_block_ids);
    let cached = cached.unwrap_or_default();

    if let Some(received) = import.received.take() {
        let block_ids = received.into_block_ids();
        kv.commit_blocks(import.seed, &import.tokens, cached.len(), &block_ids);
    }
    kv.release_blocks(&cached);
}
