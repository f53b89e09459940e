//! A node's bounded history of traffic samples, and the sum of several nodes' histories.
//!
//! A sample holds gauges, and counters as rates per second since the previous sample. Times are
//! durations since the Unix epoch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;

use super::snapshot::{MetricValues, MetricsSnapshot, Series};

pub(super) const SAMPLE_INTERVAL_SECS: u64 = 2;
/// Ten minutes of samples.
const MAX_SAMPLES: usize = 300;
/// How long after its nominal time every node is expected to have taken a sample.
const SAMPLING_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    /// End of the sampled interval, in seconds.
    time: u64,
    /// Number of nodes that contributed.
    nodes: u32,
    values: Series,
}

/// A node's latest samples, oldest first, and the latest values of each of its workers by index.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeTraffic {
    samples: Vec<Sample>,
    workers: BTreeMap<String, Series>,
}

#[derive(Debug, Default)]
pub(super) struct TrafficHistory {
    previous: Option<(Duration, MetricsSnapshot)>,
    samples: VecDeque<Sample>,
    workers: BTreeMap<String, Series>,
}

impl TrafficHistory {
    /// Appends the change since the previous snapshot. The first snapshot is only a baseline, as is
    /// one taken after the clock stepped back.
    pub(super) fn record(&mut self, now: Duration, snapshot: MetricsSnapshot) {
        let time = interval_start(now);
        match &self.previous {
            Some((before, _)) if interval_start(*before) == time => return,
            Some((before, previous)) if *before < now => {
                let elapsed = now - *before;
                if self.samples.len() == MAX_SAMPLES {
                    self.samples.pop_front();
                }
                self.samples.push_back(Sample {
                    time,
                    nodes: 1,
                    values: sample_values(&snapshot.node, Some(&previous.node), elapsed),
                });
                let workers = snapshot.workers.iter().map(|(index, values)| {
                    let values = sample_values(values, previous.workers.get(index), elapsed);
                    (index.clone(), values)
                });
                self.workers = workers.collect();
            }
            _ => self.samples.retain(|sample| sample.time <= time),
        }
        self.previous = Some((now, snapshot));
    }

    /// Replaces the snapshot that the next one is compared with.
    pub(super) fn rebase(&mut self, snapshot: MetricsSnapshot) {
        if let Some((_, previous)) = &mut self.previous {
            *previous = snapshot;
        }
    }

    pub(super) fn latest(&self, count: usize) -> NodeTraffic {
        let first = self.samples.len().saturating_sub(count);
        NodeTraffic {
            samples: self.samples.range(first..).cloned().collect(),
            workers: self.workers.clone(),
        }
    }
}

/// Returns the gauges and counter rates that are not zero. A histogram with observations keeps its
/// empty buckets, because quantile interpolation needs their bounds.
fn sample_values(
    current: &MetricValues,
    previous: Option<&MetricValues>,
    elapsed: Duration,
) -> Series {
    let rates = current.counters.iter().map(|(name, total)| {
        let before = previous.and_then(|previous| previous.counters.get(name));
        let increase = total - before.unwrap_or(&0.0);
        (name.clone(), increase / elapsed.as_secs_f64())
    });
    let mut values: Series = rates.chain(current.gauges.clone()).collect();
    let observed_histograms: Vec<String> = values
        .iter()
        .filter(|(_, value)| **value > 0.0)
        .filter_map(|(name, _)| name.strip_suffix("+Inf").map(str::to_owned))
        .collect();
    values.retain(|name, value| {
        *value > 0.0
            || observed_histograms
                .iter()
                .any(|prefix| name.starts_with(prefix))
    });
    values
}

fn interval_start(time: Duration) -> u64 {
    time.as_secs() / SAMPLE_INTERVAL_SECS * SAMPLE_INTERVAL_SECS
}

pub(super) fn time_to_next_sample(now: Duration) -> Duration {
    Duration::from_secs(interval_start(now) + SAMPLE_INTERVAL_SECS) - now
}

/// Cluster-wide samples, oldest first, and the latest values of every worker by `NODE/INDEX`.
#[derive(Debug, Serialize)]
pub(super) struct ClusterTraffic {
    samples: Vec<Sample>,
    pub(super) workers: BTreeMap<String, Series>,
}

