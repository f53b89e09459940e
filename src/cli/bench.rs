//! `starling bench`: a whole cluster on a virtual clock, under recorded or made-up traffic.
//!
//! Turns flags into traffic, a setup and a list of runs; prints a table, writes JSON and a picture. The runs are
//! [`starling_sim`]'s. Never: opens a socket, reads the data folder.

use std::io::IsTerminal;
use std::path::Path;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use clap::Subcommand;
use serde::Serialize;
use starling_router::policy::PolicyName;
use starling_sim::plot::svg;
use starling_sim::report::Quantiles;
use starling_sim::report::Slo;
use starling_sim::config::Faults;
use starling_sim::config::Setup;
use starling_sim::sweep::Pace;
use starling_sim::sweep::Point;
use starling_sim::sweep::Sweep;
use starling_sim::trace::Asked;
use starling_sim::trace::mooncake;
use starling_sim::workload::Agents;
use starling_sim::workload::Sessions;
use starling_sim::workload::agents;
use starling_sim::workload::sessions;

use super::error::Failure;
use super::table;
use crate::config::simulated_timing::timing;

const EXAMPLES: &str = "\
Examples:
  starling bench replay conversation_trace.jsonl --workers 8
      compare five policies on a Mooncake trace at six load levels
  starling bench replay TRACE --workers 8,32 --policy starling,dynamo --load 0.8,1.0 --json out.json --svg out.svg
  starling bench replay TRACE --speedup 1,2 --requests 3000
  starling bench replay TRACE --concurrency 256
  starling bench replay --sessions 20000 --rate 50 --turns 4 --workers 32 --gateways 1,8
  starling bench replay --agentic 500 --rate 2 --workers 8
  starling bench replay --sessions 20000 --rate 50 --gateways 8 --kill-owner-at 60 --freeze-gateway-at 90:60

The production router, index, scheduler and block pool run on a virtual clock
with simulated engines and networking. Results are deterministic. The `starling`
policy uses one router shard for all gateways; other policies route per gateway.

Columns (times in milliseconds):
  ideal   p99 TTFT with idle workers and an unbounded shared cache
  good    fraction of requests within --slo-ttft-ms and --slo-itl-ms
  hit     prefix cache hit rate
  next    prefix cache hit rate of follow-up requests
  cov     coefficient of variation of worker busy time
  regret  mean TTFT saving of the best alternative worker
  alone   fallback decisions made without a router shard

Load is relative to the saturation throughput of the `dynamo` policy.

Exit codes: 0 success, 1 request or I/O failure, 2 usage error.";

/// Benchmark routing policies in simulation.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Bench {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Replay a trace or a synthetic workload on a simulated cluster
    #[command(after_long_help = EXAMPLES)]
    Replay(Box<Replay>),
}

