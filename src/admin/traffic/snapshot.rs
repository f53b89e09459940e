//! Extracts the series that the dashboard shows from a node's Prometheus text exposition.
//!
//! The exporter offers no other way to read its values.

use std::collections::BTreeMap;

use starling_backend_remote::MetricLine;
use starling_metrics::Metric;

/// Values by series name. A missing series is zero.
///
/// Names are strings rather than an enum, so that nodes can add up series that they do not know.
pub(super) type Series = BTreeMap<String, f64>;

pub(super) const WORKER_WAITING: &str = "waiting";

/// Series that are the sum of a metric over all of its labels.
const COUNTERS: &[(Metric, &str)] = &[
    (Metric::WorkerTokensGenerated, "output_tokens"),
    (Metric::WorkerTokensPrefilled, "prefilled_tokens"),
    (Metric::GatewayPromptTokens, "prompt_tokens"),
    (Metric::GatewayCachedTokens, "cached_tokens"),
    (Metric::GatewayOutputTokens, "output_tokens"),
    (Metric::TransferBytes, "transfer_bytes"),
];
const PER_MODEL_ONLY: &[Metric] = &[Metric::GatewayOutputTokens, Metric::GatewayModelRequests];
const GAUGES: &[(Metric, &str)] = &[
    (Metric::GatewayRequestsWaiting, "gateway_queued"),
    (Metric::RouterQueueDepth, "router_queued"),
    (Metric::WorkerSequencesWaiting, WORKER_WAITING),
    (Metric::WorkerSequencesRunning, "running"),
    (Metric::SdkActivations, "activations"),
];
/// Each cumulative bucket is a counter named `PREFIX:UPPER_BOUND`, and the sum is `PREFIX_sum`.
const HISTOGRAMS: &[(Metric, &str)] = &[
    (Metric::GatewayTtftSeconds, "ttft"),
    (Metric::GatewayItlSeconds, "itl"),
    (Metric::SdkActorQueueSeconds, "actor_queue"),
    (Metric::SdkActorTurnSeconds, "actor_turn"),
    (Metric::SdkActorStoreSeconds, "actor_store"),
];

/// Values of the `route` label that run inference.
const INFERENCE_ROUTES: &[&str] = &[
    "chat_completions",
    "completions",
    "embeddings",
    "invocations",
    "messages",
    "pooling",
    "rerank",
    "responses",
];

/// Separates the name of a model or an actor kind from that of its own series.
const OWNER_SEPARATOR: char = '|';

/// Counters and gauges at one instant.
#[derive(Debug, Default)]
pub(super) struct MetricValues {
    pub(super) counters: Series,
    pub(super) gauges: Series,
}

/// A node's values in total and for each of its workers.
#[derive(Debug, Default)]
pub(super) struct MetricsSnapshot {
    pub(super) node: MetricValues,
    /// Keyed by worker index.
    pub(super) workers: BTreeMap<String, MetricValues>,
}

impl MetricsSnapshot {
    pub(super) fn parse(exposition: &str) -> Self {
        let mut snapshot = Self::default();
        for line in exposition.lines().filter_map(MetricLine::parse) {
            if snapshot.node.add(&line)
                && let Some(worker) = line.label("worker")
            {
                let values = snapshot.workers.entry(worker.to_owned()).or_default();
                values.add(&line);
            }
        }
        snapshot
    }
}

impl MetricValues {
    /// Adds `line` to its series. Returns whether it belongs to one.
    fn add(&mut self, line: &MetricLine<'_>) -> bool {
        let (series, name) = if let Some(name) = series_name(GAUGES, line.name) {
            (&mut self.gauges, name.to_owned())
        } else if let Some(name) = counter_name(line) {
            (&mut self.counters, name)
        } else {
            return false;
        };
        if let Some(owner) = line.label("model").or_else(|| line.label("kind")) {
            *series
                .entry(format!("{owner}{OWNER_SEPARATOR}{name}"))
                .or_default() += line.value;
        }
        // The totals of these come from metrics that also count what no model served.
        if !PER_MODEL_ONLY
            .iter()
            .any(|metric| metric.name() == line.name)
        {
            *series.entry(name).or_default() += line.value;
        }
        true
    }
}

fn counter_name(line: &MetricLine<'_>) -> Option<String> {
    if let Some(histogram) = line.name.strip_suffix("_bucket") {
        let prefix = series_name(HISTOGRAMS, histogram)?;
        return Some(format!("{prefix}:{}", line.label("le")?));
    }
    if let Some(histogram) = line.name.strip_suffix("_sum") {
        return Some(format!("{}_sum", series_name(HISTOGRAMS, histogram)?));
    }
    if line.name == Metric::GatewayModelRequests.name() {
        return Some(format!("requests:{}", line.label("class")?));
    }
    if line.name == Metric::RouterHitBlocksPredicted.name() {
        return Some(format!("hits:{}", line.label("source")?));
    }
    if line.name == Metric::SdkActorCalls.name() {
        return Some(format!("actor_calls:{}", line.label("outcome")?));
    }
    if line.name == Metric::GatewayRequests.name() {
        let is_inference = INFERENCE_ROUTES.contains(&line.label("route")?);
        let class = line.label("class")?;
        return is_inference.then(|| format!("requests:{class}"));
    }
    series_name(COUNTERS, line.name).map(str::to_owned)
}

fn series_name(table: &[(Metric, &'static str)], metric_name: &str) -> Option<&'static str> {
    let mut entries = table.iter();
    entries.find_map(|(metric, name)| (metric.name() == metric_name).then_some(*name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn series_are_summed_over_labels_and_kept_per_worker() {
        let snapshot = MetricsSnapshot::parse(
            r#"# TYPE starling_worker_sequences_running gauge
starling_worker_sequences_running 0
starling_worker_sequences_running{worker="0"} 2
starling_worker_sequences_running{worker="1"} 3

starling_worker_tokens_generated_total{worker="1"} 40
starling_worker_step_seconds_bucket{worker="2",le="0.5"} 9
starling_gateway_ttft_seconds_bucket{le="0.5"} 6
starling_gateway_ttft_seconds_bucket{le="+Inf"} 7
starling_gateway_ttft_seconds_sum 1.5
starling_gateway_requests_total{route="completions",class="2xx"} 4
starling_gateway_requests_total{route="messages",class="2xx"} 1
starling_gateway_requests_total{route="ui",class="2xx"} 100
"#,
        );
        assert_eq!(json!(snapshot.node.gauges), json!({"running": 5.0}));
        assert_eq!(
            json!(snapshot.node.counters),
            json!({
                "output_tokens": 40.0,
                "requests:2xx": 5.0,
                "ttft:0.5": 6.0,
                "ttft:+Inf": 7.0,
                "ttft_sum": 1.5,
            })
        );
        assert_eq!(snapshot.workers.keys().collect::<Vec<_>>(), ["0", "1"]);
        assert_eq!(snapshot.workers["1"].gauges["running"], 3.0);
    }

    #[test]
    fn series_of_keyed_actors_are_kept_per_kind() {
        let snapshot = MetricsSnapshot::parse(
            r#"starling_sdk_activations{kind="agent"} 2
starling_sdk_activations{kind="cart"} 5
starling_sdk_actor_calls_total{kind="agent",outcome="error"} 3
"#,
        );
        assert_eq!(snapshot.node.gauges["agent|activations"], 2.0);
        assert_eq!(snapshot.node.counters["agent|actor_calls:error"], 3.0);
    }
}
