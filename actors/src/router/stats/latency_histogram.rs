//! A log-scale latency histogram from 0.25 ms to about 30 minutes.
//!
//! Buckets grow by a factor of 2^(1/4), so quantiles are accurate to 10%. Merging and subtracting
//! histograms is exact.

use serde::{Deserialize, Serialize};

/// The number of buckets. The last one is unbounded.
pub const NUM_BUCKETS: usize = 92;

/// Upper edge of the first bucket, milliseconds.
const FIRST_BUCKET_MS: f64 = 0.25;

const BUCKETS_PER_DOUBLING: f64 = 4.0;

/// Bucket counts in ascending latency order. Trailing zeros may be omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyHistogram(Vec<u64>);

impl LatencyHistogram {
    /// Records a latency in milliseconds. Negative and non-finite values are ignored.
    pub fn record(&mut self, ms: f64) {
        if !ms.is_finite() || ms < 0.0 {
            return;
        }
        let bucket = ((ms / FIRST_BUCKET_MS).max(1.0).log2() * BUCKETS_PER_DOUBLING).ceil();
        // The value is a small non-negative integer, so the cast is exact.
        let bucket = (bucket as usize).min(NUM_BUCKETS - 1);
        if self.0.len() <= bucket {
            self.0.resize(bucket + 1, 0);
        }
        self.0[bucket] += 1;
    }

    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        if self.0.len() < other.0.len().min(NUM_BUCKETS) {
            self.0.resize(other.0.len().min(NUM_BUCKETS), 0);
        }
        for (count, other_count) in self.0.iter_mut().zip(&other.0) {
            *count = count.saturating_add(*other_count);
        }
    }

    /// Returns the samples recorded since the snapshot `before`.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let before = before.0.iter().copied().chain(std::iter::repeat(0));
        let counts = self.0.iter().zip(before);
        let increases = counts.map(|(now, before)| now.saturating_sub(before));
        Self(increases.collect())
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.0.iter().copied().fold(0, u64::saturating_add)
    }

    /// Returns the latency in milliseconds at `quantile` (0 to 1), or `None` if there are no
    /// samples.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let count = self.count();
        if count == 0 {
            return None;
        }
        let rank = (count as f64 * quantile.clamp(0.0, 1.0)).ceil().max(1.0);
        let mut cumulative = 0.0;
        let bucket = self.0.iter().position(|count| {
            cumulative += *count as f64;
            cumulative >= rank
        })?;
        // Use the bucket's geometric midpoint.
        let middle = (bucket as f64 - 0.5).max(0.0);
        Some(FIRST_BUCKET_MS * (middle / BUCKETS_PER_DOUBLING).exp2())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_samples_are_ignored_and_large_ones_clamped() {
        let mut histogram = LatencyHistogram::default();
        [f64::NAN, f64::INFINITY, -1.0]
            .into_iter()
            .for_each(|ms| histogram.record(ms));
        assert_eq!((histogram.count(), histogram.quantile(0.5)), (0, None));
        histogram.record(1e12);
        assert!(histogram.quantile(0.99).is_some_and(|ms| ms > 1e6));
    }

    proptest! {
        #[test]
        fn quantile_error_is_within_ten_percent(samples in proptest::collection::vec(0.3f64..1e6, 1..200), quantile in 0.0f64..1.0) {
            let mut histogram = LatencyHistogram::default();
            samples.iter().for_each(|ms| histogram.record(*ms));
            let mut sorted = samples.clone();
            sorted.sort_by(f64::total_cmp);
            let rank = (sorted.len() as f64 * quantile).ceil().max(1.0) as usize;
            let exact = sorted[rank - 1];
            let estimate = histogram.quantile(quantile).expect("not empty");
            prop_assert!(estimate / exact < 1.1 && exact / estimate < 1.1, "{estimate} for {exact}");
        }

        #[test]
        fn since_and_merge_are_exact(
            first in proptest::collection::vec(0.0f64..1e5, 0..50),
            second in proptest::collection::vec(0.0f64..1e5, 0..50),
        ) {
            let mut before = LatencyHistogram::default();
            let mut second_only = LatencyHistogram::default();
            first.iter().for_each(|ms| before.record(*ms));
            let mut after = before.clone();
            second.iter().for_each(|ms| { after.record(*ms); second_only.record(*ms); });
            let delta = after.since(&before);
            prop_assert_eq!(delta.count(), second_only.count());
            prop_assert_eq!(delta.quantile(0.7), second_only.quantile(0.7));
            let mut sum = before.clone();
            sum.merge(&second_only);
            prop_assert_eq!(sum.count(), after.count());
            prop_assert_eq!(sum.quantile(0.3), after.quantile(0.3));
        }
    }
}
