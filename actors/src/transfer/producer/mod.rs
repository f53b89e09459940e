//! The sending (producer) side of a KV transfer: runs prefill if requested and grants the receiving
//! worker (consumer) read access to blocks as they become ready.
//!
//! A lease keeps those blocks pinned for as long as the consumer renews it. Each lease is served by
//! one task owned by the worker. Dropping the task closes the lease and cancels the prefill.

mod migration;
mod onboard;
mod prefix;

use std::sync::Arc;

use bytes::Bytes;
pub(crate) use onboard::onboard_blocks;
use starling_cluster::transport::stream::{Context, RpcError, StreamError, StreamRx, StreamTx};
use starling_engine::backend::KvMemory;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_kv::pool::BlockId;
use starling_platform::thread::spawn_blocking;
use starling_protocol::model::ModelCard;
use tokio::time::{Interval, MissedTickBehavior};

use super::agent::lease_guards::ProducerLease;
use super::agent::message::ProducerOp;
use super::agent::pool_handle::KvPoolHandle;
use super::lease::producer::LeaseOp;
use super::lease::{GrantedBlock, LeaseLimits, LeaseOutcome};
use super::wire::{ConsumerMsg, KvTransferAccepted, KvTransferRequest, ProducerMsg};
use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::EngineCommand;

/// An open producer lease and the request that it serves.
pub(crate) struct ProducerTask {
    pub(crate) kv: Arc<KvPoolHandle>,
    request: KvTransferRequest,
    tokens: Arc<[TokenId]>,
    lease: ProducerLease,
    seed: HashSeed,
    block_size: usize,
}

impl ProducerTask {
    /// Opens a lease for `request`. Also returns the encoded reply that accepts the consumer's
    /// stream.
    pub(crate) async fn open(
        kv: Arc<KvPoolHandle>,
        request: KvTransferRequest,
        card: &ModelCard,
    ) -> Result<(Self, Bytes), RpcError> {
        let lease = kv
            .open_producer_lease(request.lease_request.clone())
            .await?;
        let reply = rmp_serde::to_vec(&KvTransferAccepted {
            lease_id: lease.lease_id,
            memory: lease.memory.clone(),
            kv_layout: kv.pool.kv_layout,
        })
        .map_err(|error| RpcError::internal(format!("failed to encode reply: {error}")))?;

        let task = Self {
            kv,
            tokens: request.spec.prompt.as_slice().into(),
            seed: request.spec.hash_seed(card.hash_seed),
            request,
            lease,
            block_size: card.block_size as usize,
        };
        Ok((task, reply.into()))
    }

    /// Fails if the command channel is full or closed.
    fn send_to_engine(&self, command: EngineCommand) -> Result<(), LeaseOutcome> {
        let sent = self.kv.engine.commands.try_send(command);
        sent.map_err(|_| LeaseOutcome::Failed)
    }

    /// Resolves at the next tick at which the engine is not stalled. Cancel safe.
    async fn heartbeat_due(&self, ticks: &mut Interval) {
        ticks.tick().await;
        while self.kv.engine.watchdog.should_abandon_transfers() {
            ticks.tick().await;
        }
    }
}

fn heartbeat_interval() -> Interval {
    let mut ticks = tokio::time::interval(LeaseLimits::default().ttl / 4);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Serves a lease until it ends.
pub(crate) async fn serve_lease(
    mut task: ProducerTask,
    tx: StreamTx,
    mut rx: StreamRx,
    context: Context,
) {
    let serve = async {
        if task.request.run_prefill || task.request.migrating_attempt.is_some() {
            migration::serve(&task, &context, &tx, &mut rx).await
        } else {
            prefix::serve(&task, &tx, &mut rx).await
        }
    };

    let outcome = tokio::select! {
        biased;
        outcome = task.lease.ended() => outcome,
        Err(outcome) = serve => outcome,
        () = tokio::time::sleep(context.time_left) => LeaseOutcome::Aborted,
    };

    task.lease.close(outcome);
    match outcome {
        LeaseOutcome::Complete => tx.end(),
        other => tx.fail(RpcError::unavailable(format!(
            "KV lease ended: {}",
            other.label()
        ))),
    }
    drop(rx);
}

async fn send_to_consumer(tx: &StreamTx, messages: Vec<ProducerMsg>) -> Result<(), LeaseOutcome> {
    for message in messages {
        let bytes = rmp_serde::to_vec(&message).map_err(|_| LeaseOutcome::Failed)?;
        tx.send(bytes.into())
            .await
            .map_err(|_| LeaseOutcome::PeerLost)?;
    }
    Ok(())
}

/// Applies a consumer message and returns its operation, or `Err` if the lease has ended. Malformed
/// or stale messages are ignored and reported as `Renew`, which needs no action from the caller.
async fn handle_consumer_message(
    task: &ProducerTask,
    incoming: Option<Result<Bytes, StreamError>>,
) -> Result<LeaseOp, LeaseOutcome> {
    let Some(Ok(bytes)) = incoming else {
        return Err(LeaseOutcome::PeerLost);
    };
    let Ok(message) = starling_codec::decode::<ConsumerMsg>(&bytes) else {
        return Ok(LeaseOp::Renew);
    };
    let ConsumerMsg { attempt, op, .. } = message;
    if message.lease_id != task.lease.lease_id || attempt != task.request.lease_request.attempt {
        return Ok(LeaseOp::Renew);
    }
    task.lease
        .call(|reply| ProducerOp::Apply { attempt, op, reply })
        .await
        .map_err(|_| LeaseOutcome::Expired)?;
    match op {
        LeaseOp::Renew | LeaseOp::Cutover => Ok(op),
        LeaseOp::Complete => Err(LeaseOutcome::Complete),
        LeaseOp::Abort => Err(LeaseOutcome::Aborted),
    }
}

/// Checksums pinned blocks and grants the consumer read access. `first_block` is their start index
/// in the sequence. Returns the messages for the consumer, or `None` on failure.
async fn checksum_and_grant(
    task: &ProducerTask,
    first_block: usize,
    pins: BlockGuard,
) -> Option<Vec<ProducerMsg>> {
    if pins.block_ids().is_empty() {
        return Some(Vec::new());
    }
    let memory = task.kv.pool.memory.clone();
    let (granted, pins) = spawn_blocking(move || {
        (
            checksum_blocks(&memory, first_block, pins.block_ids()),
            pins,
        )
    })
    .await
    .ok()?;
    Some(vec![issue_grant(task, pins, granted?).await?])
}

/// Grants read access to pinned blocks whose checksums are known.
async fn issue_grant(
    task: &ProducerTask,
    pins: BlockGuard,
    granted: Vec<GrantedBlock>,
) -> Option<ProducerMsg> {
    let token = task.lease.call(|reply| ProducerOp::Grant { pins, reply });
    Some(ProducerMsg::Blocks(token.await.ok()?, granted))
}

/// Describes blocks for a grant. Pinned blocks are not written to, so the checksums stay valid.
fn checksum_blocks(
    memory: &KvMemory,
    first_block: usize,
    block_ids: &[BlockId],
) -> Option<Vec<GrantedBlock>> {
    let bytes = memory.block_bytes;
    let granted = |(index, block_id): (usize, &BlockId)| {
        Some(GrantedBlock {
            index: u32::try_from(index).ok()?,
            block_id: *block_id,
            checksum: Some(memory.region.checksum(memory.offset(*block_id), bytes)?),
        })
    };
    (first_block..).zip(block_ids).map(granted).collect()
}
