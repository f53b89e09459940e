//! The source side of a pre-copy live migration.
//!
//! While the request keeps running, each block is sent as it fills. Once the target has caught up,
//! it requests cutover: the sequence stops here, and its tokens and remaining blocks are sent. A
//! failure before cutover leaves the request running on this worker. A remote prefill takes the same
//! steps, and cuts over by itself after the first token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, StreamExt, stream};
use starling_ids::{AttemptId, RequestId};
use tokio::sync::mpsc;

use super::blocks::number_batches;
use super::handle::KvPoolHandle;
use crate::transfer::outcome::TransferOutcome;
use crate::transfer::sender::{BlockSource, SourceItem};
use crate::transfer::wire::{BlockQuery, SequenceEvent};
use crate::worker::engine_handle::command::EngineCommand;
use crate::worker::engine_handle::migration::{
    MigratingRequest, MigrationUpdate, OutboundMigration,
};
use crate::worker::kv_pool::prefill::Prefill;

/// Yields the blocks of a running attempt. Returns `None` if the engine's command queue is full
/// or closed.
pub(crate) fn migrating_blocks(
    kv: &KvPoolHandle,
    query: &BlockQuery,
    request: RequestId,
    attempt: AttemptId,
) -> Option<BlockSource> {
    let request = MigratingRequest::Attempt(request, attempt);
    let cutover = Arc::new(AtomicBool::new(false));
    let items = migrate_out(kv, query, request, Some(cutover.clone()))?;

    let mailbox = kv.engine.mailbox.clone();
    let on_cutover = move || {
        cutover.store(true, Ordering::Release);
        mailbox.wake();
    };
    Some(BlockSource {
        on_cutover: Some(Box::new(on_cutover)),
        ..BlockSource::new(items)
    })
}

/// Yields the blocks and the output of `prefill`. Fails like [`migrating_blocks`].
pub(crate) fn prefilled_blocks(
    kv: &KvPoolHandle,
    query: &BlockQuery,
    prefill: Prefill,
) -> Option<BlockSource> {
    let items = migrate_out(kv, query, MigratingRequest::Prefill(prefill.key()), None)?;
    Some(BlockSource::new(stream::select(
        prefill.into_events(),
        items,
    )))
}

/// The stream ends without an event if the request does before cutover.
fn migrate_out(
    kv: &KvPoolHandle,
    query: &BlockQuery,
    request: MigratingRequest,
    cutover: Option<Arc<AtomicBool>>,
) -> Option<impl Stream<Item = Result<SourceItem, TransferOutcome>> + use<>> {
    let next_block = query.first_block as usize;
    let max_blocks = query.max_blocks as usize;
    let (sender, mut updates) = mpsc::channel(max_blocks.saturating_sub(next_block) + 2);
    let migration = OutboundMigration {
        choice: query.choice.unwrap_or(0),
        next_block,
        max_blocks,
        cutover: cutover.clone(),
        updates: sender,
        started: false,
    };
    kv.engine
        .mailbox
        .try_send(EngineCommand::MigrateOut(request, Box::new(migration)))
        .ok()?;

    // All batches stay pinned until the end, because a pool cannot evict the parent of a pinned block.
    let mut pinned = Vec::new();
    let mut number = number_batches(kv.endpoint.cache.clone(), next_block);
    let mut blocks = move |pins| {
        let batch = number(pins);
        pinned.push(batch.clone());
        SourceItem::Blocks(batch)
    };

    let to_items = move |update| match update {
        MigrationUpdate::FullBlocks { pins, initial } if initial && cutover.is_some() => {
            vec![blocks(pins), SourceItem::EndOfInitialBlocks]
        }
        MigrationUpdate::FullBlocks { pins, .. } => vec![blocks(pins)],
        MigrationUpdate::Cutover {
            pins,
            tokens,
            num_computed_tokens,
        } => {
            let event = SequenceEvent::Cutover {
                tokens,
                num_computed_tokens: u32::try_from(num_computed_tokens).unwrap_or(u32::MAX),
            };
            // The tokens go first, so that the target can resume even if the blocks fail.
            vec![SourceItem::Event(event), blocks(pins)]
        }
        MigrationUpdate::Finished => vec![SourceItem::Event(SequenceEvent::Finished)],
    };

    let updates = stream::poll_fn(move |context| updates.poll_recv(context));
    Some(updates.map(to_items).flat_map(stream::iter).map(Ok))
}
