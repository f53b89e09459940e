//! The source side of a pre-copy live migration.
//!
//! Blocks are granted as they fill while the request keeps running. When the consumer requests
//! cutover, the sequence stops and its tokens and remaining blocks are sent. A failure before
//! cutover leaves the request running on this worker. Disaggregated prefill uses the same path,
//! with automatic cutover after the first token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use starling_cluster::transport::stream::{StreamRx, StreamTx};
use starling_ids::AttemptId;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::{
    PrefillRequest, ProducerTask, STALL_THRESHOLD, checksum_and_grant, handle_consumer_message,
    send_to_consumer,
};
use crate::engine_handle::blocks::BlockGuard;
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::migration::{MigrationUpdate, OutboundMigration};
use crate::transfer::lease::producer::LeaseOp;
use crate::transfer::lease::{LeaseLimits, LeaseOutcome};
use crate::transfer::wire::ProducerMsg;

/// Migrates the running `attempt`, or runs a disaggregated prefill if it is `None`.
pub(super) async fn serve(
    task: &ProducerTask,
    attempt: Option<AttemptId>,
    tx: &StreamTx,
    rx: &mut StreamRx,
) -> LeaseOutcome {
    let mut prefill = match attempt
        .is_none()
        .then(|| PrefillRequest::submit(task))
        .transpose()
    {
        Ok(prefill) => prefill,
        Err(_) => return LeaseOutcome::Failed,
    };
    let running_key = attempt.and_then(|attempt| {
        task.kv
            .engine
            .active_requests
            .find(task.request.lease_request.request, attempt)
    });
    let Some(key) = prefill
        .as_ref()
        .map(|prefill| prefill.cancel.key)
        .or(running_key)
    else {
        return LeaseOutcome::Aborted;
    };
    let mut next_block = task.request.first_block as usize;
    let max_blocks = task.request.max_blocks as usize;
    let (sender, mut updates) = mpsc::channel(max_blocks.saturating_sub(next_block) + 2);
    let cutover = Arc::new(AtomicBool::new(false));
    let cutover_flag = attempt.map(|_| cutover.clone());
    let migration = OutboundMigration {
        key,
        choice: task.request.lease_request.choice,
        next_block,
        max_blocks,
        cutover: cutover_flag,
        updates: sender,
        started: false,
    };
    if task
        .kv
        .engine
        .commands
        .try_send(EngineCommand::MigrateOut(Box::new(migration)))
        .is_err()
    {
        return LeaseOutcome::Failed;
    }
    let mut heartbeat = interval(LeaseLimits::default().ttl / 4);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut done = false;
    let mut cutover_at = None;
    loop {
        let messages = tokio::select! {
            biased;
            incoming = rx.recv() => match incoming {
                Some(Ok(bytes)) => match handle_consumer_message(task, &bytes).await {
                    Ok(LeaseOp::Cutover) => {
                        cutover_at.get_or_insert_with(Instant::now);
                        cutover.store(true, Ordering::Release);
                        // A full channel wakes the thread as well.
                        task.kv.engine.commands.try_send(EngineCommand::Wake).ok();
                        continue;
                    }
                    Ok(_) => continue,
                    Err(outcome) => return outcome,
                },
                _ => return LeaseOutcome::PeerLost,
            },
            message = PrefillRequest::next_message(&mut prefill) => match message {
                Ok(message) => vec![message],
                Err(outcome) => return outcome,
            },
            update = updates.recv(), if !done => {
                let Some((pins, trailer)) = split_update(task, update, attempt.is_some(), cutover_at) else { return LeaseOutcome::Aborted };
                done = match &trailer {
                    Some(ProducerMsg::EndOfBlocks) => attempt.is_none(),
                    trailer => trailer.is_some(),
                };
                match grant_next_blocks(task, &mut next_block, pins).await {
                    Some(messages) => messages.into_iter().chain(trailer).collect(),
                    // After cutover the tokens must be sent regardless; the consumer recomputes
                    // missing blocks.
                    None if done => trailer.into_iter().collect(),
                    None => return LeaseOutcome::Failed,
                }
            }
            _ = heartbeat.tick() => {
                if task.kv.engine.watchdog.time_since_progress() >= STALL_THRESHOLD {
                    continue;
                }
                vec![ProducerMsg::Heartbeat]
            },
        };
        if let Err(outcome) = send_to_consumer(tx, messages).await {
            return outcome;
        }
    }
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
            let cutover_delay_us =
                cutover_at.map(|cutover_at| signed_diff_us(paused_at, cutover_at));
            let num_computed_tokens = u32::try_from(num_computed_tokens).unwrap_or(u32::MAX);
            Some((
                pins,
                Some(ProducerMsg::Cutover {
                    tokens,
                    num_computed_tokens,
                    cutover_delay_us,
                    paused_for_us: us_since(paused_at),
                }),
            ))
        }
        Some(MigrationUpdate::Finished) => Some((no_blocks(), Some(ProducerMsg::Finished))),
        // The sequence ended before cutover. For a prefill, its first token was also its last.
        None => (!is_migration).then(|| (no_blocks(), Some(ProducerMsg::EndOfBlocks))),
    }
}

fn us_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// Returns `to - from` in microseconds.
fn signed_diff_us(to: Instant, from: Instant) -> i64 {
    let us = |time: std::time::Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
    us(to.saturating_duration_since(from)) - us(from.saturating_duration_since(to))
}

async fn grant_next_blocks(
    task: &ProducerTask,
    next_block: &mut usize,
    pins: BlockGuard,
) -> Option<Vec<ProducerMsg>> {
    if pins.slots().is_empty() {
        return Some(Vec::new());
    }
    let first = *next_block;
    *next_block += pins.slots().len();
    checksum_and_grant(task, first, pins)
        .await
        .map(|message| vec![message])
}
