//! Builds a node's supervision tree of inference actors.
//!
//! ```text
//! workers                 supervisor, on worker nodes
//! ├─ workers/transfer     KV transfers between workers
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
//! The gateway adds its own supervisor alongside these.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_cluster::discovery::{Lifecycle, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{
    Handle, Restart, RestartPolicy, SupervisorError, SupervisorHandle, child,
};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{BlockHash, ModelId, NodeId, RequestId, WorkerId};
use starling_kv::offload::OffloadOptions;
use starling_kv_transport::TransportPreference;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::endpoints;
use starling_router::policy::{PolicyConfig, PolicyError};
use starling_router::queue::QueueConfig;
use starling_router::sharding::partitioning::PartitionConfig;
use thiserror::Error;

use crate::catalog::cache::CatalogCache;
use crate::catalog::model_cards;
use crate::client::ClusterClient;
use crate::indexer::handle::IndexHandle;
use crate::indexer::{Indexer, IndexerArgs};
use crate::planner::{Planner, PlannerOptions, PlannerShared};
use crate::rate_limit::actor;
use crate::rate_limit::actor::QuotaActor;
use crate::router::{RouterShard, ShardConfig, ShardHandle};
use crate::transfer::{TransferAgent, TransferAgentHandle};
use crate::worker::admin::register_admin_ops;
use crate::worker::config::{EngineOptions, WorkerConfig};
use crate::worker::context::WorkerContext;
use crate::worker::{Worker, register_endpoints};

/// Selects and configures the actors that a node runs.
#[derive(Clone, Default)]
pub struct NodeOptions {
    /// `None` for a node without workers.
    pub worker: Option<WorkerConfig>,
    /// Whether to run a router shard and its indexer.
    pub router: bool,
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
    /// Thresholds for partitioning a hot model across shards.
    pub partitioning: PartitionConfig,
    /// Autoscaling options.
    pub planner: PlannerOptions,
    /// Whether the node is joining an existing cluster. If so, its shard warms up before owning
    /// slots.
    pub expects_peers: bool,
}

/// Why a node failed to start.
#[derive(Debug, Error)]
pub enum NodeError {
    /// An actor did not start.
    #[error(transparent)]
    Actor(#[from] SupervisorError),
    /// The routing policy configuration is invalid.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// The model's tokenizer could not be published as a blob.
    #[error("failed to publish the tokenizer bundle; see the log for details")]
    Bundle,
}

/// The inference actors of one node. They keep running after a drop; call [`Node::stop`] to stop
/// them.
pub struct Node {
    mesh: Mesh,
    client: ClusterClient,
    workers: Vec<Arc<WorkerContext>>,
    shard: Option<Arc<ShardHandle>>,
    supervisors: Vec<SupervisorHandle>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Node({}, {} workers)",
            self.mesh.node(),
            self.workers.len()
        )
    }
}

impl Node {
    /// Starts the configured actors under the mesh's root supervisor. Use [`Node::ready`] to wait
    /// for the engines.
    pub async fn start(mesh: &Mesh, options: NodeOptions) -> Result<Self, NodeError> {
        let catalog_cache = CatalogCache::new(mesh);
        let index = options.router.then(Arc::<IndexHandle>::default);
        let client = ClusterClient::new(catalog_cache.clone(), index.clone());
        let workers = Vec::new();
        let shard = None;
        let supervisors = Vec::new();
        let mut node = Self {
            mesh: mesh.clone(),
            client,
            workers,
            shard,
            supervisors,
        };
        if let Some(worker_config) = options.worker {
            node.start_workers(
                worker_config,
                &options.tiers,
                &options.engine,
                options.transport,
            )
            .await?;
        }
        if let Some(index) = index {
            let NodeOptions {
                policy,
                queue,
                partitioning,
                expects_peers,
                planner,
                ..
            } = options;
            let config = ShardConfig {
                policy,
                queue,
                partitioning,
                expects_peers,
            };
            let shard = node.start_router(&catalog_cache, &index, config).await?;
            node.start_planner(&catalog_cache, &shard, planner).await?;
        }
        Ok(node)
    }

    /// Returns this node's inference client.
    pub fn client(&self) -> &ClusterClient {
        &self.client
    }

    /// The workers of this node.
    pub fn workers(&self) -> &[Arc<WorkerContext>] {
        &self.workers
    }

