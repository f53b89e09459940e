//! `starling actors`: lists the supervision tree of every node, or the keyed actors of a kind.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use starling_sdk::ActorInfo;

use crate::admin::{ActorRow, ActorsResponse, AdminMessage};
use crate::cli::admin::args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

/// Listing a kind reads all its states.
const LIST_TIMEOUT: Duration = Duration::from_secs(70);

const EXAMPLES: &str = "\
Examples:
  starling actors
  starling actors agent
  starling actors agent user-7
  starling actors --json | jq '[.actors[].restarts] | add'

RESTARTS counts supervisor restarts and MAILBOX counts queued messages. OWNER is
the remote node or actor that spawned the actor and bounds its lifetime. Nodes
that time out are listed on standard error (`missing` in JSON).

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// List the actors of every node: kind, state, restarts, mailbox depth.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ActorsArgs {
    /// List the keyed actors of this kind that are active or have saved state
    kind: Option<String>,
    /// Show only this key
    key: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl ActorsArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        if let Some(kind) = &self.kind {
            return self.list_keys(kind).await;
        }

        let response: ActorsResponse = self.admin.call(AdminMessage::Actors).await?;
        if self.admin.json {
            return print_json(&response);
        }

        table::print_line(&table::format(ACTOR_COLUMNS, &response.actors));
        print_failures("", &response.missing);
        Ok(())
    }

    async fn list_keys(&self, kind: &str) -> Result<(), CliError> {
        let message = |reply| AdminMessage::KeyedActors(kind.to_owned(), self.key.clone(), reply);
        let listing = self.admin.call_with_timeout(message, LIST_TIMEOUT);
        let actors: Vec<ActorInfo> = listing.await?;

        let text = table::format(KEY_COLUMNS, &actors);
        self.admin.print_result(&actors, &text)
    }
}

const ACTOR_COLUMNS: &[Column<ActorRow>] = &[
    ("node", |row| row.node.clone()),
    ("actor", |row| indent_by_depth(&row.path)),
    ("kind", |row| row.kind.clone()),
    ("state", |row| row.state.clone()),
    ("restarts", |row| row.restarts.to_string()),
    ("mailbox", |row| row.mailbox_depth.to_string()),
    ("uptime", |row| table::format_duration(row.uptime_secs)),
    ("owner", |row| or_dash(row.owner.as_ref())),
];

const KEY_COLUMNS: &[Column<ActorInfo>] = &[
    ("key", |row| row.key.escape_debug().to_string()),
    ("host", |row| or_dash(row.host.as_ref())),
    ("queued", |row| row.queued.to_string()),
    ("running", |row| or_dash(row.running.as_ref())),
    ("state bytes", |row| or_dash(row.state_bytes)),
    ("reminder in", |row| {
        or_dash(row.next_reminder.map(time_until))
    }),
];

/// Formats the time until `due`, in Unix seconds.
fn time_until(due: u64) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    table::format_duration(due.saturating_sub(now))
}

/// Returns the last path segment, indented so that the column forms a tree.
fn indent_by_depth(path: &str) -> String {
    let depth = path.matches('/').count();
    let name = path.rsplit('/').next().unwrap_or(path);
    format!("{:width$}{name}", "", width = depth * 2)
}

#[cfg(test)]
mod tests {
    #[test]
    fn paths_are_indented_by_depth() {
        assert_eq!(super::indent_by_depth("node/workers/0"), "    0");
        assert_eq!(super::indent_by_depth("node"), "node");
    }
}
