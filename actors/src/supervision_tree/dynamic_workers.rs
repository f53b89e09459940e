//! Workers that are added to and removed from a running node. They neither transfer nor offload KV
//! blocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_cluster::blobs::BlobDigest;
use starling_cluster::control::{EncodedReply, Inbox};
use starling_cluster::discovery::{Lifecycle, MAX_RECORD_BYTES};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::SupervisorHandle;
use starling_cluster::transport::stream::RpcError;
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_kv::offload::OffloadOptions;
use starling_kv_transport::TransportPreference;
use starling_protocol::phase::WorkerPhase;

use crate::catalog::model_cards;
use crate::transfer::TransferAgentHandle;
use crate::worker::config::{EngineOptions, WorkerConfig};
use crate::worker::context::WorkerContext;
use crate::worker::handlers::admin;
use crate::worker::messages::WorkersMessage;
use crate::worker::prefetch::endpoints::serve_prefetch;
use crate::worker::state::{StateEvent, WorkerState};
use crate::worker::{self, wait_drained};

/// Limit on a node's running workers, including the configured ones.
pub const MAX_WORKERS: usize = 128;
/// No worker is added to a larger discovery record. The rest is for what the running workers may
/// still publish, such as adapters and the reasons of faults.
const MAX_RECORD_BYTES_AT_START: usize = MAX_RECORD_BYTES / 4 * 3;

/// Starts workers on a running node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DynamicWorkers {
    mesh: Mesh,
    table: Arc<Mutex<WorkerSlots>>,
}

#[derive(Debug, Default)]
struct WorkerSlots {
    /// Includes the configured workers.
    running: Vec<Arc<WorkerContext>>,
    /// The model and last epoch of each vacant index. The model's next worker reuses the index, so
    /// routers see a restart, and a crash loop adds no metric series.
    stopped: BTreeMap<u16, (ModelId, u64)>,
    /// The blob of each tokenizer, by the digest in its model cards. Blobs stay until the node stops.
    bundles: BTreeMap<String, BlobDigest>,
    draining: bool,
}

impl WorkerSlots {
    fn check_capacity(&self, count: usize) -> Result<(), RpcError> {
        if self.draining {
            return Err(RpcError::draining("the node is shutting down"));
        }
        if self.running.len() + count > MAX_WORKERS {
            return Err(too_many_workers());
        }
        Ok(())
    }

    /// Returns a vacant index and its last epoch.
    fn allocate(&mut self, model: &ModelId) -> Result<(u16, u64), RpcError> {
        self.check_capacity(1)?;
        let previous = self.stopped.iter().find(|(_, (name, _))| name == model);
        if let Some((&index, &(_, epoch))) = previous {
            self.stopped.remove(&index);
            return Ok((index, epoch));
        }
        let index = u16::try_from(self.running.len() + self.stopped.len());
        Ok((index.map_err(|_| too_many_workers())?, 0))
    }
}

fn too_many_workers() -> RpcError {
    RpcError::overloaded(format!(
        "a node runs at most {MAX_WORKERS} workers; join another node"
    ))
}

impl DynamicWorkers {
    pub(super) fn new(mesh: &Mesh) -> Self {
        Self {
            mesh: mesh.clone(),
            table: Arc::default(),
        }
    }

    /// Reserves the indexes of the workers that start with the node.
    pub(super) fn set_configured(&self, workers: &[Arc<WorkerContext>]) {
        self.table.lock().running = workers.to_vec();
    }

    /// Rejects further workers and returns all running ones.
    pub(super) fn close(&self) -> Vec<Arc<WorkerContext>> {
        let mut table = self.table.lock();
        table.draining = true;
        table.running.clone()
    }

    /// Checks that `count` more workers could start now.
    ///
    /// # Errors
    /// Fails if the node is shutting down, or would have too many workers.
    pub fn check_capacity(&self, count: usize) -> Result<(), RpcError> {
        self.table.lock().check_capacity(count)
    }

