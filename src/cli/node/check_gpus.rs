//! `starling check-gpus`: tests the paths that KV blocks take to and from a GPU.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use itertools::Itertools;
use starling_actors::path_check::HostReport;
use starling_kv_transport::{TransportKind, TransportPreference, UcxConfig};

use crate::cli::admin::args::print_json;
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config::env_var;
use crate::gpu_check::{self, CheckOptions, CheckResults, CheckedPair, PARENT_ENV};
use crate::node::process::shutdown_signals::ShutdownSignals;

const EXAMPLES: &str = "\
Examples:
  starling check-gpus
      check every pair of GPUs on this machine
  starling check-gpus --nodes 2 --key-file KEY --allow-unencrypted-kv --bind 10.0.0.5:7450
  starling check-gpus --nodes 2 --key-file KEY --allow-unencrypted-kv 10.0.0.5:7450
      run on two machines to check RDMA between them as well

The command needs no engine, model or running node, and about 1.2 GiB on each GPU.
Each machine prints the reads into its own GPUs.

Exit codes: 0 all copies are correct and every pair has a direct path, 1 failure, 2 usage error.";

/// Test the path, bandwidth and correctness of KV copies between GPUs, and to and from host memory.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct CheckGpusArgs {
    /// The --bind address of this command on another machine
    #[arg(value_name = "SEED", requires = "nodes")]
    seeds: Vec<String>,
    /// Number of machines that run this command together [default: 1]
    #[arg(long, value_name = "N", requires = "key_file", value_parser = clap::value_parser!(u8).range(1..))]
    nodes: Option<u8>,
    /// Address for the other machines' commands to join [default: a free port]
    #[arg(long, value_name = "ADDR")]
    bind: Option<SocketAddr>,
    /// Key that all machines share, such as the cluster's
    #[arg(long, value_name = "FILE", env = "STARLING_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Allow UCX, which has no encryption. It is the only direct path between machines
    #[arg(long)]
    allow_unencrypted_kv: bool,
    /// Use UCX on one machine too, in place of CUDA IPC
    #[arg(long, requires = "allow_unencrypted_kv")]
    force_ucx: bool,
    /// Path to libucp.so.0, as for `starling up`
    #[arg(long, value_name = "FILE", env = "STARLING_UCX_LIB")]
    ucx_lib: Option<PathBuf>,
    /// Transports that UCX may use, as for `starling up`
    #[arg(long, value_name = "LIST", env = "STARLING_UCX_TLS")]
    ucx_tls: Option<String>,
    /// Check host memory, as used by engines that run on the CPU
    #[arg(long)]
    cpu: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
}

impl CheckGpusArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let options = self.options();
        if let Some(parent) = env_var(PARENT_ENV) {
            let served = gpu_check::serve_parent(options, &parent).await;
            return served.map_err(CliError::failed);
        }
        if options.num_machines > 1 && self.seeds.is_empty() && self.bind.is_none() {
            return Err(CliError::usage(
                "--nodes needs --bind on the first machine, and that address as a seed on the others",
            ));
        }

        let mut signals = ShutdownSignals::listen().map_err(CliError::failed)?;
        let style = ProgressStyle::with_template("{spinner} checked {pos} pairs");
        let progress = ProgressBar::no_length().with_style(style.map_err(CliError::failed)?);
        let mut results = CheckResults::default();
        let checking = Box::pin(gpu_check::check(&options, &mut results, || progress.inc(1)));
        let checked = tokio::select! {
            checked = checking => checked.map_err(CliError::failed),
            _ = signals.recv() => Err(CliError::failed("interrupted by a signal")),
        };
        progress.finish_and_clear();

        let CheckResults { host, pairs } = &results;
        if self.json {
            print_json(&results)?;
        } else if !host.is_empty() {
            print_host_copies(host);
            print_pairs(pairs);
        }

        checked?;
        if let Some(HostReport {
            device,
            error: Some(error),
            ..
        }) = host.iter().find(|report| report.error.is_some())
        {
            return Err(CliError::Failed(format!(
                "copies between {device} and host memory failed: {error}"
            )));
        }
        match pairs.iter().filter(|pair| verdict(pair) != "ok").count() {
            0 => Ok(()),
            count => Err(CliError::Failed(format!(
                "{count} of {} pairs failed; without a direct path, blocks move through host memory, which is slower; do not serve on machines that report WRONG BYTES",
                pairs.len()
            ))),
        }
    }

    fn options(&self) -> CheckOptions {
        CheckOptions {
            seeds: self.seeds.clone(),
            num_machines: self.nodes.map_or(1, usize::from),
            bind: self.bind,
            key_file: self.key_file.clone(),
            uses_cpu: self.cpu,
            transports: TransportPreference {
                forced: self.force_ucx.then_some(TransportKind::Ucx),
                allow_unencrypted: self.allow_unencrypted_kv,
                port: 0,
                ucx: UcxConfig {
                    library: self.ucx_lib.clone(),
                    transports: self.ucx_tls.clone(),
                },
            },
        }
    }
}

fn verdict(pair: &CheckedPair) -> &'static str {
    let report = &pair.report;
    if report.failures.iter().any(|failure| failure.is_corrupt) {
        "WRONG BYTES"
    } else if report.path.is_none() {
        "no direct path"
    } else {
        "ok"
    }
}

fn format_rate(bytes_per_second: Option<f64>) -> String {
    table::or_dash(bytes_per_second.map(|rate| format!("{:.2}", rate / 1e9)))
}

fn print_host_copies(reports: &[HostReport]) {
    let mut out = table::with_columns(&["device", "load GB/s", "save GB/s", "verdict"]);
    for report in reports {
        out.add_row([
            report.device.clone(),
            format_rate(report.load_bytes_per_second),
            format_rate(report.save_bytes_per_second),
            report.error.as_ref().map_or("ok", |_| "FAILED").to_owned(),
        ]);
    }
    table::print(out);
    table::print_line("");
}

fn print_pairs(pairs: &[CheckedPair]) {
    let mut out = table::with_columns(&["from", "to", "path", "GB/s", "verdict"]);
    for pair in pairs {
        let report = &pair.report;
        out.add_row([
            format!("{} {}", pair.source_node, report.source),
            format!("{} {}", pair.target_node, report.target),
            report.path.map_or("staged", |path| path.label()).to_owned(),
            format_rate(report.bytes_per_second),
            verdict(pair).to_owned(),
        ]);
    }
    table::print(out);

    let failures = pairs.iter().flat_map(|pair| &pair.report.failures);
    let reasons = failures.map(|failure| format!("{} failed: {}", failure.path, failure.reason));
    for (count, reason) in reasons.sorted().dedup_with_count() {
        table::print_line(&format!("for {count} of the pairs, {reason}"));
    }
}
