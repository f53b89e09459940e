//! Stores the [scoped metrics](Metric::SCOPED), and removes an owner's series after its last handle
//! has been dropped.
//!
//! The Prometheus exporter can only expire series that have not changed for a while, which would
//! also reset the counters of a model that is served but idle.

use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use metrics::{GaugeFn, HistogramFn, Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};
use parking_lot::RwLock;
use starling_gateway::SERIES_RETENTION;
use starling_metrics::{DEPARTED_TENANTS, Metric, MetricKind};

/// The series of all scoped metrics.
#[derive(Debug)]
pub(super) struct ScopedMetrics {
    /// In the order of [`Metric::SCOPED`].
    families: RwLock<Vec<Family>>,
}

#[derive(Debug)]
struct Family {
    metric: Metric,
    bounds: &'static [f64],
    series: HashMap<Key, Series>,
}

#[derive(Debug)]
struct Series {
    value: Value,
    /// `None` without labels. Such a series is never removed.
    owner: Option<Owner>,
    /// Reveals a handle that was created and dropped between two sweeps.
    was_registered: AtomicBool,
    unused_since: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Owner {
    Model(Arc<str>),
    Tenant { model: Arc<str>, tenant: Arc<str> },
    Worker(Arc<str>),
}

/// The storage that a series shares with its handles.
#[derive(Debug, Clone)]
pub(super) enum Value {
    Counter(Arc<AtomicU64>),
    /// The bits of an `f64`.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

/// A histogram with fixed buckets.
#[derive(Debug)]
pub(super) struct Buckets {
    /// Inclusive upper bounds, ascending.
    bounds: &'static [f64],
    /// Not cumulative. The last bucket has no upper bound.
    counts: Box<[AtomicU64]>,
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl ScopedMetrics {
    /// `bounds_of` returns the bucket bounds of a histogram.
    pub(super) fn new(bounds_of: fn(Metric) -> &'static [f64]) -> Self {
        let families = Metric::SCOPED.iter().map(|&metric| Family {
            metric,
            bounds: bounds_of(metric),
            series: HashMap::new(),
        });
        Self {
            families: RwLock::new(families.collect()),
        }
    }

    /// Finds or creates a series. Returns `None` if its metric is not scoped.
    pub(super) fn register(&self, key: &Key) -> Option<Value> {
        let mut names = Metric::SCOPED.iter().map(|metric| metric.name());
        let index = names.position(|name| name == key.name())?;

        if let Some(series) = self.families.read()[index].series.get(key) {
            return Some(series.register());
        }
        Some(self.families.write()[index].get_or_insert(key).register())
    }

    /// Removes the series whose owner has been unused for [`SERIES_RETENTION`]. Returns whether there were
    /// any.
    pub(super) fn remove_unused(&self, now: Instant) -> bool {
        let mut families = self.families.write();
        let used: HashSet<Owner> = families
            .iter_mut()
            .flat_map(|family| family.series.values_mut())
            .filter_map(Series::take_used_owner)
            .collect();

        let mut removed = Vec::new();
        for (index, family) in families.iter_mut().enumerate() {
            let expired = family
                .series
                .extract_if(|_, series| series.has_expired(&used, now));
            removed.extend(expired.map(|(key, series)| (index, key, series)));
        }
        if removed.is_empty() {
            return false;
        }

        let remaining: HashSet<Owner> = families
            .iter()
            .flat_map(|family| family.series.values())
            .filter_map(|series| series.owner.clone())
            .collect();
        for (index, key, series) in removed {
            if let Some(Owner::Tenant { model, .. }) = series.owner
                && remaining.contains(&Owner::Model(model))
            {
                families[index].add_departed_tenant(&key, &series.value);
            }
        }
        true
    }

    /// Appends the series in the text exposition format.
    pub(super) fn render(&self, text: &mut String) {
        let families = self.families.read();
        for family in families.iter().filter(|family| !family.series.is_empty()) {
            family.render(text);
        }
    }
}

impl Family {
    fn get_or_insert(&mut self, key: &Key) -> &Series {
        let create = || Series {
            value: match self.metric.kind() {
                MetricKind::Counter => Value::Counter(Arc::default()),
                MetricKind::Gauge => Value::Gauge(Arc::default()),
                MetricKind::Histogram => Value::Histogram(Arc::new(Buckets::new(self.bounds))),
            },
            owner: Owner::of(key),
            was_registered: AtomicBool::new(false),
            unused_since: None,
        };
        self.series.entry(key.to_retained()).or_insert_with(create)
    }

