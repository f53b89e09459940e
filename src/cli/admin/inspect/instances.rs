//! `starling instances`: lists the endpoint instances registered in service discovery.

use clap::Args;
use itertools::Itertools;

use crate::admin::{AdminMessage, InstanceRow};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

const EXAMPLES: &str = "\
Examples:
  starling instances
  starling instances gpu-1/0
  starling instances --json | jq '[.[] | select(.lifecycle == \"serving\")] | length'

Lifecycle states: joining, warming, serving, draining, drained, gone. Requests go
to `serving` instances on live nodes, and to suspect nodes only as a last resort.
Workers of one model with different weights, templates or context lengths are
different versions, which share traffic in proportion to capacity.

BATCH is the sequences and the tokens per step that routers plan with. For an
engine that states no limits, they are nominal.

Processing shows which component renders prompts and parses output: the gateway,
the engine, or either one per request (auto). A pooling model serves only
embeddings or reranking.

Exit codes: 0 success, 1 no such instance, 2 usage error, 3 no node reachable.";

/// List the workers, routers, gateways and services in service discovery.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct InstancesArgs {
    /// Show every field, status and label of the instances with this name or node
    name: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl InstancesArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let mut rows: Vec<InstanceRow> = self.admin.call(AdminMessage::Instances).await?;
        let Some(wanted) = &self.name else {
            let text = table::format(COLUMNS, &rows);
            return self.admin.print_result(&rows, &text);
        };

        rows.retain(|row| name(row) == wanted || row.node == *wanted);
        if rows.is_empty() {
            return Err(CliError::failed(format!(
                "no instance or node is named {wanted:?}; `starling instances` lists them"
            )));
        }
        let text = rows.iter().map(format_details).join("\n\n");
        self.admin.print_result(&rows, &text)
    }
}

fn name(row: &InstanceRow) -> &String {
    row.worker.as_ref().unwrap_or(&row.endpoint)
}

fn format_details(row: &InstanceRow) -> String {
    let mut out = table::with_columns(&["field", "value"]);
    for (heading, cell) in COLUMNS {
        out.add_row([(*heading).to_owned(), cell(row)]);
    }
    for (field, value) in row.status.iter().filter(|(field, _)| *field != "role") {
        // A reason may quote an engine's response.
        out.add_row([field.clone(), value.replace(char::is_control, " ")]);
    }
    table::render(out)
}

const COLUMNS: &[Column<InstanceRow>] = &[
    ("name", |row| name(row).clone()),
    ("node", |row| row.node.clone()),
    ("kind", |row| row.kind.clone()),
    ("lifecycle", |row| row.lifecycle.clone()),
    ("node state", |row| row.node_state.clone()),
    ("routable", |row| match &row.excluded {
        Some(reason) => format!("no: {reason}"),
        None => row.routable.clone(),
    }),
    ("role", |row| or_dash(row.status.get("role"))),
    ("batch", |row| {
        match row.capacity.zip(row.max_num_batched_tokens) {
            Some((sequences, tokens)) => format!("{sequences}/{tokens}"),
            None => or_dash(row.capacity),
        }
    }),
    ("model", |row| or_dash(row.model.as_ref())),
    ("version", |row| or_dash(row.version.as_ref())),
    ("processing", |row| or_dash(row.processing.as_ref())),
    ("labels", |row| table::labels(&row.labels)),
];
