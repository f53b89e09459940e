//! Deterministic simulation of real nodes. See `docs/testing.md`.
//!
//! A seed draws a [`scenario`]. The [`cluster`] runs `Node::start` on a simulated [`os`], while the
//! [`workload`] checks every answer and [`disturbance`]s are applied. Each seed has a process of its
//! own, because the clock, the random numbers and ractor's registries are global.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod application;
mod cluster;
mod disturbance;
mod history;
mod http;
mod object_store;
mod os;
mod run;
mod scenario;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use history::{REPORT_PREFIX, Report};
use tokio::process::Command;

const SEED_VARIABLE: &str = "STARLING_SIMULATION_SEED";
const DEFAULT_SEEDS: u64 = 8;
/// One in this many seeds runs twice.
const REPLAY_INTERVAL: u64 = 50;
/// Real time after which a seed has deadlocked or spins.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

fn env_u64(name: &str) -> Option<u64> {
    std::env::var_os(name).map(|value| value.to_string_lossy().parse().expect(name))
}

#[test]
fn invariants_hold_and_seeds_replay() {
    match env_u64(SEED_VARIABLE) {
        Some(seed) => run::simulate(seed),
        None => check_seeds(env_u64("STARLING_SIMULATION_SEEDS").unwrap_or(DEFAULT_SEEDS)),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn check_seeds(num_seeds: u64) {
    let parallelism = std::thread::available_parallelism().map_or(1, usize::from);
    let mut reports = stream::iter(0..num_seeds)
        .map(check_seed)
        .buffer_unordered(parallelism);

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

    for (event, count) in counts {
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
}

async fn check_seed(seed: u64) -> (u64, Report) {
    let mut report = run_in_child(seed).await;
    if seed.is_multiple_of(REPLAY_INTERVAL) && run_in_child(seed).await.digest != report.digest {
        report.violation = Some("a second run had a different history".to_owned());
    }
    (seed, report)
}

async fn run_in_child(seed: u64) -> Report {
    let child = Command::new(std::env::current_exe().unwrap())
        .arg("--nocapture")
        .env(SEED_VARIABLE, seed.to_string())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(SEED_TIMEOUT, child).await;
    let output = output
        .unwrap_or_else(|_| panic!("seed {seed} hangs"))
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let Some((_, report)) = stdout.rsplit_once(REPORT_PREFIX) else {
        panic!("seed {seed} ended with {} and no report", output.status);
    };
    serde_json::from_str(report).unwrap()
}
