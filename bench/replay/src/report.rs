//! Summary statistics of a replay: latency percentiles, cache hit rates and load balance.

use std::time::Duration;

use serde::Serialize;

use super::cluster::{ReplayResult, RequestStats};
use crate::config::ReplayConfig;
use crate::trace::RequestKind;

/// Latency objectives that define goodput.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Slo {
    /// Time to first token, milliseconds.
    pub ttft_ms: f64,
    /// Mean time between tokens, milliseconds.
    pub itl_ms: f64,
}

impl Default for Slo {
    fn default() -> Self {
        Self {
            ttft_ms: 2_000.0,
            itl_ms: 50.0,
        }
    }
}

/// Nearest-rank percentiles and the mean of a sample.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 75th percentile.
    pub p75: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 95th percentile.
    pub p95: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The mean.
    pub mean: f64,
}

/// Fractions of prompt tokens by where their KV blocks were found.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct HitSources {
    /// The worker's device.
    pub device: f64,
    /// The worker's host memory.
    pub host: f64,
    /// The worker's disk.
    pub disk: f64,
    /// Any tier of another worker.
    pub peer: f64,
}

/// Aggregate results of a replay. Latencies are in milliseconds.
#[derive(Debug, Clone, Serialize)]
pub struct ReplaySummary {
    /// Completed requests.
    pub requests: usize,
    /// Requests that never completed.
    pub failed: usize,
    /// Throughput in requests per virtual second.
    pub per_second: f64,
    /// Time to first token.
    pub ttft: Quantiles,
    /// Lower bound on TTFT, assuming idle workers and an unbounded shared cache.
    pub ttft_ideal: Quantiles,
    /// Mean time between tokens of a request.
    pub itl: Quantiles,
    /// End-to-end latency.
    pub e2e: Quantiles,
    /// Time to first token of the short chats between agents' turns.
    pub chat_ttft: Quantiles,
    /// Fraction of requests whose session waited for KV memory.
    pub session_waits: f64,
    /// Fraction of prompt tokens served from cache.
    pub hit_rate: f64,
    /// The parts of `hit_rate`.
    pub hit_sources: HitSources,
    /// Hit rate of an unbounded cache that all workers share.
    pub hit_rate_ideal: f64,
    /// Requests that a prefill worker passed to a decode worker.
    pub remote_prefills: usize,
    /// Hit rate predicted by the router.
    pub predicted_rate: f64,
    /// Hit rate of follow-up requests (later turns of a conversation); 0 if there are none.
    pub follow_up_share: f64,
    /// Follow-up hit rate if every full block of the previous turn were cached.
    pub follow_up_ideal: f64,
    /// Fraction of completed requests that met the SLO.
    pub goodput: f64,
    /// Coefficient of variation of busy time across workers.
    pub load_cov: f64,
    /// Coefficient of variation of request counts across workers.
    pub request_cov: f64,
    /// Mean fraction of time that workers were busy.
    pub utilisation: f64,
}

/// Summarizes a replay. `ideal_cached` holds each request's cached tokens under a perfect
/// cache.
pub fn summarize(
    result: &ReplayResult,
    config: &ReplayConfig,
    ideal_cached: &[u32],
    slo: Slo,
) -> ReplaySummary {
    let completed = &result.completed;
    let meets_slo = |request: &&RequestStats| {
        ms(request.ttft) <= slo.ttft_ms && ms(request.itl_mean) <= slo.itl_ms
    };
    let total = completed.len().max(1) as f64;

    let busy: Vec<f64> = result.busy_time.iter().map(Duration::as_secs_f64).collect();
    let mut request_counts = vec![0.0; result.busy_time.len()];
    completed
        .iter()
        .for_each(|request| request_counts[request.worker] += 1.0);

    let ideal_hit = |request: &RequestStats| ideal_cached.get(request.index).copied().unwrap_or(0);
    let ideal = |request: &RequestStats| {
        config.unloaded_ttft_ms(request.prompt_tokens.saturating_sub(ideal_hit(request)))
    };
    let follow_ups = || completed.iter().filter(|request| request.parent_tokens > 0);
    let multi_token = completed.iter().filter(|request| request.output_tokens > 1);
    let chats = completed
        .iter()
        .filter(|request| request.kind == RequestKind::Chat);
    let waited = completed
        .iter()
        .filter(|request| !request.session_wait.is_zero());
    let duration_secs = result.duration.as_secs_f64().max(1e-9);
    ReplaySummary {
        requests: completed.len(),
        failed: result.failed,
        per_second: completed.len() as f64 / duration_secs,
        ttft: quantiles(completed.iter().map(|request| ms(request.ttft))),
        ttft_ideal: quantiles(completed.iter().map(ideal)),
        itl: quantiles(multi_token.map(|request| ms(request.itl_mean))),
        e2e: quantiles(completed.iter().map(|request| ms(request.e2e))),
        chat_ttft: quantiles(chats.map(|request| ms(request.ttft))),
        session_waits: waited.count() as f64 / total,
        hit_rate: prompt_fraction(completed, |request| request.cached_tokens),
        hit_sources: HitSources {
            device: prompt_fraction(completed, RequestStats::device_tokens),
            host: prompt_fraction(completed, |request| request.host_tokens),
            disk: prompt_fraction(completed, |request| request.disk_tokens),
            peer: prompt_fraction(completed, |request| request.peer_tokens),
        },
        hit_rate_ideal: prompt_fraction(completed, ideal_hit),
        remote_prefills: result.remote_prefills,
        predicted_rate: prompt_fraction(completed, |request| request.predicted_cached_tokens),
        follow_up_share: prompt_fraction(follow_ups(), |request| request.cached_tokens),
        follow_up_ideal: prompt_fraction(follow_ups(), |request| {
            request.parent_tokens - request.parent_tokens % config.kv.block_size
        }),
        goodput: completed.iter().filter(meets_slo).count() as f64 / total,
        load_cov: coefficient_of_variation(&busy),
        request_cov: coefficient_of_variation(&request_counts),
        utilisation: busy.iter().sum::<f64>() / (duration_secs * busy.len().max(1) as f64),
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn prompt_fraction<'a>(
    completed: impl IntoIterator<Item = &'a RequestStats>,
    metric: impl Fn(&RequestStats) -> u32,
) -> f64 {
    let mut part = 0.0;
    let mut total = 0.0;
    for request in completed {
        part += f64::from(metric(request));
        total += f64::from(request.prompt_tokens);
    }
    if total > 0.0 { part / total } else { 0.0 }
}

/// Returns the standard deviation divided by the mean, or 0 if the mean is 0.
fn coefficient_of_variation(values: &[f64]) -> f64 {
    let count = values.len().max(1) as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squared_errors = values.iter().map(|value| (value - mean).powi(2));
    let std_dev = (squared_errors.sum::<f64>() / count).sqrt();
    if mean > 0.0 { std_dev / mean } else { 0.0 }
}

fn quantiles(values: impl Iterator<Item = f64>) -> Quantiles {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let quantile = |fraction: f64| {
        let rank =
            ((values.len() as f64 * fraction).ceil() as usize).clamp(1, values.len().max(1)) - 1;
        values.get(rank).copied().unwrap_or_default()
    };
    let mean = values.iter().sum::<f64>() / values.len().max(1) as f64;
    Quantiles {
        p50: quantile(0.5),
        p75: quantile(0.75),
        p90: quantile(0.9),
        p95: quantile(0.95),
        p99: quantile(0.99),
        mean,
    }
}
