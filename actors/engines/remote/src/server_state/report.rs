//! What the KV connector knows about the weights in its engine. `state.py` is the other side.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct StateReport {
    /// Increases with every change. Requests carry it, and the connector neither saves nor loads
    /// blocks for a request whose weights have changed since.
    pub(crate) serial: u64,
    pub(crate) model: ModelReport,
    /// The latest load under each name. The adapter may have been unloaded since.
    pub(crate) adapters: BTreeMap<String, AdapterLoad>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(crate) struct ModelReport {
    /// 0 at start-up, and a new random number after every call that may have changed the weights.
    pub(crate) epoch: u64,
    pub(crate) is_updating: bool,
    /// Whether the last update failed, and no version has been declared since.
    #[serde(default)]
    pub(crate) has_failed: bool,
    /// `None` unless all weights come from one checkpoint.
    pub(crate) source: Option<WeightSource>,
    /// The `weight_version` that was declared after the last change, or the tag of unknown weights.
    pub(crate) version: Option<String>,
    /// Settings by name; see [`super::configuration`]. Null if the server's API shows them.
    pub(crate) configuration: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WeightSource {
    /// `ORG/NAME@COMMIT` on the Hugging Face Hub.
    HubCommit(String),
    Files(LoadedFiles),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct LoadedFiles {
    pub(crate) path: PathBuf,
    /// Each file's size in bytes and modification time in nanoseconds when the engine read it.
    pub(crate) stats: BTreeMap<PathBuf, (u64, i64)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct AdapterLoad {
    /// The [`StateReport::serial`] of the load.
    pub(crate) serial: u64,
    /// Whether the engine had loaded an adapter under this name before.
    pub(crate) is_replacement: bool,
    pub(crate) files: LoadedFiles,
}
