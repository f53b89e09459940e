//! Microbenchmarks and their shared helpers for run metadata, statistics and argument parsing.

#[allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "benchmarks print their results, and their tasks end with the process"
)]
pub mod fleet;
#[allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "benchmarks print their results, and their tasks end with the process"
)]
pub mod links;
pub mod prefix_index;
pub mod worker_selection;

use std::path::PathBuf;
use std::process::Command;

use serde::Serialize;
use starling_hub::RepoCache;

/// The environment in which a benchmark ran.
#[derive(Debug, Clone, Serialize)]
pub struct RunMetadata {
    /// CPU model and core count.
    pub machine: String,
    /// One-minute load average. Results are unreliable if it exceeds the core count.
    pub load: String,
    /// The commit, with `+` when the working tree differs from it.
    pub commit: String,
    /// Seed for synthetic prompts.
    pub seed: u64,
    /// Number of compute threads.
    pub threads: usize,
    /// Name of the selected CPU kernels.
    pub kernels: String,
}

impl RunMetadata {
    /// Reads the machine details and the current commit.
    pub fn capture(seed: u64, threads: usize, kernels: &str) -> Self {
        let cpu = read("/proc/cpuinfo");
        let name = cpu
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .unwrap_or("unknown CPU");
        let name = name.trim_start_matches(['\t', ':', ' ']);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);

        let load = read("/proc/loadavg")
            .split(' ')
            .next()
            .unwrap_or("")
            .to_owned();

        let dirty = git(&["status", "--porcelain", "--untracked-files=no"])
            .is_some_and(|text| !text.is_empty());
        let commit = git(&["rev-parse", "--short", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());

        Self {
            machine: format!("{name}, {cores} cores"),
            load,
            commit: format!("{commit}{}", if dirty { "+" } else { "" }),
            seed,
            threads,
            kernels: kernels.to_owned(),
        }
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .args(arguments)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    String::from_utf8(output.stdout)
        .ok()
        .map(|text| text.trim().to_owned())
}

/// Returns the median, or 0 for an empty slice.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        len if len % 2 == 1 => sorted[len / 2],
        len => f64::midpoint(sorted[len / 2 - 1], sorted[len / 2]),
    }
}

/// Returns the CPU time of all threads of this process in seconds, or 0 if unavailable.
pub fn cpu_seconds() -> f64 {
    process_cpu_seconds("self")
}

fn process_cpu_seconds(pid: &str) -> f64 {
    /// `USER_HZ`, fixed by the Linux ABI.
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = read(&format!("/proc/{pid}/stat"));
    // Skip the command name, which may contain spaces and parentheses.
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap_or("")
        .split_whitespace()
        .collect();
    let ticks = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}

/// Linear congruential generator for reproducible prompts.
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number in `0..bound`.
    pub fn next_below(&mut self, bound: u32) -> u32 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % u64::from(bound.max(1))) as u32
    }
}

/// Parses the value of the flag `name`, or returns `default` if it is absent.
///
/// # Errors
/// Fails if the value is missing or invalid.
pub fn parse_flag<T: std::str::FromStr>(
    arguments: &[String],
    name: &str,
    default: T,
) -> Result<T, String> {
    let Some(index) = arguments.iter().position(|argument| argument == name) else {
        return Ok(default);
    };
    let value = arguments
        .get(index + 1)
        .ok_or_else(|| format!("{name} needs a value"))?;
    value
        .parse()
        .map_err(|_| format!("invalid value {value:?} for {name}"))
}

/// Returns the path of the default model, as downloaded by `make model`.
pub fn model_path() -> PathBuf {
    let cache = std::env::home_dir()
        .unwrap_or_default()
        .join(".cache/huggingface/hub");
    let name = "HuggingFaceTB/SmolLM2-135M-Instruct".parse().ok();
    name.and_then(|name| RepoCache::new(&cache, &name).cached_snapshot("main"))
        .unwrap_or(cache)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }

    #[test]
    fn parse_flag_handles_present_absent_and_invalid_values() {
        let line: Vec<String> = ["--threads", "2", "--runs", "x"]
            .map(str::to_owned)
            .to_vec();
        assert_eq!(parse_flag(&line, "--threads", 0usize), Ok(2));
        assert_eq!(parse_flag(&line, "--seed", 7u64), Ok(7));
        assert!(
            parse_flag(&line, "--runs", 1usize)
                .unwrap_err()
                .contains("--runs")
        );
    }
}
