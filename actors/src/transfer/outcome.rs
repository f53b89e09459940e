//! The outcomes of transfers, and their metrics.

use starling_metrics::Metric;

/// How a transfer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum TransferOutcome {
    /// All announced blocks were received.
    Complete,
    /// The sender's engine did not provide all blocks.
    Incomplete,
    /// One side canceled the transfer.
    Aborted,
    /// The sender gave up on a silent receiver, or its engine took the blocks back.
    Expired,
    /// The peer disconnected or is unreachable.
    PeerLost,
    /// A retry of the same request opened a new transfer.
    Superseded,
    /// A block failed checksum verification.
    Corrupt,
    /// A transport, a device or the engine failed.
    Failed,
    /// The transfer exceeded its deadline, which is based on the estimated local prefill time.
    #[strum(serialize = "timeout")]
    TimedOut,
}

impl TransferOutcome {
    /// Returns the metric label value.
    pub(crate) fn label(self) -> &'static str {
        self.into()
    }
}

/// Counts one side of a transfer as open, and on drop as closed with `outcome`.
pub(super) struct OutcomeGuard {
    side: &'static str,
    outcome: TransferOutcome,
}

impl OutcomeGuard {
    pub(super) fn new(side: &'static str) -> Self {
        metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => side).increment(1.0);
        Self {
            side,
            outcome: TransferOutcome::Aborted,
        }
    }

    pub(super) fn finish(mut self, outcome: TransferOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for OutcomeGuard {
    fn drop(&mut self) {
        let Self { side, outcome } = *self;
        metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => side).decrement(1.0);
        metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => side, "outcome" => outcome.label()).increment(1);
    }
}
