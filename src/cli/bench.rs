//! `starling bench`: replays a trace or synthetic workload on a simulated cluster.
//!
//! Runs a [`starling_replay`] parameter sweep on a virtual clock and reports it as a table, JSON or
//! SVG.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde::Serialize;
use starling_actors::router::policy::{DynamoWeights, PolicyName};
use starling_replay::agent_sessions::{
    AgentClients, AgentSession, read_agent_sessions, replay_sessions,
};
use starling_replay::config::{KvConfig, ReplayConfig};
use starling_replay::plot::render_svg;
use starling_replay::report::{Quantiles, Slo};
use starling_replay::sweep::{ArrivalMode, Sweep, SweepPoint};
use starling_replay::trace::{TraceRequest, read_mooncake};
use starling_replay::workload::{
    AgentWorkload, SessionWorkload, generate_agents, generate_sessions,
};

use super::error::CliError;
use super::table;
use crate::config::engine::simulated_timing::load_timing;

const EXAMPLES: &str = "\
Examples:
  starling bench replay conversation_trace.jsonl --workers 8
      compare five policies on a Mooncake trace at six load levels
  starling bench replay TRACE --workers 8,32 --policy starling,dynamo --load 0.8,1.0 --json out.json --svg out.svg
  starling bench replay TRACE --speedup 1,2 --requests 3000
  starling bench replay TRACE --concurrency 256
  starling bench replay TRACE --host-gib 192 --transfer-gb-per-sec 10 --dynamo-weights prefill=8,overlap=2
  starling bench replay TRACE --prefill-workers 4 --transfer-gb-per-sec 10
  starling bench replay --agent-sessions sessions.jsonl --concurrency 200,400 --policy starling,dynamo
  starling bench replay --sessions 20000 --rate 50 --turns 4 --workers 32 --gateways 1,8
  starling bench replay --agentic 500 --rate 2 --workers 8

The production router, index, scheduler and block pool run on a virtual clock
with simulated engines and networking. Results are deterministic. The `starling`
policy uses one router shard for all gateways; other policies route per gateway.

Columns (times in milliseconds):
  ideal      p99 TTFT with idle workers and an unbounded shared cache
  goodput    fraction of requests within --slo-ttft-ms and --slo-itl-ms
  hit        prefix cache hit rate
  follow-up  prefix cache hit rate of follow-up requests
  cov        coefficient of variation of worker busy time

With offloading or KV transfers, a second table splits the hit rate by source and
compares it with that of an unbounded cache shared by all workers.

With --agent-sessions, `rate` is requests per second, and a second table shows the
fraction of requests that waited for KV memory and the TTFT of the chats.

Load is relative to the saturation throughput of the `dynamo` policy.

Exit codes: 0 success, 1 request or I/O failure, 2 usage error.";

/// Benchmark routing policies by trace replay.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Replay a trace or a synthetic workload on a simulated cluster
    #[command(after_long_help = EXAMPLES)]
    Replay(Box<ReplayArgs>),
}

