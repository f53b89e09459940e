//! Builds a worker's engine, once for each run of its actor.

use std::sync::Arc;

use starling_engine::simulated::faults::{FaultSwitch, FaultyEngine};
use starling_engine::{Engine, LoadedModel};
use starling_ids::WorkerId;
use starling_kv::offload::OffloadOptions;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::mailbox::Mailbox;

/// Maximum engines per worker: the current one plus hung ones that restarts have abandoned. Each
/// holds a KV pool until its thread exits.
const MAX_ENGINES: usize = 3;

/// Outlives the actor's restarts, as the engine threads that they abandon do.
pub(crate) struct EngineBuilder {
    worker: WorkerId,
    model: Arc<dyn LoadedModel>,
    faults: Option<FaultSwitch>,
    tiers: OffloadOptions,
    thread_permits: Arc<Semaphore>,
}

impl EngineBuilder {
    /// The worker's disk tier gets a directory of its own under that of `tiers`.
    pub(crate) fn new(worker: &WorkerContext, mut tiers: OffloadOptions) -> Self {
        if let Some(disk) = &mut tiers.disk {
            let index = worker.id.index;
            disk.dir.push(format!("worker-{index}"));
            let store = format!("kv-disk-{index}");
            let mesh = worker.mesh.downgrade();
            disk.observer = Some(Arc::new(move |outcome| {
                if let Some(mesh) = mesh.upgrade() {
                    mesh.report_write(&store, &outcome);
                }
            }));
        }

        Self {
            worker: worker.id.clone(),
            model: worker.model.clone(),
            faults: worker.faults.clone(),
            tiers,
            thread_permits: Arc::new(Semaphore::new(MAX_ENGINES)),
        }
    }

    pub(super) fn report_hung_threads(&self) {
        if self.thread_permits.available_permits() == 0 {
            tracing::error!(worker = %self.worker, "{MAX_ENGINES} engine threads are hung; restart the process");
        }
    }

    /// Returns the permit for an engine's thread, unless too many earlier ones still hang.
    pub(super) fn try_reserve_thread(&self) -> Option<OwnedSemaphorePermit> {
        self.thread_permits.clone().try_acquire_owned().ok()
    }

    pub(super) fn build(&self, mailbox: &Mailbox) -> Box<dyn Engine> {
        let mut engine = self.model.create_worker_engine(self.worker.index);
        if let Some(switch) = &self.faults {
            engine = Box::new(FaultyEngine::new(engine, switch.clone()));
        }
        if let Some(Err(error)) = engine.kv().map(|kv| kv.open_tiers(&self.tiers)) {
            tracing::error!(worker = %self.worker, %error, "failed to open disk tier; continuing without it");
        }

        engine.set_waker(mailbox.waker());
        engine
    }
}
