//! Scales the number of partitions that spread a model's requests over router shards, following the
//! request rate.
//!
//! Each shard publishes a desired count and the maximum applies, so one busy shard can raise the
//! count but all must agree to lower it. A shard doubles the count when its rate exceeds
//! `max_rate`, up to one partition per router, and halves it after staying below a quarter of
//! `max_rate`. Merged partitions thus stay below `max_rate`, which prevents oscillation.
//!
//! The rate includes long prompts. They always use partition 0, so a split relieves that shard only
//! by moving short prompts elsewhere.

use std::time::Duration;

use crate::catalog::snapshot::MAX_PARTITIONS;

/// The window over which the request rate is measured.
pub const WINDOW: Duration = Duration::from_secs(1);

/// Thresholds for splitting and merging partitions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PartitionConfig {
    /// Requests per second, per model and shard, above which partitions split.
    pub max_rate: f64,
    /// How long the rate must stay low before partitions merge.
    pub merge_delay: Duration,
}

impl Default for PartitionConfig {
    /// 4,000 requests/s is about half of one shard's throughput.
    fn default() -> Self {
        Self {
            max_rate: 4_000.0,
            merge_delay: Duration::from_secs(30),
        }
    }
}

/// Computes one shard's desired partition count for one model.
#[derive(Debug, Default)]
pub struct PartitionScaler {
    window_start: Option<Duration>,
    num_requests: u64,
    desired: Option<u32>,
    low_rate_since: Option<Duration>,
}

impl PartitionScaler {
    /// Counts a request in the current window.
    pub fn record_request(&mut self) {
        self.num_requests += 1;
    }

    /// Returns the desired partition count, given the current partition and router counts.
    pub fn update(
        &mut self,
        config: PartitionConfig,
        partitions: u32,
        routers: usize,
        now: Duration,
    ) -> u32 {
        let window_start = *self.window_start.get_or_insert(now);
        let elapsed = now.saturating_sub(window_start);
        if elapsed < WINDOW {
            return self.desired.unwrap_or(1);
        }

        let rate = self.num_requests as f64 / elapsed.as_secs_f64();
        self.window_start = Some(now);
        self.num_requests = 0;

        let partitions = partitions.max(1);
        let previous = self.desired.unwrap_or(1);
        let busy = rate * 4.0 >= config.max_rate;
        let low_rate_since = *self.low_rate_since.get_or_insert(now);
        let desired = if rate > config.max_rate {
            let max_partitions = routers.min(MAX_PARTITIONS as usize) as u32;
            partitions
                .saturating_mul(2)
                .min(max_partitions)
                .max(partitions)
        } else if busy {
            partitions
        } else if now.saturating_sub(low_rate_since) >= config.merge_delay {
            self.low_rate_since = None;
            partitions / 2
        } else {
            // Do not repeat a higher count published by another shard, which would keep it in force
            // after that shard lowers it.
            previous.min(partitions)
        };

        if busy {
            self.low_rate_since = None;
        }
        *self.desired.insert(desired.max(1))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CONFIG: PartitionConfig = PartitionConfig {
        max_rate: 100.0,
        merge_delay: Duration::from_secs(5),
    };

    struct Harness {
        shards: Vec<PartitionScaler>,
        desired_counts: Vec<u32>,
        second: u64,
    }

    impl Harness {
        fn new(shards: usize) -> Self {
            let mut shards: Vec<PartitionScaler> = std::iter::repeat_with(PartitionScaler::default)
                .take(shards)
                .collect();
            for shard in &mut shards {
                assert_eq!(shard.update(CONFIG, 1, 1, Duration::ZERO), 1);
            }
            Self {
                desired_counts: vec![1; shards.len()],
                shards,
                second: 0,
            }
        }

        fn partitions(&self) -> u32 {
            self.desired_counts.iter().copied().max().unwrap_or(1)
        }

        /// Spreads one second of requests evenly and returns the new partition count.
        fn run_second(&mut self, decisions: u64) -> u32 {
            let partitions = self.partitions();
            let routers = self.shards.len();
            for index in 0..decisions {
                let partition = index % u64::from(partitions);
                self.shards[partition as usize % routers].record_request();
            }
            self.second += 1;
            let now = Duration::from_secs(self.second);
            for (shard, desired) in self.shards.iter_mut().zip(&mut self.desired_counts) {
                *desired = shard.update(CONFIG, partitions, routers, now);
            }
            self.partitions()
        }
    }

    #[test]
    fn splits_under_load_and_merges_after_delay() {
        let mut harness = Harness::new(4);
        assert_eq!(harness.run_second(90), 1);
        assert_eq!(
            [
                harness.run_second(350),
                harness.run_second(350),
                harness.run_second(350)
            ],
            [2, 4, 4]
        );
        // The rate drops but stays above the merge threshold.
        assert!((0..20).all(|_| harness.run_second(120) == 4));
        let after: Vec<u32> = (0..14).map(|_| harness.run_second(20)).collect();
        assert_eq!((after[0], after[4], after[13]), (4, 4, 1), "{after:?}");
    }

    #[test]
    fn partition_count_is_bounded_by_router_count() {
        let mut harness = Harness::new(1);
        assert!((0..10).all(|_| harness.run_second(100_000) == 1));
        let mut harness = Harness::new(3);
        let partitions = (0..10).map(|_| harness.run_second(100_000)).max();
        assert_eq!(partitions, Some(3));
    }

    #[test]
    fn restarted_shard_does_not_reduce_partition_count() {
        let mut harness = Harness::new(2);
        harness.run_second(150);
        assert_eq!(harness.run_second(150), 2);
        harness.shards[1] = PartitionScaler::default();
        assert!((0..20).all(|_| harness.run_second(150) == 2));
    }

    proptest! {
        #[test]
        fn steady_load_does_not_oscillate(load in 0u64..2_000, jitter in prop::collection::vec(0u64..10, 120), shards in 1usize..6) {
            let mut harness = Harness::new(shards);
            let partitions: Vec<u32> = jitter.iter().map(|percent| harness.run_second(load + load * percent / 100)).collect();
            let merges = partitions.windows(2).filter(|pair| pair[0] > pair[1]).count();
            prop_assert!(merges == 0, "{partitions:?}");
            prop_assert!(partitions.iter().all(|partitions| *partitions as usize <= shards));
        }
    }
}
