//! The source side of a pre-copy live migration.
//!
//! While the request keeps running, the target worker (consumer) is granted read access to each
//! block as it fills. Once it has caught up, it requests cutover: the sequence stops here, and its
//! tokens and remaining blocks are sent. A failure before cutover leaves the request running on
//! this worker. Disaggregated prefill uses the same path, with automatic cutover after the first
//! token.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use starling_cluster::transport::stream::{Context, StreamRx, StreamTx};
use starling_engine::DisaggPhase;
use tokio::sync::mpsc;

use super::{
    ProducerTask, checksum_and_grant, handle_consumer_message, heartbeat_interval, send_to_consumer,
};
use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::migration::{MigrationUpdate, OutboundMigration};
use crate::transfer::agent::pool_handle::KvPoolHandle;
use crate::transfer::lease::LeaseOutcome;
use crate::transfer::lease::producer::LeaseOp;
use crate::transfer::prefill::Prefill;
use crate::transfer::wire::ProducerMsg;

/// Migrates a running request, or runs a disaggregated prefill, until the lease ends.
pub(super) async fn serve(
    task: &ProducerTask,
    context: &Context,
    tx: &StreamTx,
    rx: &mut StreamRx,
) -> Result<Infallible, LeaseOutcome> {
    let engine = &task.kv.engine;
    let attempt = task.request.migrating_attempt;
    let choice = task.request.lease_request.choice;
    let choice = choice.ok_or(LeaseOutcome::Failed)?;
    let mut prefill = None;
    let key = match attempt {
        Some(attempt) => engine
            .active_requests
            .find(task.request.lease_request.request, attempt)
            .ok_or(LeaseOutcome::Aborted)?,
        None => prefill.insert(submit_prefill(task, context)?).key(),
    };

    let mut next_block = task.request.first_block as usize;
    let max_blocks = task.request.max_blocks as usize;
    let (sender, mut updates) = mpsc::channel(max_blocks.saturating_sub(next_block) + 2);
    let cutover = Arc::new(AtomicBool::new(false));
    let migration = OutboundMigration {
        key,
        choice,
        next_block,
        max_blocks,
        cutover: attempt.map(|_| cutover.clone()),
        updates: sender,
        started: false,
    };
    task.send_to_engine(EngineCommand::MigrateOut(Box::new(migration)))?;

    let mut heartbeat = heartbeat_interval();
    let mut done = false;
    let mut cutover_at = None;
    loop {
        let messages = tokio::select! {
            biased;
            incoming = rx.recv() => {
                if handle_consumer_message(task, incoming).await? == LeaseOp::Cutover {
                    cutover_at.get_or_insert_with(Instant::now);
                    cutover.store(true, Ordering::Release);
                    // If the channel is full, the queued commands will wake the engine thread.
                    engine.commands.try_send(EngineCommand::Wake).ok();
                }
                continue;
            }
            message = next_prefill_message(&mut prefill) => vec![message?],
            update = updates.recv(), if !done => {
                let (pins, trailer) = split_update(task, update, attempt.is_some(), cutover_at)
                    .ok_or(LeaseOutcome::Aborted)?;
                done = match &trailer {
                    Some(ProducerMsg::EndOfBlocks) => attempt.is_none(),
                    trailer => trailer.is_some(),
                };
                let first_block = next_block;
                next_block += pins.block_ids().len();
                match checksum_and_grant(task, first_block, pins).await {
                    Some(messages) => messages.into_iter().chain(trailer).collect(),
                    // Granting failed, but the sequence has already stopped here. Send its tokens
                    // anyway; the consumer recomputes the missing blocks.
                    None if done => trailer.into_iter().collect(),
                    None => return Err(LeaseOutcome::Failed),
                }
            }
            () = task.heartbeat_due(&mut heartbeat) => vec![ProducerMsg::Heartbeat],
        };
        send_to_consumer(tx, messages).await?;
    }
}

fn submit_prefill(task: &ProducerTask, context: &Context) -> Result<Prefill, LeaseOutcome> {
    let context = Context {
        priority: task.request.priority,
        ..context.clone()
    };
    let KvPoolHandle {
        engine, peer_id, ..
    } = &*task.kv;
    let spec = &task.request.spec;
    Prefill::submit(
        engine,
        &peer_id.worker,
        spec,
        task.seed,
        context,
        DisaggPhase::Prefill,
    )
    .ok_or(LeaseOutcome::Failed)
}

/// Returns the prefill's next output. Never resolves once the prefill has finished.
async fn next_prefill_message(prefill: &mut Option<Prefill>) -> Result<ProducerMsg, LeaseOutcome> {
    if let Some(running) = prefill
        && let Some(frame) = running.next_frame().await?
    {
        return Ok(ProducerMsg::Frame(frame));
    }
    *prefill = None;
    std::future::pending().await
}

/// Splits an update into blocks to grant and a message to send after them. Returns `None` if the
/// migration was abandoned.
fn split_update(
    task: &ProducerTask,
    update: Option<MigrationUpdate>,
    is_migration: bool,
    cutover_at: Option<Instant>,
) -> Option<(BlockGuard, Option<ProducerMsg>)> {
    let no_blocks = || BlockGuard::new(Vec::new(), &task.kv.engine.release_queue);

    match update {
        Some(MigrationUpdate::FullBlocks { pins, initial }) => Some((
            pins,
            (initial && is_migration).then_some(ProducerMsg::EndOfBlocks),
        )),
        Some(MigrationUpdate::Cutover {
            pins,
            tokens,
            num_computed_tokens,
            paused_at,
        }) => {
            let cutover = ProducerMsg::Cutover {
                tokens,
                num_computed_tokens: u32::try_from(num_computed_tokens).unwrap_or(u32::MAX),
                cutover_delay_us: cutover_at.map(|at| signed_diff_us(paused_at, at)),
                paused_for_us: u64::try_from(paused_at.elapsed().as_micros()).unwrap_or(u64::MAX),
            };
            Some((pins, Some(cutover)))
        }
        Some(MigrationUpdate::Finished) => Some((no_blocks(), Some(ProducerMsg::Finished))),
        // The sequence ended before cutover. For a prefill, its first token was also its last.
        None => (!is_migration).then(|| (no_blocks(), Some(ProducerMsg::EndOfBlocks))),
    }
}

/// Returns `to - from` in microseconds.
fn signed_diff_us(to: Instant, from: Instant) -> i64 {
    let us = |time: std::time::Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
    us(to.saturating_duration_since(from)) - us(from.saturating_duration_since(to))
}
