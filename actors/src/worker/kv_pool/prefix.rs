//! Yields a cached prefix in order: first the blocks in memory, then those on disk.
//! For a hybrid model, the checkpoint at the end of the prefix follows its blocks.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryFutureExt, stream};
use starling_ids::TokenId;
use starling_kv::hash::{HashSeed, block_hashes};
use tokio::sync::oneshot;

use super::blocks::{PoolBlocks, number_batches};
use super::handle::KvPoolHandle;
use super::onboard::start_onboarding;
use crate::transfer::outcome::TransferOutcome;
use crate::transfer::sender::{BlockSource, SourceItem};
use crate::transfer::wire::{BlockQuery, Purpose};
use crate::worker::engine_handle::command::{EngineCommand, PinRequest};

/// Time limit for reading a prefix from disk: a base and an allowance per block. The consumer may give
/// up earlier.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIME_PER_BLOCK: Duration = Duration::from_millis(2);

/// Returns `None` if the engine's command queue is full or closed.
pub(crate) fn cached_blocks(
    kv: Arc<KvPoolHandle>,
    query: &BlockQuery,
    seed: HashSeed,
) -> Option<BlockSource> {
    let tokens: Arc<[TokenId]> = query.spec.prompt.as_slice().into();
    let mut hashes = block_hashes(seed, &tokens, kv.pool.groups.block_size);
    hashes.truncate(query.max_blocks as usize);
    kv.pool.groups.append_checkpoint(&mut hashes);

    let (reply, pinned) = oneshot::channel();
    let request = PinRequest {
        hashes: hashes.clone(),
        tokens: tokens.clone(),
        reply,
    };
    kv.engine
        .mailbox
        .try_send(EngineCommand::PinPrefix(Box::new(request)))
        .ok()?;

    let on_complete = (query.purpose == Purpose::Move).then(|| {
        let mailbox = kv.engine.mailbox.clone();
        let command = EngineCommand::DemotePrefix(hashes.clone());
        Box::new(move || _ = mailbox.try_send(command)) as _
    });

    let num_at_receiver = query.first_block as usize;
    let items = pinned
        .map_err(|_| TransferOutcome::Failed)
        .map_ok(move |pins| {
            let cache = &kv.endpoint.cache;
            let first_offloaded = pins.block_ids().len().max(num_at_receiver);
            let in_pool = PoolBlocks::new(cache, 0, pins) as _;

            let timeout = READ_TIMEOUT + READ_TIME_PER_BLOCK * hashes.len() as u32;
            let offloaded = start_onboarding(&kv, hashes, tokens, first_offloaded, timeout);
            let offloaded = offloaded.map(number_batches(cache.clone(), first_offloaded));
            stream::iter([in_pool])
                .chain(offloaded)
                .map(SourceItem::Blocks)
                .map(Ok)
        });
    Some(BlockSource {
        on_complete,
        ..BlockSource::new(items.try_flatten_stream())
    })
}
