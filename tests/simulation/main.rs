//! Deterministic simulation of real nodes. See `docs/development/testing.md`.
//!
//! A seed draws a [`scenario`]. The [`cluster`] runs `Node::start` on a simulated [`os`], in most
//! seeds beside a [`server`] that speaks vLLM's or SGLang's protocols. The [`workload`] checks every
//! answer while [`disturbance`]s are applied. Each seed has a process of its own, because the clock,
//! the random numbers and ractor's registries are global. The [`judge`] runs fixed workloads on the
//! same cluster, to compare the scheduler's mechanisms. The named [`scenarios`] each check one
//! behavior on nodes of their own choice.

mod application;
mod cluster;
mod coverage;
mod disturbance;
mod history;
mod http;
mod judge;
mod multimodal;
mod object_store;
mod operator;
mod oracle;
mod os;
mod planted_bugs;
mod run;
mod runner;
mod scenario;
mod scenarios;
mod server;
mod shared_devices;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use runner::{SEED_VARIABLE, env, run_seeds};

const DEFAULT_SEEDS: u64 = 8;

#[test]
fn invariants_hold_and_seeds_replay() {
    match env(SEED_VARIABLE) {
        Some(seed) => run::simulate(seed),
        None => check_seeds(env("STARLING_SIMULATION_SEEDS").unwrap_or(DEFAULT_SEEDS)),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn check_seeds(num_seeds: u64) {
    let mut reports = run_seeds(num_seeds, None);
    let mut counts = BTreeMap::<String, u64>::new();
    let mut elapsed = Duration::ZERO;
    let mut failed = Vec::new();
    while let Some((seed, report)) = reports.next().await {
        println!(
            "seed {seed}: {}",
            report.violation.as_deref().unwrap_or("ok")
        );
        failed.extend(report.violation.map(|_| seed));
        elapsed += report.elapsed;
        for (event, count) in report.counts {
            *counts.entry(event).or_default() += count;
        }
    }

    for (event, count) in &counts {
        println!("{count:>9}  {event}");
    }
    println!(
        "{num_seeds} seeds, {:.1} simulated hours",
        elapsed.as_secs_f64() / 3600.0
    );
    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; replay one with `make simulate SEED=n`"
    );
    if num_seeds >= coverage::MIN_SEEDS {
        coverage::check(&counts);
    }
}