    /// Waits until the local directory lists every worker of this node as serving.
    pub async fn ready(&self) {
        let mut directory = self.mesh.watch();
        for worker in &self.workers {
            let endpoint = endpoints::worker_generate(worker.id().index);
            let is_listed = |snapshot: &Arc<Snapshot>| {
                snapshot.node(self.mesh.node()).is_some_and(|node| {
                    let registered = node
                        .record
                        .instances
                        .iter()
                        .find(|instance| instance.endpoint == endpoint);
                    registered.is_some_and(|instance| instance.lifecycle >= Lifecycle::Serving)
                })
            };
            // The channel closes only when the node shuts down.
            directory.wait_for(is_listed).await.ok();
        }
    }

    /// Returns the decision records that this node's shard retains for a request.
    pub async fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        match &self.shard {
            Some(shard) => shard.explain(request).await,
            None => Vec::new(),
        }
    }

    /// Requests migration of every running request routed by this node's shard and returns their
    /// number.
    #[cfg(test)]
    pub(crate) fn migrate_all(&self) -> usize {
        self.shard.as_ref().map_or(0, |shard| shard.migrate_all())
    }

    /// Returns the number of requests in flight on this node's workers.
    pub fn in_flight(&self) -> usize {
        self.workers
            .iter()
            .map(|worker| *worker.in_flight.borrow())
            .sum()
    }

    /// Returns the number of reservations held by this node's shard.
    pub fn num_reservations(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.num_reservations())
    }

    /// Returns the number of requests queued at this node's shard.
    pub fn num_queued(&self) -> usize {
        self.shard.as_ref().map_or(0, |shard| shard.num_queued())
    }

    /// Returns the number of (worker, block) pairs in this node's prefix index.
    pub fn indexed_blocks(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.num_entries())
    }

    /// Returns how many leading blocks of `chain` are indexed for `worker`.
    pub fn hit_blocks(&self, worker: &WorkerId, chain: &[BlockHash]) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.prefix_depth(worker, chain))
    }

    /// Returns the number of healthy workers whose snapshot this node has indexed.
    pub fn num_synced_workers(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.num_synced_workers())
    }

    /// Returns the number of partitions that a model's routing is sharded into.
    pub fn num_partitions(&self, model: &ModelId) -> u32 {
        self.client.num_partitions(model)
    }

    /// Stops admitting requests and drains the workers. Returns whether they finished within
    /// `timeout`.
    pub async fn drain(&self, timeout: Duration) -> bool {
        for worker in &self.workers {
            worker.drain();
        }
        if let Some(shard) = &self.shard {
            // The shard keeps serving until clients switch to other shards.
            shard.drain();
        }
        let all_drained =
            futures::future::join_all(self.workers.iter().map(|worker| worker.wait_drained()));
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

    async fn start_workers(
        &mut self,
        worker_config: WorkerConfig,
        tiers: &OffloadOptions,
        engine_options: &EngineOptions,
        transport: TransportPreference,
    ) -> Result<(), NodeError> {
        let supervisor = self
            .mesh
            .supervisor()
            .child_supervisor("workers", RestartPolicy::default())
            .await?;
        self.supervisors.push(supervisor.clone());
        let bundle = model_cards::publish_blob(&self.mesh, worker_config.model.bundle())
            .ok_or(NodeError::Bundle)?;
        let agent = TransferAgentHandle::new(&self.mesh, transport);
        let handle = agent.handle().clone();
        let shared = agent.clone();
        let factory = move || (TransferAgent, shared.clone());
        supervisor
            .add(child(
                "transfer",
                "transfer-agent",
                Restart::Permanent,
                &handle,
                factory,
            ))
            .await?;
        for index in 0..worker_config.count {
            let shared = WorkerContext::new(
                &self.mesh,
                index,
                &worker_config,
                Some(bundle),
                &agent,
                tiers.clone(),
                engine_options.clone(),
            );
            self.workers.push(shared.clone());
            register_endpoints(&shared);
            let factory = move || (Worker, shared.clone());
            supervisor
                .add(child(
                    index.to_string(),
                    "worker",
                    Restart::Permanent,
                    &Handle::new(),
                    factory,
                ))
                .await?;
        }
        register_admin_ops(&self.mesh, &self.workers);
        Ok(())
    }

    async fn start_router(
        &mut self,
        catalog_cache: &Arc<CatalogCache>,
        index: &Arc<IndexHandle>,
        config: ShardConfig,
    ) -> Result<Arc<ShardHandle>, NodeError> {
        // Clients can route without a shard, so requests that keep crashing a scorer must not shut
        // the node down.
        let supervisor = self
            .mesh
            .supervisor()
            .child_supervisor("router", RestartPolicy::without_escalation())
            .await?;
        self.supervisors.push(supervisor.clone());
        let args = IndexerArgs {
            catalog_cache: catalog_cache.clone(),
            index: index.clone(),
        };
        let factory = move || (Indexer, args.clone());
        supervisor
            .add(child(
                "indexer",
                "indexer",
                Restart::Permanent,
                &Handle::new(),
                factory,
            ))
            .await?;
        let shared = ShardHandle::new(catalog_cache, index, config)?;
        serve_explain(&self.mesh, &shared);
        serve_recent_decisions(&self.mesh, &shared);
        self.shard = Some(shared.clone());
        let handle = shared.handle().clone();
        let shard = shared.clone();
        let factory = move || (RouterShard, shard.clone());
        supervisor
            .add(child(
                "shard",
                "router-shard",
                Restart::Permanent,
                &handle,
                factory,
            ))
            .await?;
        let handle = Handle::new();
        actor::serve(&self.mesh, &handle);
        supervisor
            .add(child(
                "rate-limiter",
                "rate-limiter",
                Restart::Permanent,
                &handle,
                || (QuotaActor, ()),
            ))
            .await?;
        Ok(shared)
    }

    async fn start_planner(
        &mut self,
        catalog_cache: &Arc<CatalogCache>,
        shard: &Arc<ShardHandle>,
        options: PlannerOptions,
    ) -> Result<(), NodeError> {
        // Created even if planning is disabled, because it serves this router's traffic counters to
        // other planners.
        let shared = PlannerShared::new(catalog_cache, shard, options);
        if !shared.is_enabled() {
            return Ok(());
        }
        let supervisor = self
            .mesh
            .supervisor()
            .child_supervisor("planner", RestartPolicy::default())
            .await?;
        self.supervisors.push(supervisor.clone());
        let handle = shared.handle().clone();
        let factory = move || (Planner, shared.clone());
        supervisor
            .add(child(
                "leader",
                "planner",
                Restart::Permanent,
                &handle,
                factory,
            ))
            .await?;
        Ok(())
    }
}

