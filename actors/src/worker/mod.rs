//! The worker actor: owns one engine, admits requests, streams their output and publishes KV events
//! and load.
//!
//! The mailbox carries only engine lifecycle events. Requests use the bounded command channel of
//! [`EngineHandle`].
//!
//! A restart loses the KV cache and fails open streams with a typed error. Indexers then
//! resubscribe and receive a new snapshot.

pub mod adapters;
pub(crate) mod admin;
pub mod admin_endpoints;
mod calibration;
pub mod config;
pub mod context;
mod disagg;
mod engine_loop;
mod errors;
pub(crate) mod handlers;
mod kv_event_publisher;
mod migration;
pub(crate) mod prefetch;
mod remote_kv;
mod request_spans;
mod request_table;
pub(crate) mod state;
mod structured_output;
#[cfg(test)]
mod tests;

use std::sync::atomic::AtomicU64;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use context::WorkerContext;
use engine_loop::thread::EngineThread;
use engine_loop::{EngineArgs, EngineLoopEvent};
use handlers::generate::GenerateHandler;
use handlers::kv_events::KvEventsHandler;
use handlers::kv_transfer::KvTransferHandler;
use handlers::native_prefill::NativePrefillHandler;
use prefetch::{handover, warmup};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::TaskOwner;
use starling_kv_transport::{EngineCache, Pool};
use starling_protocol::endpoints;
use starling_protocol::load::{EngineLoad, LoadReport};
use state::{DrainStage, EngineReport, StateEvent};
use tokio::sync::watch;

use crate::engine_handle::block_guards::{BlockReleaser, KvPoolInfo};
use crate::engine_handle::command::MAX_QUEUED_COMMANDS;
use crate::engine_handle::handle::{CancelQueue, EngineHandle};
use crate::engine_handle::response_streams::ResponseStreams;
use crate::handle_slot::SlotGuard;
use crate::transfer::{CacheEndpoint, EndpointGuard, KvPoolHandle, TransferPeer};

/// Limit on a worker's tasks, such as KV event subscriptions and KV transfers.
const MAX_TASKS: usize = 16_384;
const MAX_RESPONSE_STREAMS: usize = 16_384;

/// Registers a worker's stream endpoints. They stay registered across restarts.
pub(crate) fn register_endpoints(worker: &Arc<WorkerContext>) {
    let registry = worker.mesh.endpoints();
    let index = worker.id.index;
    registry.serve(
        endpoints::worker_generate(index),
        Arc::new(GenerateHandler(worker.clone())),
    );
    registry.serve(
        endpoints::worker_events(index),
        Arc::new(KvEventsHandler(worker.clone())),
    );
    registry.serve(
        endpoints::worker_kv(index),
        Arc::new(KvTransferHandler::Pool(worker.clone())),
    );
    registry.serve(
        endpoints::worker_direct_kv(index),
        Arc::new(KvTransferHandler::Direct(worker.clone())),
    );
    registry.serve(
        endpoints::worker_native_prefill(index),
        Arc::new(NativePrefillHandler(worker.clone())),
    );
}

/// Waits until a draining worker has finished its requests and handed its cache to its peers, then
/// publishes the `Drained` state.
pub(crate) async fn wait_drained(worker: &WorkerContext) {
    worker.wait_idle().await;
    handover::hand_over_idle_prompts(worker).await;

    worker.wait_idle().await;
    while let Some(window) = worker.continuation_window() {
        tokio::time::sleep(window).await;
        worker.wait_idle().await;
    }

    worker.apply(StateEvent::Drain(DrainStage::Drained));
    // A continuation may have been admitted just before that.
    worker.wait_idle().await;
}

#[derive(Debug)]
pub(crate) enum WorkerMsg {
    /// A lifecycle event from the engine thread.
    Engine(EngineLoopEvent),
    /// The engine thread has stopped making progress.
    Stalled,
    /// A block of the host cache does not match its checksum.
    HostCacheCorrupt,
    /// The first measurement of the engine's speed has ended.
    Calibrated,
    /// The peers' shared prefixes have been loaded.
    CacheWarmed,
}

impl ractor::Message for WorkerMsg {}

pub(crate) struct Worker;

