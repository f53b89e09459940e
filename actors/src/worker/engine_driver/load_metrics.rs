//! Converts engine statistics into metrics and load reports after each step.

use std::time::Duration;

use starling_engine::{RemoteCacheInfo, StepMeasurement};
use starling_ids::WorkerId;
use starling_kv::groups::CacheGroups;
use starling_kv::offload::{OffloadStats, TierUsage};
use starling_metrics::Metric;
use starling_protocol::load::{EngineLoad, LoadReport, TierRates};
use tokio::sync::watch;

use crate::router::workers::speed::step_time_model::StepTimeModel;

/// Engines do not report the speed of their own offload tiers. Loading a block from host memory is
/// assumed to take this share of the time to compute it.
const ENGINE_HOST_COST: f64 = 0.1;
/// Like [`ENGINE_HOST_COST`], for a disk or a shared store.
const ENGINE_DISK_COST: f64 = 0.5;

#[derive(Debug)]
pub(crate) struct LoadMetrics {
    gauges: LoadGauges,
    rates: StepTimeModel,
    last: EngineLoad,
    tiers: OffloadStats,
    /// The cache groups of the worker's KV pool, if it has one.
    pub(super) pool_groups: Option<CacheGroups>,
    pub(super) remote_cache: Option<RemoteCacheInfo>,
}

impl LoadMetrics {
    pub(crate) fn new(worker: &WorkerId) -> Self {
        let gauges = LoadGauges {
            worker: worker.index.to_string(),
        };
        gauges.set(&EngineLoad::default());
        Self {
            gauges,
            rates: StepTimeModel::default(),
            last: EngineLoad::default(),
            tiers: OffloadStats::default(),
            pool_groups: None,
            remote_cache: None,
        }
    }

    /// Records offload tier statistics for metrics and the next load report.
    pub(crate) fn observe_tiers(&mut self, stats: &OffloadStats) {
        if *stats == self.tiers {
            return;
        }

        let previous = std::mem::replace(&mut self.tiers, *stats);
        let delta = |field: fn(&OffloadStats) -> u64| field(stats).saturating_sub(field(&previous));
        for (reason, skipped) in [
            ("recompute_faster", delta(|stats| stats.skipped_slow)),
            ("stalled", delta(|stats| stats.skipped_stalled)),
        ] {
            if skipped > 0 {
                let worker = self.gauges.worker.clone();
                metrics::counter!(Metric::KvTierSkippedBlocks.name(), "worker" => worker, "reason" => reason).increment(skipped);
            }
        }

        self.gauges
            .increment(Metric::KvTierLookupBlocks, delta(|stats| stats.lookups));
        self.gauges
            .increment(Metric::KvTierTimeouts, delta(|stats| stats.timeouts));

        for (tier, current, previous) in [
            ("host", &stats.host, &previous.host),
            ("disk", &stats.disk, &previous.disk),
        ] {
            let worker = || self.gauges.worker.clone();
            let blocks =
                metrics::gauge!(Metric::KvTierBlocks.name(), "worker" => worker(), "tier" => tier);
            // The count is below 2^53, so the cast is exact.
            blocks.set(current.blocks as f64);

            let increment = |metric: Metric, field: fn(&TierUsage) -> u64| {
                let delta = field(current).saturating_sub(field(previous));
                if delta > 0 {
                    metrics::counter!(metric.name(), "worker" => worker(), "tier" => tier)
                        .increment(delta);
                }
            };
            increment(Metric::KvTierStoredBlocks, |load| load.stored);
            increment(Metric::KvTierFetchedBlocks, |load| load.fetched);
            increment(Metric::KvTierDroppedBlocks, |load| {
                load.evicted + load.dropped
            });
            increment(Metric::KvTierErrors, |load| {
                load.read_errors + load.corrupt + load.write_errors
            });
        }
    }

    /// Updates the step time model with a step measured on a remote engine.
    pub(crate) fn observe_remote_step(&mut self, step: &StepMeasurement) {
        self.rates.observe(*step);
    }

    /// Starts the step time model over from `steps`, and publishes its rates.
    pub(crate) fn calibrate(
        &mut self,
        report: &watch::Sender<LoadReport>,
        steps: &[StepMeasurement],
    ) {
        self.rates = StepTimeModel::calibrated(steps.iter().copied());

        let rates = self.rates.rates();
        tracing::info!(?rates, "measured the engine's speed");
        report.send_modify(|report| report.rates = rates);
    }