/// Arguments of `starling bench replay`.
#[derive(Debug, Args)]
struct Replay {
    /// Mooncake trace: JSON lines with timestamp, input_length, output_length, hash_ids
    #[arg(value_name = "TRACE", conflicts_with_all = ["sessions", "agentic"])]
    trace: Option<PathBuf>,
    /// Generate N multi-turn sessions instead of reading a trace
    #[arg(long, value_name = "N", conflicts_with = "agentic", help_heading = "Workload")]
    sessions: Option<usize>,
    /// Generate N branching agent sessions instead of reading a trace
    #[arg(long, value_name = "N", help_heading = "Workload")]
    agentic: Option<usize>,
    /// Session arrivals per second
    #[arg(long, value_name = "R", default_value_t = 10.0, help_heading = "Workload")]
    rate: f64,
    /// Mean number of turns per session
    #[arg(long, value_name = "T", default_value_t = 4.0, help_heading = "Workload")]
    turns: f64,
    /// Worker counts to sweep
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_value = "8", help_heading = "Cluster")]
    workers: Vec<usize>,
    /// Gateway counts to sweep
    #[arg(long, value_name = "G,..", value_delimiter = ',', default_value = "1", help_heading = "Cluster")]
    gateways: Vec<usize>,
    /// Policies: starling, dynamo, round-robin, random, p2c, least-loaded, session, prefix-hash
    #[arg(long, value_name = "P,..", value_delimiter = ',', value_parser = PolicyName::from_str,
        default_value = "starling,dynamo,p2c,round-robin,prefix-hash", help_heading = "Cluster")]
    policy: Vec<PolicyName>,
    /// Arrival rates as fractions of capacity [default for a trace: 0.5,0.7,0.8,0.9,1.0,1.2]
    #[arg(long, value_name = "L,..", value_delimiter = ',', conflicts_with_all = ["speedup", "concurrency"], help_heading = "Workload")]
    load: Vec<f64>,
    /// Arrival rate multipliers [default for synthetic workloads: 1]
    #[arg(long, value_name = "S,..", value_delimiter = ',', conflicts_with = "concurrency", help_heading = "Workload")]
    speedup: Vec<f64>,
    /// Run closed-loop with N concurrent requests
    #[arg(long, value_name = "N,..", value_delimiter = ',', help_heading = "Workload")]
    concurrency: Vec<usize>,
    /// Replay only the first N requests
    #[arg(long, value_name = "N", help_heading = "Workload")]
    requests: Option<usize>,
    /// SLO for time to first token
    #[arg(long, value_name = "MS", default_value_t = 2_000.0, help_heading = "Report")]
    slo_ttft_ms: f64,
    /// SLO for mean inter-token latency
    #[arg(long, value_name = "MS", default_value_t = 50.0, help_heading = "Report")]
    slo_itl_ms: f64,
    /// KV cache size per worker, in 16-token blocks
    #[arg(long, value_name = "N", default_value_t = 65_536, help_heading = "Engine")]
    blocks: u32,
    /// Maximum number of sequences per batch
    #[arg(long = "max-num-seqs", alias = "sequences-max", value_name = "N", default_value_t = 256, help_heading = "Engine")]
    sequences_max: u32,
    /// Maximum number of tokens per engine step
    #[arg(long = "max-num-batched-tokens", alias = "batch-tokens-max", value_name = "N", default_value_t = 8_192, help_heading = "Engine")]
    batch_tokens_max: u32,
    /// Step latency model: dynamo (the polynomial of Dynamo's mock engine), analytical or a TOML file
    #[arg(long, value_name = "NAME|FILE", default_value = "dynamo", help_heading = "Engine")]
    timing: String,
    /// One-way network latency in microseconds
    #[arg(long, value_name = "US", default_value_t = 200, help_heading = "Cluster")]
    link_us: u64,
    /// Time for a router failure to propagate to all gateways
    #[arg(long, value_name = "MS", default_value_t = 200, help_heading = "Cluster")]
    gossip_ms: u64,
    /// Kill the router that owns the shard at this time (requires the starling policy and two or more gateways)
    #[arg(long, value_name = "SECS", help_heading = "Fault injection")]
    kill_owner_at: Option<f64>,
    /// Pause a gateway at SECS for FOR seconds (requires two or more gateways)
    #[arg(long, value_name = "SECS:FOR", value_parser = freeze, help_heading = "Fault injection")]
    freeze_gateway_at: Option<(f64, f64)>,
    /// Random seed
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Workload")]
    seed: u64,
    /// Write the results as JSON
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    json: Option<PathBuf>,
    /// Plot TTFT against load as SVG
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    svg: Option<PathBuf>,
}

/// What `--json` holds.
#[derive(Debug, Serialize)]
struct Report {
    traffic: String,
    requests: usize,
    seed: u64,
    slo: Slo,
    points: Vec<Point>,
}

impl Bench {
    pub(super) fn run(self) -> Result<(), Failure> {
        let What::Replay(replay) = self.what;
        replay.run()
    }
}

impl Replay {
    fn run(&self) -> Result<(), Failure> {
        self.check()?;
        let (asked, traffic) = self.traffic()?;
        let slo = Slo { ttft_ms: self.slo_ttft_ms, itl_ms: self.slo_itl_ms };
        let mut points = Vec::new();
        for workers in &self.workers {
            for gateways in &self.gateways {
                let sweep = Sweep::new(&asked, self.setup(*workers, *gateways)?, slo);
                let own = self.serve(&sweep)?;
                print(&own);
                points.extend(own);
            }
        }
        let report = Report { traffic, requests: asked.len(), seed: self.seed, slo, points };
        self.write(&report)?;
        let failed: usize = report.points.iter().map(|point| point.summary.failed).sum();
        if failed > 0 { Err(Failure::Failed(format!("{failed} requests failed"))) } else { Ok(()) }
    }