/// Arguments of `starling bench replay`.
#[derive(Debug, Args)]
struct ReplayArgs {
    /// Mooncake trace: JSON lines with timestamp, input_length, output_length, hash_ids
    #[arg(value_name = "TRACE", conflicts_with_all = ["sessions", "agentic"])]
    trace: Option<PathBuf>,
    /// Generate N multi-turn sessions instead of reading a trace
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "agentic",
        help_heading = "Workload"
    )]
    sessions: Option<usize>,
    /// Generate N branching agent sessions instead of reading a trace
    #[arg(long, value_name = "N", help_heading = "Workload")]
    agentic: Option<usize>,
    /// Replay recorded agent sessions with --concurrency clients; one JSON session per line
    #[arg(long, value_name = "FILE", requires = "concurrency", help_heading = "Workload",
        conflicts_with_all = ["trace", "sessions", "agentic", "requests", "svg"])]
    agent_sessions: Option<PathBuf>,
    /// Virtual time to replay agent sessions for; the first quarter is not measured
    #[arg(long, value_name = "SECS", default_value_t = 1_800, requires = "agent_sessions",
        value_parser = clap::value_parser!(u64).range(1..=86_400), help_heading = "Workload")]
    duration_secs: u64,
    /// Percentage of requests that are short chats between the agents' turns
    #[arg(long, value_name = "PERCENT", default_value_t = 0, requires = "agent_sessions",
        value_parser = clap::value_parser!(u8).range(0..=90), help_heading = "Workload")]
    chat_percent: u8,
    /// Wait target of agents in the starling policy; 0 never holds one [default: as for a node]
    #[arg(long, value_name = "SECS", help_heading = "Cluster",
        value_parser = clap::value_parser!(u64).range(0..=86_400))]
    max_session_wait_secs: Option<u64>,
    /// Session arrivals per second
    #[arg(
        long,
        value_name = "R",
        default_value_t = 10.0,
        help_heading = "Workload"
    )]
    rate: f64,
    /// Mean number of turns per session
    #[arg(
        long,
        value_name = "T",
        default_value_t = 4.0,
        help_heading = "Workload"
    )]
    turns: f64,
    /// Worker counts to sweep
    #[arg(
        long,
        value_name = "N,..",
        value_delimiter = ',',
        default_value = "8",
        help_heading = "Cluster"
    )]
    workers: Vec<usize>,
    /// Gateway counts to sweep
    #[arg(
        long,
        value_name = "G,..",
        value_delimiter = ',',
        default_value = "1",
        help_heading = "Cluster"
    )]
    gateways: Vec<usize>,
    /// Policies: starling, dynamo, round-robin, random, p2c, least-loaded, session, prefix-hash
    #[arg(long, value_name = "P,..", value_delimiter = ',', value_parser = PolicyName::from_str,
        default_value = "starling,dynamo,p2c,round-robin,prefix-hash", help_heading = "Cluster")]
    policy: Vec<PolicyName>,
    /// Weights of the dynamo policy: overlap, overlap-decay, host, disk, prefill, request
    #[arg(long, value_name = "NAME=W,..", value_parser = DynamoWeights::from_str, help_heading = "Cluster")]
    dynamo_weights: Option<DynamoWeights>,
    /// Keep each request on the worker that caches over half of its prompt, whatever the load
    #[arg(long, help_heading = "Cluster")]
    sticky: bool,
    /// Arrival rates as fractions of capacity [default for a trace: 0.5,0.7,0.8,0.9,1.0,1.2]
    #[arg(long, value_name = "L,..", value_delimiter = ',', conflicts_with_all = ["speedup", "concurrency"], help_heading = "Workload")]
    load: Vec<f64>,
    /// Arrival rate multipliers [default for synthetic workloads: 1]
    #[arg(
        long,
        value_name = "S,..",
        value_delimiter = ',',
        conflicts_with = "concurrency",
        help_heading = "Workload"
    )]
    speedup: Vec<f64>,
    /// Run closed-loop with N concurrent requests
    #[arg(
        long,
        value_name = "N,..",
        value_delimiter = ',',
        help_heading = "Workload"
    )]
    concurrency: Vec<usize>,
    /// Replay only the first N requests
    #[arg(long, value_name = "N", help_heading = "Workload")]
    requests: Option<usize>,
    /// SLO for time to first token
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 2_000.0,
        help_heading = "Report"
    )]
    slo_ttft_ms: f64,
    /// SLO for mean inter-token latency
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 50.0,
        help_heading = "Report"
    )]
    slo_itl_ms: f64,
    /// KV cache size per worker, in blocks
    #[arg(
        long,
        value_name = "N",
        default_value_t = 65_536,
        help_heading = "Engine"
    )]
    blocks: u32,
    /// Maximum number of sequences per batch
    #[arg(long, value_name = "N", default_value_t = 256, help_heading = "Engine")]
    max_num_seqs: u32,
    /// Maximum number of tokens per engine step
    #[arg(
        long,
        value_name = "N",
        default_value_t = 8_192,
        help_heading = "Engine"
    )]
    max_num_batched_tokens: u32,
    /// Step latency model: dynamo (the polynomial of Dynamo's mock engine), analytical or a TOML
    /// file
    #[arg(
        long,
        value_name = "NAME|FILE",
        default_value = "dynamo",
        help_heading = "Engine"
    )]
    timing: String,
    /// One-way network latency in microseconds
    #[arg(
        long,
        value_name = "US",
        default_value_t = 200,
        help_heading = "Cluster"
    )]
    link_us: u64,
    /// Random seed
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Workload")]
    seed: u64,
    /// Write the results as JSON
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    json: Option<PathBuf>,
    /// Plot TTFT against load as SVG
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    svg: Option<PathBuf>,
    #[command(flatten)]
    kv: KvArgs,
}

