//! Measures worker selection latency at different cluster sizes.
//!
//! - `choose`: filters, scorers and picker only, on the fixture of `dynamo-kv-router`'s
//!   `worker_selection` benchmark (a 2,048-token prompt, partly cached on 31 of every 32 workers).
//! - `decide`: `choose` plus eligibility checks, recording the decision, and reserving and
//!   releasing capacity on the selected worker.
//! - `lookup-few`, `lookup-all`: index lookup for a 10,000-token prompt that is partly cached on
//!   eight or on all workers.
//! - `e2e-few`, `e2e-all`: that lookup plus the routing decision.
//! - `grant`: dispatching one queued request.

mod fixture;
mod queue_dispatch;

use std::hint::black_box;
use std::time::Instant;

use fixture::{CacheDistribution, RouterFixture};
use serde::Serialize;
use starling_router::policy::{PolicyConfig, PolicyName, ScoringBuffers, ScoringContext};

/// Latency percentiles of one benchmark case.
#[derive(Debug, Clone, Serialize)]
pub struct LatencyRow {
    /// Case name, as listed in the module documentation.
    pub case: &'static str,
    /// Name of the routing policy.
    pub policy: &'static str,
    /// Number of workers.
    pub workers: usize,
    /// Median latency.
    pub p50_ns: u64,
    /// 99th percentile latency.
    pub p99_ns: u64,
    /// Number of samples.
    pub samples: usize,
}

/// Runs every case for one policy and worker count.
///
/// # Errors
/// Fails if the fixture cannot be built or no worker is selected.
pub fn measure(
    policy: PolicyName,
    workers: usize,
    samples: usize,
) -> Result<Vec<LatencyRow>, String> {
    let name = policy.as_str();
    let row = |case, times| row(case, name, workers, times);
    let mut rows = vec![
        row("choose", measure_policy(policy, workers, samples)?),
        row("decide", measure_decision(policy, workers, samples)?),
    ];

    let cases = [
        ("lookup-few", "e2e-few", CacheDistribution::EightWorkers),
        ("lookup-all", "e2e-all", CacheDistribution::AllWorkers),
    ];
    for (lookup_name, total_name, distribution) in cases {
        let (lookup, total) = measure_end_to_end(policy, workers, distribution, samples)?;
        rows.extend([row(lookup_name, lookup), row(total_name, total)]);
    }

    rows.push(row(
        "grant",
        queue_dispatch::measure_dispatch(policy, workers, samples)?,
    ));
    Ok(rows)
}

fn row(
    case: &'static str,
    policy: &'static str,
    workers: usize,
    mut times: Vec<u64>,
) -> LatencyRow {
    times.sort_unstable();
    let percentile = |fraction: f64| {
        times
            .get((times.len() as f64 * fraction) as usize)
            .copied()
            .unwrap_or_default()
    };
    LatencyRow {
        case,
        policy,
        workers,
        p50_ns: percentile(0.5),
        p99_ns: percentile(0.99),
        samples: times.len(),
    }
}

fn measure_policy(policy: PolicyName, workers: usize, samples: usize) -> Result<Vec<u64>, String> {
    let fixture = RouterFixture::dynamo_workload(PolicyName::Starling, workers)?;
    let mut policy = PolicyConfig::named(policy).build();
    let mut scratch = ScoringBuffers::default();
    let hits = fixture.hits_by_slot();
    let eligible: Vec<usize> = (0..workers).collect();
    let request = fixture.request(0);

    // With few workers, a single call is too short to time, so time batches.
    let batch_size = (2_000 / workers).clamp(1, 64) as u64;
    let mut times = Vec::with_capacity(samples);
    for sample in 0..samples as u64 {
        let start = Instant::now();
        for random in sample * batch_size..(sample + 1) * batch_size {
            let context = ScoringContext {
                request: &request,
                workers: fixture.router.workers(),
                hits: &hits,
                offloaded: &[],
                seed: random,
            };
            black_box(policy.select(black_box(&context), black_box(&eligible), &mut scratch));
        }
        times.push(elapsed_ns(start) / batch_size);
    }

    Ok(times)
}

fn measure_decision(
    policy: PolicyName,
    workers: usize,
    samples: usize,
) -> Result<Vec<u64>, String> {
    let mut fixture = RouterFixture::dynamo_workload(policy, workers)?;
    let hits = fixture.hits.clone();
    let mut times = Vec::with_capacity(samples);
    for sample in 0..samples {
        let start = Instant::now();
        let decision = fixture.decide(sample, |router, request, now| {
            router.select_worker(request, black_box(&hits), now)
        });
        let reservation = decision.ok_or("no worker selected")?.reservation;
        let released = fixture.router.release(reservation);
        times.push(elapsed_ns(start));
        if !released {
            return Err("reservation not found".to_owned());
        }
    }
    Ok(times)
}

/// Returns the latencies of the lookup alone and of the lookup plus decision.
fn measure_end_to_end(
    policy: PolicyName,
    workers: usize,
    distribution: CacheDistribution,
    samples: usize,
) -> Result<(Vec<u64>, Vec<u64>), String> {
    let (mut fixture, index) = RouterFixture::with_index(policy, workers, distribution)?;
    let mut lookups = Vec::new();
    let mut times = Vec::with_capacity(samples);
    for sample in 0..samples {
        let start = Instant::now();
        let overlaps = index.overlaps(fixture.prompt(), usize::MAX);
        lookups.push(elapsed_ns(start));
        let resolve_worker = |owner| index.resolve_owner(owner);
        let decision = fixture.decide(sample, |router, request, now| {
            router.select_from_overlaps(request, &overlaps, resolve_worker, now)
        });
        times.push(elapsed_ns(start));
        let reservation = decision.ok_or("no worker selected")?.reservation;
        fixture.router.release(reservation);
    }
    Ok((lookups, times))
}

fn elapsed_ns(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
