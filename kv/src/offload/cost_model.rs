//! Cost model that chooses between reading blocks from disk and recomputing them.
//!
//! Prefill and disk read times are tracked as EWMAs. The caller supplies the clock.

use std::time::Duration;

/// EWMA of a unit cost. The first sample replaces the prior.
#[derive(Debug, Clone, Copy)]
struct CostEwma {
    /// Milliseconds for one unit.
    ms: f64,
    measured: bool,
}

impl CostEwma {
    const fn with_prior(ms: f64) -> Self {
        Self {
            ms,
            measured: false,
        }
    }

    fn observe(&mut self, ms: f64) {
        if !ms.is_finite() || ms < 0.0 {
            return;
        }
        let alpha = if self.measured { 0.2 } else { 1.0 };
        self.ms += alpha * (ms - self.ms);
        self.measured = true;
    }
}

/// Candidate blocks for a fetch, and the current disk backlog.
#[derive(Debug, Clone, Copy)]
pub(super) struct FetchQuery {
    pub(super) num_blocks: usize,
    pub(super) block_bytes: usize,
    pub(super) block_size: usize,
    pub(super) queued_reads: usize,
    /// Age of the oldest in-flight read.
    pub(super) oldest_read_age: Duration,
    pub(super) now: Duration,
}

/// A decision to fetch a prefix instead of recomputing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPlan {
    /// Prefix length in blocks, at least 1.
    pub blocks: usize,
    /// When to fall back to recomputing, on the caller's clock.
    pub deadline: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct FetchCostModel {
    /// Milliseconds to compute one prompt token.
    compute: CostEwma,
    /// Milliseconds to read one MiB from disk, amortized over concurrent reads.
    disk: CostEwma,
    /// Time of the last disk measurement or probe.
    last_disk_probe: Duration,
}

impl Default for FetchCostModel {
    /// Assumes that the disk reads 250 MB/s.
    fn default() -> Self {
        Self {
            compute: CostEwma::with_prior(0.0),
            disk: CostEwma::with_prior(4.0),
            last_disk_probe: Duration::ZERO,
        }
    }
}

/// Fixed disk latency per fetch.
const DISK_LATENCY_MS: f64 = 0.5;
/// How often a disk estimated to be too slow is measured again.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(30);
const MIN_FETCH_TIMEOUT: Duration = Duration::from_millis(100);
pub(super) const MAX_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

impl FetchCostModel {
    pub(super) fn record_prefill(&mut self, tokens: usize, elapsed: Duration) {
        // With few prompt tokens, the step time is dominated by decodes.
        if tokens >= 8 {
            self.compute
                .observe(elapsed.as_secs_f64() * 1e3 / tokens as f64);
        }
    }

    /// Records a read. `elapsed` must already be divided by the number of concurrent reads.
    pub(super) fn record_read(&mut self, bytes: usize, elapsed: Duration, now: Duration) {
        let ms = elapsed.as_secs_f64() * 1e3 / mib(bytes).max(1e-6);
        self.disk.observe(ms);
        self.last_disk_probe = now;
    }

    /// Returns the read throughput, or `None` until measured.
    pub(super) fn bytes_per_second(&self) -> Option<f64> {
        let rate = self.disk;
        rate.measured
            .then(|| f64::from(1 << 20) * 1e3 / rate.ms.max(1e-9))
    }

    /// Estimates the time to read one block.
    pub(super) fn block_ms(&self, block_bytes: usize) -> f64 {
        mib(block_bytes) * self.disk.ms
    }

    /// Estimates the queueing delay of a new disk read.
    pub(super) fn disk_wait_ms(
        &self,
        block_bytes: usize,
        queued_reads: usize,
        oldest_read_age: Duration,
    ) -> f64 {
        DISK_LATENCY_MS
            + oldest_read_age.as_secs_f64() * 1e3
            + queued_reads as f64 * self.block_ms(block_bytes)
    }

