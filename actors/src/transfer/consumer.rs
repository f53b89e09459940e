//! The receiving (consumer) side of a KV transfer: opens a lease on the producer worker, which pins
//! blocks and grants read access to them, then pulls those blocks.
//!
//! A failed pull returns the prefix received so far, and the caller recomputes the rest. The lease
//! is renewed while the producer is responsive; the caller enforces the request deadline.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_cluster::limits::upload_time;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream};
use starling_ids::{AttemptId, TokenId};
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_telemetry::request_span;
use tokio::time::timeout;
use tracing::field::Empty;

use super::agent::layout_conversion::LayoutConversion;
use super::agent::lease_guards::ConsumerLease;
use super::agent::message::{ConsumerOp, LeaseEvent, TransferRoute};
use super::agent::pool_handle::KvPoolHandle;
use super::lease::consumer::ConsumerLeaseSpec;
use super::lease::producer::{LeaseOp, LeaseRequest};
use super::lease::{LeaseOutcome, ProducerLeaseId, TransferPeer};
use super::wire::{ConsumerMsg, KvTransferAccepted, KvTransferRequest, ProducerMsg};
use crate::engine_handle::block_guards::BlockGuard;

/// A healthy producer accepts or rejects a lease immediately, so a longer wait means it is frozen.
const OPEN_TIMEOUT: Duration = Duration::from_millis(1_500);

