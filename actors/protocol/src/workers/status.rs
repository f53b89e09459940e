//! What workers and nodes publish about themselves. Service discovery relays it as opaque bytes.
//!
//! Labels belong to operators, so no state of Starling's own is a label. Fields are encoded by
//! position. Their serialized names are those that `starling instances` and `starling nodes` show.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_codec::DecodeError;
use starling_ids::{ModelId, NodeId};

use crate::adapters::is_on_demand;
use crate::aliases::ModelAliases;
use crate::codec::CodecReport;
use crate::desired_state::Revision;
use crate::disagg::WorkerRole;
use crate::model::{LoraAdapters, ModelVersion};
use crate::phase::WorkerPhase;
use crate::weights::{ProbeOutput, UpdateStage, WeightsTag};

/// The state of one worker. The default is that of a worker whose engine has not started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct WorkerStatus {
    /// What the worker is doing.
    pub phase: WorkerPhase,
    /// Explains a phase other than serving, or a stall.
    pub phase_reason: Option<String>,
    /// Prefill, decode or aggregated.
    pub role: WorkerRole,
    /// Counts the starts of the worker's actor, each with a new engine and KV pool.
    pub epoch: u64,
    /// Whether the planner has drained the worker, so that any planner can complete the removal.
    #[serde(rename = "scale-down")]
    pub is_scaling_down: bool,
    /// Whether the engine is asleep or stopped, and a request brings it back.
    pub wakes_on_request: bool,

    /// The kind of engine, such as `vllm`.
    pub engine: String,
    /// Whether a crash of the engine can take its node down.
    #[serde(rename = "in-process")]
    pub is_in_process: bool,
    /// Whether the worker publishes no KV events, so its cache contents must be approximated.
    pub kv_events_disabled: bool,
    /// The state of the engine's KV connector in words, if it has one.
    pub kv_connector: Option<String>,
    /// Whether the KV connector restores the grammar and the penalties of a resumed request.
    pub resumes_output: bool,
    /// Whether the engine lacks the endpoint that takes media with token IDs.
    #[serde(rename = "no-token-media")]
    pub lacks_token_media: bool,
    /// The engine's native disaggregation group.
    #[serde(rename = "native-disaggregation")]
    pub native_group: Option<String>,
    /// Whether the engine can run only the phase of the worker's role.
    #[serde(rename = "single-phase")]
    pub is_single_phase: bool,

    /// The version of the worker's model card, once it has one.
    pub model_version: Option<ModelVersion>,
    /// Further names of the model.
    pub aliases: ModelAliases,
    /// Digest of the engine's model configuration, if known.
    pub model_config: Option<String>,
    /// Identifies the weights that the engine has loaded, if known.
    pub weights_epoch: Option<String>,
    /// All LoRA adapters that the engine has loaded.
    #[serde(rename = "adapter")]
    pub adapters: LoraAdapters,
    /// How many adapters the engine can load on demand.
    #[serde(rename = "adapter-slots")]
    pub num_adapter_slots: u32,

    /// The name of the engine's weights. `None` if the worker takes no part in updates.
    pub weights_tag: Option<WeightsTag>,
    /// Whether the worker is finishing its responses before an update.
    #[serde(rename = "finishing")]
    pub is_finishing: bool,
    /// Why the worker cannot reach its desired state.
    pub reconcile_error: Option<String>,

    /// How the engine's codec compares with the gateway's.
    pub codec: CodecReport,
    /// Whether the engine reuses no KV blocks between requests.
    pub prefix_cache_disabled: bool,
    /// The `weights_epoch` with which the engine started, if known.
    pub startup_weights: Option<String>,
    /// The ID and stage of the update that `reconcile_error` is about.
    pub failed_update: Option<(u64, UpdateStage)>,
    /// The result of the test after the last load of weights.
    pub probe: ProbeOutput,
    /// Whether the engine has gone silent. It keeps its requests, but other workers are preferred.
    pub is_stalled: bool,
    /// Whether the engine's responses lack the number of cached tokens.
    #[serde(default)]
    pub omits_cached_tokens: bool,
    /// The server that the worker stands for, if its node lists several.
    #[serde(default)]
    pub engine_url: Option<String>,
}

impl WorkerStatus {
    /// Decodes the status of a worker's instance.
    ///
    /// # Errors
    /// Fails if `bytes` is empty or malformed, or names a phase or role that this release lacks.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        starling_codec::decode(bytes)
    }

    /// Encodes the status for service discovery.
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Returns whether the engine has other weights than at its start.
    pub fn has_changed_weights(&self) -> bool {
        self.weights_epoch != self.startup_weights
    }

    /// Iterates over the names and digests of the LoRA adapters, except for those loaded on demand.
    pub fn advertised_adapters(&self) -> impl Iterator<Item = (&str, &str)> {
        let adapters = self.adapters.iter();
        adapters
            .filter(|(name, _)| !is_on_demand(name))
            .map(|(name, digest)| (name.as_str(), digest.as_str()))
    }
}

