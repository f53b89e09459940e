//! Runs each scenario on each transport and checks the results against the performance targets.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::handshake::measure_handshakes;
use super::workload::{BoxError, Report, runtime};
use crate::{RunMetadata, median, parse_flag};

/// Printed in the report header only. This benchmark uses no randomness.
const SEED: u64 = 0;

struct Scenario {
    name: &'static str,
    transports: &'static [&'static str],
    arguments: &'static [&'static str],
    /// Rounds for `mesh` (Starling) and `bare` (the raw TCP baseline). Other transports run at most
    /// three.
    rounds: usize,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario {
        name: "unpaced",
        transports: &["bare", "mesh", "tls", "loop", "actors", "velo"],
        arguments: &["--streams", "1000", "--warm", "300", "--measure", "1000"],
        rounds: 7,
    },
    Scenario {
        name: "paced",
        transports: &["bare", "mesh", "tls", "actors", "velo"],
        arguments: &[
            "--streams",
            "1000",
            "--interval",
            "20000",
            "--warm",
            "500",
            "--measure",
            "2000",
        ],
        rounds: 7,
    },
    Scenario {
        name: "unary",
        transports: &["bare", "mesh", "tls", "actors", "velo"],
        arguments: &["--calls", "4000"],
        rounds: 7,
    },
    Scenario {
        name: "10k",
        transports: &["mesh", "bare"],
        arguments: &[
            "--streams",
            "10000",
            "--interval",
            "100000",
            "--warm",
            "1500",
            "--measure",
            "2000",
            "--stuck",
            "1",
        ],
        rounds: 3,
    },
];

/// Runs the selected scenarios and prints the results.
///
/// `velo` is included if its binary is in `target/peers/release` or at `STARLING_BENCH_PEERS`.
///
/// # Errors
/// Fails if `mesh` or `bare` fails. Other failing transports are skipped.
pub fn run(arguments: &[String]) -> Result<(), BoxError> {
    let only: String = parse_flag(arguments, "--only", String::new())?;
    let selected: String = parse_flag(arguments, "--carriers", String::new())?;
    let rounds: usize = parse_flag(arguments, "--rounds", 0)?;

    let metadata = RunMetadata::capture(SEED, 2, "none");
    println!(
        "{}, load {}, commit {}, seed {SEED}",
        metadata.machine, metadata.load, metadata.commit
    );
    println!("source on core 0, sink on core 1; transports interleaved; medians");

    let mut rows = Vec::new();
    for scenario in SCENARIOS
        .iter()
        .filter(|scenario| only.is_empty() || only == scenario.name)
    {
        let transports: Vec<&str> = (scenario.transports.iter().copied())
            .filter(|transport| {
                selected.is_empty() || selected.split(',').any(|name| name == *transport)
            })
            .filter(|transport| {
                *transport != "velo" || executable_for("velo").is_ok_and(|path| path.exists())
            })
            .collect();

        let reports = run_rounds(
            scenario,
            &transports,
            if rounds > 0 { rounds } else { scenario.rounds },
        )?;
        print_scenario(scenario, &transports, &reports);
        rows.extend(check_targets(scenario.name, &reports));
    }

    if only.is_empty() || only == "handshake" {
        let (full, resumed) = runtime()?.block_on(measure_handshakes(50))?;
        println!(
            "\nTLS handshake, connect to first response byte, both peers in one process, median of 50"
        );
        println!(
            "  full     {:6.2} ms, {:6.2} ms CPU",
            full.wall_ms, full.cpu_ms
        );
        println!(
            "  resumed  {:6.2} ms, {:6.2} ms CPU",
            resumed.wall_ms, resumed.cpu_ms
        );
    }

    println!(
        "\n{:<58} {:>12} {:>12} {:>8} {:>8}  ok",
        "metric", "mesh", "bare", "ratio", "target"
    );
    for TargetResult {
        label,
        mesh,
        bare,
        ratio,
        target,
        ok,
    } in &rows
    {
        println!(
            "{label:<58} {mesh:>12} {bare:>12} {ratio:>8} {target:>8}  {}",
            if *ok { "yes" } else { "NO" }
        );
    }
    Ok(())
}

