//! How the admin subcommands find a node and send it messages.

use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::Args;
use itertools::Itertools;
use serde::de::DeserializeOwned;
use starling_cluster::control::Reply;

use crate::admin::{self, AdminError, AdminMessage};
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config::env_path;
use crate::node::data_dir;

/// Timeout of an admin call. It must exceed the time that the queried node waits for its peers.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Arguments shared by the admin subcommands.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Cluster address of the node to query [default: the local node]
    #[arg(long, global = true, value_name = "ADDR")]
    node: Option<String>,
    /// Cluster key for --node [default: STARLING_KEY_FILE, or the local node's key]
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Data directory of the node to query [default: STARLING_DATA_DIR, or found in
    /// XDG_DATA_HOME/starling]
    #[arg(long, global = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

impl AdminArgs {
    /// Returns the address and key file of the node to query.
    fn resolve_target(&self) -> Result<(String, PathBuf), CliError> {
        let explicit_key = self.key_file.clone().or(env_path("STARLING_KEY_FILE"));
        if let (Some(node), Some(key)) = (&self.node, &explicit_key) {
            return Ok((node.clone(), key.clone()));
        }
        let local = find_local_node(self.data_dir.clone());
        match (&self.node, local) {
            (None, Ok(file)) => Ok((
                file.address.to_string(),
                explicit_key.unwrap_or(file.key_file),
            )),
            (Some(node), Ok(file)) => Ok((node.clone(), file.key_file)),
            (None, Err(error)) => Err(CliError::Unreachable(format!(
                "{error}; for a remote node, pass --node ADDR and --key-file FILE"
            ))),
            (Some(_), Err(_)) => Err(CliError::Usage(
                "--node requires --key-file FILE when no local node is running".into(),
            )),
        }
    }

    /// Prints `value` if JSON was requested, and `message` otherwise.
    pub(crate) fn print_result<T: serde::Serialize>(
        &self,
        value: &T,
        message: &str,
    ) -> Result<(), CliError> {
        if self.json {
            return print_json(value);
        }
        table::print_line(message);
        Ok(())
    }

    /// Sends a message to the node, and returns its reply.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        message: impl FnOnce(Reply<T>) -> AdminMessage,
    ) -> Result<T, CliError> {
        self.call_with_timeout(message, ADMIN_TIMEOUT).await
    }

    pub(crate) async fn call_with_timeout<T: DeserializeOwned>(
        &self,
        message: impl FnOnce(Reply<T>) -> AdminMessage,
        timeout: Duration,
    ) -> Result<T, CliError> {
        let (address, key) = self.resolve_target()?;
        let result = admin::call(&address, &key, message, timeout).await;
        result.map_err(|error| to_cli_error(&address, error))
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        command: admin::AdminCommand,
    ) -> Result<T, CliError> {
        let (address, key) = self.resolve_target()?;
        let running = admin::run_command(&address, &key, &command, admin::COMMAND_TIMEOUT);
        let result = Box::pin(running).await;
        result.map_err(|error| to_cli_error(&address, error))
    }
}

fn to_cli_error(address: &str, error: AdminError) -> CliError {
    match error {
        AdminError::Rejected(error) => CliError::Failed(format!("{address}: {error}")),
        AdminError::Key(error) => CliError::usage(error),
        error => CliError::Unreachable(format!("request to {address} failed: {error}")),
    }
}

/// Returns the first running node under `dir`, `STARLING_DATA_DIR` or the default data directory.
/// Lists any others on standard error.
pub(crate) fn find_local_node(dir: Option<PathBuf>) -> Result<data_dir::NodeFile, CliError> {
    let dir = dir.or_else(|| env_path("STARLING_DATA_DIR"));
    let mut nodes = data_dir::find_running_nodes(dir.as_deref())
        .map_err(|error| CliError::Unreachable(error.to_string()))?;
    let first = nodes.remove(0);
    if !nodes.is_empty() {
        let describe = |(dir, node): &(PathBuf, data_dir::NodeFile)| {
            format!("{} ({})", node.name, dir.display())
        };
        let others = nodes.iter().map(describe).join(", ");
        // A command that polls looks the node up again each time.
        static NOTICE: Once = Once::new();
        NOTICE
            .call_once(|| eprintln!("querying {}; other local nodes: {others}", describe(&first)));
    }
    Ok(first.1)
}

/// Lists unresponsive nodes on standard error, with `prefix` before each name.
pub(crate) fn print_failures(prefix: &str, failures: &[admin::NodeFailure]) {
    for admin::NodeFailure { node, reason } in failures {
        eprintln!("no response from {prefix}{node}: {reason}");
    }
}

/// Pretty-prints JSON with a stable key order.
pub(crate) fn print_json<T: serde::Serialize>(value: &T) -> Result<(), CliError> {
    table::print_line(&serde_json::to_string_pretty(value).map_err(CliError::failed)?);
    Ok(())
}
