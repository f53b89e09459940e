//! `starling keys`: generates, lists and rotates cluster keys.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use starling_cluster::security::{ClusterKey, KeyRing};

use crate::admin::{AdminMessage, KeysRequest, KeysResponse};
use crate::cli::admin::args::{AdminArgs, find_local_node, print_json};
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config;
use crate::node::data_dir::KEY_FILE;

const EXAMPLES: &str = "\
Examples:
  starling keys path                    print the path of the local key file
  starling keys new /etc/starling/key   generate a key for a new cluster
  starling keys list                    list the keys of each node

To rotate the key without downtime:
  starling keys add                     1. distribute a new key
  starling keys use 1a2b3c4d            2. make it the active key
  starling keys remove 9f8e7d6c         3. revoke the old key
Each step is safe to repeat. `use` fails if any node lacks the key, and `remove`
fails if any node still uses the key or is unreachable.

Each node must be able to replace its key file. An offline node catches up when
it rejoins, provided that one of its keys is still accepted. Links that use a
removed key reject new streams immediately and close within a minute.

Any accepted key grants full cluster access, including to the other keys. After
a compromise, generate a new key, copy it to every node manually and restart them.
Keys are never printed, logged or sent outside TLS. Key IDs are not secret.

Exit codes: 0 success, 1 failed on at least one node, 2 usage error, 3 no node reachable.";

/// Timeout of a key operation. It covers two rounds of calls to all nodes, with three attempts per
/// node.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(40);

/// Generate, list and rotate cluster keys.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct KeysArgs {
    #[command(subcommand)]
    command: KeysCommand,
}

#[derive(Debug, Subcommand)]
enum KeysCommand {
    /// Print the path of the local node's key file
    Path {
        /// Data directory of the node
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Generate a key file with mode 0600
    New {
        /// Output path; must not exist
        file: PathBuf,
    },
    /// List the keys that each node accepts; * marks the active key
    List {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Add a key to every node
    Add {
        /// Key file from `starling keys new` [default: generate a key]
        file: Option<PathBuf>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Activate a key on every node
    Use {
        /// The key's id, 8 hex digits
        id: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove an inactive key from every node
    Remove {
        /// The key's id, 8 hex digits
        id: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

impl KeysArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        match self.command {
            KeysCommand::New { file } => ClusterKey::generate()
                .store(&file)
                .map_err(CliError::failed),
            KeysCommand::Path { data_dir } => print_key_path(data_dir),
            KeysCommand::List { admin } => list_keys(&admin).await,
            KeysCommand::Add { file, admin } => {
                let text = file.map(|file| {
                    KeyRing::load(&file).map(|ring| KeyRing::from(ring.primary()).to_text())
                });
                let text = text
                    .transpose()
                    .map_err(|error| CliError::Usage(error.to_string()))?;

                run_rotation_step(&admin, KeysRequest::Add(text), "added").await
            }
            KeysCommand::Use { id, admin } => {
                run_rotation_step(&admin, KeysRequest::Use(validate_key_id(id)?), "in use").await
            }
            KeysCommand::Remove { id, admin } => {
                run_rotation_step(&admin, KeysRequest::Remove(validate_key_id(id)?), "removed")
                    .await
            }
        }
    }
}

fn print_key_path(data_dir: Option<PathBuf>) -> Result<(), CliError> {
    let file = find_local_node(data_dir.clone()).map(|node| node.key_file);
    let file = file.or_else(|error| {
        let path = data_dir
            .or_else(config::default_data_dir)
            .map(|dir| dir.join(KEY_FILE));
        path.filter(|path| path.exists()).ok_or(error)
    })?;
    println!("{}", file.display());
    Ok(())
}

fn validate_key_id(id: String) -> Result<String, CliError> {
    match id.parse::<starling_cluster::security::KeyId>() {
        Ok(_) => Ok(id),
        Err(error) => Err(CliError::Usage(format!("{id:?}: {error}"))),
    }
}

async fn call_keys(admin: &AdminArgs, request: KeysRequest) -> Result<KeysResponse, CliError> {
    let message = |reply| AdminMessage::Keys(request, reply);
    admin.call_with_timeout(message, ROTATION_TIMEOUT).await
}

async fn list_keys(admin: &AdminArgs) -> Result<(), CliError> {
    let response = call_keys(admin, KeysRequest::List).await?;
    if admin.json {
        print_json(&response)?;
        return ensure_all_succeeded(&response, "failed to report their keys");
    }
    let mut out = table::with_columns(&["node", "version", "in use", "accepted", "result"]);
    for row in &response.nodes {
        out.add_row([
            row.node.clone(),
            table::or_dash(row.version),
            table::or_dash(row.primary.as_ref()),
            table::text_or_dash(&row.keys.join(" ")),
            row.result.clone(),
        ]);
    }
    table::print(out);
    ensure_all_succeeded(&response, "failed to report their keys")
}

async fn run_rotation_step(
    admin: &AdminArgs,
    request: KeysRequest,
    action: &str,
) -> Result<(), CliError> {
    let response = call_keys(admin, request).await?;
    if admin.json {
        print_json(&response)?;
        return ensure_all_succeeded(&response, "failed to apply the change");
    }
    let mut out = table::with_columns(&["node", "before", "after", "result"]);
    for row in &response.nodes {
        out.add_row([
            row.node.clone(),
            table::or_dash(row.before.as_ref()),
            table::or_dash(row.after.as_ref()),
            row.result.clone(),
        ]);
    }
    table::print(out);
    println!("key {} {action}", table::or_dash(response.key.as_ref()));
    ensure_all_succeeded(&response, "failed to apply the change")
}

fn ensure_all_succeeded(response: &KeysResponse, description: &str) -> Result<(), CliError> {
    let failed = response.failed_nodes();
    if failed.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{} of {} nodes {description}: {}",
        failed.len(),
        response.nodes.len(),
        failed.join(", ")
    )))
}
