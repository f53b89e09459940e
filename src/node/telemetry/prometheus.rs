//! Installs the Prometheus recorder with metric descriptions and histogram buckets.
//!
//! Installation must precede the first recorded metric.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SetRecorderError, SharedString,
    Unit,
};
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use starling_metrics::{Metric, MetricKind};

use super::scoped_metrics::{ScopedMetrics, Value};
use crate::admin::TrafficRecorder;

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
pub fn install() -> Result<MetricsHandle, &'static BuildError> {
    static INSTALLED: OnceLock<Result<MetricsHandle, BuildError>> = OnceLock::new();
    let install = || {
        let recorder = NodeRecorder::new()?;
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder)
            .map_err(|SetRecorderError(recorder)| SetRecorderError(recorder.exporter))?;
        describe();
        Ok(handle)
    };
    INSTALLED.get_or_init(install).as_ref().cloned()
}

/// Reads the node's metrics.
#[derive(Debug, Clone)]
pub struct MetricsHandle {
    exporter: PrometheusHandle,
    scoped: Arc<ScopedMetrics>,
}

impl MetricsHandle {
    /// Returns the metrics in the text exposition format.
    pub fn render(&self) -> String {
        let mut text = self.exporter.render();
        self.scoped.render(&mut text);
        text
    }

    /// Samples the metrics for the dashboard and removes unused series, until the future is dropped.
    /// Rendering also aggregates the exporter's histogram samples, which would otherwise accumulate
    /// between scrapes.
    pub(crate) async fn maintain(self, traffic: TrafficRecorder) {
        loop {
            let delay = traffic.sample(&self.render());
            if self.scoped.remove_unused(Instant::now()) {
                traffic.rebase(&self.render());
            }
            tokio::time::sleep(delay).await;
        }
    }
}

/// Keeps each metric in exactly one of two stores, so that their outputs can be concatenated.
struct NodeRecorder {
    exporter: PrometheusRecorder,
    scoped: Arc<ScopedMetrics>,
}

impl NodeRecorder {
    fn new() -> Result<Self, BuildError> {
        let mut builder = PrometheusBuilder::new();
        for &metric in Metric::ALL {
            if metric.kind() == MetricKind::Histogram {
                let matcher = Matcher::Full(metric.name().to_owned());
                builder = builder.set_buckets_for_metric(matcher, buckets(metric))?;
            }
        }

        Ok(Self {
            exporter: builder.build_recorder(),
            scoped: Arc::new(ScopedMetrics::new(buckets)),
        })
    }

    fn handle(&self) -> MetricsHandle {
        MetricsHandle {
            exporter: self.exporter.handle(),
            scoped: self.scoped.clone(),
        }
    }
}

impl Recorder for NodeRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(name, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        match self.scoped.register(key) {
            Some(Value::Counter(count)) => Counter::from_arc(count),
            Some(_) => Counter::noop(),
            None => self.exporter.register_counter(key, metadata),
        }
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        match self.scoped.register(key) {
            Some(Value::Gauge(bits)) => Gauge::from_arc(bits),
            Some(_) => Gauge::noop(),
            None => self.exporter.register_gauge(key, metadata),
        }
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        match self.scoped.register(key) {
            Some(Value::Histogram(buckets)) => Histogram::from_arc(buckets),
            Some(_) => Histogram::noop(),
            None => self.exporter.register_histogram(key, metadata),
        }
    }
}

fn buckets(histogram: Metric) -> &'static [f64] {
    match histogram {
        Metric::GatewayTtftSeconds | Metric::RouterQueueWaitSeconds => TTFT_BUCKETS,
        Metric::RouterSessionWaitSeconds => SESSION_WAIT_BUCKETS,
        Metric::GatewayMigrationPauseSeconds => MIGRATION_PAUSE_BUCKETS,
        Metric::SdkActorQueueSeconds | Metric::SdkActorTurnSeconds => ACTOR_BUCKETS,
        _ => STEP_BUCKETS,
    }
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

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    #[test]
    fn each_metric_is_rendered_as_one_family() {
        let recorder = NodeRecorder::new().unwrap();
        metrics::with_local_recorder(&recorder, || {
            describe();
            for metric in Metric::ALL {
                let labels = [("model", "m")];
                match metric.kind() {
                    MetricKind::Counter => metrics::counter!(metric.name(), &labels).increment(1),
                    MetricKind::Gauge => metrics::gauge!(metric.name(), &labels).set(1),
                    MetricKind::Histogram => metrics::histogram!(metric.name(), &labels).record(1),
                }
            }
        });

        let text = recorder.handle().render();
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let families = types.filter_map(|line| line.split(' ').next());
        let expected = Metric::ALL.iter().map(|metric| metric.name());
        itertools::assert_equal(families.sorted(), expected.sorted());
    }
}
