//! Runs the simulation over ranges of seeds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::cluster::simulate;
use super::history::{History, InjectedBug, Invariant};

const DEFAULT_SEEDS: u64 = 200;

/// Faults and recovery paths that the default seeds must reach.
const REQUIRED_EVENTS: &[&str] = &[
    "Crash of a gateway",
    "Crash of a router",
    "Crash of a worker",
    "PowerLoss of a gateway",
    "PowerLoss of a router",
    "PowerLoss of a worker",
    "Freeze of a gateway",
    "Freeze of a router",
    "Freeze of a worker",
    "Partition of a gateway",
    "Partition of a router",
    "Partition of a worker",
    "LinkOutage of a worker",
    "ConnectionReset of a worker",
    "Congestion of a worker",
    "EngineErrors of a worker",
    "worker ejected",
    "declared down",
    "process restarted",
    "indexer restarted",
    "router actor restarted",
    "worker actor restarted",
    // Requests.
    "request completed",
    "request canceled",
    "request timed out",
    "request shed",
    "request lost with its gateway",
    "queued",
    "preempted",
    "route stream broken",
    "worker rejected a request",
    "worker resumed a request",
    "GatewayRetries",
    "GatewayFailovers resumed",
    "RouterFallbacks",
    // KV events.
    "engine events lost",
    "event batch dropped",
    "event batch duplicated",
    "event batch reordered",
    "event gap",
    "events replayed",
    "replay refused",
    "IndexRepairs",
    // KV transfers.
    "remote prefill Complete",
    "remote pull Complete",
    "consumer lease Aborted",
    "consumer lease Corrupt",
    "consumer lease PeerLost",
    "producer lease Expired",
    "producer lease PeerLost",
];

fn env_u64(name: &str) -> Option<u64> {
    std::env::var_os(name).map(|value| value.to_string_lossy().parse().expect(name))
}

/// The outcome of a range of seeds.
#[derive(Default)]
struct Summary {
    /// The number of events of each kind.
    counts: BTreeMap<String, u64>,
    failures: BTreeMap<u64, History>,
    num_seeds: u64,
}

impl Summary {
    fn count(&self, kind: &str) -> u64 {
        self.counts.get(kind).copied().unwrap_or(0)
    }

    fn add(&mut self, seed: u64, history: History) {
        for event in &history.events {
            *self.counts.entry(event.kind.clone()).or_default() += 1;
        }
        if let Some(violation) = &history.violation {
            println!("seed {seed}: {violation:?}");
            self.failures.insert(seed, history);
        }
        self.num_seeds += 1;
        if self.num_seeds.is_multiple_of(500) {
            println!("{} seeds, {} failed", self.num_seeds, self.failures.len());
        }
    }
}

fn simulate_in_parallel(num_seeds: u64) -> Summary {
    let next_seed = AtomicU64::new(0);
    let summary = Mutex::new(Summary::default());
    let run = || {
        let claimed = std::iter::repeat_with(|| next_seed.fetch_add(1, Ordering::Relaxed));
        for seed in claimed.take_while(|seed| *seed < num_seeds) {
            let history = simulate(seed, None);
            summary.lock().add(seed, history);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(run);
        }
    });
    summary.into_inner()
}

#[test]
fn invariants_hold_under_every_fault_and_recovery_path() {
    if let Some(seed) = env_u64("STARLING_SIMULATION_SEED") {
        let history = simulate(seed, None);
        println!("{history}");
        assert_eq!(history.violation, None);
        return;
    }

    let num_seeds = env_u64("STARLING_SIMULATION_SEEDS").unwrap_or(DEFAULT_SEEDS);
    let summary = simulate_in_parallel(num_seeds);
    for (kind, count) in &summary.counts {
        println!("{count:>9}  {kind}");
    }

    if let Some((seed, history)) = summary.failures.first_key_value() {
        panic!(
            "{} of {num_seeds} seeds failed, first with {:?}\nreproduce it with STARLING_SIMULATION_SEED={seed}",
            summary.failures.len(),
            history.violation,
        );
    }

    if num_seeds >= DEFAULT_SEEDS {
        let required = REQUIRED_EVENTS.iter();
        let missing: Vec<_> = required.filter(|kind| summary.count(kind) == 0).collect();
        assert!(missing.is_empty(), "no seed reached {missing:?}");

        // An error also ends a request, so the invariants alone would accept failing them all.
        let failed = summary.count("request failed");
        let started = summary.count("request started");
        assert!(
            failed * 20 < started,
            "{failed} of {started} requests failed"
        );
    }
}

#[test]
fn a_seed_determines_the_history() {
    let mut previous = History::default();
    for seed in 0..10 {
        let history = simulate(seed, None);
        // Another thread has other hash keys and another clock origin.
        let repeated = std::thread::spawn(move || simulate(seed, None)).join();
        assert!(history == repeated.unwrap(), "seed {seed} diverged");
        assert!(history != previous);
        previous = history;
    }
}

/// Injects `bug` and asserts that the first failing seed violates `invariant`.
fn assert_detected(bug: InjectedBug, invariant: Invariant) {
    let violation = (0..DEFAULT_SEEDS).find_map(|seed| simulate(seed, Some(bug)).violation);
    let violation = violation.expect("no seed detected the bug");
    assert_eq!(violation.invariant, invariant, "{}", violation.detail);
}

#[test]
fn injected_reservation_leak_is_detected() {
    assert_detected(InjectedBug::LeakReservation, Invariant::ReservationsReturn);
}

#[test]
fn injected_block_leak_is_detected() {
    assert_detected(InjectedBug::LeakBlocks, Invariant::BlocksReturn);
}

#[test]
fn injected_lease_leak_is_detected() {
    assert_detected(InjectedBug::LeakLease, Invariant::LeasesEnd);
}

#[test]
fn injected_repeated_token_is_detected() {
    assert_detected(InjectedBug::RepeatToken, Invariant::TokensMatch);
}

#[test]
fn injected_index_drift_is_detected() {
    assert_detected(InjectedBug::SkipResync, Invariant::IndexConverges);
}

#[test]
fn injected_missed_deadline_is_detected() {
    assert_detected(InjectedBug::IgnoreDeadline, Invariant::RequestsEnd);
}
