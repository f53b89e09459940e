//! The worker actor: owns one engine, admits requests, streams their output and publishes KV events
//! and load.
//!
//! - **Owns** the engine, its requests and its KV event publisher, its pool and the transfers'
//!   endpoints, one task that polls all response streams, and the KV transfer and subscription
//!   tasks. Others see only its [`context`].
//! - **[Messages](WorkerMsg):** commands such as `Submit`, `Cancel` and `ReleaseBlocks`, which are
//!   applied between steps; `EngineEvent`, `ThreadFinished` and `Timer`, which lead to the next
//!   step; `Calibrated`, `CacheWarmed` and `HostCacheCorrupt`, which background tasks report.
//!   Tokens leave on each request's own stream.
//! - **Bound:** 16,384 commands, then `--max-num-waiting-seqs`. A guard's cancellation or release
//!   is never refused. A request's outbox can hold its entire output, so the engine never waits for
//!   a client. It also reports the admission.
//! - **A restart loses** the in-memory KV cache and the list of recent prompts. Open streams fail
//!   with a typed error, and their clients fail over. Indexers resubscribe and receive a new
//!   snapshot.
//!
//! One I/O-free [state machine](state) turns the engine's reports, drains and role changes into the
//! worker's phase, weights and capabilities. Every change is published. A request takes its hash
//! seed from the snapshot that validated it, and the actor checks its version and adapter digest
//! again. Clients wait for a paused worker, or follow its new weights.
//!
//! The [`engine_driver`] steps an [`Engine`](starling_engine::Engine). Only one that computes has a
//! thread, to which it is lent for each step. The KV connector has threads for its socket,
//! checksums and disk reads. Transfers, migration and offloading use only the engine's `KvCache`,
//! which engines without access to their blocks do not have.
//!
//! Every engine's host tier is a `HostCache`. An in-process engine offloads the blocks that it
//! evicts. With the vLLM connector, the host cache is the worker's [`kv_pool`], and is filled in
//! the background. Its full-attention blocks are exclusive of the device: the connector writes back
//! what vLLM is about to evict. The worker owns its bookkeeping, and the device transfer actors
//! copy the bytes.
//!
//! One I/O-free watchdog decides that an engine hangs, from its thread's heartbeats or a server's
//! progress. A hung step or copy restarts the worker. A server that stalls is a last resort, and
//! clients move their requests if they can. One that stays stalled is down until it completes a
//! probe.

pub mod adapters;
pub mod config;
pub mod context;
mod disagg;
mod engine_driver;
pub(crate) mod engine_handle;
mod errors;
pub(crate) mod handlers;
pub(crate) mod kv_pool;
pub mod messages;
pub(crate) mod prefetch;
pub mod shared_devices;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use config::EngineOptions;
use context::WorkerContext;
use engine_driver::builder::EngineBuilder;
use engine_driver::serving::{EngineChange, Published, Serving};
use engine_driver::{EngineDriver, calibration};
pub use engine_handle::kv_cache_stats;
use prefetch::{handover, warmup};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::{ChildSpec, Handle, Restart, TaskOwner, child};
use starling_engine::interface::stall::StallConfig;
use starling_kv::offload::OffloadOptions;
use starling_kv_transport::{EngineCache, Pool};
use starling_protocol::load::{EngineLoad, LoadReport};
use state::{DrainStage, EngineReport, StateEvent};
use tokio::sync::watch;

use crate::handle_slot::SlotGuard;
use crate::transfer::{
    CacheEndpoint, DeviceActors, EndpointGuard, TransferAgentHandle, TransferPeer,
};
use crate::worker::engine_handle::block_guards::KvPoolInfo;
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::mailbox::{Mailbox, WorkerMsg};
use crate::worker::engine_handle::response_streams::ResponseStreams;
use crate::worker::kv_pool::KvPoolHandle;

/// Limit on a worker's tasks, such as KV event subscriptions and KV transfers.
const MAX_TASKS: usize = 16_384;
const MAX_RESPONSE_STREAMS: usize = 16_384;
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Serves the endpoints of `worker`, and returns its actor.
pub(crate) fn serve(
    worker: Arc<WorkerContext>,
    agent: &Arc<TransferAgentHandle>,
    tiers: OffloadOptions,
    options: &EngineOptions,
) -> ChildSpec {
    handlers::register_endpoints(&worker);

    let index = worker.id.index;
    let actor = Handle::new();
    let args = Arc::new(WorkerArgs {
        actor: actor.clone(),
        builder: Arc::new(EngineBuilder::new(&worker, tiers)),
        stall: options.stall,
        agent: agent.clone(),
        device_actors: DeviceActors::new(agent, format!("transfer-{index}-")),
        pool_actors: DeviceActors::new(agent, format!("transfer-{index}-pool-")),
        expects_peers: options.expects_peers,
        worker,
    });
    let factory = move || (Worker, args.clone());
    child(
        index.to_string(),
        "worker",
        Restart::Permanent,
        &actor,
        factory,
    )
}

