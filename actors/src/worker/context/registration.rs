//! Publishes a worker's state as its entry in service discovery.

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_ids::WorkerId;
use starling_protocol::aliases::ModelAliases;
use starling_protocol::endpoints;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;

use super::WorkerContext;
use crate::catalog::instance_registration::{deregister_instance, replace_instance};
use crate::catalog::model_cards;
use crate::worker::config::{EngineOptions, WorkerConfig};
use crate::worker::state::WorkerState;

/// The parts of a worker's entry that never change.
pub(crate) struct Registration {
    /// For example `embedded`, `simulated` or `vllm`.
    pub(crate) engine_name: String,
    pub(crate) prefix_cache_disabled: bool,
    pub(crate) kv_events_disabled: bool,
    /// Digest of the tokenizer bundle.
    bundle: BlobDigest,
    aliases: ModelAliases,
    engine_url: Option<String>,
    shares_devices: bool,
}

impl Registration {
    pub(super) fn new(config: &WorkerConfig, bundle: BlobDigest, options: &EngineOptions) -> Self {
        Self {
            engine_name: config.engine.clone(),
            prefix_cache_disabled: options.prefix_cache_disabled,
            kv_events_disabled: options.kv_events_disabled,
            bundle,
            aliases: options.aliases.clone(),
            engine_url: options.engine_url.clone(),
            shares_devices: options.shared_devices.is_some(),
        }
    }

    /// Publishes `state`. It runs within the update of the worker's state, so it must not read that.
    pub(super) fn publish(
        &self,
        worker: &WorkerContext,
        previous: &WorkerState,
        state: &WorkerState,
    ) {
        // An instance cannot leave the draining state, so a new one takes its place.
        let is_undrained = previous.is_draining() && !state.is_draining();
        let is_closed = state.lifecycle() == Lifecycle::Gone;
        if is_undrained || is_closed {
            deregister_instance(&worker.mesh, &endpoints::worker_generate(worker.id.index));
        }
        if !is_closed {
            replace_instance(&worker.mesh, self.describe(worker, state));
            log_change(&worker.id, previous, state);
        }
    }

    fn describe(&self, worker: &WorkerContext, state: &WorkerState) -> Instance {
        let status = WorkerStatus {
            engine: self.engine_name.clone(),
            is_in_process: worker.model.can_crash_node(),
            kv_events_disabled: self.kv_events_disabled,
            prefix_cache_disabled: self.prefix_cache_disabled,
            native_group: worker.model.native_disagg().map(|support| support.group),
            is_single_phase: worker.is_single_phase(),
            aliases: self.aliases.clone(),
            engine_url: self.engine_url.clone(),
            wakes_on_request: self.shares_devices
                && (state.phase() == WorkerPhase::Asleep || state.is_stopped()),
            ..state.status()
        };

        let endpoint = endpoints::worker_generate(worker.id.index);
        let capabilities = state.capabilities().map(|current| &current.capabilities);
        Instance {
            model: Some(worker.model.card().id.clone()),
            status: status.encode(),
            card: capabilities
                .and_then(|capabilities| model_cards::publish_blob(&worker.mesh, capabilities)),
            bundle: Some(self.bundle),
            capacity: capabilities.map(|capabilities| capabilities.limits.max_num_seqs),
            layout: capabilities.and_then(|capabilities| capabilities.layout_digest),
            ..Instance::new(endpoint, InstanceKind::Worker, state.lifecycle())
        }
    }
}

fn log_change(worker: &WorkerId, previous: &WorkerState, state: &WorkerState) {
    if state.role != previous.role {
        tracing::info!(%worker, role = %state.role, "worker role changed");
    }
    if state.adapters() != previous.adapters() {
        tracing::info!(%worker, adapters = ?state.adapters(), "LoRA adapters changed");
    }

    let reason = state.reason();
    if reason == previous.reason() && state.version() == previous.version() {
        return;
    }
    match (state.phase(), state.capabilities()) {
        (WorkerPhase::Serving, Some(current)) => tracing::info!(
            %worker,
            model = %current.card.id,
            version = %current.version,
            checkpoint = current.card.checkpoint,
            tokenizer = current.card.bundle_digest.get(..12),
            context_length = current.card.context_length,
            "worker is serving"
        ),
        (WorkerPhase::Down, _) if state.is_warming_up() => {}
        (WorkerPhase::Down, _) => {
            tracing::info!(%worker, reason, "worker is waiting for its engine")
        }
        (phase, _) => tracing::info!(%worker, reason, "worker is {phase}"),
    }
}
