//! Worker state that survives restarts: identity, model, role, drain status and the discovery record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::Instance;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::mesh::Mesh;
use starling_engine::LoadedModel;
use starling_engine::simulated::faults::Fault;
use starling_engine::simulated::faults::FaultSwitch;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use starling_kv::offload::TierOptions;
use starling_protocol::constraints::ADAPTER;
use starling_protocol::disagg::Role;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::Capabilities;
use starling_protocol::model::ModelVersion;
use starling_router::catalog::MODEL_VERSION;
use starling_router::catalog::SILENT;
use tokio::sync::Semaphore;
use tokio::sync::watch;

use crate::catalog::model_cards;
use crate::catalog::registration::announce;
use crate::catalog::registration::withdraw;
use crate::engine_handle::handle::Port;
use crate::handle_slot::Seat;
use crate::kv_cache_stats::CacheRow;
use crate::kv_cache_stats;
use crate::transfer::AgentShared;
use crate::transfer::KvFace;
use super::config::EngineManner;
use super::config::WorkerRole;

/// Engines per worker, including abandoned ones. Each holds a KV pool until its thread exits.
pub(crate) const ENGINES_MAX: usize = 3;

/// The name of the engine that has faults on command.
pub(crate) const SIMULATED: &str = "simulated";

/// What outlives a worker's restarts: its name, its model, its doors, whether it drains.
pub struct WorkerShared {
    pub(crate) id: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) mesh: Mesh,
    pub(crate) model: Arc<dyn LoadedModel>,
    /// The published [`ModelVersion`]. It changes if an external engine restarts with another model or context length.
    version: AtomicU64,
    /// The blob with the model's tokenizer.
    bundle: Option<BlobDigest>,
    /// `embedded`, `simulated`, `vllm` …: for tables.
    pub(crate) engine: String,
    /// The tiers below its device; the disk's folder is its own.
    pub(super) tiers: TierOptions,
    /// Its blocks are not told to routers, which guess them instead.
    pub(super) silent: bool,
    /// LoRA adapters that it has.
    pub(super) adapters: Vec<String>,
    /// What is wrong with its engine on command; only a simulated one has it.
    pub(super) faults: Option<FaultSwitch>,
    pub(crate) seat: Arc<Seat<Port>>,
    pub(crate) kv: Arc<Seat<KvFace>>,
    pub(crate) draining: AtomicBool,
    /// Its requests should go on elsewhere.
    pub(crate) leave: watch::Sender<bool>,
    /// Moves its KV blocks.
    pub(crate) agent: Arc<AgentShared>,
    /// What it is for.
    duty: watch::Sender<Role>,
    /// Requests accepted or about to be.
    pub(crate) in_flight: watch::Sender<usize>,
    pub(crate) lifecycle: watch::Sender<Lifecycle>,
    /// Lives of the actor in this process.
    pub(super) epoch: AtomicU64,
    pub(super) stall_timeout: Duration,
    /// Bounds the memory held by abandoned engine threads.
    pub(super) engine_slots: Arc<Semaphore>,
}

impl std::fmt::Debug for WorkerShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WorkerShared({})", self.id)
    }
}

impl WorkerShared {
    pub(crate) fn new(
        mesh: &Mesh,
        index: u16,
        role: &WorkerRole,
        bundle: Option<BlobDigest>,
        agent: &Arc<AgentShared>,
        mut tiers: TierOptions,
        manner: EngineManner,
    ) -> Arc<Self> {
        if let Some(disk) = &mut tiers.disk {
            disk.folder.push(format!("worker-{index}"));
        }
        let EngineManner { kv_silent, fault, adapters, stall } = manner;
        let faults = (role.engine == SIMULATED).then(FaultSwitch::default);
        if let Some(switch) = &faults {
            switch.set(fault);
        }
        Arc::new(Self {
            id: WorkerId { node: mesh.node().clone(), index },
            incarnation: mesh.incarnation(),
            mesh: mesh.clone(),
            model: role.model.clone(),
            version: AtomicU64::new(ModelVersion::of(role.model.card()).0),
            bundle,
            engine: role.engine.clone(),
            tiers,
            silent: kv_silent,
            adapters,
            faults,
            seat: Arc::default(),
            kv: Arc::default(),
            draining: AtomicBool::new(false),
            leave: watch::channel(false).0,
            agent: agent.clone(),
            duty: watch::channel(role.duty).0,
            in_flight: watch::channel(0).0,
            lifecycle: watch::channel(Lifecycle::Joining).0,
            epoch: AtomicU64::new(0),
            stall_timeout: stall.timeout,
            engine_slots: Arc::new(Semaphore::new(ENGINES_MAX)),
        })
    }

    /// Who it is.
    #[must_use]
    pub fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Where it is in its life, and news of it.
    #[must_use]
    pub fn lifecycle(&self) -> watch::Receiver<Lifecycle> {
        self.lifecycle.subscribe()
    }

    /// What it is for.
    #[must_use]
    pub fn duty(&self) -> Role {
        *self.duty.borrow()
    }

