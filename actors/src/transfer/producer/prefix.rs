//! Serves a cached prefix to another worker (the consumer) by granting it read access to the blocks
//! in order: first those in the device pool, then those in the offload tiers. For a hybrid model,
//! the checkpoint at the end of the prefix follows its blocks.

use std::convert::Infallible;

use starling_cluster::transport::stream::{StreamRx, StreamTx};
use starling_ids::BlockHash;
use starling_kv::hash::block_hashes;
use tokio::sync::{mpsc, oneshot};

use super::onboard::{OnboardedBlocks, start_onboarding};
use super::{
    ProducerTask, checksum_and_grant, handle_consumer_message, heartbeat_interval, issue_grant,
    send_to_consumer,
};
use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::{EngineCommand, PinRequest};
use crate::transfer::lease::LeaseOutcome;
use crate::transfer::wire::ProducerMsg;

enum BlockSource {
    Device(oneshot::Receiver<BlockGuard>),
    Offload(mpsc::Receiver<OnboardedBlocks>),
    Exhausted,
}

/// The next blocks of a prefix; `None` when their source has closed.
enum BlockBatch {
    Device(Option<BlockGuard>),
    Offload(Option<OnboardedBlocks>),
}

impl BlockSource {
    /// Never resolves once all sources are exhausted.
    async fn next_batch(&mut self) -> BlockBatch {
        match self {
            Self::Device(pinned_rx) => BlockBatch::Device(pinned_rx.await.ok()),
            Self::Offload(onboarded_rx) => BlockBatch::Offload(onboarded_rx.recv().await),
            Self::Exhausted => std::future::pending().await,
        }
    }

    /// Grants a batch and returns the messages for the consumer, or `None` on failure.
    async fn grant_batch(
        &mut self,
        task: &ProducerTask,
        hashes: &[BlockHash],
        batch: BlockBatch,
    ) -> Option<Vec<ProducerMsg>> {
        match batch {
            BlockBatch::Device(pins) => {
                let pins = pins?;
                // The first block to load from the offload tiers. Earlier ones are on the device or
                // already cached by the consumer.
                let next = pins
                    .block_ids()
                    .len()
                    .max(task.request.first_block as usize);
                let mut messages = checksum_and_grant(task, 0, pins).await?;

                if task.kv.pool.tier_reader.is_some() && next < hashes.len() {
                    *self = Self::Offload(start_onboarding(task, hashes, next));
                } else {
                    *self = Self::Exhausted;
                    messages.push(ProducerMsg::EndOfBlocks);
                }
                Some(messages)
            }
            BlockBatch::Offload(Some(OnboardedBlocks { pins, granted })) => {
                Some(vec![issue_grant(task, pins, granted).await?])
            }
            BlockBatch::Offload(None) => {
                *self = Self::Exhausted;
                Some(vec![ProducerMsg::EndOfBlocks])
            }
        }
    }
}

/// Serves the prefix until the transfer ends. Always returns the outcome as `Err`, even on success.
pub(super) async fn serve(
    task: &ProducerTask,
    tx: &StreamTx,
    rx: &mut StreamRx,
) -> Result<Infallible, LeaseOutcome> {
    let mut hashes = block_hashes(task.seed, &task.tokens, task.block_size);
    hashes.truncate(task.request.max_blocks as usize);
    task.kv.pool.groups.append_checkpoint(&mut hashes);

    let (reply, pinned_rx) = oneshot::channel();
    let request = PinRequest {
        hashes: hashes.clone(),
        tokens: task.tokens.clone(),
        reply,
    };
    task.send_to_engine(EngineCommand::PinPrefix(Box::new(request)))?;

    let mut source = BlockSource::Device(pinned_rx);
    let mut heartbeat = heartbeat_interval();
    loop {
        let messages = tokio::select! {
            biased;
            incoming = rx.recv() => {
                handle_consumer_message(task, incoming).await?;
                continue;
            }
            batch = source.next_batch() => {
                source.grant_batch(task, &hashes, batch).await.ok_or(LeaseOutcome::Failed)?
            }
            () = task.heartbeat_due(&mut heartbeat) => vec![ProducerMsg::Heartbeat],
        };
        send_to_consumer(tx, messages).await?;
    }
}
