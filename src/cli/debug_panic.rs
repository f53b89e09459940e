//! `starling debug`: fault injection for testing supervision.

use clap::{Args, Subcommand};

use super::admin_args::AdminArgs;
use super::error::CliError;
use crate::admin::op;

/// Inject faults to test supervision; the node needs --enable-debug-commands.
#[derive(Debug, Args)]
pub(super) struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// Make an actor panic on its next message; `starling actors --json` lists actor paths
    Panic {
        /// The actor's path
        path: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

impl DebugArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let DebugCommand::Panic { path, admin } = self.command;
        let body = rmp_serde::to_vec_named(&path).map_err(CliError::failed)?;
        let found: bool = admin.call(op::PANIC, body).await?;
        if found {
            Ok(())
        } else {
            Err(CliError::Failed(format!("no actor {path:?} on that node")))
        }
    }
}
