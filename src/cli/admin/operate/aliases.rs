//! `starling aliases`: changes the further names of models while the cluster runs.

use clap::Args;
use serde_json::Value;

use crate::admin::{AdminCommand, AliasRow, AliasesCommand};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling aliases set gpt-4o qwen
  starling aliases set 'claude-*' qwen
  starling aliases";

/// List, set or remove the further names under which models are served.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct AliasesArgs {
    #[command(subcommand)]
    command: Option<AliasesCommand>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl AliasesArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let command = self.command.unwrap_or(AliasesCommand::List {});
        let message = match &command {
            AliasesCommand::List {} => return list_aliases(&self.admin).await,
            AliasesCommand::Set { name, model } => format!("{name} selects {model}"),
            AliasesCommand::Remove { name } => format!("removed {name}"),
        };

        let response: Value = self.admin.send(AdminCommand::Aliases(command)).await?;
        self.admin.print_result(&response, &message)
    }
}

async fn list_aliases(admin: &AdminArgs) -> Result<(), CliError> {
    let command = AdminCommand::Aliases(AliasesCommand::List {});
    let rows: Vec<AliasRow> = admin.send(command).await?;

    let mut out = table::with_columns(&["name", "model", "source", "state"]);
    for row in &rows {
        out.add_row([
            row.name.clone(),
            row.model.to_string(),
            row.source.to_string(),
            row.state.to_string(),
        ]);
    }
    admin.print_result(&rows, &table::render(out))
}
