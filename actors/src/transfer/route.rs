//! Runs transfers over the path that is in use for one peer, and tracks its bandwidth.

use std::io::ErrorKind;
use std::sync::Arc;

use futures::future::OptionFuture;
use starling_cluster::transport::stream::Context;
use starling_ids::WorkerId;
use starling_kv_direct::{DirectError, Plan};
use starling_kv_transport::HeldBlocks;
use starling_metrics::Metric;
use starling_telemetry::request_span;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::Span;
use tracing::field::Empty;

use super::outcome::{OutcomeGuard, TransferOutcome};
use super::path::Path;
use super::receiver::{ReceiveError, TransferStats};
use super::wire::{BlockQuery, SequenceEvent, TransferPeer};

/// Smaller transfers between engines measure latency rather than bandwidth.
const MIN_DIRECT_SAMPLE_BYTES: u64 = 32 << 20;
/// The same between pools.
const MIN_POOL_SAMPLE_BYTES: u64 = 256 << 10;
/// Weight of a transfer in the moving average of the bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

/// What a transfer has delivered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received {
    pub(crate) outcome: TransferOutcome,
    /// The leading blocks that were verified. Only a pool may keep those of a failed transfer.
    pub(crate) num_blocks: usize,
    num_bytes: u64,
}

impl Received {
    pub(crate) fn nothing(outcome: TransferOutcome) -> Self {
        Self {
            outcome,
            num_blocks: 0,
            num_bytes: 0,
        }
    }
}

/// The trace span and the metrics of a transfer's receiver.
pub(crate) struct TransferSpan {
    span: Span,
    outcome: OutcomeGuard,
}

impl TransferSpan {
    /// Also returns the context for the sender.
    pub(crate) fn start(parent: &Context, source: &WorkerId) -> (Self, Context) {
        let mut context = parent.clone();
        let span = request_span!(
            context.trace_parent.as_deref(),
            "kv_transfer",
            otel.kind = "client",
            starling.kv.source = %source,
            starling.kv.blocks = Empty,
            starling.kv.bytes = Empty,
        );
        starling_telemetry::inject_trace_parent(&span, &mut context.trace_parent);

        let outcome = OutcomeGuard::new("consumer");
        (Self { span, outcome }, context)
    }

    pub(crate) fn finish(self, received: Received) {
        let Self { span, outcome } = self;
        span.record(
            "starling.kv.blocks",
            i64::try_from(received.num_blocks).ok(),
        );
        span.record("starling.kv.bytes", i64::try_from(received.num_bytes).ok());
        if received.outcome != TransferOutcome::Complete {
            starling_telemetry::record_error(&span, received.outcome.label());
        }
        outcome.finish(received.outcome);
    }
}

/// What transfers and probes have shown of a path.
pub(super) struct RouteHealth {
    /// In bytes per second.
    bandwidth: Option<f64>,
    /// When a direct path was last measured, or a path between pools last used.
    pub(super) refreshed_at: Instant,
    pub(super) failure: Option<ReceiveError>,
}

/// A working path from one peer's cache to this worker's.
pub(crate) struct Route {
    pub(super) path: Path,
    plan: Arc<Plan>,
    receiver: TransferPeer,
    pub(super) health: watch::Sender<RouteHealth>,
}

impl Route {
    pub(super) fn new(path: Path, plan: Arc<Plan>, receiver: TransferPeer) -> Self {
        Self {
            path,
            plan,
            receiver,
            health: watch::Sender::new(RouteHealth {
                bandwidth: None,
                refreshed_at: Instant::now(),
                failure: None,
            }),
        }
    }

    /// Fills `held` with the blocks of `query`, until `deadline` at the latest.
    pub(crate) async fn receive(
        &self,
        query: BlockQuery,
        context: Context,
        deadline: Option<Instant>,
        held: Arc<dyn HeldBlocks>,
        on_event: impl FnMut(SequenceEvent),
    ) -> Received {
        // The engine has reconnected since the path was chosen.
        if !Arc::ptr_eq(held.cache(), &self.path.devices.cache) {
            return Received::nothing(TransferOutcome::Failed);
        }
        if self.path.devices.is_pool() {
            self.refresh(None);
        }

        let mut transfer = self.path.new_transfer(self.plan.clone(), held.clone());
        let receive = async {
            let requested =
                self.path
                    .request_blocks(&transfer, self.receiver.clone(), query, context);
            let stream = requested.await?;
            transfer.receive(stream, on_event).await
        };
        let mut health = self.health.subscribe();
        let result = tokio::select! {
            biased;
            result = receive => result,
            // Otherwise each queued slice would wait for a timeout of its own.
            _ = health.wait_for(|health| health.failure.is_some()), if self.path.kind().is_tcp() => {
                Err(ReceiveError::Peer(TransferOutcome::PeerLost))
            }
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Err(ReceiveError::Peer(TransferOutcome::TimedOut))
            }
        };

        if result.is_ok() || self.path.devices.is_pool() {
            self.record_transfer(transfer.stats);
        }
        let outcome = match result {
            Ok(()) => {
                held.mark_loaded();
                TransferOutcome::Complete
            }
            Err(error) => self.record_failure(error),
        };
        Received {
            outcome,
            num_blocks: transfer.num_verified(),
            num_bytes: transfer.stats.num_bytes,
        }
    }

    fn record_failure(&self, error: ReceiveError) -> TransferOutcome {
        tracing::info!(transport = self.path.label(), %error, "KV transfer failed");
        let outcome = error.outcome();

        let is_path_failure = match &error {
            // A pool's block may have been wrong at the sender.
            ReceiveError::Path(DirectError::Corrupt) => !self.path.devices.is_pool(),
            // A sender closes the connection when it withdraws a slice, and the client reconnects.
            ReceiveError::Path(
                DirectError::Withdrawn
                | DirectError::Tcp(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset),
            ) => false,
            error => error.is_path_failure(),
        };
        if is_path_failure {
            self.health
                .send_modify(|health| health.failure = Some(error));
        }
        outcome
    }

    fn record_transfer(&self, stats: TransferStats) {
        if stats.num_bytes == 0 {
            return;
        }

        let transport = self.path.label();
        metrics::counter!(Metric::TransferBytes.name(), "transport" => transport)
            .increment(stats.num_bytes);
        metrics::histogram!(Metric::TransferDurationSeconds.name(), "transport" => transport)
            .record(stats.busy_time.as_secs_f64());

        let min_bytes = if self.path.devices.is_pool() {
            MIN_POOL_SAMPLE_BYTES
        } else {
            MIN_DIRECT_SAMPLE_BYTES
        };
        if stats.num_bytes >= min_bytes {
            let measured = stats.bytes_per_second();
            let average = self.bandwidth().unwrap_or(measured);
            self.set_bandwidth(average + BANDWIDTH_SMOOTHING * (measured - average));
        }
    }

    /// Returns the estimate in bytes per second, once there is one.
    pub(crate) fn bandwidth(&self) -> Option<f64> {
        self.health.borrow().bandwidth
    }

    pub(super) fn set_bandwidth(&self, bytes_per_second: f64) {
        self.refresh(Some(bytes_per_second));
        metrics::gauge!(Metric::TransferBytesPerSecond.name(), "transport" => self.path.label())
            .set(bytes_per_second);
    }

    /// Notifies no subscriber, because they wait only for a failure.
    fn refresh(&self, bandwidth: Option<f64>) {
        self.health.send_if_modified(|health| {
            health.bandwidth = bandwidth.or(health.bandwidth);
            health.refreshed_at = Instant::now();
            false
        });
    }
}
