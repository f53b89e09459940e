//! Estimates replica demand from the request rate, measured step costs and backlog.
//!
//! Prefill demand is `rate × uncached tokens × time per token`, divided by the utilization at which
//! an M/D/1 queue meets the TTFT target. Decode demand is the output token rate divided by the
//! throughput of the largest batch that meets the ITL target. Running sequences set a lower bound,
//! so load is visible before any request completes.

use starling_protocol::load::StepRates;

use super::capacity::{PhaseReplicas, ReplicaCounts};
use super::config::AutoscalerConfig;
use super::observation::{Observation, WorkerObservation};
use crate::router::stats::latency_histogram::LatencyHistogram;

/// Target worker utilization. The remainder is headroom for bursts.
const TARGET_UTILIZATION: f64 = 0.8;
/// Intervals within which a backlog should clear.
const BACKLOG_DRAIN_INTERVALS: f64 = 6.0;
/// A backlog raises demand by at most this factor or one replica, whichever is larger.
const MAX_BACKLOG_FACTOR: f64 = 1.25;
const PROFILE_EWMA_ALPHA: f64 = 0.5;
/// KV cache utilization above which more replicas are needed.
const MAX_KV_UTILIZATION: f64 = 0.9;
/// A phase whose utilization is below this is not considered the cause of an SLO violation.
const MIN_BOTTLENECK_UTILIZATION: f64 = 0.5;
/// Latency samples required to detect an SLO violation.
const MIN_SAMPLES: u64 = 10;
/// With fewer samples, the median is compared with the target instead of p99.
const MIN_P99_SAMPLES: u64 = 200;
/// Ratio of demand to capacity assumed during a sustained SLO violation, just enough to trigger a
/// scale-up.
pub(super) const VIOLATION_LOAD_RATIO: f64 = 1.1;

/// An EWMA of per-interval means, seeded with the first one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ewma {
    pub(super) mean: f64,
    is_seeded: bool,
}

impl Ewma {
    fn update(&mut self, sum: u64, count: u64) {
        if count == 0 {
            return;
        }
        let sample = sum as f64 / count as f64;
        if self.is_seeded {
            self.mean += (sample - self.mean) * PROFILE_EWMA_ALPHA;
        } else {
            self.mean = sample;
            self.is_seeded = true;
        }
    }
}

/// EWMAs of request lengths and the cache hit rate.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestProfile {
    pub(super) prompt_tokens: Ewma,
    /// 0 until a request completes.
    pub(super) output_tokens: Ewma,
    /// Prefix cache hit rate, 0 to 1.
    pub(super) hit_rate: Ewma,
}

impl RequestProfile {
    /// Updates each average for which the interval has data.
    pub fn update(&mut self, observation: &Observation) {
        let traffic = &observation.traffic;
        self.prompt_tokens
            .update(traffic.prompt_tokens, traffic.arrivals);
        self.output_tokens
            .update(traffic.output_tokens, traffic.completed);
        self.hit_rate.update(traffic.hit_blocks, traffic.blocks);
    }
}

/// Estimated replica demand and its inputs.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaEstimate {
    /// Replicas required, including for the backlog.
    pub demand: PhaseReplicas,
    /// Demand excluding the backlog, and thus independent of which phase is the bottleneck.
    pub steady_demand: PhaseReplicas,
    /// Largest decode batch within the ITL target and the KV and sequence limits.
    pub batch_size: f64,
    /// Fraction of prefill capacity in use, 0 to about 1.
    pub prefill_utilization: f64,
    /// Running sequences per decode replica, relative to `batch_size`.
    pub decode_utilization: f64,
    /// Fraction of KV blocks held by active sequences.
    pub kv_utilization: f64,
    /// TTFT exceeds its target and more replicas would help.
    pub ttft_missed: bool,
    /// ITL exceeds its target and more replicas would help.
    pub itl_missed: bool,
}

