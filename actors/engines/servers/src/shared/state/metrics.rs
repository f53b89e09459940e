//! Reads a server's Prometheus `/metrics` output, and the limits that it states.

use serde_json::Value;

/// The batch limits of one data-parallel rank, where the server's API or command line shows them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StatedLimits {
    pub(crate) max_num_seqs: Option<u32>,
    pub(crate) max_num_batched_tokens: Option<u32>,
}

impl StatedLimits {
    /// Reads positive numbers, or their text from a command line.
    pub(crate) fn parse(num_seqs: &Value, batched_tokens: &Value) -> Self {
        let parse = |value: &Value| {
            let number = value.as_u64().or_else(|| value.as_str()?.parse().ok())?;
            u32::try_from(number).ok().filter(|number| *number > 0)
        };
        Self {
            max_num_seqs: parse(num_seqs),
            max_num_batched_tokens: parse(batched_tokens),
        }
    }
}

/// Load reported by the server. Missing metrics are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct ServerLoad {
    pub(crate) running: Option<u32>,
    pub(crate) waiting: Option<u32>,
    /// The waiting requests that lack something other than capacity, such as an adapter or a KV load.
    pub(crate) deferred: Option<u32>,
    /// Fraction of the KV cache in use, from 0 to 1.
    pub(crate) kv_usage: Option<f64>,
    /// Also `None` for a model without a KV cache.
    pub(crate) kv_capacity_tokens: Option<u64>,
    /// `None` if the server's metrics report no offload tier.
    pub(crate) offload_tier: Option<OffloadTier>,
    /// Advances only when the server computes. Only changes are meaningful.
    pub(crate) progress: Option<u64>,
}

/// What a server's metrics show of its own KV offloading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OffloadTier {
    /// `None` if the server does not state it.
    pub(crate) capacity_tokens: Option<u64>,
}

/// The samples of one `/metrics` response.
pub(crate) struct Samples<'a>(Vec<MetricLine<'a>>);

impl<'a> Samples<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        Self(text.lines().filter_map(MetricLine::parse).collect())
    }

    /// Drops the series whose `label` names another data-parallel rank than `rank`, if that is set.
    pub(crate) fn select_rank(&mut self, label: &str, rank: Option<u32>) {
        let Some(rank) = rank.map(u64::from) else {
            return;
        };
        self.0
            .retain(|sample| sample.integer_label(label).is_none_or(|id| id == rank));
    }

    /// Returns the series of the metric `name`.
    pub(crate) fn named(&self, name: &str) -> impl Iterator<Item = &MetricLine<'a>> {
        self.0.iter().filter(move |sample| sample.name == name)
    }

    /// Sums all series of the metrics `names`. Saturates.
    pub(crate) fn count(&self, names: &[&str]) -> Option<u32> {
        self.total(names)
            .map(|total| total.try_into().unwrap_or(u32::MAX))
    }

    /// Like [`Self::count`], for large values.
    pub(crate) fn total(&self, names: &[&str]) -> Option<u64> {
        let values = self.values(names);
        (!values.is_empty()).then(|| values.iter().sum::<f64>() as u64)
    }

    /// Averages all series of the metrics `names`, which are fractions from 0 to 1.
    pub(crate) fn fraction(&self, names: &[&str]) -> Option<f64> {
        let values = self.values(names);
        (!values.is_empty()).then(|| (values.iter().sum::<f64>() / values.len() as f64).min(1.0))
    }

    fn values(&self, names: &[&str]) -> Vec<f64> {
        let samples = self.0.iter().filter(|sample| names.contains(&sample.name));
        samples
            .map(|sample| sample.value)
            .filter(|value| value.is_finite() && *value >= 0.0)
            .collect()
    }
}

/// One line of a Prometheus text exposition: `name{label="value",…} value`.
#[derive(Debug)]
pub struct MetricLine<'a> {
    /// The metric's name.
    pub name: &'a str,
    labels: &'a str,
    /// The sample's value.
    pub value: f64,
}

impl<'a> MetricLine<'a> {
    /// Returns `None` for a comment or a malformed line.
    pub fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (series, value) = line.trim_end().rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some(Self {
            name: name.trim(),
            labels: labels.trim_end_matches('}'),
            value: value.parse().ok()?,
        })
    }

    /// Returns a label's value without unescaping it. A value with a comma is not found.
    pub fn label(&self, name: &str) -> Option<&'a str> {
        // Match from the start, because `block_size` is a suffix of `hash_block_size`.
        self.labels.split(',').find_map(|pair| {
            let value = pair.trim_start().strip_prefix(name)?.strip_prefix("=\"")?;
            value.strip_suffix('"')
        })
    }

    pub(crate) fn integer_label(&self, name: &str) -> Option<u64> {
        self.label(name)?.parse().ok()
    }
}
