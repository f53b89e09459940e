//! `starling requests`: lists recent routing decisions.

use clap::Args;

use super::admin_args::{AdminArgs, print_failures, print_json};
use super::error::CliError;
use super::table;
use crate::admin::{RequestRow, op};

const EXAMPLES: &str = "\
Examples:
  starling requests
  starling requests --last 100 --json | jq '.requests[] | select(.outcome.ttft_ms > 500)'
  starling why $(starling requests --last 1 --json | jq -r '.requests[0].request')

Lists the decisions of all routers, newest first, with the selected worker, the
predicted cache hit, and the predicted and actual TTFT. QUEUED is the time in the
router queue. A request that migrated, failed over or was preempted has one row
per attempt.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List recent requests with their routing decisions and latencies.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct RequestsArgs {
    /// Number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    last: u32,
    #[command(flatten)]
    admin: AdminArgs,
}

impl RequestsArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let body = rmp_serde::to_vec(&self.last).map_err(CliError::failed)?;
        let response: crate::admin::RequestsResponse = self.admin.call(op::REQUESTS, body).await?;
        print_failures("router ", &response.missing);
        if self.admin.json {
            return print_json(&response);
        }
        let columns = [
            "request",
            "age",
            "worker",
            "tenant",
            "status",
            "prompt",
            "hit blocks",
            "queued",
            "predicted ttft",
            "ttft",
            "output",
            "e2e",
        ];
        let mut out = table::with_columns(&columns);
        out.add_rows(response.requests.iter().map(format_row));
        table::print(out);
        Ok(())
    }
}

fn format_row(row: &RequestRow) -> [String; 12] {
    let ms = |value: f64| format!("{value:.0} ms");
    let outcome = row.outcome;
    [
        row.request.clone(),
        format!("{:.0} s", row.ago_ms / 1e3),
        row.worker.clone(),
        table::or_dash(Some(&row.tenant).filter(|tenant| !tenant.is_empty())),
        row.status.to_string(),
        row.prompt_tokens.to_string(),
        row.hit_blocks.to_string(),
        table::or_dash((row.waited_ms > 0.0).then(|| ms(row.waited_ms))),
        ms(row.predicted_ttft_ms),
        table::or_dash(outcome.map(|outcome| ms(outcome.ttft_ms))),
        table::or_dash(outcome.map(|outcome| outcome.output_tokens)),
        table::or_dash(outcome.map(|outcome| ms(outcome.total_ms))),
    ]
}