    /// Records the current load. `elapsed` is the step time, if a step ran. `admitted` is the total
    /// number of requests that the engine has admitted.
    pub(crate) fn observe(
        &mut self,
        report: &watch::Sender<LoadReport>,
        load: EngineLoad,
        admitted: u64,
        elapsed: Option<Duration>,
    ) {
        let delta = |field: fn(&EngineLoad) -> u64| field(&load).saturating_sub(field(&self.last));
        let sampled_tokens = delta(|load| load.tokens_generated);
        let prefill_tokens = delta(|load| load.tokens_prefilled);
        let cached = delta(|load| load.tokens_cached);
        let recomputed = delta(|load| load.tokens_recomputed);

        if let Some(elapsed) = elapsed {
            self.rates.observe(StepMeasurement {
                duration: elapsed,
                prefill_tokens,
                sampled_tokens,
            });
            let step = metrics::histogram!(Metric::WorkerStepSeconds.name(), "worker" => self.gauges.worker.clone());
            step.record(elapsed.as_secs_f64());
        }

        self.gauges
            .increment(Metric::WorkerTokensRecomputed, recomputed);
        self.gauges
            .increment(Metric::WorkerTokensGenerated, sampled_tokens);
        self.gauges
            .increment(Metric::WorkerTokensPrefilled, prefill_tokens);
        self.gauges.increment(Metric::WorkerTokensCached, cached);

        if load != self.last {
            self.gauges.set(&load);
        }
        self.last = load;

        report.send_if_modified(|published| {
            let current = LoadReport {
                load,
                admitted,
                rates: self.rates.rates(),
                tiers: tier_rates(&self.tiers, self.pool_groups.is_some())
                    .or_else(|| self.engine_tier_rates()),
                cache_groups: self.cache_groups().cloned(),
                ..published.clone()
            };

            let significant = current.differs_significantly(published);
            // Small changes do not notify subscribers, but are stored for the next periodic load
            // report.
            if significant
                || current.load != published.load
                || current.admitted != published.admitted
                || current.tiers != published.tiers
            {
                *published = current;
            }
            significant
        });
    }

    /// Returns the groups of a hybrid model. Only those of a pool tell the size of a checkpoint.
    fn cache_groups(&self) -> Option<&CacheGroups> {
        let from_events = self.remote_cache.as_ref().map(|cache| &cache.groups);
        let mut candidates = self.pool_groups.iter().chain(from_events);
        candidates.find(|groups| groups.is_hybrid())
    }

    /// Returns the assumed read times of a remote engine's own offload tiers, if it has any.
    fn engine_tier_rates(&self) -> Option<TierRates> {
        let cache = self.remote_cache.as_ref();
        let cache = cache.filter(|cache| cache.has_offload_tiers)?;

        // Without a measured prefill rate, the tiers count as free.
        let rates = self.rates.rates();
        let token_ms = rates.map_or(0.0, |rates| rates.prefill_ms_per_token);
        let block_ms = token_ms * cache.groups.block_size as f64;
        Some(TierRates {
            host_ms: ENGINE_HOST_COST * block_ms,
            disk_ms: ENGINE_DISK_COST * block_ms,
            disk_wait_ms: 0.0,
            serves_peers: false,
            exclusive_blocks: 0,
            max_blocks: u32::try_from(cache.offload_capacity.unwrap_or(0)).unwrap_or(u32::MAX),
        })
    }
}

/// Returns the offload read latencies reported to routers, or `None` without offload tiers.
fn tier_rates(stats: &OffloadStats, serves_offloaded: bool) -> Option<TierRates> {
    let max_blocks = u32::try_from(stats.combined_blocks).unwrap_or(u32::MAX);
    let host_blocks = u32::try_from(stats.host.max_blocks).unwrap_or(u32::MAX);

    (max_blocks > 0).then_some(TierRates {
        host_ms: stats.host.block_ms,
        disk_ms: stats.disk.block_ms,
        disk_wait_ms: stats.disk_wait_ms,
        serves_peers: serves_offloaded,
        exclusive_blocks: host_blocks * u32::from(stats.is_exclusive),
        max_blocks,
    })
}

/// An engine's gauges. Reset on drop, so that a stopped engine reports no load.
#[derive(Debug)]
struct LoadGauges {
    worker: String,
}

impl LoadGauges {
    fn set(&self, load: &EngineLoad) {
        for (metric, value) in [
            (Metric::WorkerSequencesRunning, load.running),
            (Metric::WorkerSequencesWaiting, load.waiting),
            (Metric::WorkerKvBlocksPinned, load.blocks_pinned),
            (Metric::WorkerKvBlocksCached, load.blocks_cached),
        ] {
            metrics::gauge!(metric.name(), "worker" => self.worker.clone()).set(f64::from(value));
        }
    }

    fn increment(&self, metric: Metric, delta: u64) {
        if delta > 0 {
            metrics::counter!(metric.name(), "worker" => self.worker.clone()).increment(delta);
        }
    }
}

impl Drop for LoadGauges {
    fn drop(&mut self) {
        self.set(&EngineLoad::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusive_blocks_are_those_of_host_memory_and_omit_the_disk() {
        let reported = |is_exclusive| {
            let stats = OffloadStats {
                is_exclusive,
                combined_blocks: 1_000,
                host: TierUsage {
                    max_blocks: 100,
                    ..TierUsage::default()
                },
                ..OffloadStats::default()
            };
            tier_rates(&stats, true).map(|rates| (rates.exclusive_blocks, rates.max_blocks))
        };

        assert_eq!(reported(true), Some((100, 1_000)));
        assert_eq!(reported(false), Some((0, 1_000)));
    }
}
