//! What the inspection verbs share: finding a node and asking it one question.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::de::DeserializeOwned;

use super::error::Failure;
use super::table;
use crate::config::variable;
use crate::admin;
use crate::node::data_dir;

/// How long a node gets to answer. Longer than the time it gives the other members.
const ANSWER_WITHIN: Duration = Duration::from_secs(8);

/// Arguments shared by the admin subcommands.
#[derive(Debug, Args)]
pub(super) struct Inspect {
    /// Cluster address of the node to query [default: the local node]
    #[arg(long, value_name = "ADDR")]
    node: Option<String>,
    /// Cluster key for --node [default: STARLING_KEY_FILE, or the local node's key]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Data directory of the node to query [default: STARLING_DATA_DIR, or found in XDG_DATA_HOME/starling]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

impl Inspect {
    /// The folder given by flag or variable.
    fn folder(&self) -> Option<PathBuf> {
        self.data_dir.clone().or_else(|| variable("STARLING_DATA_DIR").filter(|v| !v.is_empty()).map(PathBuf::from))
    }

    /// Address and key file of the node to ask. Says on standard error which one when there are several.
    fn target(&self) -> Result<(String, PathBuf), Failure> {
        let given = self
            .key_file
            .clone()
            .or_else(|| variable("STARLING_KEY_FILE").filter(|v| !v.is_empty()).map(PathBuf::from));
        if let (Some(node), Some(key)) = (&self.node, &given) {
            return Ok((node.clone(), key.clone()));
        }
        let local = local_node(self.folder());
        match (&self.node, local) {
            (None, Ok(file)) => Ok((file.address.to_string(), given.unwrap_or(file.key_file))),
            (Some(node), Ok(file)) => Ok((node.clone(), file.key_file)),
            (None, Err(error)) => Err(error),
            (Some(_), Err(_)) => {
                Err(Failure::Usage("--node needs --key-file FILE: no node runs here to take it from".into()))
            }
        }
    }

    /// Asks one operation and reads the answer.
    pub(super) async fn ask<T: DeserializeOwned>(&self, op: &str, body: Vec<u8>) -> Result<T, Failure> {
        self.ask_within(op, body, ANSWER_WITHIN).await
    }

    /// The same for an operation that takes longer.
    pub(super) async fn ask_within<T: DeserializeOwned>(
        &self,
        op: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<T, Failure> {
        let (address, key) = self.target()?;
        let answer = admin::ask(&address, &key, op, body, limit).await;
        let bytes = answer.map_err(|error| match error {
            admin::AskError::Refused(fault) => Failure::Failed(format!("{address}: {fault}")),
            admin::AskError::Key(reason) => Failure::Usage(reason),
            admin::AskError::Unreachable(reason) => Failure::NoNode(format!("no answer from {address}: {reason}")),
        })?;
        rmp_serde::from_slice(&bytes)
            .map_err(|e| Failure::Failed(format!("{address} answered what this version cannot read: {e}")))
    }
}

/// The node that runs here: the one of the folder, else the first below the default folder.
pub(super) fn local_node(folder: Option<PathBuf>) -> Result<data_dir::NodeFile, Failure> {
    let mut found = data_dir::running(folder.as_deref()).map_err(|error| Failure::NoNode(error.to_string()))?;
    let (dir, file) = found.remove(0);
    if !found.is_empty() {
        let others: Vec<String> =
            found.iter().map(|(dir, other)| format!("{} ({})", other.name, dir.display())).collect();
        eprintln!("asking {} ({}); also running here: {}", file.name, dir.display(), others.join(", "));
    }
    Ok(file)
}

/// JSON for scripts: pretty, with a stable order of keys.
pub(super) fn print_json<T: serde::Serialize>(value: &T) -> Result<(), Failure> {
    table::say(&serde_json::to_string_pretty(value).map_err(Failure::failed)?);
    Ok(())
}
