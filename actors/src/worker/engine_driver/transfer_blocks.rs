//! Pins, reserves and imports KV blocks for transfers, handing them out in guards that release them
//! on drop.

use std::time::Instant;

use starling_engine::{KvCache, SequenceId};

use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::command::{
    BlockImport, BlockReservation, PinRequest, ReserveRequest,
};
use crate::worker::engine_handle::mailbox::Mailbox;

/// Requests for prefixes that are on their way from the engine's own cache. The limit on concurrent
/// transfers bounds them.
#[derive(Default)]
pub(crate) struct PendingPins(Vec<(SequenceId, PinRequest)>);

impl PendingPins {
    /// Pins the cached part of a prefix, now or in a later [`Self::poll`].
    pub(crate) fn add(&mut self, kv: &mut dyn KvCache, mailbox: &Mailbox, request: PinRequest) {
        match kv.flush_prefix(&request.hashes) {
            Some(holder) => self.0.push((holder, request)),
            None => pin_prefix(kv, mailbox, request),
        }
    }

    pub(crate) fn poll(&mut self, kv: &mut dyn KvCache, mailbox: &Mailbox, now: Instant) {
        let is_ready = |(holder, request): &mut (_, PinRequest)| {
            request.reply.is_closed() || !kv.is_flushing(*holder, now)
        };
        for (_, request) in Vec::from_iter(self.0.extract_if(.., is_ready)) {
            pin_prefix(kv, mailbox, request);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn pin_prefix(kv: &mut dyn KvCache, mailbox: &Mailbox, request: PinRequest) {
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