    /// Gives it another role. Routers hear of it through the directory; requests that run here go on elsewhere when it
    /// answers no more and somebody else does.
    pub fn set_duty(&self, role: Role) {
        if self.duty.send_replace(role) != role {
            tracing::info!(worker = %self.id, %role, "worker has another role");
            let lifecycle = *self.lifecycle.borrow();
            self.publish(lifecycle, None);
            self.wish();
        }
    }

    /// Puts a fault into its engine; the one before, or `None` when its engine is a real one.
    pub(crate) fn set_fault(&self, fault: Fault) -> Option<Fault> {
        let before = self.faults.as_ref().map(|switch| switch.set(fault.clone()));
        if before.is_some() {
            tracing::warn!(worker = %self.id, %fault, "a fault was commanded");
        }
        before
    }

    /// Returns whether `spec` is for this worker's model version. A sender with a stale catalog may name another.
    pub(crate) fn serves(&self, spec: &GenerateSpec) -> bool {
        spec.model == self.model.card().id
            && spec.version.is_none_or(|version| version.0 == self.version.load(Ordering::SeqCst))
    }

    /// Whether its requests should leave.
    fn wish(&self) {
        self.leave.send_replace(self.draining.load(Ordering::SeqCst) || !self.duty().decodes());
    }

    /// Returns the KV connector of the engine behind `port`, if that engine is running and supports KV transfer.
    pub(crate) fn connector(&self, port: &Arc<Port>) -> Option<Arc<KvFace>> {
        self.kv.now().filter(|kv| Arc::ptr_eq(&kv.port, port))
    }

    /// Its caches in numbers, device first; empty while it starts.
    pub(crate) fn caches(&self) -> Vec<CacheRow> {
        let Some(port) = self.seat.now() else { return Vec::new() };
        let (load, tiers) = (port.load.borrow().load, *port.tiers.borrow());
        kv_cache_stats::rows(&self.id, &load, tiers.as_ref())
    }

    /// Takes nothing new from now on; what runs goes on elsewhere when it can, else here.
    pub(crate) fn drain(&self) {
        if !self.draining.swap(true, Ordering::SeqCst) {
            self.publish(Lifecycle::Draining, None);
            self.wish();
        }
    }

    /// Requests accepted or about to be.
    pub(crate) fn requests(&self) -> u64 {
        *self.in_flight.borrow() as u64
    }

    /// Waits until nothing runs any more, then says so.
    pub(crate) async fn drained(&self) {
        // The sender of the watch lives in `self`, so waiting cannot fail.
        self.in_flight.subscribe().wait_for(|count| *count == 0).await.ok();
        self.publish(Lifecycle::Drained, None);
    }

    /// Takes its doors and its entry away.
    pub(crate) fn close(&self) {
        self.mesh.endpoints().remove(&endpoints::worker_generate(self.id.index));
        self.mesh.endpoints().remove(&endpoints::worker_events(self.id.index));
        self.mesh.endpoints().remove(&endpoints::worker_kv(self.id.index));
        withdraw(&self.mesh, &endpoints::worker_generate(self.id.index));
        // One that hangs could not be ended.
        if let Some(switch) = &self.faults {
            switch.set(Fault::None);
        }
        self.lifecycle.send_replace(Lifecycle::Gone);
    }

    /// Writes the directory's entry. Without capabilities the entry's own stay.
    pub(super) fn publish(&self, lifecycle: Lifecycle, capabilities: Option<&Capabilities>) {
        let mut labels = BTreeMap::new();
        labels.insert("engine".to_owned(), self.engine.clone());
        labels.insert("role".to_owned(), self.duty().to_string());
        labels.insert("epoch".to_owned(), self.epoch.load(Ordering::Relaxed).to_string());
        labels.extend(self.adapters.iter().map(|name| (format!("{ADAPTER}{name}"), "yes".to_owned())));
        if let Some(capabilities) = capabilities {
            let version = ModelVersion::of(&capabilities.card);
            self.version.store(version.0, Ordering::SeqCst);
            labels.insert(MODEL_VERSION.to_owned(), version.to_string());
        }
        if self.silent {
            labels.insert(SILENT.to_owned(), "off".to_owned());
        }
        let endpoint = endpoints::worker_generate(self.id.index);
        let instance = Instance {
            model: Some(self.model.card().id.clone()),
            labels,
            card: capabilities.and_then(|capabilities| model_cards::put(&self.mesh, capabilities)),
            bundle: self.bundle,
            capacity: capabilities.map(|capabilities| capabilities.limits.sequences_max),
            layout: capabilities.map(|capabilities| capabilities.layout_digest),
            ..Instance::new(endpoint, InstanceKind::Worker, lifecycle)
        };
        announce(&self.mesh, instance);
        self.lifecycle.send_replace(lifecycle);
    }
}

/// Counts a request as in flight at this worker while it lives.
#[derive(Debug)]
pub(crate) struct InFlightGuard(Arc<WorkerShared>);

impl InFlightGuard {
    pub(crate) fn new(shared: &Arc<WorkerShared>) -> Self {
        shared.in_flight.send_modify(|count| *count += 1);
        Self(shared.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.send_modify(|count| *count = count.saturating_sub(1));
    }
}