/// Registers the control operation that returns a request's decision records.
fn serve_explain(mesh: &Mesh, shard: &Arc<ShardHandle>) {
    let shard = shard.clone();
    let handler =
        move |_from: NodeId, body: Bytes| -> BoxFuture<'static, Result<Bytes, RpcError>> {
            let shard = shard.clone();
            Box::pin(async move {
                let text = std::str::from_utf8(&body).ok();
                let request = text.and_then(|text| text.parse().ok());
                let invalid = || RpcError::invalid("the body must be a request id: 32 hex digits");
                let records = shard.explain(request.ok_or_else(invalid)?).await;
                let bytes = rmp_serde::to_vec(&records);
                bytes
                    .map(Bytes::from)
                    .map_err(|error| RpcError::internal(error.to_string()))
            })
        };
    mesh.serve_op(endpoints::OP_EXPLAIN, Arc::new(handler));
}

/// Registers the control operation that returns the most recent decision records.
fn serve_recent_decisions(mesh: &Mesh, shard: &Arc<ShardHandle>) {
    let shard = shard.clone();
    let handler =
        move |_from: NodeId, body: Bytes| -> BoxFuture<'static, Result<Bytes, RpcError>> {
            let shard = shard.clone();
            Box::pin(async move {
                let count: Result<u32, _> = rmp_serde::from_slice(&body);
                let count = count.map_err(|error| RpcError::invalid(error.to_string()))?;
                let bytes = rmp_serde::to_vec(
                    &shard
                        .recent_decisions(usize::try_from(count).unwrap_or(usize::MAX))
                        .await,
                );
                bytes
                    .map(Bytes::from)
                    .map_err(|error| RpcError::internal(error.to_string()))
            })
        };
    mesh.serve_op(endpoints::OP_RECENT_DECISIONS, Arc::new(handler));
}
