//! The device transfer actor: makes the copies of one GPU or pool.
//!
//! - **Owns** the device's transfer thread and UCX worker. A GPU also has a buffer, and a thread
//!   for saves and loads. The worker's host cache is page-locked by another thread. The actor
//!   outlives its engine, and starts a new thread for each connection to it.
//! - **Messages:** `EngineChanged` and `ThreadPanicked`. Copies go directly to the threads.
//! - **Bound:** two slices in flight per rank and transfer.
//! - **A restart loses** the paths through this device, which are then tested and opened again.
//!   Their transfers are recomputed.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::{Handle, Restart, TaskOwner, TaskSpawner, child};
use starling_kv_direct::{DeviceThread, HostCopyThread};
use starling_kv_transport::{EngineCache, TransportKind, UcxConfig};
use tokio::sync::{oneshot, watch};

use super::agent::TransferAgentHandle;
use super::devices::{DeviceHandle, DeviceStatus, EngineDevices};

/// The device actors of one worker's pool or engine, which are added as its caches need them.
pub(crate) struct DeviceActors {
    pub(super) agent: Arc<TransferAgentHandle>,
    /// Followed by the rank in an actor's name.
    name_prefix: String,
    num_actors: tokio::sync::Mutex<usize>,
    current: watch::Sender<Option<Arc<EngineDevices>>>,
}

impl DeviceActors {
    pub(crate) fn new(agent: &Arc<TransferAgentHandle>, name_prefix: String) -> Arc<Self> {
        Arc::new(Self {
            agent: agent.clone(),
            name_prefix,
            num_actors: tokio::sync::Mutex::new(0),
            current: watch::Sender::new(None),
        })
    }

    /// Has the actors serve `cache` until the result is dropped.
    pub(super) fn assign(
        self: &Arc<Self>,
        cache: Arc<EngineCache>,
        tasks: &TaskSpawner,
    ) -> DeviceAssignment {
        // In a task, because the supervisor may be waiting for the calling actor.
        tasks.spawn(self.clone().add_actors(cache.ranks.len()));

        let transports = match cache.pool {
            Some(_) => self.agent.pool_transports(),
            None => self.agent.direct_transports(),
        };
        let devices = Arc::new(EngineDevices::new(cache, transports));
        self.current.send_replace(Some(devices.clone()));
        DeviceAssignment {
            actors: self.clone(),
            devices,
        }
    }

    async fn add_actors(self: Arc<Self>, num_ranks: usize) {
        let supervisor = &self.agent.supervisor;
        let mut num_actors = self.num_actors.lock().await;

        for rank in *num_actors..num_ranks {
            let args = DeviceArgs {
                rank,
                ucx: self.agent.transports.ucx.clone(),
                current: self.current.subscribe(),
            };
            let name = format!("{}{rank}", self.name_prefix);
            // An earlier worker with the same index may have left its actor.
            supervisor.remove(&name).await.ok();

            let factory = move || (DeviceActor, args.clone());
            let spec = child(
                name,
                "device-transfer",
                Restart::Permanent,
                &Handle::new(),
                factory,
            );

            if let Err(error) = supervisor.add(spec).await {
                return tracing::warn!(%error, "failed to start a device transfer actor");
            }
            *num_actors += 1;
        }
    }
}

/// Stops the device threads on drop.
pub(super) struct DeviceAssignment {
    actors: Arc<DeviceActors>,
    pub(super) devices: Arc<EngineDevices>,
}

impl Drop for DeviceAssignment {
    fn drop(&mut self) {
        self.actors.current.send_if_modified(|current| {
            current
                .take_if(|current| Arc::ptr_eq(current, &self.devices))
                .is_some()
        });
    }
}

struct DeviceActor;

#[derive(Clone)]
struct DeviceArgs {
    rank: usize,
    ucx: UcxConfig,
    current: watch::Receiver<Option<Arc<EngineDevices>>>,
}

enum DeviceMsg {
    /// An engine has connected or disconnected.
    EngineChanged,
    ThreadPanicked,
}

impl ractor::Message for DeviceMsg {}

