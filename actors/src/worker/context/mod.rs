//! What a worker shows to the rest of its node, and keeps across its actor's restarts: its identity,
//! its [`WorkerState`], and the way to its running engine.
//!
//! What only one party uses is not here. The actor has the means to build an engine and its
//! transfers, a pool has its recent prompts, and the reconciler has its own options.

mod in_flight;
mod registration;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::mesh::Mesh;
use starling_engine::LoadedModel;
use starling_engine::simulated::faults::{FaultSwitch, InjectedFault};
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::phase::WorkerPhase;
use tokio::sync::watch;

use self::in_flight::InFlight;
pub(crate) use self::in_flight::InFlightGuard;
use self::registration::Registration;
use super::adapters::AdapterSlots;
use super::config::{EngineOptions, WorkerConfig};
use super::engine_handle::handle::EngineHandle;
use super::engine_handle::kv_cache_stats::{self, CacheTierStats};
use super::kv_pool::KvPoolHandle;
use super::state::{DrainStage, Hold, StateEvent, VersionedCapabilities, WorkerState};
use crate::handle_slot::HandleSlot;
use crate::transfer::CacheEndpoint;

/// Name of the only engine that supports fault injection.
pub(crate) const SIMULATED_ENGINE: &str = "simulated";

/// A worker, as its endpoints and the other actors of its node see it.
pub struct WorkerContext {
    pub(crate) id: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) mesh: Mesh,
    pub(crate) model: Arc<dyn LoadedModel>,
    /// Changed only by [`Self::apply`].
    state: watch::Sender<Arc<WorkerState>>,
    pub(super) registration: Registration,
    pub(super) in_flight: InFlight,

    // The running actor fills these slots, and they empty when it stops.
    pub(crate) engine_handle: Arc<HandleSlot<EngineHandle>>,
    pub(crate) kv_pool: Arc<HandleSlot<KvPoolHandle>>,
    /// Set while an external engine is connected.
    pub(crate) direct: Arc<HandleSlot<CacheEndpoint>>,

    /// Set if the engine has a reconciler.
    pub(crate) adapter_slots: OnceLock<Arc<AdapterSlots>>,
    /// Fault injection; `None` unless the engine is simulated.
    pub(crate) faults: Option<FaultSwitch>,
    pub(super) allow_fault_injection: bool,
    /// Keeps the worker's [scoped metrics](Metric::SCOPED) exported while it idles or restarts.
    _metrics: metrics::Gauge,
}

impl std::fmt::Debug for WorkerContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WorkerContext({})", self.id)
    }
}

impl WorkerContext {
    pub(crate) fn new(
        mesh: &Mesh,
        index: u16,
        config: &WorkerConfig,
        bundle: BlobDigest,
        options: &EngineOptions,
    ) -> Arc<Self> {
        let faults = (config.engine == SIMULATED_ENGINE).then(FaultSwitch::default);
        if let Some(switch) = &faults {
            switch.set(options.fault.clone());
        }

        // Simulated adapters have no weights to digest.
        let adapters = options
            .adapters
            .iter()
            .map(|name| (name.clone(), SIMULATED_ENGINE.to_owned()))
            .collect();
        let mut state = WorkerState::new(config.role, adapters);
        state.continues_across_weights = options.continues_across_weights;
        if let Some(reason) = options.no_connector_reason.get() {
            state.omit_connector(reason);
        }

        Arc::new(Self {
            id: WorkerId {
                node: mesh.node().clone(),
                index,
            },
            incarnation: mesh.incarnation(),
            mesh: mesh.clone(),
            model: config.model.clone(),
            state: watch::Sender::new(Arc::new(state)),
            registration: Registration::new(config, bundle, options),
            in_flight: InFlight::default(),
            engine_handle: Arc::default(),
            kv_pool: Arc::default(),
            direct: Arc::default(),
            adapter_slots: OnceLock::new(),
            faults,
            allow_fault_injection: options.allow_fault_injection,
            _metrics: metrics::gauge!(Metric::WorkerSequencesRunning.name(), "worker" => index.to_string()),
        })
    }

    /// Returns the worker's cluster-wide ID.
    pub fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Returns the own metrics of the engines of all workers of this node's model.
    pub fn engine_metrics(&self) -> String {
        self.model.engine_metrics(&self.id.node)
    }

    /// Returns a snapshot of the state.
    pub(crate) fn state(&self) -> Arc<WorkerState> {
        self.state.borrow().clone()
    }

    /// Returns whether the engine is healthy, but the worker still checks or calibrates it.
    pub fn is_preparing(&self) -> bool {
        self.state().is_preparing()
    }

    pub(crate) fn watch_state(&self) -> watch::Receiver<Arc<WorkerState>> {
        self.state.subscribe()
    }