pub(crate) struct PullRequest<'a> {
    pub(crate) mesh: &'a Mesh,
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
    /// Never resolves if there is no deadline.
    async fn wait_for_deadline(&self) {
        match self.deadline {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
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

/// Pulls blocks into `reserved`. Once no transfer is in flight, returns the contiguous blocks
/// received from `first_block` on and the lease outcome.
pub(crate) async fn pull_blocks(
    request: &PullRequest<'_>,
    reserved: BlockGuard,
    on_event: impl FnMut(PullEvent) + Send,
) -> (Option<BlockGuard>, LeaseOutcome) {
    let mut context = request.context.clone();
    let span = request_span!(
        context.trace_parent.as_deref(),
        "kv_transfer",
        otel.kind = "client",
        starling.kv.source = %request.source.worker,
        starling.kv.blocks = Empty,
        starling.kv.bytes = Empty,
    );
    starling_telemetry::inject_trace_parent(&span, &mut context.trace_parent);

    let request = PullRequest {
        context: &context,
        ..*request
    };
    let (received, outcome) = run_lease(&request, reserved, on_event).await;

    let blocks = received.as_ref().map_or(0, |guard| guard.block_ids().len());
    let bytes = blocks as u64 * request.kv.pool.memory.block_bytes;
    span.record("starling.kv.blocks", i64::try_from(blocks).ok());
    span.record("starling.kv.bytes", i64::try_from(bytes).ok());
    if outcome != LeaseOutcome::Complete {
        starling_telemetry::record_error(&span, outcome.label());
    }
    (received, outcome)
}

async fn run_lease(
    request: &PullRequest<'_>,
    reserved: BlockGuard,
    mut on_event: impl FnMut(PullEvent) + Send,
) -> (Option<BlockGuard>, LeaseOutcome) {
    let producer = TransferPeer {
        worker: request.source.worker.clone(),
        incarnation: request.source.incarnation,
    };
    let attempt = AttemptId(request.context.attempt.0.saturating_add(1));
    let spec = ConsumerLeaseSpec {
        producer: producer.clone(),
        first_block: u32::try_from(request.first_block).unwrap_or(u32::MAX),
        reserved: reserved.block_ids().to_vec(),
        block_bytes: request.kv.pool.memory.block_bytes,
    };

    let wanted = request.first_block..request.first_block + spec.reserved.len();

    let Ok(mut lease) = request.kv.open_consumer_lease(spec, reserved).await else {
        return (None, LeaseOutcome::Failed);
    };
    let outcome = match open_stream(request, &lease, &producer, attempt).await {
        Ok(lease_stream) => {
            receive_blocks(request, wanted, &mut lease, lease_stream, &mut on_event).await
        }
        Err(outcome) => outcome,
    };

    lease.close(outcome);
    // In-flight transfers have their own deadlines, so this wait is bounded.
    while let Some(event) = lease.events.recv().await {
        if let LeaseEvent::Settled { outcome, received } = event {
            return (Some(received), outcome);
        }
    }
    (None, LeaseOutcome::Failed)
}

/// The control stream of an accepted lease.
struct LeaseStream {
    remote_id: ProducerLeaseId,
    attempt: AttemptId,
    stream: OpenedStream,
}

impl LeaseStream {
    /// Sends `op` unless the stream's flow-control window is full. A lost message is harmless:
    /// renewals repeat, and an unclosed lease expires.
    fn send(&self, op: LeaseOp) {
        let message = ConsumerMsg {
            lease_id: self.remote_id,
            attempt: self.attempt,
            op,
        };
        if let Ok(bytes) = rmp_serde::to_vec(&message) {
            self.stream.tx.try_send(bytes.into()).ok();
        }
    }
}

async fn open_stream(
    request: &PullRequest<'_>,
    lease: &ConsumerLease,
    producer: &TransferPeer,
    attempt: AttemptId,
) -> Result<LeaseStream, LeaseOutcome> {
    let kv = request.kv;
    let lease_request = LeaseRequest {
        consumer: kv.peer_id.clone(),
        lease_id: lease.lease_id,
        producer: producer.clone(),
        request: request.context.request,
        attempt,
        layout_digest: kv.pool.layout_digest,
        block_bytes: kv.pool.memory.block_bytes,
        choice: request.choice,
        kv_layout: kv.pool.kv_layout,
        numerics_digest: kv.pool.numerics_digest,
    };

    let mut spec = request.spec.clone();
    if !request.source.compute {
        // The prompt alone identifies cached blocks.
        spec.media.clear();
    }

    let transfer_request = KvTransferRequest {
        lease_request,
        spec,
        run_prefill: request.source.compute,
        max_blocks: u32::try_from(request.max_blocks).unwrap_or(u32::MAX),
        priority: request.context.priority,
        migrating_attempt: request.migrating_attempt,
        first_block: u32::try_from(request.first_block).unwrap_or(u32::MAX),
    };
    let body = rmp_serde::to_vec(&transfer_request).map_err(|_| LeaseOutcome::Failed)?;

    let node = &producer.worker.node;
    let endpoint = endpoints::worker_kv(producer.worker.index);
    let mesh = request.mesh;
    let context = request.context.clone();
    let limit = OPEN_TIMEOUT + upload_time(body.len());
    let opening = mesh.open(node, producer.incarnation, &endpoint, context, body.into());
    let opened = tokio::select! {
        biased;
        opened = timeout(limit, opening) => opened,
        () = request.wait_for_deadline() => return Err(LeaseOutcome::TimedOut),
    };

    let stream = match opened {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::info!(producer = %producer.worker, %error, "KV lease rejected; recomputing locally");
            return Err(LeaseOutcome::Aborted);
        }
        Err(_) => return Err(LeaseOutcome::PeerLost),
    };

    // The error is not logged, because it may quote the reply, which holds the pool's keys.
    let opened: KvTransferAccepted = starling_codec::decode(&stream.reply).map_err(|_| {
        tracing::warn!(producer = %producer.worker, "failed to decode producer's KV lease reply; recomputing locally. Check that both nodes run the same release");
        LeaseOutcome::Failed
    })?;
    let region = opened.memory.region;
    let conversion = layout_conversion(kv, &opened)?;

    let session = tokio::select! {
        biased;
        session = kv.agent.session(producer.clone(), opened.memory) => session,
        () = request.wait_for_deadline() => return Err(LeaseOutcome::TimedOut),
    };
    let session = session.map_err(|error| {
        tracing::warn!(producer = %producer.worker, %error, "failed to connect to producer's KV pool; recomputing locally");
        LeaseOutcome::Failed
    })?;

    let route = TransferRoute {
        session,
        region,
        conversion,
    };
    lease
        .call(|reply| ConsumerOp::Accepted {
            remote: opened.lease_id,
            route,
            reply,
        })
        .await
        .map_err(|_| LeaseOutcome::Expired)?;

    Ok(LeaseStream {
        remote_id: opened.lease_id,
        attempt,
        stream,
    })
}

/// Returns the conversion that the producer's blocks need, if any.
fn layout_conversion(
    kv: &KvPoolHandle,
    opened: &KvTransferAccepted,
) -> Result<Option<LayoutConversion>, LeaseOutcome> {
    if opened.memory.layout_digest == kv.pool.layout_digest {
        return Ok(None);
    }

    // Only the layouts need checking: before accepting the lease, the producer verified that both
    // engines compute the same KV values.
    let (from, to) = opened
        .kv_layout
        .zip(kv.pool.kv_layout)
        .ok_or(LeaseOutcome::Failed)?;
    let conversion = LayoutConversion::new(from, to, kv.pool.memory.block_bytes);
    conversion.map(Some).ok_or(LeaseOutcome::Failed)
}

/// Handles producer messages until the granted blocks among `wanted` are received or the lease ends.
async fn receive_blocks(
    request: &PullRequest<'_>,
    wanted: Range<usize>,
    lease: &mut ConsumerLease,
    mut lease_stream: LeaseStream,
    on_event: &mut (impl FnMut(PullEvent) + Send),
) -> LeaseOutcome {
    let remote = lease_stream.remote_id;
    let mut granted = 0;
    let mut all_granted = false;
    let mut first_token_done = !request.source.compute;
    // A migrating request keeps running on the source until its initial blocks are received.
    let mut needs_cutover = request.migrating_attempt.is_some();
    let mut cutover_at = None;

    let outcome = loop {
        if all_granted
            && first_token_done
            && !lease.events.is_closed()
            && *lease.progress.borrow() >= granted
        {
            if !needs_cutover {
                break LeaseOutcome::Complete;
            }
            needs_cutover = false;
            all_granted = false;
            cutover_at = Some(Instant::now());
            lease_stream.send(LeaseOp::Cutover);
            on_event(PullEvent::CutoverRequested);
        }

        tokio::select! {
            biased;
            message = lease_stream.stream.rx.recv() => match message.and_then(Result::ok).map(|bytes| starling_codec::decode(&bytes)) {
                Some(Ok(ProducerMsg::Blocks(grant, blocks))) => {
                    granted += blocks.iter().filter(|block| wanted.contains(&(block.index as usize))).count();
                    if lease.call(|reply| ConsumerOp::Granted { remote, grant, blocks, reply }).await.is_err() {
                        break LeaseOutcome::Expired;
                    }
                }
                Some(Ok(ProducerMsg::Frame(frame))) => {
                    first_token_done = true;
                    on_event(PullEvent::Frame(frame));
                }
                Some(Ok(ProducerMsg::EndOfBlocks)) => all_granted = true,
                Some(Ok(ProducerMsg::Cutover { tokens, num_computed_tokens, cutover_delay_us, paused_for_us })) => {
                    needs_cutover = false;
                    all_granted = true;
                    let paused_at = estimate_pause_start(cutover_at.zip(cutover_delay_us), paused_for_us);
                    on_event(PullEvent::Cutover { tokens, num_computed_tokens: num_computed_tokens as usize, paused_at });
                }
                Some(Ok(ProducerMsg::Finished)) => {
                    needs_cutover = false;
                    all_granted = true;
                    on_event(PullEvent::Finished);
                }
                Some(Ok(ProducerMsg::Heartbeat)) => {
                    if lease.call(|reply| ConsumerOp::Heartbeat { reply }).await.is_err() {
                        break LeaseOutcome::Expired;
                    }
                }
                // Ignore unknown messages from newer releases.
                Some(Err(_)) => {}
                None => break LeaseOutcome::PeerLost,
            },
            Ok(()) = lease.progress.changed() => {}
            event = lease.events.recv() => match event {
                // `Cutover` also renews the lease. Keep sending it, because the first one is
                // dropped if the flow-control window is full.
                Some(LeaseEvent::Renew) => lease_stream.send(if cutover_at.is_some() { LeaseOp::Cutover } else { LeaseOp::Renew }),
                // A transfer failed or the lease expired; `Settled` follows.
                _ => break LeaseOutcome::Failed,
            },
            () = request.wait_for_deadline() => break LeaseOutcome::TimedOut,
        }
    };

    lease_stream.send(if outcome == LeaseOutcome::Complete {
        LeaseOp::Complete
    } else {
        LeaseOp::Abort
    });
    lease_stream.stream.tx.end();
    outcome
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