impl ClusterTraffic {
    /// Sums samples by timestamp, omitting those that some nodes may not have taken by `now`.
    pub(super) fn merge(
        nodes: impl IntoIterator<Item = (NodeId, NodeTraffic)>,
        now: Duration,
    ) -> Self {
        let newest = now.saturating_sub(SAMPLING_DELAY).as_secs();
        let mut totals = BTreeMap::<u64, Sample>::new();
        let mut workers = BTreeMap::new();

        for (node, traffic) in nodes {
            for (index, values) in traffic.workers {
                workers.insert(format!("{node}/{index}"), values);
            }
            for sample in traffic.samples {
                let total = totals.entry(sample.time).or_default();
                total.time = sample.time;
                total.nodes += 1;
                for (name, value) in sample.values {
                    *total.values.entry(name).or_default() += value;
                }
            }
        }

        let samples = totals.into_values();
        Self {
            samples: samples.filter(|sample| sample.time <= newest).collect(),
            workers,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Records a worker's token counter at each `(milliseconds, total)`.
    fn history(totals: impl IntoIterator<Item = (u64, u64)>) -> TrafficHistory {
        let mut history = TrafficHistory::default();
        for (ms, total) in totals {
            let line = format!("starling_worker_tokens_generated_total{{worker=\"0\"}} {total}");
            history.record(Duration::from_millis(ms), MetricsSnapshot::parse(&line));
        }
        history
    }

    fn times(history: &TrafficHistory, count: usize) -> Vec<u64> {
        let samples = history.latest(count).samples;
        samples.iter().map(|sample| sample.time).collect()
    }

    #[test]
    fn rates_of_the_same_interval_are_added_across_nodes() {
        let a = history([(0, 50), (2_000, 70), (4_000, 70), (6_000, 72)]);
        // This node misses a sample, so its next one covers four seconds.
        let b = history([(100, 0), (4_100, 400)]);
        let nodes = [("a", a), ("b", b)]
            .map(|(name, history)| (NodeId::new(name).unwrap(), history.latest(10)));
        let merged = ClusterTraffic::merge(nodes, Duration::from_millis(6_100));
        let expected = json!({
            "samples": [
                {"time": 2, "nodes": 1, "values": {"output_tokens": 10.0}},
                {"time": 4, "nodes": 2, "values": {"output_tokens": 100.0}},
            ],
            "workers": {"a/0": {"output_tokens": 1.0}, "b/0": {"output_tokens": 100.0}},
        });
        assert_eq!(json!(merged), expected);
    }

    #[test]
    fn removed_series_do_not_lower_the_next_rate() {
        let snapshot = |total: u64| {
            MetricsSnapshot::parse(&format!("starling_worker_tokens_generated_total {total}"))
        };
        let mut history = history([(0, 1_000)]);
        history.rebase(snapshot(10));
        history.record(Duration::from_secs(2), snapshot(30));
        assert_eq!(history.latest(1).samples[0].values["output_tokens"], 10.0);
    }

    #[test]
    fn empty_buckets_are_kept_only_in_histograms_with_observations() {
        let snapshot = MetricsSnapshot::parse(
            r#"starling_gateway_ttft_seconds_bucket{le="0.5"} 0
starling_gateway_ttft_seconds_bucket{le="+Inf"} 4
starling_gateway_itl_seconds_bucket{le="0.5"} 0
starling_gateway_itl_seconds_bucket{le="+Inf"} 0"#,
        );
        let values = sample_values(&snapshot.node, None, Duration::from_secs(2));
        assert_eq!(json!(values), json!({"ttft:0.5": 0.0, "ttft:+Inf": 2.0}));
    }

    #[test]
    fn history_keeps_only_the_newest_samples() {
        let history = history((0..=1_000).map(|step| (step * 2_000, step)));
        assert_eq!(times(&history, usize::MAX).len(), MAX_SAMPLES);
        assert_eq!(times(&history, 2), [1_998, 2_000]);
    }

    #[test]
    fn early_timers_and_clock_steps_do_not_repeat_a_sample() {
        let clock = [0, 2_000, 3_999, 4_000, 6_000, 2_500, 4_000];
        let history = history(clock.map(|ms| (ms, 0)));
        assert_eq!(times(&history, usize::MAX), [2, 4]);
    }
}
