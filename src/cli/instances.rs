//! `starling instances`: lists the endpoint instances registered in service discovery.

use clap::Args;

use super::admin_args::{AdminArgs, print_json};
use super::error::CliError;
use super::table;
use crate::admin::{InstanceRow, op};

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
pub(super) struct InstancesArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl InstancesArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let rows: Vec<InstanceRow> = self.admin.call(op::INSTANCES, Vec::new()).await?;
        if self.admin.json {
            return print_json(&rows);
        }

        let columns = [
            "name",
            "node",
            "kind",
            "lifecycle",
            "node state",
            "routable",
            "capacity",
            "model",
            "version",
            "processing",
            "status",
            "labels",
        ];
        let mut out = table::with_columns(&columns);
        for row in rows {
            out.add_row([
                row.worker.unwrap_or(row.endpoint),
                row.node,
                row.kind,
                row.lifecycle,
                row.node_state,
                row.excluded
                    .map_or(row.routable, |reason| format!("no: {reason}")),
                table::or_dash(row.capacity),
                table::or_dash(row.model),
                table::or_dash(row.version),
                table::or_dash(row.processing),
                table::labels(&row.status),
                table::labels(&row.labels),
            ]);
        }

        table::print(out);
        Ok(())
    }
}
