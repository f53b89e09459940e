//! Installs the Prometheus recorder with metric descriptions and histogram buckets.
//!
//! Installation must precede the first recorded metric.

use std::sync::OnceLock;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use starling_metrics::{Metric, MetricKind};

/// TTFT buckets in seconds, from a cache hit to a long prefill on a slow machine.
const TTFT_BUCKETS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
];
/// Buckets in seconds for a session's wait for KV memory.
const SESSION_WAIT_BUCKETS: &[f64] = &[0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 240.0];
/// Buckets in seconds for the gap in output while a request migrates to another worker. Finer
/// around 60 ms, the target for that gap.
const MIGRATION_PAUSE_BUCKETS: &[f64] = &[
    0.002_5, 0.005, 0.01, 0.02, 0.03, 0.04, 0.05, 0.06, 0.08, 0.1, 0.15, 0.25, 0.5, 1.0, 5.0,
];
/// Buckets in seconds for an actor's request, from a counter to an agent that waits for a model.
const ACTOR_BUCKETS: &[f64] = &[0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 30.0, 120.0, 600.0];
/// Buckets in seconds for durations on the scale of one token or engine step.
const STEP_BUCKETS: &[f64] = &[
    0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// Installs the global recorder. Later calls return the same result.
pub fn install() -> Result<PrometheusHandle, &'static BuildError> {
    static INSTALLED: OnceLock<Result<PrometheusHandle, BuildError>> = OnceLock::new();
    INSTALLED.get_or_init(build).as_ref().cloned()
}

fn build() -> Result<PrometheusHandle, BuildError> {
    let mut builder = PrometheusBuilder::new();
    for metric in Metric::ALL
        .iter()
        .filter(|metric| metric.kind() == MetricKind::Histogram)
    {
        let buckets = match metric {
            Metric::GatewayTtftSeconds | Metric::RouterQueueWaitSeconds => TTFT_BUCKETS,
            Metric::RouterSessionWaitSeconds => SESSION_WAIT_BUCKETS,
            Metric::GatewayMigrationPauseSeconds => MIGRATION_PAUSE_BUCKETS,
            Metric::SdkActorQueueSeconds | Metric::SdkActorTurnSeconds => ACTOR_BUCKETS,
            _ => STEP_BUCKETS,
        };
        builder =
            builder.set_buckets_for_metric(Matcher::Full(metric.name().to_owned()), buckets)?;
    }
    let handle = builder.install_recorder()?;
    describe();
    Ok(handle)
}

fn describe() {
    for metric in Metric::ALL {
        match metric.kind() {
            MetricKind::Counter => metrics::describe_counter!(metric.name(), metric.help()),
            MetricKind::Histogram => metrics::describe_histogram!(metric.name(), metric.help()),
            MetricKind::Gauge => {
                metrics::describe_gauge!(metric.name(), metric.help());
                // A gauge is exported only once it is set. Start at 0, because alerts and tests
                // expect every gauge to be present on an idle node. For an `_up` gauge, 0 would
                // report an outage.
                if !matches!(metric, Metric::EngineUp | Metric::KvConnectorUp) {
                    metrics::gauge!(metric.name()).set(0.0);
                }
            }
        }
    }
}