/// Estimates the demand at `rate` requests per second. SLO violations add demand only if
/// `sustained_violation` is set.
pub fn estimate_replicas(
    observation: &Observation,
    profile: &RequestProfile,
    rate: f64,
    replicas: ReplicaCounts,
    config: &AutoscalerConfig,
    sustained_violation: bool,
) -> ReplicaEstimate {
    let healthy: Vec<&WorkerObservation> = observation
        .workers
        .iter()
        .filter(|worker| worker.healthy)
        .collect();
    let rates = mean_rates(&healthy);
    let drain_secs = config.interval.as_secs_f64() * BACKLOG_DRAIN_INTERVALS;
    let backlog_rate = f64::from(observation.traffic.queue_depth) / drain_secs;

    let token_ms = prompt_token_ms(&healthy, rates);
    let prefill_model = PrefillModel::new(profile, token_ms, rates.step_ms, config);
    let decode_model = DecodeModel::new(observation, &healthy, profile, rates, config);
    let queued: u64 = healthy.iter().map(|worker| worker.queued_tokens).sum();
    let queued = queued as f64 * token_ms / 1e3 / drain_secs;

    let mut steady_demand = PhaseReplicas {
        prefill: prefill_model.replicas_for_rate(rate, 0.0),
        decode: decode_model.replicas_for_rate(rate, profile),
    };

    let prefilled: u64 = healthy.iter().map(|worker| worker.prefilled).sum();
    // Closed-loop clients send nothing while their requests are queued, so arrivals alone can make
    // saturated workers appear idle. With a backlog, demand is at least the measured throughput.
    if observation.traffic.queue_depth > 0 || healthy.iter().any(|worker| worker.waiting > 0) {
        let seconds = observation.window.as_secs_f64();
        let generated: u64 = healthy.iter().map(|worker| worker.generated).sum();
        steady_demand = steady_demand.max(PhaseReplicas {
            prefill: prefill_model
                .replicas_for_rate(0.0, prefilled as f64 * token_ms / 1e3 / seconds),
            decode: generated as f64
                / seconds
                / decode_model.tokens_per_second
                / TARGET_UTILIZATION,
        });
    }

    let prefill_demand = prefill_model.replicas_for_rate(rate + backlog_rate, queued);
    let decode_demand = decode_model
        .replicas_for_rate(rate + backlog_rate, profile)
        .max(decode_model.replicas_for_running());
    let demand = PhaseReplicas {
        prefill: cap_backlog_demand(prefill_demand, steady_demand.prefill),
        decode: cap_backlog_demand(decode_demand, steady_demand.decode),
    };

    let allocation = replicas.allocate(demand);
    let ratio = |work: f64, available: f64| {
        if available > 0.0 {
            work / available
        } else {
            0.0
        }
    };
    let prefill_load = prefilled as f64 * token_ms / (observation.window.as_secs_f64() * 1e3);
    let decode_load = decode_model.running / decode_model.batch_size;
    let mut estimate = ReplicaEstimate {
        demand,
        steady_demand,
        batch_size: decode_model.batch_size,
        prefill_utilization: ratio(prefill_load, allocation.prefill),
        decode_utilization: ratio(decode_load, allocation.decode),
        kv_utilization: decode_model.kv_utilization,
        ..ReplicaEstimate::default()
    };

    estimate.detect_slo_violations(observation, prefill_model.unloaded_ttft_ms, config);
    if sustained_violation {
        estimate.boost_for_violations(replicas);
    }
    estimate
}

/// Limits the demand added by a backlog, because extra replicas would long outlast it.
fn cap_backlog_demand(total: f64, steady_demand: f64) -> f64 {
    total
        .max(steady_demand)
        .min((steady_demand * MAX_BACKLOG_FACTOR).max(steady_demand + 1.0))
}

