//! Measured figures against their targets: printed, and kept for `bench/serving/network_faults.py` when it asks.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

/// Factor by which a duration may exceed its target before a test fails. Benchmarks record the exact target.
const TIMING_SLACK: f64 = 3.0;

/// Appends a line to a file, whole even when several processes do.
fn append(path: impl AsRef<std::path::Path>, line: &str) {
    let written = File::options().create(true).append(true).open(path).and_then(|mut file| writeln!(file, "{line}"));
    if let Err(error) = written {
        eprintln!("not kept: {line}: {error}");
    }
}

/// Notes a figure and fails when it is above its target. `name` says what was measured, with its unit. Where figures are
/// gathered, a missed target is only noted, so that the rest of the test is measured too.
pub(crate) fn target(name: &str, seen: f64, at_most: f64) {
    check(name, seen, at_most, at_most);
}

fn check(name: &str, seen: f64, at_most: f64, limit: f64) {
    eprintln!("figure: {name}: {seen:.2} (target {at_most})");
    if let Some(path) = std::env::var_os("STARLING_FIGURES") {
        let line = serde_json::json!({"name": name, "value": seen, "target": at_most, "ok": seen <= at_most});
        append(path, &line.to_string());
        return;
    }
    assert!(seen <= limit, "{name}: {seen:.2} exceeds the limit of {limit} (target {at_most})");
}

/// Records a duration and fails if it exceeds [`TIMING_SLACK`] times its target in seconds.
pub(crate) fn seconds(name: &str, took: Duration, at_most: f64) {
    check(&format!("{name}, s"), took.as_secs_f64(), at_most, at_most * TIMING_SLACK);
}

/// How long a fault lasts: `short` in every run, `long` when the targets are measured in full.
pub(crate) fn lasting(short: u64, long: u64) -> Duration {
    let full = std::env::var_os("STARLING_LONG").is_some_and(|value| value == "1");
    Duration::from_secs(if full { long } else { short })
}
