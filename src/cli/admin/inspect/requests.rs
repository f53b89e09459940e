//! `starling requests`: lists recent routing decisions, or explains those of one request.

use clap::Args;
use starling_ids::RequestId;

use super::explain::explain_request;
use crate::admin::{AdminMessage, RequestRow};
use crate::cli::admin::args::{AdminArgs, print_failures};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

const EXAMPLES: &str = "\
Examples:
  starling requests
  starling requests --last 100 --json | jq '.requests[] | select(.outcome.ttft_ms > 500)'
  starling requests 6f1c9a0e5b7d4f2a8c3e1d0b9a876543

Lists the decisions of all routers, newest first, with the selected worker, the
predicted cache hit, and the predicted and actual TTFT. QUEUED is the time in the
router queue. A request that migrated, failed over or was preempted has one row
per attempt.

With an ID, shows the lowest-cost candidates of each routing decision, with their
predicted cache hits, load and costs (milliseconds under the default policy),
followed by the request's session, the reasons for cache misses and the actual
outcome. The `kv-load` term is the time to load offloaded blocks or to pull them
from a peer. Each router retains its last 1,024 decisions per model.

Exit codes: 0 success, 1 request not found, 2 usage error, 3 no node reachable.";

/// List recent requests, or explain how one was routed.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct RequestsArgs {
    /// The request to explain, from the x-request-id header (32 hex digits)
    #[arg(conflicts_with = "last")]
    id: Option<RequestId>,
    /// Number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    last: u32,
    #[command(flatten)]
    admin: AdminArgs,
}

impl RequestsArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        if let Some(request) = self.id {
            return explain_request(&self.admin, request).await;
        }

        let message = |reply| AdminMessage::Requests(self.last, reply);
        let response = self.admin.call(message).await?;
        print_failures("router ", &response.missing);

        let text = table::format(COLUMNS, &response.requests);
        self.admin.print_result(&response, &text)
    }
}

const COLUMNS: &[Column<RequestRow>] = &[
    ("request", |row| row.request.clone()),
    ("age", |row| format!("{:.0} s", row.ago_ms / 1e3)),
    ("worker", |row| row.worker.clone()),
    ("tenant", |row| table::text_or_dash(&row.tenant)),
    ("status", |row| row.status.to_string()),
    ("prompt", |row| row.prompt_tokens.to_string()),
    ("hit blocks", |row| row.hit_blocks.to_string()),
    ("queued", |row| {
        format_ms(Some(row.waited_ms).filter(|ms| *ms > 0.0))
    }),
    ("predicted ttft", |row| {
        format_ms(Some(row.predicted_ttft_ms))
    }),
    ("ttft", |row| format_ms(row.outcome.map(|end| end.ttft_ms))),
    ("output", |row| {
        or_dash(row.outcome.map(|end| end.output_tokens))
    }),
    ("e2e", |row| format_ms(row.outcome.map(|end| end.total_ms))),
];

fn format_ms(ms: Option<f64>) -> String {
    or_dash(ms.map(|ms| format!("{ms:.0} ms")))
}
