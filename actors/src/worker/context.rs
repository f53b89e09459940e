//! Worker state that survives restarts: identity, model, role, drain status and the discovery
//! record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_engine::LoadedModel;
use starling_engine::simulated::faults::{FaultSwitch, InjectedFault};
use starling_ids::{Incarnation, WorkerId};
use starling_kv::offload::OffloadOptions;
use starling_protocol::aliases::{ALIASES_LABEL, ModelAliases};
use starling_protocol::constraints::{ADAPTER_LABEL_PREFIX, Labels};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{Capabilities, LoraAdapters, ModelVersion};
use starling_router::catalog::{
    EPOCH_LABEL, KV_EVENTS_LABEL, MODEL_VERSION_LABEL, NATIVE_GROUP_LABEL, SINGLE_PHASE_LABEL,
};
use tokio::sync::{Semaphore, watch};

use super::admin_endpoints::SCALE_DOWN_LABEL;
use super::config::{EngineOptions, WorkerConfig};
use super::prefetch::budget::HandoverBudget;
use super::prefetch::recent_prompts::{RecentPrompts, RunningPrompt};
use crate::catalog::instance_registration::{
    deregister_instance, register_instance, replace_labels, set_lifecycle,
};
use crate::catalog::model_cards;
use crate::engine_handle::handle::EngineHandle;
use crate::handle_slot::HandleSlot;
use crate::kv_cache_stats;
use crate::kv_cache_stats::CacheTierStats;
use crate::transfer::direct::{DeviceActors, DirectTransfers};
use crate::transfer::{KvPoolHandle, TransferAgentHandle};

/// Maximum engines per worker: the current one plus hung ones that restarts have abandoned. Each
/// holds a KV pool until its thread exits.
pub(crate) const MAX_ENGINES: usize = 3;

/// Each prefetch holds blocks that running requests could use.
const MAX_CONCURRENT_PREFETCHES: usize = 2;

/// Name of the only engine that supports fault injection.
pub(crate) const SIMULATED_ENGINE: &str = "simulated";

