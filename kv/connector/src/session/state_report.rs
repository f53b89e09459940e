//! What the KV connector knows about the weights in its engine. `state.py` is the other side.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

/// The weights and adapters of an engine.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct StateReport {
    /// Increases with every change. Requests carry it, and the connector neither saves nor loads
    /// blocks for a request whose weights have changed since.
    pub serial: u64,
    /// The base model's weights.
    pub model: ModelReport,
    /// The latest load under each name. The adapter may have been unloaded since.
    pub adapters: BTreeMap<String, AdapterLoad>,
}

/// Where an engine's weights came from, and whether they are changing.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct ModelReport {
    /// 0 at start-up, and a new random number after every call that may have changed the weights.
    pub epoch: u64,
    /// Whether an update has begun and not ended.
    pub is_updating: bool,
    /// Whether the last update failed, and no version has been declared since.
    #[serde(default)]
    pub has_failed: bool,
    /// `None` unless all weights come from one checkpoint.
    pub source: Option<WeightSource>,
    /// The `weight_version` that was declared after the last change, or the tag of unknown weights.
    pub version: Option<String>,
    /// The settings that affect the output, by name. Null if the server's API shows them.
    pub configuration: Value,
}

/// The checkpoint from which an engine loaded its weights.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WeightSource {
    /// `ORG/NAME@COMMIT` on the Hugging Face Hub.
    HubCommit(String),
    /// Files on the engine's machine.
    Files(LoadedFiles),
}

/// The files of a checkpoint or an adapter, as the engine found them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct LoadedFiles {
    /// The path that the engine was given.
    pub path: PathBuf,
    /// Each file's size in bytes and modification time in nanoseconds when the engine read it.
    pub stats: BTreeMap<PathBuf, (u64, i64)>,
}

/// One load of a LoRA adapter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct AdapterLoad {
    /// The [`StateReport::serial`] of the load.
    pub serial: u64,
    /// Whether the engine had loaded an adapter under this name before.
    pub is_replacement: bool,
    /// The adapter's files.
    pub files: LoadedFiles,
}
