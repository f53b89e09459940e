//! Command line shared by the replay binaries: `MODE LOG [--threads N] [--rate R]`.

use std::fs::File;
use std::io::BufReader;

use super::operation_log::OperationLog;
use super::replay;
use super::replay::{IndexUnderTest, quantile};

/// A parsed replay command.
#[derive(Debug, Clone)]
pub struct ReplayCommand {
    /// `closed`, `apply`, `paced`, `rest`, `order`, `memory` or `check`.
    pub mode: String,
    /// The operations to replay.
    pub log: OperationLog,
    /// Threads that apply events.
    pub threads: usize,
    /// Block operations per second, for `paced`.
    pub rate: f64,
}

impl ReplayCommand {
    /// Parses the arguments, excluding the binary name, and loads the log.
    ///
    /// # Errors
    /// Fails if an argument is invalid or the log cannot be read.
    pub fn parse(arguments: &[String]) -> Result<Self, String> {
        let [mode, path, options @ ..] = arguments else {
            return Err(
                "usage: closed|apply|paced|rest|order|memory|check LOG [--threads N] [--rate R]"
                    .to_owned(),
            );
        };

        let option = |name: &str, default: f64| match options.iter().position(|arg| arg == name) {
            None => Ok(default),
            Some(position) => options
                .get(position + 1)
                .and_then(|arg| arg.parse().ok())
                .ok_or(format!("{name} must be a number")),
        };

        let threads = option("--threads", 1.0)? as usize;
        let rate = option("--rate", 1e7)?;
        let file = File::open(path).map_err(|error| format!("{path}: {error}"))?;
        let log = OperationLog::read(&mut BufReader::new(file))
            .map_err(|error| format!("{path}: {error}"))?;

        Ok(Self {
            mode: mode.clone(),
            log,
            threads: threads.max(1),
            rate,
        })
    }

    /// Runs the replay and returns the results as one line of JSON.
    ///
    /// # Errors
    /// Fails if the mode is unknown.
    pub fn run<S: IndexUnderTest>(&self, make_index: impl FnOnce() -> S) -> Result<String, String> {
        let log = &self.log;
        let format_latencies = |sorted: &[u64]| {
            let quantile_us = |fraction| quantile(sorted, fraction) as f64 / 1e3;
            format!(
                "\"p50_us\":{:.3},\"p99_us\":{:.3},\"p999_us\":{:.3}",
                quantile_us(0.5),
                quantile_us(0.99),
                quantile_us(0.999)
            )
        };

        Ok(match self.mode.as_str() {
            mode @ ("closed" | "apply") => {
                let result = replay::run_closed_loop(&mut make_index(), log, mode == "closed");
                let rate = result.blocks as f64 / result.elapsed.as_secs_f64();
                let elapsed = result.elapsed.as_secs_f64();
                let enqueue_seconds = result.enqueue_time.as_secs_f64();
                let blocks = result.blocks;
                let cpu = result.cpu.as_secs_f64();
                let cpu_ns_per_block = cpu * 1e9 / blocks.max(1) as f64;

                format!(
                    "{{\"block_ops\":{blocks},\"seconds\":{elapsed:.4},\"enqueue_seconds\":{enqueue_seconds:.4},\"rate\":{rate:.0},\
                     \"cpu_ns_per_block\":{cpu_ns_per_block:.2}}}"
                )
            }
            "paced" => {
                let result = replay::run_paced(&mut make_index(), log, self.rate);
                let lag = result.lag.as_secs_f64() * 1e3;
                let drain = result.drain.as_secs_f64() * 1e3;
                format!(
                    "{{{},\"behind_ms\":{lag:.3},\"drain_ms\":{drain:.3}}}",
                    format_latencies(&result.lookups)
                )
            }
            "rest" => {
                let mut index = make_index();
                replay::run_closed_loop(&mut index, log, false);
                let (sorted, total) = replay::run_idle_lookups(&mut index, log);
                let rate = sorted.len() as f64 / total.as_secs_f64();
                format!(
                    "{{{},\"lookups_per_s\":{rate:.0}}}",
                    format_latencies(&sorted)
                )
            }
            "order" => format!(
                "{{{}}}",
                format_latencies(&replay::run_in_order(&mut make_index(), log))
            ),
            "memory" => {
                let memory = replay::measure_memory(make_index, log);
                format!(
                    "{{\"before\":{:.1},\"pairs_before\":{},\"after\":{:.1},\"pairs_after\":{}}}",
                    memory.before.0, memory.before.1, memory.after.0, memory.after.1
                )
            }
            "check" => {
                let (checked, mismatches) = replay::check(&mut make_index(), log, 2_000);
                format!("{{\"checked\":{checked},\"mismatches\":{mismatches}}}")
            }
            mode => return Err(format!("unknown mode {mode}")),
        })
    }
}
