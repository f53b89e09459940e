//! `starling doctor`: checks a node's settings and machine without starting the node, or examines
//! it while it runs.

use clap::Args;

use super::node_flags::NodeFlags;
use crate::cli::admin::args::print_json;
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config::Config;
use crate::doctor::{Status, diagnose};

const EXAMPLES: &str = "\
Examples:
  starling doctor --http 0.0.0.0:8000 --api-keys-file KEYS
      check `starling up` with the same arguments
  starling doctor 10.0.0.5:7400 --key-file KEY -- vllm serve ORG/NAME
      check `starling join` with the same arguments
  starling doctor --join --config node.toml --json

Run it as the node's user, with the node's environment and limits. If a node is
running in the data directory, `doctor` examines it and its cluster instead.

Exit codes: 0 no errors (there may be warnings), 1 errors found, 2 usage error.";

/// Check a node's settings, machine and engine, or examine a running node.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct DoctorArgs {
    /// Seed nodes, as for `starling join`; implies --join
    #[arg(value_name = "SEED")]
    members: Vec<String>,
    /// Engine command to check, such as `vllm serve ORG/NAME`
    #[arg(last = true, value_name = "ENGINE_COMMAND")]
    engine_command: Vec<String>,
    /// Check `starling join` instead of `starling up`
    #[arg(long)]
    join: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    flags: NodeFlags<false>,
}

impl DoctorArgs {
    pub(crate) async fn run(mut self) -> Result<(), CliError> {
        let join = self.join || !self.members.is_empty();
        self.flags.add_seeds(self.members);
        let settings = Config::layers(join, self.flags.file, &self.flags.values);
        let findings = Box::pin(diagnose(join, settings, self.engine_command)).await;

        if self.json {
            print_json(&findings)?;
        } else {
            let mut out = table::with_columns(&["status", "check", "finding"]);
            for finding in &findings {
                out.add_row([
                    finding.status.to_string().as_str(),
                    finding.check,
                    finding.message.as_str(),
                ]);
            }
            table::print(out);
        }

        let statuses = findings.iter().map(|finding| finding.status);
        match statuses.filter(|status| *status == Status::Error).count() {
            0 => Ok(()),
            1 => Err(CliError::failed("found 1 error")),
            errors => Err(CliError::Failed(format!("found {errors} errors"))),
        }
    }
}
