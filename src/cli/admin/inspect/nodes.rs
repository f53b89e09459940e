//! `starling nodes`: lists cluster members.

use clap::Args;

use crate::admin::{AdminMessage, NodeRow};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

const EXAMPLES: &str = "\
Examples:
  starling nodes
  starling nodes --json | jq -r '.[] | select(.state != \"alive\") | .name'
  starling nodes --node 10.0.0.5:7400 --key-file KEY

States (nodes that are down are not listed):
  alive         responding to probes
  suspect       failed a probe and has not yet refuted the suspicion
  unreachable   no link can be opened, or gossip reports an outdated incarnation
  incompatible  its release cannot share a cluster with the queried node; see SOFTWARE

(also ADDRESS) marks a name conflict; restart one process with another --name.
A node's lifecycle state is that of its most available instance, or `joining`
until its discovery record arrives. It is `warming` until its engine has started.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List the cluster members known to a node.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct NodesArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl NodesArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let rows: Vec<NodeRow> = self.admin.call(AdminMessage::Nodes).await?;
        self.admin
            .print_result(&rows, &table::format(COLUMNS, &rows))
    }
}

const COLUMNS: &[Column<NodeRow>] = &[
    ("name", |row| match &row.name_conflict {
        Some(conflict) => format!("{} (also {conflict})", row.name),
        None => row.name.clone(),
    }),
    ("state", |row| row.state.clone()),
    ("lifecycle", |row| row.lifecycle.clone()),
    ("incarnation", |row| row.incarnation.to_string()),
    ("address", |row| row.address.clone()),
    ("http", |row| or_dash(row.http.as_ref())),
    ("roles", |row| row.roles.join(",")),
    ("instances", |row| row.instances.to_string()),
    ("status", |row| table::labels(&row.status)),
    ("labels", |row| table::labels(&row.labels)),
    ("software", |row| row.software.clone()),
];