    fn check(&self) -> Result<(), Failure> {
        let positive = [("--rate", &[self.rate][..]), ("--load", &self.load), ("--speedup", &self.speedup)];
        for (flag, values) in positive {
            if let Some(wrong) = values.iter().find(|value| !(1e-6..=1e6).contains(*value)) {
                return Err(Failure::Usage(format!("{flag} {wrong}: must be a number above 0")));
            }
        }
        if self.turns < 1.0 || !self.turns.is_finite() {
            return Err(Failure::Usage(format!("--turns {}: must be at least 1", self.turns)));
        }
        for (flag, values) in [("--workers", &self.workers), ("--gateways", &self.gateways)] {
            if values.iter().any(|value| !(1..=10_000).contains(value)) {
                return Err(Failure::Usage(format!("{flag}: must be whole numbers from 1 to 10000")));
            }
        }
        let faulty = self.kill_owner_at.is_some() || self.freeze_gateway_at.is_some();
        if faulty && self.gateways.iter().any(|gateways| *gateways < 2) {
            let rule = "--kill-owner-at and --freeze-gateway-at need --gateways 2 or more";
            return Err(Failure::Usage(rule.to_owned()));
        }
        if self.kill_owner_at.is_some_and(|at| !(0.0..=1e9).contains(&at)) {
            return Err(Failure::Usage("--kill-owner-at: must be seconds from 0".to_owned()));
        }
        Ok(())
    }

    fn traffic(&self) -> Result<(Vec<Asked>, String), Failure> {
        let most = self.requests.unwrap_or(usize::MAX);
        match (&self.trace, self.sessions, self.agentic) {
            (Some(path), ..) => {
                let mut asked = mooncake(path).map_err(Failure::failed)?;
                asked.truncate(most.max(1));
                Ok((asked, path.display().to_string()))
            }
            (None, Some(count), _) => {
                let what = Sessions { count: count.max(1), rate: self.rate, turns: self.turns, ..Sessions::default() };
                Ok((sessions(&what, self.seed), format!("{count} sessions, {} a second", self.rate)))
            }
            (None, None, Some(count)) => {
                let what = Agents { count: count.max(1), rate: self.rate, ..Agents::default() };
                Ok((agents(&what, self.seed), format!("{count} agents, {} a second", self.rate)))
            }
            (None, None, None) => {
                Err(Failure::Usage("no traffic: give a TRACE, --sessions N or --agentic N".to_owned()))
            }
        }
    }

    fn setup(&self, workers: usize, gateways: usize) -> Result<Setup, Failure> {
        let seconds = Duration::from_secs_f64;
        Ok(Setup {
            workers,
            gateways,
            blocks: self.blocks,
            sequences: self.sequences_max.max(1),
            step_tokens: self.batch_tokens_max.max(16),
            timing: timing(&self.timing).map_err(Failure::Usage)?,
            wire: Duration::from_micros(self.link_us),
            gossip: Duration::from_millis(self.gossip_ms),
            seed: self.seed,
            faults: Faults {
                kill_owner: self.kill_owner_at.map(seconds),
                freeze_gateway: self.freeze_gateway_at.map(|(at, lasts)| (seconds(at), seconds(lasts))),
            },
            ..Setup::default()
        })
    }

