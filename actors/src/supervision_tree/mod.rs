//! Builds a node's supervision tree of inference actors.
//!
//! ```text
//! desired-state           supervisor
//! ├─ desired-state/replica  this node's copy of the registered adapters and weight updates
//! └─ desired-state/writer   changes them, on one node of the cluster
//! workers                 supervisor, on worker nodes
//! ├─ workers/transfer     the TCP server for KV transfers
//! ├─ workers/transfer-0-R KV copies on rank R of an external engine, or in the pool (R = pool-0)
//! ├─ workers/reconciler   changes the engine's adapters and weights
//! ├─ workers/training-run holds back an engine that lacks its trainer's weights
//! ├─ workers/0            one engine per worker
//! └─ workers/N
//! router                  supervisor, on router nodes
//! ├─ router/indexer       prefix index and load reports
//! ├─ router/shard         routing, queueing and reservations
//! └─ router/rate-limiter  quota leases for tenant rate limits
//! planner                 supervisor, on router nodes
//! └─ planner/leader       autoscaling for the models that this node leads
//! ```
//!
//! The gateway adds its own supervisor alongside these. The inboxes through which other nodes
//! reach these actors run under the mesh's `control` supervisor.

mod dynamic_workers;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use dynamic_workers::{DynamicWorker, DynamicWorkers, MAX_WORKERS};
use starling_cluster::discovery::{Lifecycle, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Restart::Permanent;
use starling_cluster::supervision::{
    Handle, RestartPolicy, SupervisorError, SupervisorHandle, child, supervised_task,
};
use starling_ids::EndpointName;
use starling_kv::offload::OffloadOptions;
use starling_kv_transport::TransportPreference;
use starling_protocol::endpoints;
use starling_protocol::phase::WorkerPhase;
use thiserror::Error;

use crate::catalog::cache::CatalogCache;
use crate::catalog::model_cards;
use crate::client::ClusterClient;
use crate::desired_state::DesiredStore;
use crate::indexer::handle::IndexHandle;
use crate::indexer::{Indexer, IndexerArgs};
use crate::planner::{Planner, PlannerInbox, PlannerOptions, PlannerShared};
use crate::rate_limit;
use crate::rate_limit::actor::QuotaActor;
use crate::reconciler::training_run::TrainingRun;
use crate::reconciler::{self, ControlledEngine};
use crate::router::policy::PolicyConfig;
use crate::router::scheduling::queue::QueueConfig;
use crate::router::shard::{RouterShard, ShardConfig, ShardHandle, ShardInbox};
use crate::router::sharding::partitioning::PartitionConfig;
use crate::transfer::{TransferAgent, TransferAgentHandle};
use crate::worker::adapters::AdapterFiles;
use crate::worker::config::{EngineOptions, WorkerConfig};
use crate::worker::context::WorkerContext;
use crate::worker::prefetch::endpoints::serve_prefetch;
use crate::worker::{self, wait_drained};

/// Selects and configures the actors that a node runs.
#[derive(Clone, Default)]
pub struct NodeOptions {
    /// `None` for a node without workers.
    pub worker: Option<WorkerConfig>,
    /// Whether to run a router shard and its indexer.
    pub router: bool,
    /// The memory budget of the router's KV index in bytes. `None` sets no limit.
    pub index_bytes: Option<usize>,
    /// Routing policy.
    pub policy: PolicyConfig,
    /// KV offload tiers. The disk path is the parent of the workers' directories, and the disk size
    /// is per worker.
    pub tiers: OffloadOptions,
    /// Engine options shared by all workers.
    pub engine: EngineOptions,
    /// Transport preference for KV transfers between processes.
    pub transport: TransportPreference,
    /// Limits for queueing requests while all workers are saturated.
    pub queue: QueueConfig,
    /// Thresholds for splitting a busy model's traffic across router shards.
    pub partitioning: PartitionConfig,
    /// Autoscaling options.
    pub planner: PlannerOptions,
    /// Whether the node is joining an existing cluster. If so, its router shard builds its KV index
    /// before receiving traffic.
    pub expects_peers: bool,
    /// The file that keeps the desired state across restarts.
    pub desired_state_file: Option<PathBuf>,
    /// The file that records that a trainer has changed the engine's weights.
    pub training_file: Option<PathBuf>,
    /// Provides registered adapters. With `None`, the workers ignore the desired state.
    pub adapter_files: Option<Arc<dyn AdapterFiles>>,
}

/// Why a node failed to start.
#[derive(Debug, Error)]
pub enum NodeError {
    /// An actor did not start.
    #[error(transparent)]
    Actor(#[from] SupervisorError),
    /// The model's tokenizer could not be published as a blob.
    #[error("failed to publish the tokenizer bundle; see the log for details")]
    Bundle,
    /// The saved desired state is unreadable.
    #[error("adapters and weight updates: {0}")]
    DesiredState(std::io::Error),
    /// The record of a training run is unreadable.
    #[error("training run: {0}")]
    TrainingRun(std::io::Error),
}

/// The inference actors of one node. They keep running after a drop; call [`Node::stop`] to stop
/// them.
pub struct Node {
    mesh: Mesh,
    client: ClusterClient,
    workers: Vec<Arc<WorkerContext>>,
    dynamic_workers: DynamicWorkers,
    shard: Option<Arc<ShardHandle>>,
    supervisors: Vec<SupervisorHandle>,
    #[cfg(test)]
    pub(crate) transfer_agent: Option<Arc<TransferAgentHandle>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let node = self.mesh.node();
        write!(f, "Node({node}, {} workers)", self.workers.len())
    }
}

impl Node {
    /// Starts the configured actors under the mesh's root supervisor. Use [`Node::ready`] to wait
    /// for the engines and the router's index.
    pub async fn start(mesh: &Mesh, options: NodeOptions) -> Result<Self, NodeError> {
        let store = open_desired_state(mesh, options.desired_state_file.as_deref());
        let store = Box::pin(store).await.map_err(NodeError::DesiredState)?;
        let catalog_cache = CatalogCache::new(mesh);
        let index_bytes = options.index_bytes.unwrap_or(usize::MAX);
        let index = options
            .router
            .then(|| Arc::new(IndexHandle::new(index_bytes)));
        let mut node = Self {
            mesh: mesh.clone(),
            client: ClusterClient::new(catalog_cache.clone(), index.clone()),
            workers: Vec::new(),
            dynamic_workers: DynamicWorkers::new(mesh),
            shard: None,
            supervisors: Vec::new(),
            #[cfg(test)]
            transfer_agent: None,
        };

        let supervisor = node
            .add_supervisor("desired-state", RestartPolicy::default())
            .await?;
        let member = mesh.clone();
        let replicate = move || store.clone().replicate(member.clone());
        let spec = supervised_task("replica", "replica", replicate);
        supervisor.add(spec).await?;
        let files = options.adapter_files.clone();
        reconciler::writer::start(mesh, &supervisor, files, options.expects_peers).await?;

        if let Some(worker_config) = &options.worker {
            Box::pin(reconciler::writer_wait::wait_for_state(mesh)).await;
            node.start_workers(worker_config, &options).await?;
        }
        node.dynamic_workers.set_configured(&node.workers);
        mesh.expose(node.dynamic_workers.clone()).await?;

        if let Some(index) = index {
            let config = ShardConfig {
                policy: options.policy,
                queue: options.queue,
                partitioning: options.partitioning,
                expects_peers: options.expects_peers,
            };
            options.planner.advertise_on_demand_models(mesh);
            let shard = node.start_router(&catalog_cache, &index, config).await?;
            node.start_planner(&catalog_cache, &shard, options.planner)
                .await?;
        }

        Ok(node)
    }

    /// Returns this node's inference client.
    pub fn client(&self) -> &ClusterClient {
        &self.client
    }

    /// Returns the workers that started with the node.
    pub fn workers(&self) -> &[Arc<WorkerContext>] {
        &self.workers
    }

    /// Returns a handle that adds workers to this node.
    pub fn dynamic_workers(&self) -> &DynamicWorkers {
        &self.dynamic_workers
    }

    /// Waits until this node's service discovery snapshot lists all of its workers as serving, asleep
    /// or waiting for a trainer, and its router shard has read the workers' caches.
    pub async fn ready(&self) {
        for worker in &self.workers {
            let endpoint = endpoints::worker_generate(worker.id().index);
            self.wait_for_instance(&endpoint, |lifecycle| {
                lifecycle >= Lifecycle::Serving
                    || worker.phase() == WorkerPhase::Asleep
                    || worker.awaits_trainer()
            })
            .await;
        }

        if self.shard.is_some() {
            let is_warm = |lifecycle| lifecycle >= Lifecycle::Serving;
            self.wait_for_instance(&endpoints::router_route(), is_warm)
                .await;
        }
    }

    async fn wait_for_instance(
        &self,
        endpoint: &EndpointName,
        accepts: impl Fn(Lifecycle) -> bool,
    ) {
        let is_listed = |snapshot: &Arc<Snapshot>| {
            snapshot.node(self.mesh.node()).is_some_and(|node| {
                let mut instances = node.record.instances.iter();
                instances.any(|it| it.endpoint == *endpoint && accepts(it.lifecycle))
            })
        };
        // The channel closes only when the node shuts down.
        self.mesh.watch().wait_for(is_listed).await.ok();
    }

    /// Starts to drain the workers whose requests a worker on another node can take.
    pub fn drain_replaceable_workers(&self) {
        let catalog = self.client().catalog();
        for worker in &self.workers {
            if catalog.has_replacement(worker.id()) {
                worker.drain();
            }
        }
    }

    /// Stops admitting requests and drains the workers. Returns whether they finished within
    /// `timeout`.
    pub async fn drain(&self, timeout: Duration) -> bool {
        let workers = self.dynamic_workers.close();
        for worker in &workers {
            worker.drain();
        }
        if let Some(shard) = &self.shard {
            // The shard keeps serving until clients switch to other shards.
            shard.drain();
        }
        let all_drained =
            futures::future::join_all(workers.iter().map(|worker| wait_drained(worker)));
        tokio::time::timeout(timeout, all_drained).await.is_ok()
    }

    /// Stops the actors in reverse start order. Open streams end with an error.
    pub async fn stop(self) {
        if let Some(shard) = &self.shard {
            shard.close();
        }
        for worker in &self.workers {
            worker.close();
        }
        for supervisor in self.supervisors.iter().rev() {
            if let Err(error) = supervisor.stop_all().await {
                tracing::warn!(supervisor = supervisor.path(), %error, "supervisor failed to stop cleanly");
            }
        }
    }

    async fn add_supervisor(
        &mut self,
        name: &str,
        policy: RestartPolicy,
    ) -> Result<SupervisorHandle, NodeError> {
        let root = self.mesh.supervisor();
        let supervisor = root.child_supervisor(name, policy).await?;
        self.supervisors.push(supervisor.clone());
        Ok(supervisor)
    }

    async fn start_workers(
        &mut self,
        worker_config: &WorkerConfig,
        options: &NodeOptions,
    ) -> Result<(), NodeError> {
        let policy = RestartPolicy::default();
        let supervisor = self.add_supervisor("workers", policy).await?;
        let bundle = model_cards::publish_blob(&self.mesh, worker_config.model.bundle())
            .ok_or(NodeError::Bundle)?;

        let agent = TransferAgentHandle::new(&self.mesh, &supervisor, options.transport.clone());
        #[cfg(test)]
        self.transfer_agent.replace(agent.clone());
        let shared = agent.clone();
        let factory = move || (TransferAgent, shared.clone());
        let spec = child(
            "transfer",
            "transfer-agent",
            Permanent,
            &agent.actor,
            factory,
        );
        supervisor.add(spec).await?;

        let engine_options = EngineOptions {
            expects_peers: options.expects_peers,
            ..options.engine.clone()
        };
        for index in 0..worker_config.count {
            let context =
                WorkerContext::new(&self.mesh, index, worker_config, bundle, &engine_options);
            self.workers.push(context);
        }

        let files = options.adapter_files.clone();
        let control = |files| ControlledEngine::new(&self.workers, files, &engine_options);
        if let Some(engine) = files.and_then(control) {
            reconciler::start(&supervisor, engine).await?;
        }

        let run = TrainingRun::new(&self.workers, options.training_file.clone());
        if let Some(run) = run.map_err(NodeError::TrainingRun)? {
            let follow = move || run.clone().follow();
            let spec = supervised_task("training-run", "training-run", follow);
            supervisor.add(spec).await?;
        }

        for context in &self.workers {
            let tiers = options.tiers.clone();
            let spec = worker::serve(context.clone(), &agent, tiers, &engine_options);
            supervisor.add(spec).await?;
        }

        serve_prefetch(&self.mesh, &self.workers);
        Ok(())
    }

    async fn start_router(
        &mut self,
        catalog_cache: &Arc<CatalogCache>,
        index: &Arc<IndexHandle>,
        config: ShardConfig,
    ) -> Result<Arc<ShardHandle>, NodeError> {
        // Never escalate repeated crashes, such as from a panicking routing policy, to a node
        // shutdown: clients can route without a shard.
        let policy = RestartPolicy::without_escalation();
        let supervisor = self.add_supervisor("router", policy).await?;

        let args = IndexerArgs {
            catalog_cache: catalog_cache.clone(),
            index: index.clone(),
        };
        let factory = move || (Indexer, args.clone());
        let spec = child("indexer", "indexer", Permanent, &Handle::new(), factory);
        supervisor.add(spec).await?;

        let shared = ShardHandle::new(catalog_cache, index, config);
        self.mesh.expose(ShardInbox(shared.clone())).await?;
        self.shard = Some(shared.clone());
        let shard = shared.clone();
        let factory = move || (RouterShard, shard.clone());
        let spec = child("shard", "router-shard", Permanent, shared.handle(), factory);
        supervisor.add(spec).await?;

        let handle = Handle::new();
        rate_limit::actor::serve(&self.mesh, &handle);
        let factory = || (QuotaActor, ());
        let spec = child("rate-limiter", "rate-limiter", Permanent, &handle, factory);
        supervisor.add(spec).await?;
        Ok(shared)
    }

    async fn start_planner(
        &mut self,
        catalog_cache: &Arc<CatalogCache>,
        shard: &Arc<ShardHandle>,
        options: PlannerOptions,
    ) -> Result<(), NodeError> {
        // Replies even if planning is disabled, because `starling plan` asks every router.
        let shared = PlannerShared::new(catalog_cache, shard, options);
        self.mesh.expose(PlannerInbox(shared.clone())).await?;
        if !shared.is_enabled() {
            return Ok(());
        }
        let policy = RestartPolicy::default();
        let supervisor = self.add_supervisor("planner", policy).await?;
        let factory = move || (Planner, shared.clone());
        let spec = child("leader", "planner", Permanent, &Handle::new(), factory);
        supervisor.add(spec).await?;
        Ok(())
    }
}

/// Opens the node's copy of the desired state, and brings it up to date before any worker serves.
async fn open_desired_state(
    mesh: &Mesh,
    path: Option<&Path>,
) -> std::io::Result<Arc<DesiredStore>> {
    if let Some(path) = path {
        reconciler::foreign_state::set_aside(mesh, path).await?;
    }

    let is_foreign = reconciler::foreign_state::is_foreign_offer;
    let store = DesiredStore::open(mesh, path.map(Path::to_owned), is_foreign).await?;
    if let Err(error) = store.pull(mesh).await {
        tracing::debug!(%error, "failed to pull the desired state; the replica will retry");
    }
    Ok(store)
}
