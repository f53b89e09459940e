//! `starling writer`: shows and replaces the node that saves adapters and weight updates.

use clap::Args;

use crate::admin::{AdminCommand, WriterCommand, WriterStatus};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling writer
  starling writer promote router-2

A change that no running node has received is lost with its writer, so restart the
writer with its data directory if you can.";

/// Show or replace the node that saves adapters and weight updates.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct WriterArgs {
    #[command(subcommand)]
    command: Option<WriterCommand>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl WriterArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let command = self.command.unwrap_or(WriterCommand::Status {});
        let status: WriterStatus = self.admin.send(AdminCommand::Writer(command)).await?;

        let message = match (&status.problem, &status.node) {
            (Some(problem), _) => problem.clone(),
            (None, Some(node)) => format!("{node} is the writer, at change {}", status.changes),
            (None, None) => "the first change of adapters or weights selects a writer".to_owned(),
        };
        self.admin.print_result(&status, &message)
    }
}