/// Worker state shared with stream handlers and preserved across actor restarts.
pub struct WorkerContext {
    pub(crate) id: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) mesh: Mesh,
    pub(crate) model: Arc<dyn LoadedModel>,
    /// The published [`ModelVersion`]. It changes if an external engine restarts with another model
    /// or context length.
    version: AtomicU64,
    /// Digest of the tokenizer bundle.
    bundle: BlobDigest,
    /// For example `embedded`, `simulated` or `vllm`.
    pub(crate) engine_name: String,
    /// Offload tiers. Each worker has its own disk directory.
    pub(super) tiers: OffloadOptions,
    pub(super) kv_events_disabled: bool,
    pub(super) allow_fault_injection: bool,
    /// Available LoRA adapters. The lock is held while publishing, to keep updates in order.
    adapters: RwLock<LoraAdapters>,
    aliases: ModelAliases,
    /// Fault injection; `None` unless the engine is simulated.
    pub(super) faults: Option<FaultSwitch>,
    pub(crate) engine_handle: Arc<HandleSlot<EngineHandle>>,
    pub(crate) kv_pool: Arc<HandleSlot<KvPoolHandle>>,
    /// Set while an external engine is connected.
    pub(crate) direct: Arc<HandleSlot<DirectTransfers>>,
    pub(super) device_actors: Arc<DeviceActors>,
    pub(crate) draining: AtomicBool,
    /// Whether an operator began the drain. The lock is held while publishing, to keep updates in
    /// order.
    can_undrain: Mutex<bool>,
    /// The capabilities of the engine while it is ready, even during a drain.
    pub(super) ready_engine: Mutex<Option<Box<Capabilities>>>,
    /// See [`Self::set_suspended`]. The lock is held while publishing, to keep updates in order.
    suspended: RwLock<bool>,
    /// Whether running requests should migrate to other workers.
    pub(crate) should_migrate: watch::Sender<bool>,
    pub(crate) agent: Arc<TransferAgentHandle>,
    role: watch::Sender<WorkerRole>,
    /// Number of requests admitted or being admitted.
    pub(crate) in_flight: watch::Sender<usize>,
    pub(crate) lifecycle: watch::Sender<Lifecycle>,
    /// Number of times the actor has started in this process.
    pub(crate) epoch: AtomicU64,
    pub(super) stall_timeout: Duration,
    /// Bounds the memory held by abandoned engine threads.
    pub(super) engine_permits: Arc<Semaphore>,
    pub(super) recent_prompts: Mutex<RecentPrompts>,
    pub(super) prefetch_permits: Semaphore,
    /// Whether the node has seeds, and so may not know its peers yet.
    pub(super) expects_peers: bool,
    /// Locked while cached prompts are handed to peers.
    pub(super) handover: tokio::sync::Mutex<Option<HandoverBudget>>,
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

        Arc::new(Self {
            id: WorkerId {
                node: mesh.node().clone(),
                index,
            },
            incarnation: mesh.incarnation(),
            mesh: mesh.clone(),
            model: config.model.clone(),
            version: AtomicU64::new(ModelVersion::from_card(config.model.card()).0),
            bundle,
            engine_name: config.engine.clone(),
            tiers,
            kv_events_disabled: options.kv_events_disabled,
            allow_fault_injection: options.allow_fault_injection,
            adapters: RwLock::new(adapters),
            aliases: options.aliases,
            faults,
            engine_handle: Arc::default(),
            kv_pool: Arc::default(),
            direct: Arc::default(),
            device_actors: DeviceActors::new(
                &agent.supervisor,
                format!("transfer-{index}-"),
                &agent.transports,
            ),
            draining: AtomicBool::new(false),
            can_undrain: Mutex::new(false),
            ready_engine: Mutex::default(),
            suspended: RwLock::new(false),
            should_migrate: watch::Sender::new(false),
            agent: agent.clone(),
            role: watch::Sender::new(config.role),
            in_flight: watch::Sender::new(0),
            lifecycle: watch::Sender::new(Lifecycle::Joining),
            epoch: AtomicU64::new(0),
            stall_timeout: options.stall.timeout,
            engine_permits: Arc::new(Semaphore::new(MAX_ENGINES)),
            recent_prompts: Mutex::default(),
            prefetch_permits: Semaphore::new(MAX_CONCURRENT_PREFETCHES),
            expects_peers: options.expects_peers,
            handover: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the worker's cluster-wide ID.
    pub fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Returns the current role.
    pub fn role(&self) -> WorkerRole {
        *self.role.borrow()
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
        if self.role.send_replace(role) != role {
            tracing::info!(worker = %self.id, %role, "worker role changed");
            let lifecycle = *self.lifecycle.borrow();
            self.publish(lifecycle, None);
            self.update_should_migrate();
        }
    }

    /// Injects a fault and returns the previous one, or `None` if the engine is not simulated.
    pub(crate) fn set_fault(&self, fault: InjectedFault) -> Option<InjectedFault> {
        let previous = self.faults.as_ref()?.set(fault.clone());
        tracing::warn!(worker = %self.id, %fault, "injected engine fault changed");
        Some(previous)
    }

    pub(super) fn version(&self) -> ModelVersion {
        ModelVersion(self.version.load(Ordering::SeqCst))
    }

    /// Returns whether `spec` is for this worker's model version and adapters. A client with stale
    /// discovery data may request a different one.
    pub(crate) fn serves(&self, spec: &GenerateSpec) -> bool {
        spec.model == self.model.card().id
            && spec.version.is_none_or(|version| version == self.version())
            && self.has_adapter(spec)
    }

    /// Returns whether the engine has the adapter weights that `spec` requires, if any.
    fn has_adapter(&self, spec: &GenerateSpec) -> bool {
        let Some(name) = &spec.adapter else {
            return true;
        };
        let adapters = self.adapters.read();
        adapters
            .get(name)
            .is_some_and(|digest| spec.adapter_digest.as_ref() == Some(digest))
    }

    /// Replaces the LoRA adapters and publishes them to service discovery.
    pub(super) fn set_adapters(&self, adapters: LoraAdapters) {
        let mut current = self.adapters.write();
        if *current == adapters {
            return;
        }
        tracing::info!(worker = %self.id, ?adapters, "LoRA adapters changed");
        *current = adapters;
        let endpoint = endpoints::worker_generate(self.id.index);
        let labels = adapter_labels(&current);
        replace_labels(&self.mesh, &endpoint, ADAPTER_LABEL_PREFIX, labels);
    }

    fn update_should_migrate(&self) {
        self.should_migrate
            .send_replace(!self.admits_requests() || !self.role().can_decode());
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
        let load = engine.load.borrow().load;
        let tiers = *engine.tier_stats.borrow();
        kv_cache_stats::collect_tier_stats(&self.id, &load, tiers.as_ref())
    }

    /// Stops admitting requests. Running requests migrate if possible and otherwise finish locally.
    pub(crate) fn drain(&self) {
        let mut can_undrain = self.can_undrain.lock();
        *can_undrain = false;
        self.start_draining();
    }

    /// Like [`Self::drain`], until [`Self::undrain`].
    pub(super) fn drain_reversibly(&self) {
        let mut can_undrain = self.can_undrain.lock();
        *can_undrain |= self.start_draining();
    }

    /// Returns `false` if the worker was draining already.
    fn start_draining(&self) -> bool {
        let was_draining = self.draining.swap(true, Ordering::SeqCst);
        if !was_draining {
            self.publish(Lifecycle::Draining, None);
            self.update_should_migrate();
        }
        !was_draining
    }

    /// Admits requests again. Returns `false` if the worker is draining in order to stop.
    pub(super) fn undrain(&self) -> bool {
        let mut can_undrain = self.can_undrain.lock();
        if !std::mem::take(&mut *can_undrain) {
            return !self.draining.load(Ordering::SeqCst);
        }

        // An instance cannot leave the draining state, so a new one takes its place.
        let ready_engine = self.ready_engine.lock();
        deregister_instance(&self.mesh, &endpoints::worker_generate(self.id.index));
        self.draining.store(false, Ordering::SeqCst);
        match ready_engine.as_deref() {
            Some(capabilities) => self.publish(Lifecycle::Serving, Some(capabilities)),
            None => self.publish(Lifecycle::Warming, None),
        }
        self.update_should_migrate();
        true
    }

    /// Starts or ends a suspension: a drain during which service discovery lists the worker as
    /// warming.
    pub fn set_suspended(&self, suspended: bool) {
        let mut current = self.suspended.write();
        if std::mem::replace(&mut *current, suspended) == suspended {
            return;
        }

        let lifecycle = listed_lifecycle(*self.lifecycle.borrow(), suspended);
        let endpoint = endpoints::worker_generate(self.id.index);
        set_lifecycle(&self.mesh, &endpoint, lifecycle);
        drop(current);

        self.update_should_migrate();
    }

    /// Returns whether the worker is neither draining nor suspended.
    pub(crate) fn admits_requests(&self) -> bool {
        !self.is_draining() && !*self.suspended.read()
    }

    /// Returns whether the worker is draining or drained.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// Returns whether the worker is waiting for its engine to start or recover.
    pub fn is_warming(&self) -> bool {
        *self.lifecycle.borrow() < Lifecycle::Serving
    }

    /// Labels the worker as selected for scale-down, then drains it.
    pub(super) fn drain_for_removal(&self) {
        let endpoint = endpoints::worker_generate(self.id.index);
        let labels = Labels::from([(SCALE_DOWN_LABEL.to_owned(), "yes".to_owned())]);
        replace_labels(&self.mesh, &endpoint, SCALE_DOWN_LABEL, labels);
        self.drain();
    }

    /// Returns the number of requests that are admitted or being admitted.
    pub fn num_in_flight(&self) -> u64 {
        *self.in_flight.borrow() as u64
    }

    /// Waits until no request is in flight.
    pub(super) async fn wait_idle(&self) {
        // The sender of the watch lives in `self`, so waiting cannot fail.
        let mut in_flight = self.in_flight.subscribe();
        in_flight.wait_for(|count| *count == 0).await.ok();
    }

    /// Unregisters the worker's endpoints and service discovery entry.
    pub(crate) fn close(&self) {
        let registry = self.mesh.endpoints();
        registry.remove(&endpoints::worker_generate(self.id.index));
        registry.remove(&endpoints::worker_events(self.id.index));
        registry.remove(&endpoints::worker_kv(self.id.index));
        registry.remove(&endpoints::worker_direct_kv(self.id.index));
        registry.remove(&endpoints::worker_native_prefill(self.id.index));
        deregister_instance(&self.mesh, &endpoints::worker_generate(self.id.index));
        // An injected hang would prevent the engine from stopping.
        if let Some(switch) = &self.faults {
            switch.set(InjectedFault::None);
        }
        self.lifecycle.send_replace(Lifecycle::Gone);
    }

    /// Updates the worker's service discovery entry. If `capabilities` is `None`, the previously
    /// published capabilities are kept.
    pub(super) fn publish(&self, lifecycle: Lifecycle, capabilities: Option<&Capabilities>) {
        let mut labels = BTreeMap::new();
        labels.insert("engine".to_owned(), self.engine_name.clone());
        labels.insert("role".to_owned(), self.role().to_string());
        let epoch = self.epoch.load(Ordering::Relaxed);
        labels.insert(EPOCH_LABEL.to_owned(), epoch.to_string());
        let adapters = self.adapters.read();
        labels.extend(adapter_labels(&adapters));

        if let Some(capabilities) = capabilities {
            let version = ModelVersion::from_card(&capabilities.card);
            self.version.store(version.0, Ordering::SeqCst);
            labels.insert(MODEL_VERSION_LABEL.to_owned(), version.to_string());
        }
        if let Some(support) = self.model.native_disagg() {
            labels.insert(NATIVE_GROUP_LABEL.to_owned(), support.group);
        }
        if let Some(aliases) = self.aliases.label() {
            labels.insert(ALIASES_LABEL.to_owned(), aliases.to_owned());
        }
        if self.is_single_phase() {
            labels.insert(SINGLE_PHASE_LABEL.to_owned(), "yes".to_owned());
        }
        if self.kv_events_disabled {
            labels.insert(KV_EVENTS_LABEL.to_owned(), "off".to_owned());
        }

        let endpoint = endpoints::worker_generate(self.id.index);
        let suspended = self.suspended.read();
        let listed = listed_lifecycle(lifecycle, *suspended);
        let instance = Instance {
            model: Some(self.model.card().id.clone()),
            labels,
            card: capabilities
                .and_then(|capabilities| model_cards::publish_blob(&self.mesh, capabilities)),
            bundle: Some(self.bundle),
            capacity: capabilities.map(|capabilities| capabilities.limits.max_num_seqs),
            layout: capabilities.and_then(|capabilities| capabilities.layout_digest),
            ..Instance::new(endpoint, InstanceKind::Worker, listed)
        };
        register_instance(&self.mesh, instance);
        self.lifecycle.send_replace(lifecycle);
    }
}

fn listed_lifecycle(lifecycle: Lifecycle, is_suspended: bool) -> Lifecycle {
    match lifecycle {
        Lifecycle::Serving if is_suspended => Lifecycle::Warming,
        other => other,
    }
}

fn adapter_labels(adapters: &LoraAdapters) -> Labels {
    adapters
        .iter()
        .map(|(name, digest)| (format!("{ADAPTER_LABEL_PREFIX}{name}"), digest.clone()))
        .collect()
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    worker: Arc<WorkerContext>,
    prompt: Option<RunningPrompt>,
}

impl InFlightGuard {
    pub(crate) fn new(worker: &Arc<WorkerContext>) -> Self {
        worker.in_flight.send_modify(|count| *count += 1);
        Self {
            worker: worker.clone(),
            prompt: None,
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
        self.worker
            .in_flight
            .send_modify(|count| *count = count.saturating_sub(1));
    }
}