    /// Starts one worker under `supervisor`.
    ///
    /// # Errors
    /// Fails if the node is shutting down or has too many workers, or if the actor does not start.
    pub async fn start(
        &self,
        supervisor: &SupervisorHandle,
        config: &WorkerConfig,
        options: EngineOptions,
    ) -> Result<DynamicWorker, RpcError> {
        let context = self.insert(config, &options)?;
        let worker = DynamicWorker {
            context: context.clone(),
            supervisor: supervisor.clone(),
            workers: self.clone(),
        };

        let mesh = &self.mesh;
        // No actor runs behind this handle: an engine without KV memory never uses the agent.
        let agent =
            TransferAgentHandle::new(mesh, mesh.supervisor(), TransportPreference::default());
        let spec = worker::serve(context, &agent, OffloadOptions::default(), &options);
        let started = supervisor.add(spec).await;
        started.map_err(|error| RpcError::unavailable(error.to_string()))?;
        Ok(worker)
    }

    fn insert(
        &self,
        config: &WorkerConfig,
        options: &EngineOptions,
    ) -> Result<Arc<WorkerContext>, RpcError> {
        let mesh = &self.mesh;
        let record = rmp_serde::to_vec(&*mesh.local_record()).unwrap_or_default();
        if record.len() > MAX_RECORD_BYTES_AT_START {
            return Err(RpcError::overloaded(
                "the node's workers and their adapters fill its discovery record; join another node",
            ));
        }

        let bundle = self.publish_bundle(config)?;
        let mut table = self.table.lock();
        let (index, epoch) = table.allocate(&config.model.card().id)?;
        let context = WorkerContext::new(mesh, index, config, bundle, options);
        context.apply(StateEvent::InheritEpoch(epoch));
        table.running.push(context.clone());
        serve_prefetch(mesh, &table.running);
        Ok(context)
    }

    fn publish_bundle(&self, config: &WorkerConfig) -> Result<BlobDigest, RpcError> {
        let digest = &config.model.card().bundle_digest;
        if let Some(&blob) = self.table.lock().bundles.get(digest) {
            return Ok(blob);
        }

        let blob = model_cards::publish_blob(&self.mesh, config.model.bundle());
        let blob = blob.ok_or_else(|| {
            RpcError::internal("failed to publish the tokenizer; see the node's log")
        })?;
        self.table.lock().bundles.insert(digest.clone(), blob);
        Ok(blob)
    }

    fn remove(&self, context: &WorkerContext) {
        let model = context.model.card().id.clone();
        let epoch = context.state().epoch;
        let mut table = self.table.lock();
        table.running.retain(|other| other.id != context.id);
        table.stopped.insert(context.id.index, (model, epoch));
        serve_prefetch(&self.mesh, &table.running);
    }
}

/// The table is the one place that knows all of a node's workers.
impl Inbox for DynamicWorkers {
    type Message = WorkersMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: WorkersMessage,
    ) -> Result<EncodedReply, RpcError> {
        let workers = self.table.lock().running.clone();
        admin::handle(&workers, message).await
    }
}

/// A running worker. Dropping it deregisters the worker; [`Self::stop`] also stops its actor.
#[derive(Debug)]
pub struct DynamicWorker {
    context: Arc<WorkerContext>,
    supervisor: SupervisorHandle,
    workers: DynamicWorkers,
}

impl DynamicWorker {
    /// Returns the worker's cluster-wide ID.
    pub fn id(&self) -> &WorkerId {
        self.context.id()
    }

    /// Waits until the engine serves, or has been paused or put to sleep.
    pub async fn wait_until_up(&self) {
        self.wait_for(|phase| phase != WorkerPhase::Down).await;
    }

    /// Waits until the engine is down.
    pub async fn wait_until_down(&self) {
        self.wait_for(|phase| phase == WorkerPhase::Down).await;
    }

    async fn wait_for(&self, accepts: fn(WorkerPhase) -> bool) {
        let is_reached = |state: &Arc<WorkerState>| accepts(state.engine_phase());
        // The sender lives in the context, so waiting cannot fail.
        self.context.watch_state().wait_for(is_reached).await.ok();
    }

    /// Stops admitting requests and waits, without a timeout, for the running ones.
    pub async fn drain(&self) {
        self.context.drain();
        if self.context.state().lifecycle() < Lifecycle::Drained {
            wait_drained(&self.context).await;
        }
    }

    /// Stops the worker. Open streams end with an error.
    pub async fn stop(self) {
        let id = &self.context.id;
        if let Err(error) = self.supervisor.remove(&id.index.to_string()).await {
            tracing::warn!(worker = %id, %error, "worker failed to stop cleanly");
        }
    }
}

impl Drop for DynamicWorker {
    fn drop(&mut self) {
        self.context.close();
        self.workers.remove(&self.context);
    }
}