/// Offload tiers and KV transfers of the simulated workers.
#[derive(Debug, Args)]
#[command(next_help_heading = "Offloading and KV transfer")]
struct KvArgs {
    /// Tokens per KV block; larger blocks replay long prompts faster
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    block_size: u32,
    /// KV cache size of one token; the default is Llama 3 8B with an FP8 cache
    #[arg(long, value_name = "KIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    kv_kib_per_token: u32,
    /// Host memory tier per worker
    #[arg(long, value_name = "GIB", default_value_t = 0)]
    host_gib: u32,
    /// Make host memory repeat the device, as vLLM's own offloading does
    #[arg(long, requires = "host_gib")]
    inclusive_host_tier: bool,
    /// Disk tier per worker
    #[arg(long, value_name = "GIB", default_value_t = 0)]
    disk_gib: u32,
    /// Bandwidth from host memory to the device
    #[arg(long, value_name = "GB/S", default_value_t = 25.0, value_parser = parse_bandwidth)]
    host_gb_per_sec: f64,
    /// Disk bandwidth, shared by reads and writes
    #[arg(long, value_name = "GB/S", default_value_t = 5.0, value_parser = parse_bandwidth)]
    disk_gb_per_sec: f64,
    /// Enable peer pulls, with this bandwidth per worker and direction
    #[arg(long, value_name = "GB/S", value_parser = parse_bandwidth)]
    transfer_gb_per_sec: Option<f64>,
    /// Disaggregate: N of the workers only prefill, and the others only decode
    #[arg(long, value_name = "N", requires = "transfer_gb_per_sec")]
    prefill_workers: Option<usize>,
}

impl KvArgs {
    fn config(&self) -> KvConfig {
        KvConfig {
            block_size: self.block_size,
            is_exclusive: !self.inclusive_host_tier,
            bytes_per_token: u64::from(self.kv_kib_per_token) << 10,
            host_bytes: u64::from(self.host_gib) << 30,
            disk_bytes: u64::from(self.disk_gib) << 30,
            host_bandwidth: self.host_gb_per_sec * 1e9,
            disk_bandwidth: self.disk_gb_per_sec * 1e9,
            network_bandwidth: self.transfer_gb_per_sec.map(|rate| rate * 1e9),
        }
    }

    fn is_enabled(&self) -> bool {
        self.host_gib > 0 || self.disk_gib > 0 || self.transfer_gb_per_sec.is_some()
    }
}

enum Workload {
    Trace(Vec<TraceRequest>),
    /// The requests depend on the number of clients.
    Agents(Vec<AgentSession>),
}

/// Contents of the `--json` file.
#[derive(Debug, Serialize)]
struct ReplayReport {
    traffic: String,
    requests: usize,
    seed: u64,
    slo: Slo,
    points: Vec<SweepPoint>,
}

impl BenchArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let BenchCommand::Replay(replay) = self.command;
        replay.run()
    }
}