/// The state of a node's components other than workers. Each writes only its own field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NodeStatus {
    /// The revision of the node's desired state. `None` before the first change.
    pub desired_state: Option<Revision>,
    /// The number of partitions over which the node's router wants to spread a model's requests.
    pub partitions: BTreeMap<ModelId, u32>,
    /// The models that the node's planner scales to and from zero.
    pub on_demand: BTreeSet<ModelId>,
    /// Whether the node runs a gateway without API keys.
    #[serde(rename = "keyless")]
    pub has_keyless_gateway: bool,
    /// Set if the node belongs to an engine group.
    pub engine_group: Option<EngineGroupStatus>,
    /// The model and role of each profile from which the node's launcher starts workers.
    #[serde(rename = "profile")]
    pub profiles: BTreeMap<String, (ModelId, WorkerRole)>,
    /// The nodes that the node's launcher has started and can stop.
    pub launched: BTreeSet<NodeId>,
    /// Set if the node is a process of `starling check-gpus`.
    pub check_gpus: Option<GpuCheckStage>,
    /// Set if the router's KV index has lost precision: the share of a cached prefix that it may miss.
    pub index_error_percent: Option<u8>,
    /// Whether the node is the writer of its desired state.
    #[serde(rename = "writer")]
    pub is_writer: bool,
    /// Whether the user has given the node's engine an API key.
    #[serde(rename = "keyed-engine")]
    pub has_keyed_engine: bool,
    /// Whether the node runs a gateway with `--allow-unauthenticated`.
    #[serde(rename = "allow-unauthenticated")]
    pub allows_unauthenticated: bool,
    /// The first error in the node's API keys file since the file last changed.
    pub api_keys_error: Option<String>,
    /// Whether the node's gateway has lately evicted stored responses before they expired.
    #[serde(rename = "evicting-responses")]
    pub is_evicting_responses: bool,
    /// Whether the node's gateway has lately removed request records before they expired.
    #[serde(default, rename = "evicting-records")]
    pub is_evicting_records: bool,
    /// Whether the node holds its workers back until it learns the desired state from its writer.
    pub awaits_writer: bool,
    /// The flags of the node's managed engine. Values other than numbers are digests.
    #[serde(default, rename = "engine-flag")]
    pub engine_flags: BTreeMap<String, String>,
    /// The servers that the node lists, by URL, and the DNS names that it cannot use in full.
    #[serde(default)]
    pub servers: BTreeMap<String, ServerState>,
    /// The models of the servers that the node can take over.
    #[serde(default)]
    pub standby_models: BTreeSet<ModelId>,
}

impl NodeStatus {
    /// Decodes the status in a node's record, which is empty until a component publishes one.
    ///
    /// # Errors
    /// Fails if `bytes` is malformed, or names a variant that this release lacks.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        starling_codec::decode(bytes)
    }

    /// Encodes the status for service discovery.
    pub fn encode(&self) -> Bytes {
        encode(self)
    }
}

/// What a node does about one server of its list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerState {
    /// The node queries the server, or loads its tokenizer.
    Connecting,
    /// The node runs no worker for the server, for this reason, and tries again.
    Unusable(String),
    /// The node leaves the server to another node, and can take it over.
    Standby,
    /// The node's workers for the server are about to serve.
    Starting,
    /// The node's workers reach the server.
    Serving,
    /// The node's workers cannot reach the server. Their statuses have the reason.
    Down,
    /// The node is shutting down, so another one should take the server over.
    Leaving,
}

/// A node's membership in an engine group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineGroupStatus {
    /// The group's name.
    pub name: String,
    /// What the member is doing or waiting for, for operators.
    pub summary: String,
    /// The member's state in the group's formation, which only members decode.
    pub announcement: Bytes,
    /// Whether every member runs workers, which stop along with any other member.
    #[serde(rename = "local-ranks")]
    pub has_local_ranks: bool,
}

/// How far a process of `starling check-gpus` is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GpuCheckStage {
    /// The process only serves transfers for the checker that started it.
    Child,
    /// The process is measuring its paths.
    Checking,
    /// The process has finished, and still serves the others.
    Done,
}

fn encode(status: &impl Serialize) -> Bytes {
    let bytes = rmp_serde::to_vec(status).expect("a status has no fallible fields");
    bytes.into()
}
