//! Records measurements, which `bench/serving/network_faults.py` compares with their targets.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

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

/// Prints a measurement, and appends it to the file that `STARLING_MEASUREMENTS` names. `name` should
/// include the unit. A missed target fails no test, because it may be the machine's fault.
pub(crate) fn record_value(name: &str, value: f64, target: f64) {
    eprintln!("measurement: {name}: {value:.2} (target {target})");
    if let Some(path) = std::env::var_os("STARLING_MEASUREMENTS") {
        let line = serde_json::json!({"name": name, "value": value, "target": target, "ok": value <= target});
        append(path, &line.to_string());
    }
}

/// Like [`record_value`], with a target in seconds.
pub(crate) fn record_duration(name: &str, elapsed: Duration, target: f64) {
    record_value(&format!("{name}, s"), elapsed.as_secs_f64(), target);
}

/// Whether `STARLING_LONG=1` selects the faults of the benchmarks.
pub(crate) fn uses_long_faults() -> bool {
    std::env::var_os("STARLING_LONG").is_some_and(|value| value == "1")
}

/// Returns `long` seconds if `STARLING_LONG=1`, otherwise `short` seconds.
pub(crate) fn fault_duration(short: u64, long: u64) -> Duration {
    Duration::from_secs(if uses_long_faults() { long } else { short })
}
