//! `starling debug`: fault injection for testing supervision.

use clap::{Args, Subcommand};

use crate::admin::AdminMessage;
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

/// Inject faults to test supervision; the node needs --enable-debug-commands.
#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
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
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let DebugCommand::Panic { path, admin } = self.command;
        let message = |reply| AdminMessage::Panic(path.clone(), reply);
        let found: bool = admin.call(message).await?;
        if found {
            Ok(())
        } else {
            Err(CliError::Failed(format!("no actor {path:?} on that node")))
        }
    }
}
