//! The commands for adapters, aliases and weights. Each is both a CLI subcommand and an HTTP request
//! body.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_ids::{ModelId, NodeId};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AdminCommand {
    Adapters(AdaptersCommand),
    Weights(WeightsCommand),
    Writer(WriterCommand),
    Aliases(AliasesCommand),
}

impl AdminCommand {
    /// Parses a request to `/admin/GROUP/VERB`.
    pub(crate) fn from_http(path: &str, body: &[u8]) -> serde_json::Result<Self> {
        let fields: Value = serde_json::from_slice(body)?;
        let name = path.trim_start_matches("/admin/");
        let (group, verb) = name.split_once('/').unwrap_or_default();
        serde_json::from_value(json!({ group: { verb: fields } }))
    }
}

#[derive(Debug, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum AdaptersCommand {
    /// List the registered adapters, and the workers that have loaded each.
    List {},
    /// Register an adapter, or replace the one of this name.
    Add {
        /// What clients send as `model`
        name: String,
        /// A Hugging Face ID, or a directory on the queried node
        source: String,
        /// The base model
        #[arg(long)]
        model: ModelId,
        /// The only tenants that see and use it, separated by commas [default: those of the adapter
        /// that it replaces, or all]
        #[arg(long, value_delimiter = ',', value_name = "NAMES")]
        #[serde(default)]
        tenants: Vec<String>,
    },
    /// Remove an adapter. Its running requests finish.
    Remove { name: String },
}

#[derive(Debug, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum AliasesCommand {
    /// List the registered aliases, and those of the workers.
    List {},
    /// Register an alias, or point it at another model.
    Set {
        /// What clients send as `model`; with `*` at its end, every name with that prefix
        name: String,
        /// The model that serves them
        model: ModelId,
    },
    /// Remove a registered alias.
    Remove { name: String },
}

#[derive(Debug, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum WriterCommand {
    /// Show the writer, and how many changes it has saved.
    Status {},
    /// Make a node the writer, in place of one that is lost for good.
    Promote {
        /// The name of the new writer.
        // `--node` has the default ID.
        #[arg(id = "successor", value_name = "NODE")]
        node: NodeId,
    },
}

// With an `id`, a command fails if another update has replaced that one.
#[derive(Debug, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum WeightsCommand {
    /// Show the latest update and each worker's weights.
    Status(UpdateRef),
    /// Move the workers to new weights.
    Update {
        model: ModelId,
        /// A directory that every worker can read
        #[arg(value_name = "DIRECTORY")]
        checkpoint: PathBuf,
        /// Switch all workers together, while requests wait
        #[arg(long)]
        #[serde(default)]
        all_at_once: bool,
        /// The number of the new weights [default: the next]
        #[arg(long = "weights-version", value_name = "N")]
        version: Option<u64>,
        /// How long a worker waits for its running requests [default: 600]
        #[arg(long, value_name = "SECS")]
        timeout_secs: Option<u32>,
    },
    /// Return to the weights with which the engines started, as version 0.
    Reset { model: ModelId },
    /// End a running update, and roll the workers back.
    Abort(UpdateRef),
}

#[derive(Debug, Clone, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UpdateRef {
    pub(crate) model: ModelId,
    #[arg(skip)]
    pub(crate) id: Option<u64>,
}

impl WeightsCommand {
    pub(crate) fn model(&self) -> &ModelId {
        match self {
            Self::Status(update) | Self::Abort(update) => &update.model,
            Self::Update { model, .. } | Self::Reset { model } => model,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, body: &Value) -> serde_json::Result<AdminCommand> {
        AdminCommand::from_http(&format!("/admin/{name}"), body.to_string().as_bytes())
    }

    fn minimal_requests() -> [(&'static str, Value); 10] {
        [
            ("adapters/list", json!({})),
            (
                "adapters/add",
                json!({"name": "a", "model": "m", "source": "/a"}),
            ),
            ("adapters/remove", json!({"name": "a"})),
            ("aliases/list", json!({})),
            ("aliases/set", json!({"name": "a", "model": "m"})),
            ("aliases/remove", json!({"name": "a"})),
            ("weights/status", json!({"model": "m"})),
            ("weights/update", json!({"model": "m", "checkpoint": "/c"})),
            ("weights/reset", json!({"model": "m"})),
            ("weights/abort", json!({"model": "m"})),
        ]
    }

    #[test]
    fn every_command_parses_from_http_and_from_the_wire() {
        for (name, body) in minimal_requests() {
            let command = parse(name, &body).unwrap();
            let encoded = rmp_serde::to_vec_named(&command).unwrap();
            let decoded: AdminCommand = starling_codec::decode(&encoded).unwrap();
            assert_eq!(json!(decoded), json!(command));
        }
    }

    #[test]
    fn unknown_field_is_refused_by_name() {
        for (name, mut body) in minimal_requests() {
            body["dry_run"] = json!(true);
            let error = parse(name, &body).unwrap_err().to_string();
            assert!(error.contains("`dry_run`"), "{name}: {error}");
        }
    }
}