impl ReplayArgs {
    fn run(&self) -> Result<(), CliError> {
        self.validate()?;

        let (workload, traffic) = self.load_workload()?;
        let mut points = Vec::new();
        for workers in &self.workers {
            for gateways in &self.gateways {
                let config = self.replay_config(*workers, *gateways)?;
                let sweep_points = match &workload {
                    Workload::Trace(trace) => {
                        self.run_sweep(&Sweep::new(trace, config, self.slo()))?
                    }
                    Workload::Agents(sessions) => self.run_agents(sessions, config)?,
                };
                print_results(&sweep_points);
                if matches!(workload, Workload::Agents(_)) {
                    print_session_waits(&sweep_points);
                }
                if self.kv.is_enabled() {
                    print_hit_sources(&sweep_points);
                }
                points.extend(sweep_points);
            }
        }

        let report = ReplayReport {
            traffic,
            requests: match &workload {
                Workload::Trace(trace) => trace.len(),
                Workload::Agents(sessions) => {
                    sessions.iter().map(|session| session.turns.len()).sum()
                }
            },
            seed: self.seed,
            slo: self.slo(),
            points,
        };
        self.write_report(&report)?;

        let failed: usize = report.points.iter().map(|point| point.summary.failed).sum();
        if failed > 0 {
            Err(CliError::Failed(format!("{failed} requests failed")))
        } else {
            Ok(())
        }
    }

    fn validate(&self) -> Result<(), CliError> {
        let positive_flags = [
            ("--rate", &[self.rate][..]),
            ("--load", &self.load),
            ("--speedup", &self.speedup),
        ];
        for (flag, values) in positive_flags {
            if let Some(invalid) = values.iter().find(|value| !(1e-6..=1e6).contains(*value)) {
                return Err(CliError::Usage(format!(
                    "{flag} {invalid}: must be a number from 0.000001 to 1000000"
                )));
            }
        }

        if self.turns < 1.0 || !self.turns.is_finite() {
            let message = format!("--turns {}: must be at least 1", self.turns);
            return Err(CliError::Usage(message));
        }

        for (flag, values) in [("--workers", &self.workers), ("--gateways", &self.gateways)] {
            if values.iter().any(|value| !(1..=10_000).contains(value)) {
                return Err(CliError::Usage(format!(
                    "{flag}: must be integers from 1 to 10000"
                )));
            }
        }

        Ok(())
    }

    fn slo(&self) -> Slo {
        Slo {
            ttft_ms: self.slo_ttft_ms,
            itl_ms: self.slo_itl_ms,
        }
    }

    fn load_workload(&self) -> Result<(Workload, String), CliError> {
        let Some(path) = &self.agent_sessions else {
            let (trace, description) = self.load_trace()?;
            return Ok((Workload::Trace(trace), description));
        };
        let sessions = read_agent_sessions(path).map_err(CliError::failed)?;
        Ok((Workload::Agents(sessions), path.display().to_string()))
    }

    fn load_trace(&self) -> Result<(Vec<TraceRequest>, String), CliError> {
        let limit = self.requests.unwrap_or(usize::MAX);

        match (&self.trace, self.sessions, self.agentic) {
            (Some(path), ..) => {
                let mut workload = read_mooncake(path).map_err(CliError::failed)?;
                workload.truncate(limit.max(1));
                Ok((workload, path.display().to_string()))
            }
            (None, Some(count), _) => {
                let config = SessionWorkload {
                    count: count.max(1),
                    rate: self.rate,
                    turns: self.turns,
                    ..SessionWorkload::default()
                };
                let description = format!("{count} sessions at {}/s", self.rate);
                Ok((generate_sessions(&config, self.seed), description))
            }
            (None, None, Some(count)) => {
                let config = AgentWorkload {
                    count: count.max(1),
                    rate: self.rate,
                    ..AgentWorkload::default()
                };
                let description = format!("{count} agents at {}/s", self.rate);
                Ok((generate_agents(&config, self.seed), description))
            }
            (None, None, None) => Err(CliError::Usage(
                "no workload: pass a TRACE, --sessions N, --agentic N or --agent-sessions FILE"
                    .to_owned(),
            )),
        }
    }

