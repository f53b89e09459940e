//! Records the outcome of requests with a remote KV source.

use starling_metrics::Metric;
use starling_protocol::disagg::KvSource;

pub(super) fn record_outcome(source: &KvSource, outcome: &'static str) {
    let kind = if source.compute {
        "remote_prefill"
    } else {
        "pull"
    };
    metrics::counter!(Metric::WorkerRemoteKvRequests.name(), "kind" => kind, "outcome" => outcome)
        .increment(1);
}
