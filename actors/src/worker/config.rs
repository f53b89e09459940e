//! Worker and engine options.

use std::sync::Arc;

use starling_engine::LoadedModel;
use starling_engine::simulated::faults::Fault as EngineFault;
use starling_engine::stall::StallConfig;
use starling_protocol::disagg::Role;

/// What a worker node computes with.
#[derive(Clone)]
pub struct WorkerRole {
    /// The loaded model; every worker builds its own engine from it.
    pub model: Arc<dyn LoadedModel>,
    /// `embedded` or `simulated`: a label in tables.
    pub engine: String,
    /// How many workers, at least 1.
    pub count: u16,
    /// What they are for, until told otherwise.
    pub duty: Role,
}

/// What the engines of a node have and do beside the model itself.
#[derive(Debug, Clone, Default)]
pub struct EngineManner {
    /// They tell nothing of their blocks; routers guess them from what they gave where.
    pub kv_silent: bool,
    /// What is wrong with simulated ones from the beginning.
    pub fault: EngineFault,
    /// LoRA adapters that they have.
    pub adapters: Vec<String>,
    /// Stall detection thresholds.
    pub stall: StallConfig,
}
