//! `starling config`: the effective configuration and where each value came from.

use clap::Args;
use serde::Serialize;

use super::node_flags::NodeFlags;
use crate::cli::admin::args::print_json;
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config::Config;
use crate::config::settings::SETTINGS;

const EXAMPLES: &str = "\
Examples:
  starling config
  starling config --config node.toml --workers 4
  starling config --join --json

The configuration file has one key per flag:
  http = \"0.0.0.0:8000\"
  api-keys-file = \"/etc/starling/api-keys\"
  workers = 4
  role = [\"router\", \"gateway\"]
The routing policy is a preset name. A table selects dynamo with other weights:
  [policy]
  scorers = [{ name = \"dynamo\", prefill = 8.0, overlap = 2.0 }]
The file may state its format with `version = 1`.

Flags override environment variables, which override the file. Unknown keys, and
misspelled or empty variables, are rejected. Secrets are read from separate files
and are never printed.

Exit codes: 0 success, 2 invalid configuration.";

/// Print the effective configuration and the source of each value.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ConfigArgs {
    /// Show the defaults of `starling join` instead of `starling up`
    #[arg(long)]
    join: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    flags: NodeFlags<false>,
}

/// One row of the output: a setting, its value and the source of that value.
#[derive(Debug, Serialize)]
struct SettingRow {
    name: &'static str,
    /// `None` if the setting is unset and has no fixed default. `derived` then describes what the
    /// node uses.
    value: Option<String>,
    source: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    derived: Option<String>,
    help: &'static str,
}

impl ConfigArgs {
    pub(crate) fn run(self) -> Result<(), CliError> {
        let merged = Config::layers(self.join, self.flags.file, &self.flags.values)?;
        // Check only that each value parses. Skip the other startup checks, because they depend on
        // the machine that will run the node.
        Config::from_layers(self.join, &merged)?;

        let rows = SETTINGS.iter().map(|setting| {
            let configured = merged.get(&setting.key);
            SettingRow {
                name: setting.name,
                value: configured.map(|value| setting.redact(&value.text)),
                source: configured
                    .map_or_else(|| "default".to_owned(), |value| value.source.to_string()),
                derived: configured
                    .is_none()
                    .then(|| setting.default_value(self.join).to_string()),
                help: setting.help,
            }
        });

        if self.json {
            return print_json(&rows.collect::<Vec<_>>());
        }

        let mut out = table::with_columns(&["setting", "value", "source"]);
        for row in rows {
            let value = row
                .value
                .unwrap_or_else(|| format!("({})", row.derived.unwrap_or_default()));
            out.add_row([row.name.to_owned(), value, row.source]);
        }
        table::print(out);
        Ok(())
    }
}