    /// Adds a removed tenant's count to the model's [`DEPARTED_TENANTS`].
    fn add_departed_tenant(&mut self, key: &Key, value: &Value) {
        let labels = key.labels().map(|label| match label.key() {
            "tenant" => Label::new("tenant", DEPARTED_TENANTS),
            _ => label.clone(),
        });
        let key = Key::from_parts(self.metric.name(), Vec::from_iter(labels));

        if let Value::Counter(count) = value
            && let Value::Counter(total) = &self.get_or_insert(&key).value
        {
            total.fetch_add(count.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    fn render(&self, text: &mut String) {
        let name = self.metric.name();
        let kind = match self.metric.kind() {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        write_help_line(text, name, None, None, self.metric.help());
        write_type_line(text, name, None, None, kind);

        for (key, series) in &self.series {
            let labels = LabelSet::from_key_and_global(key, &Default::default());
            let mut write = |suffix, bound: Option<&dyn Display>, value: &dyn Display| {
                let bound = bound.map(|bound| ("le", bound));
                write_metric_line(text, name, suffix, &labels, bound, value, None);
            };

            match &series.value {
                Value::Counter(count) => write(None, None, &count.load(Ordering::Relaxed)),
                Value::Gauge(bits) => write(None, None, &load_f64(bits)),
                Value::Histogram(buckets) => {
                    let mut total = 0;
                    for (index, count) in buckets.counts.iter().enumerate() {
                        total += count.load(Ordering::Relaxed);
                        match buckets.bounds.get(index) {
                            Some(bound) => write(Some("bucket"), Some(bound), &total),
                            None => write(Some("bucket"), Some(&"+Inf"), &total),
                        }
                    }
                    write(Some("sum"), None, &load_f64(&buckets.sum));
                    write(Some("count"), None, &total);
                }
            }
        }
        text.push('\n');
    }
}

impl Series {
    fn register(&self) -> Value {
        self.was_registered.store(true, Ordering::Relaxed);
        self.value.clone()
    }

    /// Returns the owner if the series has had a handle since the previous call.
    fn take_used_owner(&mut self) -> Option<Owner> {
        let references = match &self.value {
            Value::Counter(value) | Value::Gauge(value) => Arc::strong_count(value),
            Value::Histogram(buckets) => Arc::strong_count(buckets),
        };
        let is_used = std::mem::take(self.was_registered.get_mut()) || references > 1;
        self.owner.clone().filter(|_| is_used)
    }

    fn has_expired(&mut self, used: &HashSet<Owner>, now: Instant) -> bool {
        if self.owner.as_ref().is_none_or(|owner| used.contains(owner)) {
            self.unused_since = None;
            return false;
        }
        now.duration_since(*self.unused_since.get_or_insert(now)) >= SERIES_RETENTION
    }
}

impl Owner {
    fn of(key: &Key) -> Option<Self> {
        let label = |name| {
            let found = key.labels().find(|label| label.key() == name);
            found.map(|label| Arc::<str>::from(label.value()))
        };
        let Some(model) = label("model") else {
            return label("worker").map(Self::Worker);
        };

        Some(match label("tenant") {
            Some(tenant) if *tenant != *DEPARTED_TENANTS => Self::Tenant { model, tenant },
            _ => Self::Model(model),
        })
    }
}

impl Buckets {
    fn new(bounds: &'static [f64]) -> Self {
        Self {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        let index = self.bounds.partition_point(|bound| *bound < value);
        self.counts[index].fetch_add(count as u64, Ordering::Relaxed);
        GaugeFn::increment(&self.sum, value * count as f64);
    }
}

fn load_f64(bits: &AtomicU64) -> f64 {
    f64::from_bits(bits.load(Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metrics::{Counter, Histogram};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    const BOUNDS: &[f64] = &[0.5, 1.0];

    struct Fixture {
        metrics: ScopedMetrics,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                metrics: ScopedMetrics::new(|_| BOUNDS),
                now: Instant::now(),
            }
        }

        fn counter(&self, metric: Metric, labels: &[(&'static str, &'static str)]) -> Counter {
            let labels = Vec::from_iter(labels.iter().map(Label::from));
            let key = Key::from_parts(metric.name(), labels);
            match self.metrics.register(&key) {
                Some(Value::Counter(count)) => Counter::from_arc(count),
                other => panic!("not a scoped counter: {other:?}"),
            }
        }

        fn requests(&self, model: &'static str) -> Counter {
            self.counter(Metric::GatewayModelRequests, &[("model", model)])
        }

        fn tokens(&self, tenant: &'static str) -> Counter {
            let labels = [("model", "m"), ("tenant", tenant)];
            self.counter(Metric::GatewayOutputTokens, &labels)
        }

        /// Sweeps once a second.
        fn advance(&mut self, duration: Duration) {
            for _ in 0..duration.as_secs() {
                self.now += Duration::from_secs(1);
                self.metrics.remove_unused(self.now);
            }
        }

        fn text(&self) -> String {
            let mut text = String::new();
            self.metrics.render(&mut text);
            text
        }

        /// The labels and value of each sample, sorted.
        fn samples(&self) -> Vec<String> {
            let text = self.text();
            let samples = text
                .lines()
                .filter_map(|line| line.find('{').map(|at| &line[at..]));
            let mut samples = Vec::from_iter(samples.map(str::to_owned));
            samples.sort();
            samples
        }
    }

    #[test]
    fn departed_model_is_removed_after_the_retention_and_an_idle_one_stays() {
        let mut fixture = Fixture::new();
        let idle = fixture.requests("idle");
        idle.increment(1);
        fixture.requests("departed").increment(2);

        fixture.advance(SERIES_RETENTION);
        assert_eq!(
            fixture.samples(),
            [r#"{model="departed"} 2"#, r#"{model="idle"} 1"#]
        );

        fixture.advance(SERIES_RETENTION);
        assert_eq!(fixture.samples(), [r#"{model="idle"} 1"#]);

        drop(idle);
        fixture.advance(2 * SERIES_RETENTION);
        assert_eq!(fixture.text(), "");
    }

    #[test]
    fn model_that_returns_within_the_retention_continues_counting() {
        let mut fixture = Fixture::new();
        for _ in 0..3 {
            fixture.requests("m").increment(1);
            fixture.advance(SERIES_RETENTION);
        }
        assert_eq!(fixture.samples(), [r#"{model="m"} 3"#]);
    }

    #[test]
    fn one_handle_keeps_all_series_of_its_worker() {
        let mut fixture = Fixture::new();
        let _handle = fixture.counter(Metric::WorkerTokensCached, &[("worker", "0")]);
        for worker in ["0", "1"] {
            let generated = fixture.counter(Metric::WorkerTokensGenerated, &[("worker", worker)]);
            generated.increment(5);
        }

        fixture.advance(2 * SERIES_RETENTION);
        assert_eq!(
            fixture.samples(),
            [r#"{worker="0"} 0"#, r#"{worker="0"} 5"#]
        );
    }

    #[test]
    fn departed_tenants_stay_in_the_total_until_the_model_leaves() {
        let mut fixture = Fixture::new();
        let model = fixture.requests("m");
        fixture.tokens("a").increment(1);
        fixture.tokens("b").increment(2);

        fixture.advance(3 * SERIES_RETENTION);
        assert_eq!(
            fixture.samples(),
            [
                r#"{model="m",tenant="departed tenants"} 3"#,
                r#"{model="m"} 0"#
            ]
        );

        drop(model);
        fixture.advance(2 * SERIES_RETENTION);
        assert_eq!(fixture.text(), "");
    }

    #[test]
    fn histogram_is_rendered_as_the_exporter_renders_it() {
        let metric = Metric::GatewayItlSeconds;
        let key = Key::from_parts(metric.name(), vec![Label::new("model", "a\"b")]);
        let record = |histogram: Histogram| {
            histogram.record(0.5);
            histogram.record_many(0.75, 2);
            histogram.record(4.0);
        };

        let fixture = Fixture::new();
        let Some(Value::Histogram(buckets)) = fixture.metrics.register(&key) else {
            panic!("not a scoped histogram");
        };
        record(Histogram::from_arc(buckets));

        let builder = PrometheusBuilder::new().set_buckets(BOUNDS).unwrap();
        let exporter = builder.build_recorder();
        metrics::with_local_recorder(&exporter, || {
            metrics::describe_histogram!(metric.name(), metric.help());
            record(metrics::histogram!(metric.name(), "model" => "a\"b"));
        });
        assert_eq!(fixture.text(), exporter.handle().render());
    }
}
