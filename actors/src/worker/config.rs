//! Worker and engine options.

use std::sync::{Arc, OnceLock};

use starling_engine::LoadedModel;
use starling_engine::interface::stall::StallConfig;
use starling_engine::simulated::TimingModel;
use starling_engine::simulated::faults::InjectedFault;
use starling_protocol::aliases::ModelAliases;
use starling_protocol::disagg::WorkerRole;

use crate::worker::shared_devices::SharedDevices;

/// Configuration of a node's workers.
#[derive(Clone)]
pub struct WorkerConfig {
    /// The loaded model; every worker builds its own engine from it.
    pub model: Arc<dyn LoadedModel>,
    /// Engine name, such as `embedded` or `simulated`.
    pub engine: String,
    /// Number of workers, at least 1.
    pub count: u16,
    /// Initial role of each worker.
    pub role: WorkerRole,
}

/// Model-independent options for a node's engines.
#[derive(Debug, Clone, Default)]
pub struct EngineOptions {
    /// Disables KV events, so routers approximate cache contents from their routing decisions.
    pub kv_events_disabled: bool,
    /// Whether a remote engine has reported that its prefix cache is off.
    pub prefix_cache_disabled: bool,
    /// Fault injected into simulated engines at startup.
    pub fault: InjectedFault,
    /// The speed and adapter slots of simulated engines' control API.
    pub timing: TimingModel,
    /// Whether admin requests may inject faults at run time.
    pub allow_fault_injection: bool,
    /// Names of the available LoRA adapters.
    pub adapters: Vec<String>,
    /// Further names of the model.
    pub aliases: ModelAliases,
    /// The server that the workers stand for, if their node lists several.
    pub engine_url: Option<String>,
    /// Stall detection thresholds.
    pub stall: StallConfig,
    /// Whether the node started the engine, and restarts it on request.
    pub is_managed: bool,
    /// Why the node started the engine without the KV connector. Set before the engine is ready.
    pub no_connector_reason: Arc<OnceLock<String>>,
    /// Whether responses may continue on new weights, so that an update need not wait for them.
    pub continues_across_weights: bool,
    /// The devices on which the engine takes turns with others.
    pub shared_devices: Option<SharedDevices>,
    /// Set by the node from its own option of this name.
    pub expects_peers: bool,
}