/// Waits until a draining worker has finished its requests and handed its cache to its peers, then
/// publishes the `Drained` state.
pub(crate) async fn wait_drained(worker: &WorkerContext) {
    worker.in_flight.wait_idle().await;
    while handover::is_pending(worker) {
        tokio::time::sleep(HANDOVER_POLL_INTERVAL).await;
    }

    worker.in_flight.wait_idle().await;
    while let Some(window) = worker.continuation_window() {
        tokio::time::sleep(window).await;
        worker.in_flight.wait_idle().await;
    }

    worker.apply(StateEvent::Drain(DrainStage::Drained));
    // A continuation may have been admitted just before that.
    worker.in_flight.wait_idle().await;
}

pub(crate) struct Worker;

/// What each run of the actor starts from. Only `worker` is shared with others.
pub(crate) struct WorkerArgs {
    worker: Arc<WorkerContext>,
    actor: Handle<WorkerMsg>,
    builder: Arc<EngineBuilder>,
    stall: StallConfig,
    agent: Arc<TransferAgentHandle>,
    /// Copy the blocks of an external engine's own cache.
    device_actors: Arc<DeviceActors>,
    /// Copy the blocks of the worker's pool.
    pool_actors: Arc<DeviceActors>,
    /// Whether the node has seeds, and so may not know its peers yet.
    expects_peers: bool,
}

