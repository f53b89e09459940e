//! Pulls blocks from another worker's pool into this one's.
//!
//! A failed pull returns the prefix received so far, and the caller recomputes the rest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_cluster::transport::stream::Context;
use starling_ids::{AttemptId, TokenId};
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};

use super::blocks::PoolBlocks;
use super::handle::KvPoolHandle;
use crate::engine_handle::block_guards::BlockGuard;
use crate::transfer::outcome::TransferOutcome;
use crate::transfer::route::{Received, Route, TransferSpan};
use crate::transfer::wire::{BlockQuery, Purpose, SequenceEvent, TransferPeer};

pub(crate) struct PullRequest<'a> {
    pub(crate) kv: &'a Arc<KvPoolHandle>,
    pub(crate) source: &'a KvSource,
    pub(crate) spec: &'a GenerateSpec,
    pub(crate) context: &'a Context,
    /// Number of leading blocks already cached locally.
    pub(crate) first_block: usize,
    /// Maximum prefix length in blocks, including the cached ones. A checkpoint may follow.
    pub(crate) max_blocks: usize,
    /// For a migration, identifies which dispatch of the request is running on the producer.
    pub(crate) migrating_attempt: Option<AttemptId>,
    pub(crate) choice: Option<u32>,
    /// When to stop waiting and recompute instead.
    pub(crate) deadline: Option<Instant>,
}

impl PullRequest<'_> {
    async fn find_route(&self) -> Result<Arc<Route>, TransferOutcome> {
        let route = self.kv.endpoint.paths.route_from(TransferPeer {
            worker: self.source.worker.clone(),
            incarnation: self.source.incarnation,
        });
        let route = match self.deadline {
            Some(deadline) => tokio::time::timeout_at(deadline.into(), route).await,
            None => Ok(route.await),
        };
        route
            .map_err(|_| TransferOutcome::TimedOut)?
            .ok_or(TransferOutcome::PeerLost)
    }

    fn query(&self) -> BlockQuery {
        let purpose = match self.migrating_attempt {
            Some(attempt) => Purpose::Migration(attempt),
            None if self.source.compute => Purpose::Prefill,
            None => Purpose::Pull,
        };

        let mut spec = self.spec.clone();
        if purpose != Purpose::Prefill {
            // The prompt alone identifies cached blocks.
            spec.media.clear();
        }
        BlockQuery {
            purpose,
            spec,
            choice: self.choice,
            first_block: u32::try_from(self.first_block).unwrap_or(u32::MAX),
            max_blocks: u32::try_from(self.max_blocks).unwrap_or(u32::MAX),
        }
    }
}

/// Request progress reported during a pull.
#[derive(Debug)]
pub(crate) enum PullEvent {
    /// Output from the producer's engine.
    Frame(GenerateFrame),
    /// The initial blocks have arrived, and the consumer has requested cutover: that the producer
    /// stop the sequence so that it can resume here.
    CutoverRequested,
    /// The choice finished on the producer, which has notified the client.
    Finished,
    /// The producer has stopped the sequence. `tokens` holds its prompt and output.
    Cutover {
        tokens: Vec<TokenId>,
        num_computed_tokens: usize,
        /// Lower bound, on the local clock, of when the producer's last step ended.
        paused_at: Instant,
    },
}

/// Pulls blocks into `reserved`. Returns the contiguous blocks received from `first_block` on.
pub(crate) async fn pull_blocks(
    request: &PullRequest<'_>,
    reserved: BlockGuard,
    mut on_event: impl FnMut(PullEvent) + Send,
) -> (Option<BlockGuard>, TransferOutcome) {
    let kv = request.kv;
    let (span, context) = TransferSpan::start(request.context, &request.source.worker);
    let route = match request.find_route().await {
        Ok(route) => route,
        Err(outcome) => {
            span.finish(Received::nothing(outcome));
            return (None, outcome);
        }
    };

    let blocks = PoolBlocks::new(&kv.endpoint.cache, request.first_block, reserved);
    let deadline = request.deadline.map(Into::into);
    let mut cutover_requested_at = None;
    let on_event = |event| on_event(to_pull_event(event, &mut cutover_requested_at));
    let received = route
        .receive(request.query(), context, deadline, blocks.clone(), on_event)
        .await;
    if let Some(bandwidth) = route.bandwidth().filter(|_| received.num_blocks > 0) {
        kv.agent.record_bandwidth(bandwidth);
    }

    let blocks = blocks.into_prefix(received.num_blocks);
    span.finish(received);
    (Some(blocks), received.outcome)
}

fn to_pull_event(event: SequenceEvent, cutover_requested_at: &mut Option<Instant>) -> PullEvent {
    match event {
        SequenceEvent::Frame(frame) => PullEvent::Frame(frame),
        SequenceEvent::Finished => PullEvent::Finished,
        SequenceEvent::CaughtUp => {
            *cutover_requested_at = Some(Instant::now());
            PullEvent::CutoverRequested
        }
        SequenceEvent::Cutover {
            tokens,
            num_computed_tokens,
            cutover_delay_us,
            paused_for_us,
        } => PullEvent::Cutover {
            tokens,
            num_computed_tokens: num_computed_tokens as usize,
            paused_at: estimate_pause_start(
                cutover_requested_at.zip(cutover_delay_us),
                paused_for_us,
            ),
        },
    }
}

/// Estimates, on the local clock, when the producer stopped the sequence.
///
/// `cutover_at` holds when this side requested cutover and how long after receiving the request the
/// producer stopped. Their sum omits the request's network latency, so it is a lower bound. Without
/// a cutover request, the producer's reported pause is subtracted from the current time.
fn estimate_pause_start(cutover_at: Option<(Instant, i64)>, paused_for_us: u64) -> Instant {
    let subtract_us = |instant: Instant, us: u64| {
        instant
            .checked_sub(Duration::from_micros(us))
            .unwrap_or(instant)
    };
    let from_now = subtract_us(Instant::now(), paused_for_us);
    let Some((cutover_at, delay_us)) = cutover_at else {
        return from_now;
    };
    from_now.min(match u64::try_from(delay_us) {
        Ok(delay_us) => cutover_at + Duration::from_micros(delay_us),
        Err(_) => subtract_us(cutover_at, delay_us.unsigned_abs()),
    })
}
