//! What survives a worker actor's restarts: identity, model, [`WorkerState`] and the discovery
//! record.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Handle;
use starling_engine::LoadedModel;
use starling_engine::interface::stall::StallConfig;
use starling_engine::simulated::TimingModel;
use starling_engine::simulated::faults::{FaultSwitch, InjectedFault};
use starling_ids::{Incarnation, WorkerId};
use starling_kv::offload::OffloadOptions;
use starling_protocol::adapters::split_versioned;
use starling_protocol::aliases::ModelAliases;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use tokio::sync::{Semaphore, watch};

use super::adapters::{AdapterError, AdapterLease, AdapterSlots};
use super::config::{EngineOptions, WorkerConfig};
use super::prefetch::recent_prompts::{RecentPrompts, RunningPrompt};
use super::state::{DrainStage, Hold, StateEvent, VersionedCapabilities, WorkerState};
use crate::catalog::instance_registration::{deregister_instance, replace_instance};
use crate::catalog::model_cards;
use crate::desired_state::DesiredStore;
use crate::handle_slot::HandleSlot;
use crate::transfer::{CacheEndpoint, DeviceActors, TransferAgentHandle};
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::kv_cache_stats;
use crate::worker::engine_handle::kv_cache_stats::CacheTierStats;
use crate::worker::engine_handle::mailbox::WorkerMsg;
use crate::worker::kv_pool::KvPoolHandle;
use crate::worker::shared_devices::SharedDevices;

/// Maximum engines per worker: the current one plus hung ones that restarts have abandoned. Each
/// holds a KV pool until its thread exits.
pub(crate) const MAX_ENGINES: usize = 3;

/// Each prefetch holds blocks that running requests could use.
const MAX_CONCURRENT_PREFETCHES: usize = 2;

/// Name of the only engine that supports fault injection.
pub(crate) const SIMULATED_ENGINE: &str = "simulated";

/// How long after a request has ended its client may send the next part of the response.
const CONTINUATION_DELAY: Duration = Duration::from_millis(500);

/// The requests that a drain waits for.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// Requests that are admitted or being admitted.
    count: u64,
    last_ended_at: Option<Instant>,
}