/// Fails the actor if it is dropped by a thread that panics.
struct PanicGuard(ActorRef<DeviceMsg>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.send_message(DeviceMsg::ThreadPanicked).ok();
        }
    }
}

struct DeviceState {
    args: DeviceArgs,
    thread: Option<RunningThread>,
    host_copies: Option<HostCopyThread>,
    _tasks: TaskOwner,
}

/// Stops the thread on drop.
struct RunningThread {
    handle: Arc<DeviceHandle>,
    status: watch::Sender<DeviceStatus>,
}

impl Drop for RunningThread {
    fn drop(&mut self) {
        self.status.send_replace(DeviceStatus::Starting);
        self.handle.thread.stop();
    }
}

impl DeviceState {
    /// Replaces the threads by those for the current engine, if that has this actor's rank.
    async fn restart_threads(
        &mut self,
        myself: ActorRef<DeviceMsg>,
    ) -> Result<(), ActorProcessingErr> {
        self.thread = None;
        self.host_copies = None;

        let rank = self.args.rank;
        let devices = self.args.current.borrow().clone();
        let Some(devices) = devices.filter(|devices| rank < devices.statuses.len()) else {
            return Ok(());
        };

        if rank < devices.cache.host_jobs.len() {
            let guard = PanicGuard(myself.clone());
            self.host_copies = Some(HostCopyThread::spawn(devices.cache.clone(), rank, guard)?);
        }
        if devices.transports.is_empty() {
            devices.statuses[rank].send_replace(DeviceStatus::Failed);
        } else {
            self.thread = self
                .start_transfer_thread(&devices, PanicGuard(myself))
                .await?;
        }
        Ok(())
    }

    async fn start_transfer_thread(
        &self,
        devices: &EngineDevices,
        panic_guard: PanicGuard,
    ) -> Result<Option<RunningThread>, ActorProcessingErr> {
        let rank = self.args.rank;
        let allows_ucx = devices.transports.contains(&TransportKind::Ucx);
        let ucx = allows_ucx.then(|| self.args.ucx.clone());
        let status = devices.statuses[rank].clone();

        let (started, offer) = oneshot::channel();
        let (exit_guard, alive) = watch::channel(());
        let thread = DeviceThread::spawn(devices.cache.clone(), rank, ucx, move |offer| {
            started.send(offer).ok();
            (exit_guard, panic_guard)
        })?;

        match offer.await? {
            Ok(offer) => {
                if let Some(reason) = offer
                    .ucx_error()
                    .filter(|_| allows_ucx && devices.cache.pool.is_some())
                {
                    tracing::warn!(reason, "UCX is unavailable for KV transfer");
                }

                let handle = Arc::new(DeviceHandle::new(thread, offer, alive));
                status.send_replace(DeviceStatus::Running(handle.clone()));
                Ok(Some(RunningThread { handle, status }))
            }
            // A restart would not free the GPU memory that is lacking.
            Err(error) => {
                let device = devices.cache.ranks[rank].device.name();
                tracing::warn!(device, %error, "this device transfers no KV blocks until the engine restarts");
                status.send_replace(DeviceStatus::Failed);
                Ok(None)
            }
        }
    }
}

impl Actor for DeviceActor {
    type Msg = DeviceMsg;
    type State = DeviceState;
    type Arguments = DeviceArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<DeviceMsg>,
        args: DeviceArgs,
    ) -> Result<DeviceState, ActorProcessingErr> {
        let tasks = TaskOwner::new(1, &myself);

        let mut current = args.current.clone();
        current.mark_changed();
        tasks.spawner().spawn(async move {
            while current.changed().await.is_ok() {
                myself.send_message(DeviceMsg::EngineChanged).ok();
            }
        });

        Ok(DeviceState {
            args,
            thread: None,
            host_copies: None,
            _tasks: tasks,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<DeviceMsg>,
        message: DeviceMsg,
        state: &mut DeviceState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            DeviceMsg::EngineChanged => state.restart_threads(myself).await,
            DeviceMsg::ThreadPanicked => Err("a device thread panicked".into()),
        }
    }
}
