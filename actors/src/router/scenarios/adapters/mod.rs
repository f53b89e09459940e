//! Compares policies on 1,000 on-demand adapters with Zipf popularity.

mod cluster;
mod engine;

use std::time::Duration;

use self::cluster::{NUM_WARMUP_REQUESTS, NUM_WORKERS, replay};
use self::engine::Job;
use super::fleet::secs;
use crate::router::integer_hash::mix;
use crate::router::policy::{PolicyConfig, PolicyName, Scorer, ScoringContext};
use crate::router::workers::table::WorkerSlot;

const NUM_ADAPTERS: usize = 1_000;
const NUM_REQUESTS: usize = NUM_WARMUP_REQUESTS + 5_000;

/// Rendezvous hashing of the session's name, with costs that outweigh any load.
#[derive(Debug, Clone)]
struct ConsistentHashing;

impl Scorer for ConsistentHashing {
    fn name(&self) -> &'static str {
        "hash"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let key = ctx.request.session_key().unwrap();
        mix(ctx.workers.hash_key(slot), key) as f64
    }
}

/// Returns each policy, and whether it hashes the adapter's name. The last two do, without and with
/// bounded loads.
fn policies() -> [(PolicyConfig, bool); 4] {
    let least_loaded = PolicyConfig::named(PolicyName::LeastLoaded);
    [
        (PolicyConfig::default(), false),
        (least_loaded.clone(), false),
        (least_loaded.with_scorer(ConsistentHashing), true),
        (PolicyConfig::named(PolicyName::Session), true),
    ]
}

#[derive(Debug, Clone, Copy)]
struct Workload {
    num_slots: usize,
    exponent: f64,
    requests_per_sec: f64,
    load_ms: f64,
}

const TYPICAL: Workload = Workload {
    num_slots: 32,
    exponent: 1.0,
    requests_per_sec: 80.0,
    load_ms: 200.0,
};

impl Workload {
    /// Returns the share of requests for the 1, 2, ... most popular adapters.
    fn cumulative_shares(self) -> Vec<f64> {
        let weights = (1..=NUM_ADAPTERS).map(|rank| (rank as f64).powf(-self.exponent));
        let total: f64 = weights.clone().sum();
        let accumulate = |sum: &mut f64, weight| {
            *sum += weight;
            Some(*sum / total)
        };
        weights.scan(0.0, accumulate).collect()
    }

    /// Requests are independent, so no cache can expect fewer misses than one that always holds the
    /// most popular adapters, once each.
    fn min_loads_percent(self) -> f64 {
        let capacity = (NUM_WORKERS * self.num_slots).min(NUM_ADAPTERS);
        100.0 * (1.0 - self.cumulative_shares()[capacity - 1])
    }

    /// Returns Poisson arrivals with a mean of 512 prompt tokens and 128 output tokens.
    fn trace(self, seed: u64) -> Vec<Job> {
        let shares = self.cumulative_shares();
        let mut state = seed;
        let mut uniform = || {
            state = mix(state, 1);
            state as f64 / u64::MAX as f64
        };

        let mut arrived_at = secs(1);
        let job = |index| {
            arrived_at += Duration::from_secs_f64(-uniform().ln() / self.requests_per_sec);
            let quantile = uniform();
            let rank = shares.partition_point(|share| *share < quantile);
            Job {
                index,
                arrived_at,
                adapter: format!("a{rank}@{seed:016x}"),
                load_time: Duration::from_secs_f64((0.5 + uniform()) * self.load_ms / 1e3),
                prompt_tokens: 64 + (896.0 * uniform()) as u32,
                output_tokens: 16 + (-112.0 * uniform().ln()) as u32,
            }
        };
        (0..NUM_REQUESTS).map(job).collect()
    }

    /// Prints a table row, and returns whether the default policy has at most half the loads of
    /// least-loaded routing, and the lowest TTFT p99.
    fn compare(self, seed: u64) -> bool {
        let trace = self.trace(seed);
        let results = policies()
            .map(|(policy, is_sticky)| replay(&trace, policy, is_sticky, self.num_slots, seed));
        let [own, least_loaded, ..] = &results;
        let is_met = 2.0 * own.loads_percent <= least_loaded.loads_percent
            && results
                .iter()
                .all(|other| own.ttft_p99_ms <= other.ttft_p99_ms);

        let cells = results
            .map(|result| format!("{:.1} / {:.0}", result.loads_percent, result.ttft_p99_ms));
        println!(
            "{self:?} | {seed} | {:.1} | {} | {is_met}",
            self.min_loads_percent(),
            cells.join(" | ")
        );
        is_met
    }
}

fn print_header() {
    println!("Loads per 100 requests / TTFT p99 in ms");
    println!("workload | seed | bound | starling | least-loaded | hashing | bounded hashing | met");
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn default_policy_halves_loads_without_raising_tail_ttft() {
    print_header();
    assert_eq!([1, 2, 3].map(|seed| TYPICAL.compare(seed)), [true; 3]);
}

#[test]
#[ignore = "prints a table, and takes minutes"]
fn sweep() {
    let slots = [4, 8, 16, 64].map(|num_slots| Workload {
        num_slots,
        ..TYPICAL
    });
    let exponents = [0.6, 1.4].map(|exponent| Workload {
        exponent,
        ..TYPICAL
    });
    let rates = [20.0, 200.0].map(|requests_per_sec| Workload {
        requests_per_sec,
        ..TYPICAL
    });
    let load_times = [50.0, 800.0].map(|load_ms| Workload { load_ms, ..TYPICAL });
    let scarce = [Workload {
        num_slots: 2,
        requests_per_sec: 20.0,
        ..TYPICAL
    }];

    print_header();
    for workload in [&slots[..], &exponents, &rates, &load_times, &scarce].concat() {
        workload.compare(1);
    }
}
