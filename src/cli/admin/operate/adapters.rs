//! `starling adapters`: registers the LoRA adapters that workers load on demand.

use std::path::{Path, absolute};

use clap::Args;
use serde_json::Value;

use crate::admin::{AdapterRow, AdaptersCommand, AdminCommand};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling adapters add law ./adapters/law --model qwen
  starling adapters";

/// List, add or remove the LoRA adapters that workers load on demand.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct AdaptersArgs {
    #[command(subcommand)]
    command: Option<AdaptersCommand>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl AdaptersArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let mut command = self.command.unwrap_or(AdaptersCommand::List {});
        let message = match &mut command {
            AdaptersCommand::List {} => return list_adapters(&self.admin).await,
            AdaptersCommand::Add { name, source, .. } => {
                let path = Path::new(source.as_str());
                if source.starts_with('.') || path.is_dir() {
                    let path = absolute(path).map_err(CliError::usage)?;
                    *source = path.display().to_string();
                }
                format!("registered {name} from {source}")
            }
            AdaptersCommand::Remove { name } => format!("removed {name}"),
        };

        let response: Value = self.admin.send(AdminCommand::Adapters(command)).await?;
        self.admin.print_result(&response, &message)
    }
}

async fn list_adapters(admin: &AdminArgs) -> Result<(), CliError> {
    let command = AdminCommand::Adapters(AdaptersCommand::List {});
    let rows: Vec<AdapterRow> = admin.send(command).await?;

    let mut out = table::with_columns(&["name", "model", "digest", "source", "tenants", "workers"]);
    for row in &rows {
        let workers = row.workers.join(" ");
        let tenants = table::or_dash((!row.tenants.is_empty()).then(|| row.tenants.join(",")));
        out.add_row([
            &row.name,
            &row.model,
            &row.digest,
            &row.source,
            &tenants,
            &workers,
        ]);
    }
    admin.print_result(&rows, &table::render(out))
}