    fn serve(&self, sweep: &Sweep<'_>) -> Result<Vec<Point>, Failure> {
        let (workers, gateways) = (sweep.base.workers, sweep.base.gateways);
        let total = sweep.asked.len();
        let mut capacity = 0.0;
        let paces: Vec<Pace> = if !self.concurrency.is_empty() {
            self.concurrency.iter().map(|most| Pace::Closed((*most).max(1))).collect()
        } else if !self.speedup.is_empty() {
            self.speedup.iter().map(|speedup| Pace::Speedup(*speedup)).collect()
        } else if !self.load.is_empty() {
            self.load.iter().map(|load| Pace::Load(*load)).collect()
        } else if self.trace.is_some() {
            [0.5, 0.7, 0.8, 0.9, 1.0, 1.2].map(Pace::Load).to_vec()
        } else {
            vec![Pace::Speedup(1.0)]
        };
        println!("{workers} workers, {gateways} gateways, {total} requests, seed {}", self.seed);
        if matches!(paces.first(), Some(Pace::Load(_))) {
            capacity = sweep.capacity(shown("capacity", total)).map_err(Failure::failed)?;
            println!("capacity {capacity:.2} requests/s");
        }
        let mut points = Vec::new();
        for pace in paces {
            for policy in &self.policy {
                let name = format!("{pace:?} {}", policy.as_str());
                points.push(sweep.run(*policy, pace, capacity, shown(&name, total)).map_err(Failure::failed)?);
            }
        }
        Ok(points)
    }

    fn write(&self, report: &Report) -> Result<(), Failure> {
        let wrote = |flag: &str, path: &Path, text: String| {
            std::fs::write(path, text).map_err(|error| Failure::Failed(format!("{flag} {}: {error}", path.display())))
        };
        if let Some(path) = &self.json {
            wrote("--json", path, serde_json::to_string_pretty(report).map_err(Failure::failed)?)?;
        }
        if let Some(path) = &self.svg {
            let first = report.points.first().map(|point| (point.workers, point.gateways));
            let own: Vec<Point> =
                report.points.iter().filter(|point| Some((point.workers, point.gateways)) == first).cloned().collect();
            let (workers, gateways) = first.unwrap_or_default();
            wrote("--svg", path, svg(&own, &format!("{}: {workers} workers, {gateways} gateways", report.traffic)))?;
        }
        Ok(())
    }
}

/// Shows on a terminal, twice a second, how far a run is.
fn shown(name: &str, total: usize) -> impl FnMut(usize, Duration) + use<> {
    let (name, terminal, mut last) = (name.to_owned(), std::io::stderr().is_terminal(), Instant::now());
    move |ended, now| {
        if terminal && last.elapsed() >= Duration::from_millis(500) {
            last = Instant::now();
            eprint!("\r\x1b[K{name}: {ended} of {total} ended after {:.0} s\r", now.as_secs_f64());
        }
    }
}

fn freeze(text: &str) -> Result<(f64, f64), String> {
    let number = |part: &str| part.parse::<f64>().ok().filter(|number| (0.0..=1e9).contains(number));
    let parts = text.split_once(':').and_then(|(at, lasts)| Some((number(at)?, number(lasts)?)));
    parts.ok_or_else(|| "must be SECS:FOR, for example 90:60".to_owned())
}

fn print(points: &[Point]) {
    let head = [
        "load", "policy", "rate", "ttft p50", "p90", "p99", "ideal", "itl p50", "p90", "p99", "e2e p50", "p90", "p99",
        "good", "hit", "next", "cov", "regret", "alone", "failed",
    ];
    let mut out = table::table(&head);
    let three = |q: &Quantiles, digits: usize| [q.p50, q.p90, q.p99].map(|ms| format!("{ms:.digits$}"));
    for Point { load, policy, rate, summary, .. } in points {
        let mut row = vec![table::or_dash(load.map(|load| format!("{load:.2}"))), policy.clone(), format!("{rate:.1}")];
        row.extend(three(&summary.ttft, 0));
        row.push(format!("{:.0}", summary.ttft_ideal.p99));
        row.extend(three(&summary.itl, 1));
        row.extend(three(&summary.e2e, 0));
        let shares = [summary.goodput, summary.hit_rate, summary.follow_up_share, summary.load_cov];
        row.extend(shares.map(|share| format!("{share:.3}")));
        row.push(format!("{:.1}", summary.regret.mean));
        row.extend([summary.fallbacks, summary.failed].map(|count| count.to_string()));
        out.add_row(row);
    }
    table::print(out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_is_two_numbers() {
        assert_eq!(freeze("90:60"), Ok((90.0, 60.0)));
        assert!(freeze("90").is_err() && freeze("-1:2").is_err() && freeze("a:b").is_err());
    }
}
