//! `starling workers`: lists the latency, errors and ejection state of each worker.

use clap::Args;
use starling_protocol::health::WorkerStats;

use super::admin_args::{AdminArgs, print_failures, print_json};
use super::error::CliError;
use super::table;
use crate::admin::{WorkersResponse, op};

const EXAMPLES: &str = "\
Examples:
  starling workers
  starling workers --json | jq '.workers[] | select(.ejection)'

Lists the routable workers as the routers see them. REQUESTS and ERRORS cover the
last minute, and include requests that another worker completed. TTFT excludes the
time in the router queue. KV is the share of the cache that running requests hold.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List the latency, errors and ejection state of each worker.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct WorkersArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl WorkersArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let response: WorkersResponse = self.admin.call(op::WORKERS, Vec::new()).await?;
        print_failures("router ", &response.missing);
        if self.admin.json {
            return print_json(&response);
        }

        let columns = [
            "worker", "model", "state", "requests", "errors", "ttft", "itl", "running", "waiting",
            "kv",
        ];
        let mut out = table::with_columns(&columns);
        out.add_rows(response.workers.into_iter().map(format_row));
        table::print(out);
        Ok(())
    }
}

fn format_row(stats: WorkerStats) -> [String; 10] {
    let state = match stats.ejection {
        Some(ejection) => ejection.to_string(),
        None if stats.is_slow => "slow".to_owned(),
        None => "ok".to_owned(),
    };
    [
        stats.worker,
        stats.model.to_string(),
        state,
        stats.requests.to_string(),
        stats.errors.to_string(),
        table::or_dash(stats.ttft_ms.map(|ms| format!("{ms:.0} ms"))),
        table::or_dash(stats.itl_ms.map(|ms| format!("{ms:.1} ms"))),
        stats.running.to_string(),
        stats.waiting.to_string(),
        table::or_dash(stats.kv_usage.map(|usage| format!("{:.0}%", usage * 100.0))),
    ]
}