type ReportsByTransport = BTreeMap<&'static str, Vec<Report>>;

fn run_rounds(
    scenario: &Scenario,
    transports: &[&'static str],
    rounds: usize,
) -> Result<ReportsByTransport, BoxError> {
    let mut reports = ReportsByTransport::new();
    for round in 0..rounds {
        for transport in transports.iter().copied() {
            let required = matches!(transport, "mesh" | "bare");
            if !required && round >= 3 {
                continue;
            }
            match measure(transport, scenario.arguments) {
                Ok(report) => reports.entry(transport).or_default().push(report),
                Err(error) if required => return Err(error),
                Err(error) => eprintln!("{} {transport}: {error}", scenario.name),
            }
        }
    }
    Ok(reports)
}

/// Overrides the path of the `bench/peers/velo` binary.
const PEER_BINARY_ENV: &str = "STARLING_BENCH_PEERS";

fn executable_for(transport: &str) -> Result<PathBuf, BoxError> {
    let current_exe = std::env::current_exe()?;
    if transport != "velo" {
        return Ok(current_exe);
    }
    if let Some(path) = std::env::var_os(PEER_BINARY_ENV) {
        return Ok(path.into());
    }
    let target = current_exe
        .parent()
        .and_then(|release| release.parent())
        .ok_or("target directory not found")?;
    Ok(target.join("peers/release/starling-bench-peers"))
}

/// Kills the child process on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The child may have exited already.
        self.0.kill().unwrap_or_default();
        self.0.wait().map(drop).unwrap_or_default();
    }
}

fn spawn_child(
    transport: &str,
    role: &str,
    arguments: &[&str],
) -> Result<(ChildGuard, BufReader<std::process::ChildStdout>), BoxError> {
    let mut command = Command::new(executable_for(transport)?);
    command
        .args(["side", role, "--carrier", transport])
        .args(arguments)
        .stdout(Stdio::piped())
        .stdin(Stdio::null());
    let mut child = command.spawn()?;
    let stdout = child.stdout.take().ok_or("child stdout is not piped")?;
    Ok((ChildGuard(child), BufReader::new(stdout)))
}

fn measure(transport: &str, arguments: &[&str]) -> Result<Report, BoxError> {
    let (source, mut stdout) = spawn_child(transport, "source", &[])?;
    let mut address = String::new();
    stdout.read_line(&mut address)?;
    let pid = source.0.id().to_string();
    let source_args = ["--address", address.trim(), "--pid", pid.as_str()];
    let (_sink, mut stdout) = spawn_child(transport, "sink", &[&source_args, arguments].concat())?;
    let mut report = String::new();
    stdout.read_line(&mut report)?;
    serde_json::from_str(&report)
        .map_err(|error| format!("{transport}: no report ({error})").into())
}

fn median_metric(
    reports: &ReportsByTransport,
    transport: &str,
    metric: impl Fn(&Report) -> f64,
) -> f64 {
    median(
        &reports
            .get(transport)
            .into_iter()
            .flatten()
            .map(metric)
            .collect::<Vec<_>>(),
    )
}

fn print_scenario(scenario: &Scenario, transports: &[&str], reports: &ReportsByTransport) {
    println!("\n{}: {}", scenario.name, scenario.arguments.join(" "));
    println!(
        "  {:<9} {:>12} {:>10} {:>14} {:>10} {:>10} {:>10} {:>9} {:>8} {:>8}",
        "transport",
        "tokens/s",
        "calls/s",
        "CPU ns (src)",
        "p50 us",
        "p99 us",
        "RSS MB",
        "idle MB",
        "retained",
        "gap ms"
    );

    for transport in transports {
        let median_of = |metric: fn(&Report) -> f64| median_metric(reports, transport, metric);
        println!(
            "  {:<9} {:>12.0} {:>10.0} {:>7.0} ({:>4.0}) {:>10.1} {:>10.1} {:>10.1} {:>9.1} {:>8.3} {:>8.1}",
            transport,
            median_of(|report| report.tokens_per_s),
            median_of(|report| report.calls_per_s),
            median_of(|report| report.cpu_ns),
            median_of(|report| report.source_cpu_ns),
            median_of(|report| report.p50_us),
            median_of(|report| report.p99_us),
            median_of(|report| report.rss_bytes) / 1e6,
            median_of(|report| report.baseline_rss_bytes) / 1e6,
            median_of(|report| report.retained_throughput),
            median_of(|report| report.longest_gap_ms),
        );
    }
}