/// What one actor run owns. Field order sets the drop order: the shared handles are withdrawn
/// first, then stopping the engine closes the requests' output channels, and finally the remaining
/// tasks and response streams are aborted.
pub(crate) struct WorkerResources {
    _handle_guard: SlotGuard<EngineHandle>,
    _kv_pool: Option<(SlotGuard<KvPoolHandle>, EndpointGuard)>,
    direct: Option<(SlotGuard<CacheEndpoint>, EndpointGuard)>,
    calibration: Calibration,
    is_warming_cache: bool,
    engine: Arc<EngineHandle>,
    _engine_thread: EngineThread,
    _tasks: TaskOwner,
    routing_guard: RoutingGuard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Calibration {
    /// Only an external engine with KV transfers is calibrated.
    NotNeeded,
    /// The engine has connected its cache, but cannot take prompts yet.
    Pending,
    Running,
    Finished,
}

impl WorkerResources {
    fn peer_id(&self) -> TransferPeer {
        let worker = &self.routing_guard.0;
        TransferPeer {
            worker: worker.id.clone(),
            incarnation: worker.incarnation,
        }
    }

    fn set_kv_pool(&mut self, info: KvPoolInfo, myself: ActorRef<WorkerMsg>) {
        let block_bytes = info.memory.block_bytes;
        let pool = Pool {
            region: info.memory.region.clone(),
            block_bytes,
            has_trailers: info.is_host_cache,
        };
        let Ok(cache) = EngineCache::from_pool(pool, info.layout_digest) else {
            return tracing::warn!(
                block_bytes,
                "KV transfers are off; lower the engine's block size"
            );
        };

        let worker = &self.routing_guard.0;
        let (endpoint, guard) =
            CacheEndpoint::start(self.peer_id(), &worker.pool_actors, Arc::new(cache));
        let corruption = endpoint.sender.corruption.clone();
        self.engine.tasks.spawn(async move {
            corruption.notified().await;
            myself.send_message(WorkerMsg::HostCacheCorrupt).ok();
        });

        let handle = KvPoolHandle::new(info, self.engine.clone(), endpoint, worker.agent.clone());
        self._kv_pool = Some((worker.kv_pool.install(Arc::new(handle)), guard));
    }

    fn set_engine_cache(&mut self, cache: Option<Arc<EngineCache>>) {
        let worker = &self.routing_guard.0;
        let actors = &worker.device_actors;

        // The previous cache's transfers end first.
        self.direct = None;
        self.direct = cache.map(|cache| {
            let (endpoint, guard) = CacheEndpoint::start(self.peer_id(), actors, cache);
            (worker.direct.install(endpoint), guard)
        });
    }

    fn calibrate_if_ready(&mut self, myself: ActorRef<WorkerMsg>) {
        let worker = self.routing_guard.0.clone();
        if self.calibration != Calibration::Pending || !worker.state().is_engine_available() {
            return;
        }

        self.calibration = Calibration::Running;
        let engine = self.engine.clone();
        self.engine.tasks.spawn(async move {
            if calibration::is_needed(&worker) {
                calibration::calibrate(&worker, &engine).await;
            }
            myself.send_message(WorkerMsg::Calibrated).ok();
            calibration::refresh_periodically(worker, engine).await;
        });
    }

    fn apply_report(&mut self, report: EngineReport, myself: ActorRef<WorkerMsg>) {
        let worker = &self.routing_guard.0;
        let was_warming_up = worker.state().is_warming_up();
        worker.apply(StateEvent::Engine(report));

        let state = worker.state();
        let is_served = |spec: &_| state.capabilities_for(spec).is_some();
        worker.recent_prompts.lock().retain(is_served);

        if state.is_warming_up() && !was_warming_up && !self.is_warming_cache {
            self.warm_cache(myself.clone());
        }
        self.calibrate_if_ready(myself);
        self.finish_warmup_if_idle();
    }

    fn warm_cache(&mut self, myself: ActorRef<WorkerMsg>) {
        if let Some(warmup) = warmup::prepare(&self.routing_guard.0) {
            self.is_warming_cache = self.engine.tasks.spawn(async move {
                warmup.await;
                myself.send_message(WorkerMsg::CacheWarmed).ok();
            });
        }
    }