    /// Plans to read all of the blocks. Returns `None` if recomputing them is faster.
    pub(super) fn plan_fetch(&mut self, query: FetchQuery) -> Option<FetchPlan> {
        let blocks = query.num_blocks;
        if blocks == 0 {
            return None;
        }

        // Prefill speeds span four orders of magnitude, so there is no useful prior. The first cache
        // miss measures the speed.
        if !self.compute.measured {
            let is_disk_responsive = query.oldest_read_age < MAX_FETCH_TIMEOUT;
            return is_disk_responsive.then_some(FetchPlan {
                blocks,
                deadline: query.now + MAX_FETCH_TIMEOUT,
            });
        }

        let compute_ms = self.compute.ms * (blocks * query.block_size) as f64;
        let wait_ms =
            self.disk_wait_ms(query.block_bytes, query.queued_reads, query.oldest_read_age);
        if wait_ms + blocks as f64 * self.block_ms(query.block_bytes) >= compute_ms {
            // The disk is measured only when it is read, so a too-slow estimate would never be
            // corrected. Occasionally fetch regardless of cost.
            let is_probe_due = query.now.saturating_sub(self.last_disk_probe) > DISK_PROBE_INTERVAL;
            if !is_probe_due || !query.oldest_read_age.is_zero() {
                return None;
            }
            self.last_disk_probe = query.now;
        }

        let timeout = Duration::try_from_secs_f64(compute_ms / 1e3)
            .unwrap_or(MAX_FETCH_TIMEOUT)
            .clamp(MIN_FETCH_TIMEOUT, MAX_FETCH_TIMEOUT);
        Some(FetchPlan {
            blocks,
            deadline: query.now + timeout,
        })
    }
}

fn mib(bytes: usize) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(num_blocks: usize) -> FetchQuery {
        let oldest_read_age = Duration::ZERO;
        let now = Duration::from_secs(1);
        FetchQuery {
            num_blocks,
            block_bytes: 1 << 20,
            block_size: 16,
            queued_reads: 0,
            oldest_read_age,
            now,
        }
    }

    fn trained_model(compute_ms: u64, disk_ms: u64) -> FetchCostModel {
        let mut model = FetchCostModel::default();
        let now = Duration::from_secs(1);
        model.record_prefill(16, Duration::from_millis(16 * compute_ms));
        model.record_read(1 << 20, Duration::from_millis(disk_ms), now);
        model
    }

    #[test]
    fn blocks_are_read_only_if_that_saves_time() {
        let plan = trained_model(1, 4).plan_fetch(query(3));
        assert_eq!(plan.map(|plan| plan.blocks), Some(3));
        assert_eq!(trained_model(1, 40).plan_fetch(query(2)), None);
        assert_eq!(trained_model(1, 4).plan_fetch(query(0)), None);
    }

    #[test]
    fn fetches_with_longest_timeout_until_prefill_is_measured() {
        let query = query(8);
        let expected = FetchPlan {
            blocks: 8,
            deadline: query.now + MAX_FETCH_TIMEOUT,
        };
        assert_eq!(FetchCostModel::default().plan_fetch(query), Some(expected));
    }

    #[test]
    fn disk_backlog_adds_to_fetch_cost() {
        let mut model = trained_model(1, 4);
        assert!(model.plan_fetch(query(2)).is_some());
        assert_eq!(
            model.plan_fetch(FetchQuery {
                queued_reads: 10,
                ..query(2)
            }),
            None
        );
        assert_eq!(
            model.plan_fetch(FetchQuery {
                oldest_read_age: Duration::from_secs(60),
                ..query(2)
            }),
            None
        );
    }

    #[test]
    fn slow_disk_is_probed_periodically() {
        let mut model = trained_model(1, 400);
        let later = FetchQuery {
            now: Duration::from_secs(60),
            ..query(1)
        };
        assert!(model.plan_fetch(later).is_some());
        assert_eq!(model.plan_fetch(later), None, "only one probe per interval");
    }

    #[test]
    fn timeout_equals_clamped_recompute_time() {
        let plan = trained_model(10, 1)
            .plan_fetch(query(4))
            .expect("fetch is planned");
        assert_eq!(plan.deadline, Duration::from_millis(1_000 + 640));
        assert_eq!(
            trained_model(1, 1)
                .plan_fetch(query(1))
                .expect("fetch is planned")
                .deadline,
            Duration::from_millis(1_100)
        );
    }
}