    fn replay_config(&self, workers: usize, gateways: usize) -> Result<ReplayConfig, CliError> {
        let mut defaults = ReplayConfig::default();
        if let Some((queue, secs)) = defaults.queue.as_mut().zip(self.max_session_wait_secs) {
            queue.max_session_wait_ms = Some(secs * 1_000);
        }

        Ok(ReplayConfig {
            workers,
            gateways,
            prefill_workers: self.kv.prefill_workers.unwrap_or(0),
            dynamo_weights: self.dynamo_weights.unwrap_or_default(),
            is_sticky: self.sticky,
            kv_blocks: self.blocks,
            kv: self.kv.config(),
            max_num_seqs: self.max_num_seqs.max(1),
            max_num_batched_tokens: self.max_num_batched_tokens.max(16),
            timing: load_timing(&self.timing)?,
            network_latency: Duration::from_micros(self.link_us),
            seed: self.seed,
            ..defaults
        })
    }

    fn run_agents(
        &self,
        sessions: &[AgentSession],
        mut config: ReplayConfig,
    ) -> Result<Vec<SweepPoint>, CliError> {
        let duration = Duration::from_secs(self.duration_secs);
        config.window = Some(duration / 4..duration);
        println!(
            "{} workers, {} gateways, {:?} clients, {} s, seed {}",
            config.workers, config.gateways, self.concurrency, self.duration_secs, self.seed
        );

        let mut points = Vec::new();
        for &count in &self.concurrency {
            let clients = AgentClients {
                count,
                ramp_up: duration / 8,
                duration,
                chat_fraction: f64::from(self.chat_percent) / 100.0,
            };
            let trace = replay_sessions(sessions, clients, self.seed);
            let sweep = Sweep::new(&trace, config.clone(), self.slo());
            for policy in &self.policy {
                let name = format!("{count} clients {}", policy.as_str());
                let progress = progress_reporter(&name, trace.len());
                let point = sweep.run(*policy, ArrivalMode::Clients(count), 0.0, progress);
                points.push(point.map_err(CliError::failed)?);
            }
        }
        Ok(points)
    }

    fn run_sweep(&self, sweep: &Sweep<'_>) -> Result<Vec<SweepPoint>, CliError> {
        let workers = sweep.base.workers;
        let gateways = sweep.base.gateways;
        let total = sweep.trace.len();

        let mut capacity = 0.0;
        let load_levels: Vec<ArrivalMode> = if !self.concurrency.is_empty() {
            let limits = self.concurrency.iter().map(|&limit| limit.max(1));
            limits.map(ArrivalMode::ClosedLoop).collect()
        } else if !self.speedup.is_empty() {
            let speedups = self.speedup.iter().copied();
            speedups.map(ArrivalMode::Speedup).collect()
        } else if !self.load.is_empty() {
            self.load.iter().copied().map(ArrivalMode::Load).collect()
        } else if self.trace.is_some() {
            Vec::from([0.5, 0.7, 0.8, 0.9, 1.0, 1.2].map(ArrivalMode::Load))
        } else {
            vec![ArrivalMode::Speedup(1.0)]
        };

        println!(
            "{workers} workers, {gateways} gateways, {total} requests, seed {}",
            self.seed
        );
        if matches!(load_levels.first(), Some(ArrivalMode::Load(_))) {
            capacity = sweep
                .measure_capacity(progress_reporter("capacity", total))
                .map_err(CliError::failed)?;
            println!("capacity {capacity:.2} requests/s");
        }

        let mut points = Vec::new();
        for level in load_levels {
            for policy in &self.policy {
                let name = format!("{level:?} {}", policy.as_str());
                let point = sweep.run(*policy, level, capacity, progress_reporter(&name, total));
                points.push(point.map_err(CliError::failed)?);
            }
        }
        Ok(points)
    }

    fn write_report(&self, report: &ReplayReport) -> Result<(), CliError> {
        let write_file = |flag: &str, path: &Path, text: String| {
            std::fs::write(path, text)
                .map_err(|error| CliError::Failed(format!("{flag} {}: {error}", path.display())))
        };
        if let Some(path) = &self.json {
            let json = serde_json::to_string_pretty(report).map_err(CliError::failed)?;
            write_file("--json", path, json)?;
        }
        if let Some(path) = &self.svg {
            // The plot shows the first cluster size only.
            let mut points = report.points.clone();
            let cluster_size = |point: &SweepPoint| (point.workers, point.gateways);
            let (workers, gateways) = points.first().map(cluster_size).unwrap_or_default();
            points.retain(|point| cluster_size(point) == (workers, gateways));
            let title = format!("{}: {workers} workers, {gateways} gateways", report.traffic);
            write_file("--svg", path, render_svg(&points, &title))?;
        }
        Ok(())
    }
}