impl ReplicaEstimate {
    /// Flags missed latency targets that more replicas could fix.
    fn detect_slo_violations(
        &mut self,
        observation: &Observation,
        unloaded_ttft_ms: f64,
        config: &AutoscalerConfig,
    ) {
        let traffic = &observation.traffic;
        // Scaling cannot help if TTFT exceeds the target even on an idle worker.
        self.ttft_missed = exceeds_target(&traffic.ttft, config.ttft_ms)
            && self.prefill_utilization.max(self.decode_utilization) > MIN_BOTTLENECK_UTILIZATION
            && unloaded_ttft_ms < config.ttft_ms;
        self.itl_missed = exceeds_target(&traffic.itl, config.itl_ms)
            && self.decode_utilization > MIN_BOTTLENECK_UTILIZATION
            && self.batch_size > 1.0;
    }

    /// Raises the bottleneck phase's demand to trigger a scale-up.
    fn boost_for_violations(&mut self, replicas: ReplicaCounts) {
        // A missed TTFT target can also come from waiting for space in the decode batch, so
        // attribute it to the busier phase.
        let is_prefill_bound = self.prefill_utilization >= self.decode_utilization;
        if self.ttft_missed && is_prefill_bound {
            let available =
                replicas.available_for_prefill(self.demand.decode, VIOLATION_LOAD_RATIO);
            self.demand.prefill = self.demand.prefill.max(available * VIOLATION_LOAD_RATIO);
        }
        if self.itl_missed || (self.ttft_missed && !is_prefill_bound) {
            let available =
                replicas.available_for_decode(self.demand.prefill, VIOLATION_LOAD_RATIO);
            self.demand.decode = self.demand.decode.max(available * VIOLATION_LOAD_RATIO);
        }
    }
}

/// Compares the p99 with `target`, or the median if there are few samples.
pub(super) fn exceeds_target(histogram: &LatencyHistogram, target: f64) -> bool {
    let count = histogram.count();
    let quantile = if count >= MIN_P99_SAMPLES { 0.99 } else { 0.5 };
    let latency = histogram.quantile(quantile);
    count >= MIN_SAMPLES && latency.is_some_and(|ms| ms > target * 1.1)
}

struct PrefillModel {
    /// Prefill time per request.
    work_ms: f64,
    unloaded_ttft_ms: f64,
    max_utilization: f64,
}

impl PrefillModel {
    fn new(
        profile: &RequestProfile,
        token_ms: f64,
        step_ms: f64,
        config: &AutoscalerConfig,
    ) -> Self {
        let work_ms =
            profile.prompt_tokens.mean * (1.0 - profile.hit_rate.mean).clamp(0.0, 1.0) * token_ms;
        let unloaded_ttft_ms = work_ms + step_ms;
        // Solve the M/D/1 mean wait, `work_ms * u / (2 * (1 - u))`, for the utilization `u`.
        let slack = 2.0 * (config.ttft_ms - unloaded_ttft_ms).max(0.0);
        let max_utilization = if work_ms > 0.0 {
            slack / (slack + work_ms)
        } else {
            1.0
        };
        Self {
            work_ms,
            unloaded_ttft_ms,
            max_utilization: max_utilization.clamp(0.3, TARGET_UTILIZATION),
        }
    }

    /// `extra_load` is in seconds of prefill work per second.
    fn replicas_for_rate(&self, rate: f64, extra_load: f64) -> f64 {
        (rate * self.work_ms / 1e3 + extra_load) / self.max_utilization
    }
}

struct DecodeModel {
    /// Largest batch within the ITL target and the KV and sequence limits.
    batch_size: f64,
    tokens_per_second: f64,
    running: f64,
    kv_utilization: f64,
    num_workers: f64,
}

