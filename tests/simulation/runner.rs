//! Runs seeds in child processes.

use std::fmt::Debug;
use std::str::FromStr;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use tokio::process::Command;

use crate::history::{REPORT_PREFIX, Report};

pub(crate) const SEED_VARIABLE: &str = "STARLING_SIMULATION_SEED";
const SEED_TEST: &str = "invariants_hold_and_seeds_replay";
/// One in this many seeds runs twice.
const REPLAY_INTERVAL: u64 = 50;
/// Real time after which a seed has deadlocked or spins.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);
const LOG_TAIL_LINES: usize = 40;

/// Parses an environment variable, unless it is unset or empty.
pub(crate) fn env<T: FromStr<Err: Debug>>(name: &str) -> Option<T> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().parse().expect(name))
}

pub(crate) fn parallelism() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Runs the first `num_seeds` seeds on all cores. `bug` selects a planted bug.
pub(crate) fn run_seeds(num_seeds: u64, bug: Option<&str>) -> impl Stream<Item = (u64, Report)> {
    stream::iter(0..num_seeds)
        .map(move |seed| check_seed(seed, bug))
        .buffer_unordered(parallelism())
}

async fn check_seed(seed: u64, bug: Option<&str>) -> (u64, Report) {
    let mut report = run_in_child(seed, bug).await;
    if bug.is_none() && seed.is_multiple_of(REPLAY_INTERVAL) {
        report.counts.insert("seed replayed".to_owned(), 1);
        if run_in_child(seed, bug).await.digest != report.digest {
            report
                .violation
                .get_or_insert("a second run had a different history".to_owned());
        }
    }
    (seed, report)
}

async fn run_in_child(seed: u64, bug: Option<&str>) -> Report {
    let seed = seed.to_string();
    let bug = bug.map(|name| format!("PLANTED_{name}"));
    let variables = itertools::chain(
        [(SEED_VARIABLE, seed.as_str())],
        bug.as_deref().zip(Some("1")),
    );
    run_test_in_child(SEED_TEST, variables).await
}

/// Runs `test` with the environment `variables` that make it simulate once.
pub(crate) async fn run_test_in_child(
    test: &str,
    variables: impl IntoIterator<Item = (&str, &str)>,
) -> Report {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--nocapture", "--include-ignored", "--exact", test])
        .envs(variables)
        .kill_on_drop(true)
        .output();

    let failure = |violation: String| Report {
        violation: Some(violation),
        ..Report::default()
    };
    let Ok(output) = tokio::time::timeout(SEED_TIMEOUT, child).await else {
        return failure("the process hangs".to_owned());
    };
    let output = output.unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let (log, report) = match stdout.rsplit_once(REPORT_PREFIX) {
        Some((log, report)) => (log, serde_json::from_str(report).unwrap()),
        None => {
            let violation = format!("the process ended with {} and no report", output.status);
            (&*stdout, failure(violation))
        }
    };
    let lines: Vec<_> = log.lines().collect();
    Report {
        log_tail: lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"),
        ..report
    }
}
