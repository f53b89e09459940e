//! Checks measurements against their targets, or records them for
//! `bench/serving/network_faults.py`.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

/// Factor by which a duration may exceed its target before a test fails. Measurements recorded for
/// benchmarks carry the target without this slack.
const TIMING_SLACK: f64 = 3.0;

fn append(path: impl AsRef<std::path::Path>, line: &str) {
    let written = File::options()
        .create(true)
        .append(true)
        .open(path)
        .and_then(|mut file| writeln!(file, "{line}"));
    if let Err(error) = written {
        eprintln!("failed to record measurement {line}: {error}");
    }
}

/// Fails if `value` exceeds `target`. `name` should include the unit. If `STARLING_MEASUREMENTS`
/// names a file, records the value there instead of failing.
pub(crate) fn check_target(name: &str, value: f64, target: f64) {
    check(name, value, target, target);
}

fn check(name: &str, value: f64, target: f64, limit: f64) {
    eprintln!("measurement: {name}: {value:.2} (target {target})");
    if let Some(path) = std::env::var_os("STARLING_MEASUREMENTS") {
        let line = serde_json::json!({"name": name, "value": value, "target": target, "ok": value <= target});
        append(path, &line.to_string());
        return;
    }
    assert!(
        value <= limit,
        "{name}: {value:.2} exceeds the limit of {limit} (target {target})"
    );
}

/// Records a duration and fails if it exceeds [`TIMING_SLACK`] times its target in seconds.
pub(crate) fn check_duration(name: &str, elapsed: Duration, target: f64) {
    check(
        &format!("{name}, s"),
        elapsed.as_secs_f64(),
        target,
        target * TIMING_SLACK,
    );
}

/// Whether `STARLING_LONG=1` selects the faults of the benchmarks.
pub(crate) fn uses_long_faults() -> bool {
    std::env::var_os("STARLING_LONG").is_some_and(|value| value == "1")
}

/// Returns `long` seconds if `STARLING_LONG=1`, otherwise `short` seconds.
pub(crate) fn fault_duration(short: u64, long: u64) -> Duration {
    Duration::from_secs(if uses_long_faults() { long } else { short })
}