/// One row of the summary table.
struct TargetResult {
    label: String,
    mesh: String,
    bare: String,
    ratio: String,
    target: String,
    ok: bool,
}

/// Returns the median of the per-round `mesh / bare` ratios, pairing runs that are adjacent in
/// time.
fn median_ratio(reports: &ReportsByTransport, metric: impl Fn(&Report) -> f64) -> f64 {
    let mesh = reports.get("mesh");
    let bare = reports.get("bare");
    let pairs = mesh.into_iter().flatten().zip(bare.into_iter().flatten());
    median(
        &pairs
            .map(|(mesh, bare)| metric(mesh) / metric(bare))
            .collect::<Vec<_>>(),
    )
}

fn check_targets(scenario: &str, reports: &ReportsByTransport) -> Vec<TargetResult> {
    let relative_target =
        |label: &str, metric: fn(&Report) -> f64, min: Option<f64>, max: Option<f64>| {
            let measured_ratio = median_ratio(reports, metric);
            TargetResult {
                label: label.to_owned(),
                mesh: format!("{:.1}", median_metric(reports, "mesh", metric)),
                bare: format!("{:.1}", median_metric(reports, "bare", metric)),
                ratio: format!("{measured_ratio:.2}"),
                target: min.map_or_else(
                    || format!("<= {:.1}", max.unwrap_or(0.0)),
                    |min| format!(">= {min:.1}"),
                ),
                ok: measured_ratio > 0.0
                    && min.is_none_or(|min| measured_ratio >= min)
                    && max.is_none_or(|max| measured_ratio <= max),
            }
        };

    let absolute_target = |label: &str, value: f64, target: &str, ok: bool| TargetResult {
        label: label.to_owned(),
        mesh: format!("{value:.2}"),
        bare: String::new(),
        ratio: String::new(),
        target: target.to_owned(),
        ok,
    };

    match scenario {
        "unpaced" => vec![
            relative_target(
                "1,000 streams unpaced, tokens/s",
                |report| report.tokens_per_s,
                Some(0.8),
                None,
            ),
            relative_target(
                "1,000 streams unpaced, CPU ns per token",
                |report| report.cpu_ns,
                None,
                Some(1.3),
            ),
        ],
        "paced" => vec![
            relative_target(
                "1,000 streams x 50 tokens/s, p50 us",
                |report| report.p50_us,
                None,
                Some(1.5),
            ),
            relative_target(
                "1,000 streams x 50 tokens/s, p99 us",
                |report| report.p99_us,
                None,
                Some(2.0),
            ),
            relative_target(
                "1,000 streams x 50 tokens/s, CPU ns per token",
                |report| report.cpu_ns,
                None,
                Some(1.3),
            ),
        ],
        "unary" => vec![relative_target(
            "unary call of 64 bytes, p50 us",
            |report| report.p50_us,
            None,
            Some(1.3),
        )],
        _ => {
            let median_of = |metric: fn(&Report) -> f64| median_metric(reports, "mesh", metric);
            let rss_mb = median_of(|report| report.rss_bytes) / 1e6;
            let retained = median_of(|report| report.retained_throughput);
            let gap = median_of(|report| report.longest_gap_ms);

            vec![
                absolute_target(
                    "10,000 streams open, combined RSS in MB",
                    rss_mb,
                    "<= 200",
                    rss_mb > 0.0 && rss_mb <= 200.0,
                ),
                absolute_target(
                    "10,000 streams, one reader stalled: throughput retained",
                    retained,
                    ">= 0.95",
                    retained >= 0.95,
                ),
                absolute_target(
                    "10,000 streams at 10/s: longest gap, ms",
                    gap,
                    "<= 1000",
                    gap > 0.0 && gap <= 1000.0,
                ),
            ]
        }
    }
}
