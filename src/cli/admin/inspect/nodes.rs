//! `starling nodes`: lists cluster members.

use std::collections::BTreeSet;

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

STATUS has the flags in which managed engines differ, and --json has all of them.
A value other than a number is shown as a digest, because it may be a secret.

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
        let text = table::format(COLUMNS, &omit_common_flags(rows.clone()));
        self.admin.print_result(&rows, &text)
    }
}

/// Removes the flags that all managed engines share, which leaves what a rollout has changed.
fn omit_common_flags(mut rows: Vec<NodeRow>) -> Vec<NodeRow> {
    let flag_sets = rows.iter().map(|row| {
        let fields = row.status.clone().into_iter();
        BTreeSet::from_iter(fields.filter(|(name, _)| name.starts_with("engine-flag.")))
    });
    let common = flag_sets
        .filter(|flags| !flags.is_empty())
        .reduce(|common, flags| &common & &flags);

    for (name, _) in common.unwrap_or_default() {
        for row in &mut rows {
            row.status.remove(&name);
        }
    }
    rows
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
