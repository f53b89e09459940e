//! `starling instances`: lists the endpoint instances registered in service discovery.

use clap::Args;

use crate::admin::{AdminMessage, InstanceRow};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

const EXAMPLES: &str = "\
Examples:
  starling instances
  starling instances --json | jq '[.[] | select(.lifecycle == \"serving\")] | length'

Lifecycle states: joining, warming, serving, draining, drained, gone. Requests go
to `serving` instances on live nodes, and to suspect nodes only as a last resort.
Workers of one model with different weights, templates or context lengths are
different versions, which share traffic in proportion to capacity.

Processing shows which component renders prompts and parses output: the gateway,
the engine, or either one per request (auto). A pooling model serves only
embeddings or reranking.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List the workers, routers, gateways and services in service discovery.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct InstancesArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl InstancesArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let rows: Vec<InstanceRow> = self.admin.call(AdminMessage::Instances).await?;
        self.admin
            .print_result(&rows, &table::format(COLUMNS, &rows))
    }
}

const COLUMNS: &[Column<InstanceRow>] = &[
    ("name", |row| {
        row.worker.as_ref().unwrap_or(&row.endpoint).clone()
    }),
    ("node", |row| row.node.clone()),
    ("kind", |row| row.kind.clone()),
    ("lifecycle", |row| row.lifecycle.clone()),
    ("node state", |row| row.node_state.clone()),
    ("routable", |row| match &row.excluded {
        Some(reason) => format!("no: {reason}"),
        None => row.routable.clone(),
    }),
    ("capacity", |row| or_dash(row.capacity)),
    ("model", |row| or_dash(row.model.as_ref())),
    ("version", |row| or_dash(row.version.as_ref())),
    ("processing", |row| or_dash(row.processing.as_ref())),
    ("status", |row| table::labels(&row.status)),
    ("labels", |row| table::labels(&row.labels)),
];