impl DecodeModel {
    fn new(
        observation: &Observation,
        healthy: &[&WorkerObservation],
        profile: &RequestProfile,
        rates: StepRates,
        config: &AutoscalerConfig,
    ) -> Self {
        let decoders = || healthy.iter().filter(|worker| worker.role.can_decode());
        let num_workers = decoders().count() as f64;
        let sum = |field: fn(&WorkerObservation) -> u32| {
            decoders()
                .map(|worker| f64::from(field(worker)))
                .sum::<f64>()
        };

        let blocks = sum(|worker| worker.blocks);
        let pinned = sum(|worker| worker.blocks_pinned);
        let divisor = num_workers.max(1.0);

        let context = profile.prompt_tokens.mean + profile.output_tokens.mean / 2.0;
        let tokens = blocks / divisor * f64::from(observation.block_size);
        let kv_limit = if context > 0.0 && tokens > 0.0 {
            MAX_KV_UTILIZATION * tokens / context
        } else {
            f64::MAX
        };
        let itl_limit = (config.itl_ms - rates.step_ms) / rates.decode_ms_per_sequence.max(1e-6);
        let batch_size = itl_limit
            .min(kv_limit)
            .min(sum(|worker| worker.max_num_seqs) / divisor)
            .max(1.0);
        let step_ms = (rates.step_ms + batch_size * rates.decode_ms_per_sequence).max(1e-6);

        Self {
            batch_size,
            tokens_per_second: batch_size / step_ms * 1e3,
            running: sum(|worker| worker.running),
            kv_utilization: if blocks > 0.0 {
                (pinned / blocks).min(1.0)
            } else {
                0.0
            },
            num_workers,
        }
    }

    /// Returns the decode replicas needed at `rate` requests per second. Until the output length is
    /// known, estimates them from the running sequences instead.
    fn replicas_for_rate(&self, rate: f64, profile: &RequestProfile) -> f64 {
        if profile.output_tokens.mean > 0.0 {
            rate * profile.output_tokens.mean / self.tokens_per_second / TARGET_UTILIZATION
        } else {
            self.replicas_for_running()
        }
    }

    fn replicas_for_running(&self) -> f64 {
        let by_kv = if self.kv_utilization > MAX_KV_UTILIZATION {
            self.kv_utilization / MAX_KV_UTILIZATION * self.num_workers
        } else {
            0.0
        };
        (self.running / self.batch_size / TARGET_UTILIZATION).max(by_kv)
    }
}

/// Returns the prefill time per token, with step overhead amortized over a full batch.
fn prompt_token_ms(healthy: &[&WorkerObservation], rates: StepRates) -> f64 {
    let sum: f64 = healthy
        .iter()
        .map(|worker| f64::from(worker.max_num_batched_tokens.max(1)))
        .sum();
    let step_tokens = (sum / healthy.len().max(1) as f64).max(1.0);
    rates.prefill_ms_per_token + rates.step_ms / step_tokens
}

/// Averages the workers' measured step costs, or returns the defaults if there are none.
fn mean_rates(healthy: &[&WorkerObservation]) -> StepRates {
    let measured: Vec<StepRates> = healthy
        .iter()
        .filter_map(|worker| worker.rates)
        .filter(is_valid)
        .collect();
    if measured.is_empty() {
        return StepRates::default();
    }
    let sum = |field: fn(&StepRates) -> f64| measured.iter().map(field).sum::<f64>();
    let mean = |field| sum(field) / measured.len() as f64;
    let num_prefilling = measured
        .iter()
        .filter(|rates| rates.has_prefill_rate())
        .count();
    StepRates {
        prefill_ms_per_token: match num_prefilling {
            0 => StepRates::default().prefill_ms_per_token,
            count => sum(|rates| rates.prefill_ms_per_token) / count as f64,
        },
        decode_ms_per_sequence: mean(|rates| rates.decode_ms_per_sequence),
        step_ms: mean(|rates| rates.step_ms),
    }
}

fn is_valid(rates: &StepRates) -> bool {
    let is_duration = |ms: f64| ms.is_finite() && ms >= 0.0;
    is_duration(rates.prefill_ms_per_token)
        && is_duration(rates.decode_ms_per_sequence)
        && is_duration(rates.step_ms)
}
