//! Forwards a request's outputs from its outbox (the engine's output channel) to the client.
//!
//! Backpressure from a slow client blocks only its own stream, because the outbox can hold the
//! entire output. When a stream ends, unfinished sequences are canceled and the client receives a
//! typed status.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::transport::stream::{RpcError, StreamRx, StreamTx};
use starling_protocol::generate::{GenerateFrame, MigrationEvent, NO_DEADLINE};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use crate::transfer::encoding::encode;
use crate::worker::context::InFlightGuard;
use crate::worker::engine_handle::handle::RequestOutputs;
use crate::worker::engine_handle::request::RequestOutput;
use crate::worker::handlers::request_spans::RequestSpans;
use crate::worker::state::WorkerState;

/// Must be well below the client's inactivity timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

const WORKER_STOPPED_MESSAGE: &str =
    "worker stopped before completing the response: it is shutting down or restarting";

/// Fails the stream with `Unavailable` if dropped before `end` is called.
#[derive(Debug)]
pub(crate) struct StreamTxGuard(Option<StreamTx>);

impl StreamTxGuard {
    pub(crate) fn new(tx: StreamTx) -> Self {
        Self(Some(tx))
    }

    fn end(mut self, error: Option<RpcError>) {
        match (self.0.take(), error) {
            (Some(tx), Some(error)) => tx.fail(error),
            (Some(tx), None) => tx.end(),
            (None, _) => {}
        }
    }
}

impl Drop for StreamTxGuard {
    fn drop(&mut self) {
        if let Some(tx) = self.0.take() {
            tx.fail(RpcError::unavailable(WORKER_STOPPED_MESSAGE));
        }
    }
}

const INITIAL_MIGRATION_BACKOFF: Duration = Duration::from_secs(1);
const MAX_MIGRATION_BACKOFF: Duration = Duration::from_secs(16);

/// Decides when to prompt the client to migrate its request off this worker. Repeats with
/// exponential backoff.
#[derive(Debug)]
pub(crate) struct MigrationTrigger {
    state: watch::Receiver<Arc<WorkerState>>,
    backoff: Duration,
    next_at: Instant,
}

impl MigrationTrigger {
    pub(crate) fn new(state: watch::Receiver<Arc<WorkerState>>) -> Self {
        Self {
            state,
            backoff: INITIAL_MIGRATION_BACKOFF,
            next_at: Instant::now(),
        }
    }

    /// Resolves when the next migration request is due, or never if `trigger` is `None`. Cancel
    /// safe.
    async fn wait(trigger: &mut Option<Self>) {
        let Some(trigger) = trigger else {
            return std::future::pending().await;
        };
        let requested = trigger.state.wait_for(|state| state.should_migrate());
        if requested.await.is_err() {
            return std::future::pending().await;
        }
        sleep_until(trigger.next_at).await;
        trigger.next_at = Instant::now() + trigger.backoff;
        trigger.backoff = (trigger.backoff * 2).min(MAX_MIGRATION_BACKOFF);
    }
}

/// The state of an accepted request's stream.
pub(crate) struct RequestStream {
    pub(crate) outputs: RequestOutputs,
    pub(crate) tx: StreamTxGuard,
    /// Never read, but dropping it would cancel the client's sending half.
    pub(crate) rx: StreamRx,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) deadline: Option<Instant>,
    /// `None` if the request cannot migrate.
    pub(crate) trigger: Option<MigrationTrigger>,
    pub(crate) spans: RequestSpans,
    /// The name of the weights, for each choice until its first frame takes it.
    pub(crate) weight_versions: Vec<Option<String>>,
}

/// Sends a frame in as many parts as it needs. Returns `None` if the stream has ended.
async fn send_frame(sender: &StreamTx, frame: &mut GenerateFrame) -> Option<()> {
    while let Some(part) = frame.split_part() {
        sender.send(encode(&part)).await.ok()?;
    }
    sender.send(encode(frame)).await.ok()
}

/// Forwards outputs until the request ends, the client disconnects or the deadline passes.
pub(crate) async fn forward_outputs(stream: RequestStream) {
    let RequestStream {
        mut outputs,
        tx,
        rx,
        in_flight,
        deadline,
        mut trigger,
        mut spans,
        mut weight_versions,
    } = stream;
    let Some(sender) = tx.0.as_ref() else { return };

    let expiry = sleep_until(deadline.unwrap_or_else(|| Instant::now() + NO_DEADLINE));
    tokio::pin!(expiry);
    let mut keep_alive = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let started_at = Instant::now();
    let mut preemptible_at = None;
    let mut is_preempted = false;
    let failure = loop {
        tokio::select! {
            biased;
            _ = sender.cancelled() => break None,
            () = &mut expiry => break Some(RpcError::deadline_exceeded("request deadline exceeded")),
            // A send fails only on disconnect or deadline expiry, which the client knows about.
            output = outputs.recv() => match output {
                Some(RequestOutput::Admitted(_)) => {}
                Some(RequestOutput::Frame(mut frame)) => {
                    let unsent = weight_versions.get_mut(frame.choice as usize);
                    frame.weight_version = unsent.and_then(Option::take);
                    spans.record_frame(&frame);
                    if send_frame(sender, &mut frame).await.is_none() {
                        break None;
                    }

                    if is_preempted || !frame.has_output() {
                        continue;
                    }
                    // A preempted request prefills again, so it first decodes for as long as that took.
                    let earliest = *preemptible_at.get_or_insert_with(|| Instant::now() + started_at.elapsed());
                    if in_flight.should_preempt() && Instant::now() >= earliest {
                        is_preempted = sender.try_send(encode(&MigrationEvent::Preempted)).is_ok();
                    }
                }
                Some(RequestOutput::End) => break None,
                Some(RequestOutput::Fail(error)) => break Some(error),
                Some(RequestOutput::MigratedOut) => {
                    sender.send(encode(&MigrationEvent::Completed)).await.ok();
                    break None;
                }
                Some(RequestOutput::MigratedIn(num_output_tokens)) => {
                    let resumed = encode(&MigrationEvent::ResumedAt(num_output_tokens));
                    if sender.send(resumed).await.is_err() {
                        break None;
                    }
                }
                None => break Some(RpcError::unavailable(WORKER_STOPPED_MESSAGE)),
            },
            () = MigrationTrigger::wait(&mut trigger) => {
                // If the flow-control window is full, the message is dropped and sent again after
                // the backoff.
                sender.try_send(encode(&MigrationEvent::Requested)).ok();
            }
            _ = keep_alive.tick() => {
                // Keep-alives cannot hide a hung engine, because the watchdog then restarts the
                // worker. If the flow-control window is full, the client still has unread frames
                // and needs no keep-alive.
                sender.try_send(Bytes::new()).ok();
            }
        }
    };

    if let Some(error) = &failure {
        spans.record_error(error);
    }
    drop(spans);

    // Cancel the sequences and decrement the in-flight count before the client sees the stream end.
    drop(outputs);
    drop(in_flight);
    tx.end(failure);
    drop(rx);
}