/// Worker state shared with stream handlers and preserved across actor restarts.
pub struct WorkerContext {
    pub(crate) id: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) mesh: Mesh,
    pub(crate) model: Arc<dyn LoadedModel>,
    /// Changed only by [`Self::apply`].
    state: watch::Sender<Arc<WorkerState>>,
    /// Digest of the tokenizer bundle.
    bundle: BlobDigest,
    /// For example `embedded`, `simulated` or `vllm`.
    pub(crate) engine_name: String,
    /// Offload tiers. Each worker has its own disk directory.
    pub(super) tiers: OffloadOptions,
    pub(super) kv_events_disabled: bool,
    pub(super) prefix_cache_disabled: bool,
    pub(super) allow_fault_injection: bool,
    aliases: ModelAliases,
    pub(crate) is_managed: bool,
    pub(crate) shared_devices: Option<SharedDevices>,
    /// Set if the engine has a reconciler.
    pub(crate) adapter_slots: OnceLock<Arc<AdapterSlots>>,
    /// Fault injection; `None` unless the engine is simulated.
    pub(crate) faults: Option<FaultSwitch>,
    pub(crate) simulated_timing: TimingModel,
    pub(crate) actor: Handle<WorkerMsg>,
    pub(crate) engine_handle: Arc<HandleSlot<EngineHandle>>,
    pub(crate) kv_pool: Arc<HandleSlot<KvPoolHandle>>,
    /// Set while an external engine is connected.
    pub(crate) direct: Arc<HandleSlot<CacheEndpoint>>,
    pub(super) device_actors: Arc<DeviceActors>,
    pub(super) pool_actors: Arc<DeviceActors>,
    pub(crate) agent: Arc<TransferAgentHandle>,
    pub(super) stall: StallConfig,
    pub(super) in_flight: watch::Sender<InFlight>,
    /// Bounds the memory held by abandoned engine threads.
    pub(super) engine_permits: Arc<Semaphore>,
    pub(super) recent_prompts: Mutex<RecentPrompts>,
    pub(super) prefetch_permits: Semaphore,
    /// Whether the node has seeds, and so may not know its peers yet.
    pub(super) expects_peers: bool,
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
        agent: &Arc<TransferAgentHandle>,
        mut tiers: OffloadOptions,
        options: EngineOptions,
    ) -> Arc<Self> {
        if let Some(disk) = &mut tiers.disk {
            disk.dir.push(format!("worker-{index}"));
            let store = format!("kv-disk-{index}");
            let mesh = mesh.downgrade();
            disk.observer = Some(Arc::new(move |outcome| {
                if let Some(mesh) = mesh.upgrade() {
                    mesh.report_write(&store, &outcome);
                }
            }));
        }

        let faults = (config.engine == SIMULATED_ENGINE).then(FaultSwitch::default);
        if let Some(switch) = &faults {
            switch.set(options.fault);
        }

        // Simulated adapters have no weights to digest.
        let adapters = options
            .adapters
            .into_iter()
            .map(|name| (name, SIMULATED_ENGINE.to_owned()))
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
            bundle,
            engine_name: config.engine.clone(),
            tiers,
            kv_events_disabled: options.kv_events_disabled,
            prefix_cache_disabled: options.prefix_cache_disabled,
            allow_fault_injection: options.allow_fault_injection,
            aliases: options.aliases,
            is_managed: options.is_managed,
            shared_devices: options.shared_devices,
            adapter_slots: OnceLock::new(),
            faults,
            simulated_timing: options.timing,
            actor: Handle::new(),
            engine_handle: Arc::default(),
            kv_pool: Arc::default(),
            direct: Arc::default(),
            device_actors: DeviceActors::new(agent, format!("transfer-{index}-")),
            pool_actors: DeviceActors::new(agent, format!("transfer-{index}-pool-")),
            agent: agent.clone(),
            stall: options.stall,
            in_flight: watch::Sender::default(),
            engine_permits: Arc::new(Semaphore::new(MAX_ENGINES)),
            recent_prompts: Mutex::default(),
            prefetch_permits: Semaphore::new(MAX_CONCURRENT_PREFETCHES),
            expects_peers: options.expects_peers,
        })
    }

    /// Returns the worker's cluster-wide ID.
    pub fn id(&self) -> &WorkerId {
        &self.id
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

            self.publish(state, &next);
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
        kv_cache_stats::collect_tier_stats(&self.id, &report.load, tiers.as_ref())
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
        self.in_flight.borrow().count
    }

    /// Waits until no request is in flight.
    pub(super) async fn wait_idle(&self) {
        // The sender of the watch lives in `self`, so waiting cannot fail.
        let mut in_flight = self.in_flight.subscribe();
        in_flight
            .wait_for(|requests| requests.count == 0)
            .await
            .ok();
    }

    /// Returns how much longer an idle worker must expect the next part of a response.
    pub(crate) fn continuation_window(&self) -> Option<Duration> {
        let idle_time = self.in_flight.borrow().last_ended_at?.elapsed();
        (idle_time < CONTINUATION_DELAY).then(|| CONTINUATION_DELAY - idle_time)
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

    fn publish(&self, previous: &WorkerState, state: &WorkerState) {
        // An instance cannot leave the draining state, so a new one takes its place.
        let is_undrained = previous.is_draining() && !state.is_draining();
        let is_closed = state.lifecycle() == Lifecycle::Gone;
        if is_undrained || is_closed {
            deregister_instance(&self.mesh, &endpoints::worker_generate(self.id.index));
        }
        if !is_closed {
            replace_instance(&self.mesh, self.describe(state));
            self.log_change(previous, state);
        }
    }

    fn log_change(&self, previous: &WorkerState, state: &WorkerState) {
        let worker = &self.id;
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

    /// Builds the worker's service discovery entry.
    fn describe(&self, state: &WorkerState) -> Instance {
        let status = WorkerStatus {
            engine: self.engine_name.clone(),
            is_in_process: self.model.can_crash_node(),
            kv_events_disabled: self.kv_events_disabled,
            prefix_cache_disabled: self.prefix_cache_disabled,
            native_group: self.model.native_disagg().map(|support| support.group),
            is_single_phase: self.is_single_phase(),
            aliases: self.aliases.clone(),
            wakes_on_request: self.shared_devices.is_some()
                && (state.phase() == WorkerPhase::Asleep || state.is_stopped()),
            ..state.status()
        };

        let endpoint = endpoints::worker_generate(self.id.index);
        let capabilities = state.capabilities().map(|current| &current.capabilities);
        Instance {
            model: Some(self.model.card().id.clone()),
            status: status.encode(),
            card: capabilities
                .and_then(|capabilities| model_cards::publish_blob(&self.mesh, capabilities)),
            bundle: Some(self.bundle),
            capacity: capabilities.map(|capabilities| capabilities.limits.max_num_seqs),
            layout: capabilities.and_then(|capabilities| capabilities.layout_digest),
            ..Instance::new(endpoint, InstanceKind::Worker, state.lifecycle())
        }
    }
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    worker: Arc<WorkerContext>,
    prompt: Option<RunningPrompt>,
    adapter: Arc<OnceLock<AdapterLease>>,
}

impl InFlightGuard {
    pub(crate) fn new(worker: &Arc<WorkerContext>) -> Self {
        worker.in_flight.send_modify(|requests| requests.count += 1);
        Self {
            worker: worker.clone(),
            prompt: None,
            adapter: Arc::default(),
        }
    }

    /// Keeps the request's on-demand adapter loaded. If the request must wait for that, returns the
    /// future to await before it is submitted.
    pub(super) fn lease_adapter(
        &self,
        spec: &GenerateSpec,
        priority: i32,
    ) -> Option<impl Future<Output = Result<(), AdapterError>> + use<>> {
        let versioned = spec.adapter.clone()?;
        let (name, _) = split_versioned(&versioned)?;
        let slots = self.worker.adapter_slots.get()?.clone();
        if let Some(lease) = slots.try_acquire(&versioned, priority)
            && self.worker.state().adapters().contains_key(&versioned)
        {
            self.adapter.get_or_init(|| lease);
            return None;
        }

        let desired = self.worker.mesh.extension::<DesiredStore>().get();
        let registered = desired.adapters.get(name).cloned();
        let held = self.adapter.clone();
        Some(async move {
            let lease = slots.acquire(&versioned, priority, registered).await?;
            held.get_or_init(|| lease);
            Ok(())
        })
    }

    /// Returns whether the engine waits for its requests to leave before it sleeps or loads weights,
    /// or a more urgent request waits for this one's adapter slot.
    pub(super) fn should_preempt(&self) -> bool {
        if self.adapter.get().is_some_and(AdapterLease::should_preempt) {
            return true;
        }

        let state = self.worker.state.borrow();
        match state.hold() {
            Some(Hold::Asleep) => true,
            Some(Hold::Finishing) => state.continues_across_weights,
            _ => false,
        }
    }

    /// Remembers the request's prompt, so that its blocks can be given to peers.
    pub(super) fn record_prompt(&mut self, spec: &GenerateSpec, is_moved: bool) {
        let worker = &self.worker;
        if worker.kv_pool.get().is_some() && worker.model.transfer_support(spec).blocks {
            let mut prompts = worker.recent_prompts.lock();
            self.prompt = prompts.record(spec, is_moved, Instant::now());
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        // A drain that sees the new count must find the prompt idle.
        self.prompt = None;
        self.worker.in_flight.send_modify(|requests| {
            requests.count -= 1;
            requests.last_ended_at = Some(Instant::now());
        });
    }
}
