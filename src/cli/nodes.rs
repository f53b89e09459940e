//! `starling nodes`: lists cluster members.

use clap::Args;

use super::admin_args::{AdminArgs, print_json};
use super::error::CliError;
use super::table;
use crate::admin::{NodeRow, op};

const EXAMPLES: &str = "\
Examples:
  starling nodes
  starling nodes --json | jq -r '.[] | select(.state != \"alive\") | .name'
  starling nodes --node 10.0.0.5:7400 --key-file KEY

States (nodes that are down are not listed):
  alive         responding to probes
  suspect       failed a probe and has not yet refuted the suspicion
  unreachable   no link can be opened, or gossip reports an outdated incarnation
  incompatible  more than one minor release from the queried node; see SOFTWARE

(also ADDRESS) marks a name conflict; restart one process with another --name.
A node's lifecycle state is that of its most available instance, or `joining`
until its discovery record arrives. It is `warming` until its engine has started.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List the cluster members known to a node.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct NodesArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl NodesArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let rows: Vec<NodeRow> = self.admin.call(op::NODES, Vec::new()).await?;
        if self.admin.json {
            return print_json(&rows);
        }

        let columns = [
            "name",
            "state",
            "lifecycle",
            "incarnation",
            "address",
            "http",
            "roles",
            "instances",
            "status",
            "labels",
            "software",
        ];
        let mut out = table::with_columns(&columns);
        for row in rows {
            let name = row.name_conflict.map_or(row.name.clone(), |conflict| {
                format!("{} (also {conflict})", row.name)
            });
            out.add_row([
                name,
                row.state,
                row.lifecycle,
                row.incarnation.to_string(),
                row.address,
                table::or_dash(row.http),
                row.roles.join(","),
                row.instances.to_string(),
                table::labels(&row.status),
                table::labels(&row.labels),
                row.software,
            ]);
        }

        table::print(out);
        Ok(())
    }
}