    /// Applies `event` and publishes the state if it changed. Unlike a message to the actor, this
    /// also works while the actor restarts.
    pub(crate) fn apply(&self, event: StateEvent) {
        // Publishing within the update keeps the discovery record in the order of the events.
        self.state.send_if_modified(|state| {
            let mut next = WorkerState::clone(state);
            next.apply(event);
            // A closed worker's index may already belong to its successor.
            if next == **state || state.lifecycle() == Lifecycle::Gone {
                return false;
            }

            self.registration.publish(self, state, &next);
            *state = Arc::new(next);
            true
        });
    }

    /// Returns the current phase.
    pub fn phase(&self) -> WorkerPhase {
        self.state.borrow().phase()
    }

    /// Returns the current role.
    pub fn role(&self) -> WorkerRole {
        self.state.borrow().role
    }

    /// Returns whether the managed engine is in an unknown state, which only a restart ends.
    pub fn needs_restart(&self) -> bool {
        self.state().hold() == Some(Hold::Restart)
    }

    /// Returns whether the worker gets no requests because its weights are unknown or outdated.
    pub fn lacks_weights(&self) -> bool {
        self.state().lacks_weights()
    }

    /// Returns whether the engine is up, and lacks only weights that its trainer must send. Its node
    /// then counts as ready, because a trainer may wait for that before it sends them.
    pub fn awaits_trainer(&self) -> bool {
        self.state().awaits_trainer()
    }

    /// Returns whether the engine was started for either prefill or decode, and cannot do both.
    pub(crate) fn is_single_phase(&self) -> bool {
        self.model
            .native_disagg()
            .is_some_and(|support| support.requires_remote_prefill)
    }

    /// Changes the role and publishes it to service discovery. If the new role does not decode,
    /// running requests migrate as soon as another worker can take them.
    pub fn set_role(&self, role: WorkerRole) {
        self.apply(StateEvent::SetRole(role));
    }

    /// Injects a fault and returns the previous one, or `None` if the engine is not simulated.
    pub(crate) fn set_fault(&self, fault: InjectedFault) -> Option<InjectedFault> {
        let previous = self.faults.as_ref()?.set(fault.clone());
        tracing::warn!(worker = %self.id, %fault, "injected engine fault changed");
        Some(previous)
    }

    /// See [`WorkerState::capabilities_for`].
    pub(super) fn capabilities_for(
        &self,
        spec: &GenerateSpec,
    ) -> Option<Arc<VersionedCapabilities>> {
        self.state.borrow().capabilities_for(spec)
    }

    /// Returns the KV pool of `engine`, if that engine is running and supports KV transfer.
    pub(crate) fn kv_pool_of(&self, engine: &Arc<EngineHandle>) -> Option<Arc<KvPoolHandle>> {
        self.kv_pool
            .get()
            .filter(|kv| Arc::ptr_eq(&kv.engine, engine))
    }

    /// Returns statistics per cache tier, device first. Empty while the worker starts.
    pub(crate) fn cache_stats(&self) -> Vec<CacheTierStats> {
        let Some(engine) = self.engine_handle.get() else {
            return Vec::new();
        };
        let report = engine.load.borrow().clone();
        let describe_engine_tiers = || {
            let max_blocks = report.tiers?.max_blocks.into();
            let summary = engine.inventory.borrow();
            Some(kv_cache_stats::describe_engine_tiers(&summary, max_blocks))
        };

        let tiers = engine.tier_stats.borrow().or_else(describe_engine_tiers);
        let mut rows = kv_cache_stats::collect_tier_stats(&self.id, &report.load, tiers.as_ref());
        if self.state().status().omits_cached_tokens {
            rows[0].hits = None;
        }
        rows
    }

    /// Stops admitting requests. Running requests migrate if possible and otherwise finish locally.
    pub(crate) fn drain(&self) {
        self.apply(StateEvent::Drain(DrainStage::Stopping));
    }

    /// Starts or ends a suspension: a drain during which service discovery lists the worker as
    /// warming.
    pub fn set_suspended(&self, suspended: bool) {
        self.apply(StateEvent::SetSuspended(suspended));
    }

    /// Returns whether the worker is draining or drained.
    pub fn is_draining(&self) -> bool {
        self.state.borrow().is_draining()
    }

    /// Returns the number of requests that are admitted or being admitted.
    pub fn num_in_flight(&self) -> u64 {
        self.in_flight.count()
    }

    /// Returns how much longer an idle worker must expect the next part of a response.
    pub(crate) fn continuation_window(&self) -> Option<Duration> {
        self.in_flight.continuation_window()
    }

    /// Unregisters the worker's endpoints and service discovery entry.
    pub(crate) fn close(&self) {
        let registry = self.mesh.endpoints();
        registry.remove(&endpoints::worker_generate(self.id.index));
        registry.remove(&endpoints::worker_events(self.id.index));
        registry.remove(&endpoints::worker_kv(self.id.index));
        registry.remove(&endpoints::worker_direct_kv(self.id.index));
        registry.remove(&endpoints::worker_native_prefill(self.id.index));
        self.apply(StateEvent::Drain(DrainStage::Closed));
        // An injected hang would prevent the engine from stopping.
        if let Some(switch) = &self.faults {
            switch.set(InjectedFault::None);
        }
    }
}