    /// Lists the worker as serving once its engine is ready and calibrated, and its cache is warm.
    fn finish_warmup_if_idle(&self) {
        if self.calibration != Calibration::Running && !self.is_warming_cache {
            self.routing_guard.0.apply(StateEvent::WarmedUp);
        }
    }
}

/// Marks the worker as down on drop, which removes it from routing until its engine is rebuilt.
struct RoutingGuard(Arc<WorkerContext>);

impl Drop for RoutingGuard {
    fn drop(&mut self) {
        self.0.apply(StateEvent::ActorStopped);
    }
}

impl Actor for Worker {
    type Msg = WorkerMsg;
    type State = WorkerResources;
    type Arguments = Arc<WorkerContext>;

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerMsg>,
        worker: Arc<WorkerContext>,
    ) -> Result<WorkerResources, ActorProcessingErr> {
        worker.apply(StateEvent::ActorStarted);

        let tasks = TaskOwner::new(MAX_TASKS, &myself);
        let (commands, inbox) = sync_channel(MAX_QUEUED_COMMANDS);
        let (load_sender, load) = watch::channel(initial_load_report(&worker));
        let (tier_stats_tx, tier_stats_rx) = watch::channel(None);
        let (response_streams, stream_driver) = ResponseStreams::new(MAX_RESPONSE_STREAMS);
        let engine = Arc::new(EngineHandle {
            commands: commands.clone(),
            cancels: Arc::new(CancelQueue::default()),
            load,
            tier_stats: tier_stats_rx,
            watchdog: Arc::default(),
            limits: Arc::new(OnceLock::new()),
            release_queue: BlockReleaser::new(commands.clone()),
            pending_migrations: Arc::default(),
            tasks: tasks.spawner(),
            response_streams,
            next_request_id: AtomicU64::new(0),
            active_requests: Arc::default(),
        });
        let watchdog = report_stall(engine.clone(), worker.stall_timeout, myself.clone());
        engine.tasks.spawn(watchdog);
        engine.tasks.spawn(stream_driver);
        engine.tasks.spawn(handover::run(worker.clone()));

        let args = EngineArgs {
            worker: worker.id.clone(),
            incarnation: worker.incarnation,
            model: worker.model.clone(),
            commands: inbox,
            cancels: engine.cancels.clone(),
            load: load_sender,
            watchdog: engine.watchdog.clone(),
            limits: engine.limits.clone(),
            tiers: worker.tiers.clone(),
            tier_stats_tx,
            epoch: worker.state().epoch,
            kv_events_disabled: worker.kv_events_disabled,
            faults: worker.faults.clone(),
            release_queue: engine.release_queue.clone(),
            pending_migrations: engine.pending_migrations.clone(),
            notify: Box::new(move |event| drop(myself.send_message(WorkerMsg::Engine(event)))),
        };
        let engine_thread = EngineThread::start(args, commands, worker.engine_permits.clone())?;

        Ok(WorkerResources {
            _handle_guard: worker.engine_handle.install(engine.clone()),
            _kv_pool: None,
            direct: None,
            calibration: Calibration::NotNeeded,
            is_warming_cache: false,
            engine,
            _engine_thread: engine_thread,
            _tasks: tasks,
            routing_guard: RoutingGuard(worker),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<WorkerMsg>,
        message: WorkerMsg,
        state: &mut WorkerResources,
    ) -> Result<(), ActorProcessingErr> {
        let worker = &state.routing_guard.0;

        match message {
            WorkerMsg::Engine(EngineLoopEvent::KvPool(pool)) => {
                state.set_kv_pool(*pool, myself);
                Ok(())
            }
            WorkerMsg::Engine(EngineLoopEvent::EngineCache(cache)) => {
                if cache.is_some() && state.calibration == Calibration::NotNeeded {
                    state.calibration = Calibration::Pending;
                }
                state.set_engine_cache(cache);
                state.calibrate_if_ready(myself);
                Ok(())
            }
            WorkerMsg::Engine(EngineLoopEvent::Report(report)) => {
                state.apply_report(*report, myself);
                Ok(())
            }
            WorkerMsg::Calibrated => {
                state.calibration = Calibration::Finished;
                state.finish_warmup_if_idle();
                Ok(())
            }
            WorkerMsg::CacheWarmed => {
                state.is_warming_cache = false;
                state.finish_warmup_if_idle();
                Ok(())
            }
            // The restart replaces the host cache.
            WorkerMsg::HostCacheCorrupt => {
                Err("the host cache is corrupt; check this machine's memory".into())
            }
            WorkerMsg::Stalled => {
                worker.model.recover_from_stall();
                let timeout = worker.stall_timeout;
                Err(format!(
                    "the engine made no progress within --engine-stall-timeout-secs ({timeout:?})"
                )
                .into())
            }
            WorkerMsg::Engine(EngineLoopEvent::Exited(reason)) => {
                Err(format!("engine thread exited: {reason}").into())
            }
        }
    }
}

async fn report_stall(engine: Arc<EngineHandle>, timeout: Duration, worker: ActorRef<WorkerMsg>) {
    engine
        .watchdog
        .wait_for_stall(timeout, &engine.commands)
        .await;
    // Fails only if the worker has already stopped.
    worker.send_message(WorkerMsg::Stalled).ok();
}

fn initial_load_report(worker: &WorkerContext) -> LoadReport {
    LoadReport {
        worker: worker.id.clone(),
        incarnation: worker.incarnation,
        draining: false,
        load: EngineLoad::default(),
        rates: None,
        heartbeat_age_ms: 0,
        admitted: 0,
        transfer_rate: None,
        tiers: None,
        cache_groups: None,
        direct_rates: Vec::new(),
    }
}