/// Returns a callback that prints progress every 500 ms if standard error is a terminal.
fn progress_reporter(name: &str, total: usize) -> impl FnMut(usize, Duration) + use<> {
    let name = name.to_owned();
    let is_terminal = std::io::stderr().is_terminal();
    let mut last_update = Instant::now();
    move |finished, now| {
        if is_terminal && last_update.elapsed() >= Duration::from_millis(500) {
            last_update = Instant::now();
            eprint!(
                "\r\x1b[K{name}: {finished} of {total} requests finished after {:.0} s\r",
                now.as_secs_f64()
            );
        }
    }
}

fn parse_bandwidth(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (1e-3..=1e6).contains(rate));
    rate.ok_or_else(|| "must be a number from 0.001 to 1000000".to_owned())
}

fn print_session_waits(points: &[SweepPoint]) {
    let mut out = table::with_columns(&["clients", "policy", "waited", "chat ttft p50", "p99"]);
    for point in points {
        let chat_ttft = point.summary.chat_ttft;
        let format_ms = |ms: f64| table::or_dash((ms > 0.0).then(|| format!("{ms:.0}")));
        out.add_row([
            table::or_dash(point.concurrency),
            point.policy.clone(),
            format!("{:.3}", point.summary.session_waits),
            format_ms(chat_ttft.p50),
            format_ms(chat_ttft.p99),
        ]);
    }

    table::print(out);
}

fn print_hit_sources(points: &[SweepPoint]) {
    let mut out = table::with_columns(&[
        "policy",
        "rate",
        "device",
        "host",
        "disk",
        "peer",
        "hit",
        "unbounded",
        "remote prefills",
    ]);

    for point in points {
        let summary = &point.summary;
        let sources = summary.hit_sources;
        let ratios = [
            sources.device,
            sources.host,
            sources.disk,
            sources.peer,
            summary.hit_rate,
            summary.hit_rate_ideal,
        ];
        let mut row = vec![point.policy.clone(), format!("{:.1}", point.rate)];
        row.extend(ratios.map(|ratio| format!("{ratio:.3}")));
        row.push(summary.remote_prefills.to_string());
        out.add_row(row);
    }

    table::print(out);
}

fn print_results(points: &[SweepPoint]) {
    let columns = [
        "load",
        "policy",
        "rate",
        "ttft p50",
        "p90",
        "p99",
        "ideal",
        "itl p50",
        "p90",
        "p99",
        "e2e p50",
        "p90",
        "p99",
        "goodput",
        "hit",
        "follow-up",
        "cov",
        "failed",
    ];
    let mut out = table::with_columns(&columns);

    let format_quantiles =
        |q: &Quantiles, digits: usize| [q.p50, q.p90, q.p99].map(|ms| format!("{ms:.digits$}"));

    for point in points {
        let summary = &point.summary;
        let load = point.load.map(|load| format!("{load:.2}"));
        let clients = point.concurrency.map(|count| format!("{count} clients"));
        let mut row = vec![
            table::or_dash(load.or(clients)),
            point.policy.clone(),
            format!("{:.1}", point.rate),
        ];
        row.extend(format_quantiles(&summary.ttft, 0));
        row.push(format!("{:.0}", summary.ttft_ideal.p99));
        row.extend(format_quantiles(&summary.itl, 1));
        row.extend(format_quantiles(&summary.e2e, 0));
        let ratios = [
            Some(summary.goodput),
            Some(summary.hit_rate),
            (summary.follow_up_ideal > 0.0).then_some(summary.follow_up_share),
            Some(summary.load_cov),
        ];
        row.extend(ratios.map(|ratio| table::or_dash(ratio.map(|ratio| format!("{ratio:.3}")))));
        row.push(summary.failed.to_string());
        out.add_row(row);
    }

    table::print(out);
}
