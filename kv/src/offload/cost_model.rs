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

/// The reads that a new one has to wait for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadBacklog {
    pub(super) queued_reads: usize,
    /// Age of the oldest in-flight read.
    pub(super) oldest_read_age: Duration,
}

/// A decision to fetch a prefix instead of recomputing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPlan {
    /// Prefix length in blocks, at least 1.
    pub blocks: usize,
    /// How long to wait for the disk before falling back to recomputing.
    pub timeout: Duration,
}

/// Estimates of the time to read a block from disk, and to recompute it.
#[derive(Debug, Clone)]
pub struct FetchCostModel {
    block_bytes: usize,
    block_size: usize,
    /// Milliseconds to compute one prompt token.
    compute: CostEwma,
    /// Milliseconds to read one block from disk, amortized over concurrent reads.
    disk: CostEwma,
    /// Time of the last disk measurement or probe.
    last_disk_probe: Duration,
}

/// Disk bandwidth assumed until the first measurement, in bytes per millisecond.
const DEFAULT_DISK_BANDWIDTH: f64 = 250e3;
/// Fixed disk latency per fetch.
const DISK_LATENCY_MS: f64 = 0.5;
/// How often a disk estimated to be too slow is measured again.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(30);
const MIN_FETCH_TIMEOUT: Duration = Duration::from_millis(100);
pub(super) const MAX_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

impl FetchCostModel {
    pub(super) fn new(block_bytes: usize, block_size: usize) -> Self {
        Self {
            block_bytes,
            block_size,
            compute: CostEwma::with_prior(0.0),
            disk: CostEwma::with_prior(block_bytes as f64 / DEFAULT_DISK_BANDWIDTH),
            last_disk_probe: Duration::ZERO,
        }
    }

    /// Records a step that computed `tokens`, most of them for prompts.
    pub fn record_prefill(&mut self, tokens: usize, elapsed: Duration) {
        // With few prompt tokens, the step time is dominated by decodes.
        if tokens >= 8 {
            self.compute
                .observe(elapsed.as_secs_f64() * 1e3 / tokens as f64);
        }
    }

    /// Records the read of a block. `elapsed` must already be divided by the number of concurrent
    /// reads.
    pub fn record_read(&mut self, elapsed: Duration, now: Duration) {
        self.disk.observe(elapsed.as_secs_f64() * 1e3);
        self.last_disk_probe = now;
    }

    /// Returns the read throughput, or `None` until measured.
    pub(super) fn bytes_per_second(&self) -> Option<f64> {
        let bandwidth = self.block_bytes as f64 * 1e3 / self.disk.ms.max(1e-9);
        self.disk.measured.then_some(bandwidth)
    }

    /// Estimates the time to read one block.
    pub(super) fn block_ms(&self) -> f64 {
        self.disk.ms
    }

    /// Estimates the queueing delay of a new disk read.
    pub(super) fn disk_wait_ms(&self, backlog: ReadBacklog) -> f64 {
        DISK_LATENCY_MS
            + backlog.oldest_read_age.as_secs_f64() * 1e3
            + backlog.queued_reads as f64 * self.block_ms()
    }

    /// Plans to read all of the `blocks`. Returns `None` if recomputing them is faster.
    pub(super) fn plan_fetch(
        &mut self,
        blocks: usize,
        backlog: ReadBacklog,
        now: Duration,
    ) -> Option<FetchPlan> {
        if blocks == 0 {
            return None;
        }

        // Prefill speeds span four orders of magnitude, so there is no useful prior. The first cache
        // miss measures the speed.
        if !self.compute.measured {
            let timeout = MAX_FETCH_TIMEOUT;
            return Some(FetchPlan { blocks, timeout });
        }

        let compute_ms = self.compute.ms * (blocks * self.block_size) as f64;
        if self.disk_wait_ms(backlog) + blocks as f64 * self.block_ms() >= compute_ms {
            // The disk is measured only when it is read, so a too-slow estimate would never be
            // corrected. Occasionally fetch regardless of cost.
            let is_probe_due = now.saturating_sub(self.last_disk_probe) > DISK_PROBE_INTERVAL;
            if !is_probe_due || !backlog.oldest_read_age.is_zero() {
                return None;
            }
            self.last_disk_probe = now;
        }

        let timeout = Duration::try_from_secs_f64(compute_ms / 1e3)
            .unwrap_or(MAX_FETCH_TIMEOUT)
            .clamp(MIN_FETCH_TIMEOUT, MAX_FETCH_TIMEOUT);
        Some(FetchPlan { blocks, timeout })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    fn trained_model(compute_ms: u64, disk_ms: u64) -> FetchCostModel {
        let mut model = FetchCostModel::new(1 << 20, 16);
        model.record_prefill(16, Duration::from_millis(16 * compute_ms));
        model.record_read(Duration::from_millis(disk_ms), NOW);
        model
    }

    fn plan(mut model: FetchCostModel, blocks: usize) -> Option<FetchPlan> {
        model.plan_fetch(blocks, ReadBacklog::default(), NOW)
    }

    #[test]
    fn blocks_are_read_only_if_that_saves_time() {
        let planned = plan(trained_model(1, 4), 3);
        assert_eq!(planned.map(|plan| plan.blocks), Some(3));
        assert_eq!(plan(trained_model(1, 40), 2), None);
        assert_eq!(plan(trained_model(1, 4), 0), None);
    }

    #[test]
    fn fetches_with_longest_timeout_until_prefill_is_measured() {
        let expected = FetchPlan {
            blocks: 8,
            timeout: MAX_FETCH_TIMEOUT,
        };
        assert_eq!(plan(FetchCostModel::new(1 << 20, 16), 8), Some(expected));
    }

    #[test]
    fn disk_backlog_adds_to_fetch_cost() {
        let mut model = trained_model(1, 4);
        let idle = ReadBacklog::default();
        assert!(model.plan_fetch(2, idle, NOW).is_some());

        let queued = ReadBacklog {
            queued_reads: 10,
            ..idle
        };
        assert_eq!(model.plan_fetch(2, queued, NOW), None);

        let slow = ReadBacklog {
            oldest_read_age: Duration::from_secs(60),
            ..idle
        };
        assert_eq!(model.plan_fetch(2, slow, NOW), None);
    }

    #[test]
    fn slow_disk_is_probed_periodically() {
        let mut model = trained_model(1, 400);
        let mut plan_later = || model.plan_fetch(1, ReadBacklog::default(), NOW * 60);
        assert!(plan_later().is_some());
        assert_eq!(plan_later(), None, "only one probe per interval");
    }

    #[test]
    fn timeout_equals_clamped_recompute_time() {
        let timeout = |model, blocks| plan(model, blocks).expect("fetch is planned").timeout;
        assert_eq!(timeout(trained_model(10, 1), 4), Duration::from_millis(640));
        assert_eq!(timeout(trained_model(1, 1), 1), MIN_FETCH_TIMEOUT);
    }
}