/// What one actor run owns. Field order sets the drop order: the worker leaves routing and its
/// shared handles are withdrawn first, then stopping the engine closes the requests' output
/// channels, and finally the remaining tasks and response streams are aborted.
pub(crate) struct WorkerResources {
    _routing_guard: RoutingGuard,
    _handle_guard: SlotGuard<EngineHandle>,
    _kv_pool: Option<(SlotGuard<KvPoolHandle>, EndpointGuard)>,
    direct: Option<(SlotGuard<CacheEndpoint>, EndpointGuard)>,
    calibration: Calibration,
    is_warming_cache: bool,
    engine: Arc<EngineHandle>,
    driver: EngineDriver,
    _tasks: TaskOwner,
    args: Arc<WorkerArgs>,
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
        let worker = &self.args.worker;
        TransferPeer {
            worker: worker.id.clone(),
            incarnation: worker.incarnation,
        }
    }

    fn apply_change(&mut self, change: EngineChange) {
        match change {
            EngineChange::KvPool(pool) => self.set_kv_pool(*pool),
            EngineChange::Report(report) => self.apply_report(*report),
            EngineChange::EngineCache(cache) => {
                if cache.is_some() && self.calibration == Calibration::NotNeeded {
                    self.calibration = Calibration::Pending;
                }
                self.set_engine_cache(cache);
                self.calibrate_if_ready();
            }
        }
    }

    fn set_kv_pool(&mut self, info: KvPoolInfo) {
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

        let worker = &self.args.worker;
        let (endpoint, guard) =
            CacheEndpoint::start(self.peer_id(), &self.args.pool_actors, Arc::new(cache));
        let corruption = endpoint.sender.corruption.clone();
        let mailbox = self.engine.mailbox.clone();
        self.engine.tasks.spawn(async move {
            corruption.notified().await;
            mailbox.notify(WorkerMsg::HostCacheCorrupt);
        });

        let handle =
            KvPoolHandle::new(info, self.engine.clone(), endpoint, self.args.agent.clone());
        self._kv_pool = Some((worker.kv_pool.install(Arc::new(handle)), guard));

        // A server gets its pool from its KV connector, which is checked while the worker serves.
        if worker.state().is_engine_available() && !self.is_warming_cache {
            self.warm_cache();
        }
    }

    fn set_engine_cache(&mut self, cache: Option<Arc<EngineCache>>) {
        let worker = &self.args.worker;
        let actors = &self.args.device_actors;

        // The previous cache's transfers end first.
        self.direct = None;
        self.direct = cache.map(|cache| {
            let (endpoint, guard) = CacheEndpoint::start(self.peer_id(), actors, cache);
            (worker.direct.install(endpoint), guard)
        });
    }

    fn calibrate_if_ready(&mut self) {
        let worker = self.args.worker.clone();
        if self.calibration != Calibration::Pending || !worker.state().is_engine_available() {
            return;
        }

        self.calibration = Calibration::Running;
        let engine = self.engine.clone();
        self.engine.tasks.spawn(async move {
            if calibration::is_needed(&worker) {
                calibration::calibrate(&worker, &engine).await;
            }
            engine.mailbox.notify(WorkerMsg::Calibrated);
            calibration::refresh_periodically(worker, engine).await;
        });
    }

    fn apply_report(&mut self, report: EngineReport) {
        let worker = &self.args.worker;
        let was_warming_up = worker.state().is_warming_up();
        worker.apply(StateEvent::Engine(report.into()));

        let state = worker.state();
        let is_served = |spec: &_| state.capabilities_for(spec).is_some();
        if let Some(kv) = worker.kv_pool.get() {
            kv.recent_prompts.lock().retain(is_served);
        }

        if state.is_warming_up() && !was_warming_up && !self.is_warming_cache {
            self.warm_cache();
        }
        self.calibrate_if_ready();
        self.finish_warmup_if_idle();
    }

    fn warm_cache(&mut self) {
        if let Some(warmup) = warmup::prepare(&self.args.worker, self.args.expects_peers) {
            let mailbox = self.engine.mailbox.clone();
            self.is_warming_cache = self.engine.tasks.spawn(async move {
                warmup.await;
                mailbox.notify(WorkerMsg::CacheWarmed);
            });
        }
    }

    /// Lists the worker as serving once its engine is ready and calibrated, and its cache is warm.
    fn finish_warmup_if_idle(&self) {
        if self.calibration != Calibration::Running && !self.is_warming_cache {
            self.args.worker.apply(StateEvent::WarmedUp);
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
    type Arguments = Arc<WorkerArgs>;

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerMsg>,
        args: Arc<WorkerArgs>,
    ) -> Result<WorkerResources, ActorProcessingErr> {
        let worker = args.worker.clone();
        worker.apply(StateEvent::ActorStarted);

        let tasks = TaskOwner::new(MAX_TASKS, &myself);
        let mailbox = Mailbox::new(args.actor.pinned_to(myself));
        let published = Published {
            load: watch::Sender::new(initial_load_report(&worker)),
            tier_stats: watch::Sender::new(None),
            inventory: watch::Sender::default(),
        };

        let (response_streams, stream_driver) = ResponseStreams::new(MAX_RESPONSE_STREAMS);
        let engine = Arc::new(EngineHandle {
            mailbox: mailbox.clone(),
            load: published.load.subscribe(),
            tier_stats: published.tier_stats.subscribe(),
            inventory: published.inventory.subscribe(),
            tasks: tasks.spawner(),
            response_streams,
            next_request_id: AtomicU64::new(0),
        });
        engine.tasks.spawn(stream_driver);
        engine.tasks.spawn(handover::run(worker.clone()));

        let serving = Serving::new(&worker, mailbox.clone(), published);
        Ok(WorkerResources {
            _handle_guard: worker.engine_handle.install(engine.clone()),
            _kv_pool: None,
            direct: None,
            calibration: Calibration::NotNeeded,
            is_warming_cache: false,
            engine,
            driver: EngineDriver::new(
                worker.clone(),
                args.builder.clone(),
                args.stall,
                mailbox,
                serving,
            ),
            _tasks: tasks,
            _routing_guard: RoutingGuard(worker),
            args,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<WorkerMsg>,
        message: WorkerMsg,
        state: &mut WorkerResources,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            WorkerMsg::Command(command) => state.driver.handle_command(command),
            WorkerMsg::EngineEvent => state.driver.handle_engine_event()?,
            WorkerMsg::ThreadFinished => state.driver.advance()?,
            WorkerMsg::Timer => state.driver.handle_timer()?,
            WorkerMsg::Calibrated => {
                state.calibration = Calibration::Finished;
                state.finish_warmup_if_idle();
            }
            WorkerMsg::CacheWarmed => {
                state.is_warming_cache = false;
                state.finish_warmup_if_idle();
            }
            // The restart replaces the host cache.
            WorkerMsg::HostCacheCorrupt => {
                return Err("the host cache is corrupt; check this machine's memory".into());
            }
        }

        for change in std::mem::take(&mut state.driver.serving.changes) {
            state.apply_change(change);
        }
        Ok(())
    }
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
        unreachable_sources: Vec::new(),
    }
}
