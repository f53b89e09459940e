//! Asynchronous access to the device threads of one cache.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::select_all;
use parking_lot::Mutex;
use starling_kv_direct::{
    DeviceThread, DeviceWorker, DirectError, NUM_SEND_SLOTS, Plan, RankOffer,
};
use starling_kv_transport::{CacheLayout, EngineCache, TransportKind};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

/// Registering a buffer with a NIC and creating UCX's context take up to seconds.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A running device thread.
pub(super) struct DeviceHandle {
    /// Random, so that peers notice a restart.
    id: u64,
    pub(super) thread: DeviceThread,
    pub(super) offer: RankOffer,
    /// Closes when the thread exits.
    alive: watch::Receiver<()>,
    num_started_tasks: Arc<AtomicU64>,
    free_slots: Mutex<Vec<usize>>,
    num_free_slots: Semaphore,
    /// Limits the slots of each path, so that a frozen receiver does not hold all of them.
    quotas: Mutex<HashMap<u64, Weak<Semaphore>>>,
}

impl DeviceHandle {
    pub(super) fn new(thread: DeviceThread, offer: RankOffer, alive: watch::Receiver<()>) -> Self {
        Self {
            id: rand::random(),
            thread,
            offer,
            alive,
            num_started_tasks: Arc::default(),
            free_slots: Mutex::new((0..NUM_SEND_SLOTS).collect()),
            num_free_slots: Semaphore::new(NUM_SEND_SLOTS),
            quotas: Mutex::default(),
        }
    }

    /// Runs `task` on the device's thread. If the future is dropped, a task that has begun still
    /// finishes, so it must own the guards of the blocks that it accesses.
    ///
    /// Fails if the thread spends `stuck_timeout` on one task. Waiting behind others is no failure.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        stuck_timeout: Duration,
        task: impl FnOnce(&mut DeviceWorker) -> Result<T, DirectError> + Send + 'static,
    ) -> Result<T, DirectError> {
        let (reply, mut result) = oneshot::channel();
        let num_started = self.num_started_tasks.clone();
        self.thread.submit(move |worker| {
            num_started.fetch_add(1, Ordering::Relaxed);
            if !reply.is_closed() {
                reply.send(task(worker)).ok();
            }
        });

        // Counted in intervals, so that a pause of this process does not look like a stuck copy.
        let mut stalled_for = Duration::ZERO;
        while stalled_for < stuck_timeout {
            let before = self.num_started_tasks.load(Ordering::Relaxed);
            if let Ok(result) = tokio::time::timeout(PROGRESS_CHECK_INTERVAL, &mut result).await {
                return result.unwrap_or(Err(DirectError::Stopped));
            }

            stalled_for += PROGRESS_CHECK_INTERVAL;
            if self.num_started_tasks.load(Ordering::Relaxed) != before {
                stalled_for = Duration::ZERO;
            }
        }
        Err(DirectError::Stuck)
    }

    /// Waits for a free slot of the device's send buffer.
    pub(super) async fn acquire_slot(
        self: &Arc<Self>,
        path_id: u64,
    ) -> Result<SendSlot, DirectError> {
        let quota = self.quota(path_id).acquire_owned().await;
        let _quota = quota.map_err(|_| DirectError::Stopped)?;
        let permit = self.num_free_slots.acquire().await;
        permit.map_err(|_| DirectError::Stopped)?.forget();

        Ok(SendSlot {
            index: self.free_slots.lock().pop().ok_or(DirectError::Stopped)?,
            device: self.clone(),
            _quota,
        })
    }

    fn quota(&self, path_id: u64) -> Arc<Semaphore> {
        let mut quotas = self.quotas.lock();
        quotas.retain(|_, quota| quota.strong_count() > 0);

        let existing = quotas.get(&path_id).and_then(Weak::upgrade);
        let quota = existing.unwrap_or_else(|| Arc::new(Semaphore::new(NUM_SEND_SLOTS / 2)));
        quotas.insert(path_id, Arc::downgrade(&quota));
        quota
    }

    pub(super) async fn stopped(&self) {
        // Nothing is ever sent, so this returns only when the channel closes.
        self.alive.clone().changed().await.ok();
    }
}

/// A slot of a device's send buffer, freed on drop.
pub(super) struct SendSlot {
    pub(super) index: usize,
    device: Arc<DeviceHandle>,
    _quota: OwnedSemaphorePermit,
}

impl Drop for SendSlot {
    fn drop(&mut self) {
        self.device.free_slots.lock().push(self.index);
        self.device.num_free_slots.add_permits(1);
    }
}

#[derive(Clone)]
pub(super) enum DeviceStatus {
    Starting,
    Running(Arc<DeviceHandle>),
    Failed,
}

/// A cache and the status of each rank's device thread.
pub(super) struct EngineDevices {
    pub(super) cache: Arc<EngineCache>,
    /// The allowed transports, in order of preference.
    pub(super) transports: Vec<TransportKind>,
    pub(super) statuses: Vec<watch::Sender<DeviceStatus>>,
}

impl EngineDevices {
    pub(super) fn new(cache: Arc<EngineCache>, transports: Vec<TransportKind>) -> Self {
        let starting = |_| watch::Sender::new(DeviceStatus::Starting);
        Self {
            statuses: cache.ranks.iter().map(starting).collect(),
            cache,
            transports,
        }
    }

    /// Waits until all threads run. Fails if one cannot start.
    pub(super) async fn running(&self) -> Result<RunningDevices, DirectError> {
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        let has_started = |status: &DeviceStatus| !matches!(status, DeviceStatus::Starting);

        let mut handles = Vec::new();
        for status in &self.statuses {
            let mut status = status.subscribe();
            let started = tokio::time::timeout_at(deadline, status.wait_for(has_started)).await;
            match started.ok().and_then(Result::ok).as_deref() {
                Some(DeviceStatus::Running(handle)) => handles.push(handle.clone()),
                _ => return Err(DirectError::Stopped),
            }
        }

        Ok(RunningDevices {
            cache: self.cache.clone(),
            handles: handles.into(),
        })
    }
}

/// One thread per rank. Connections and transfers end when any of them stops.
#[derive(Clone)]
pub(super) struct RunningDevices {
    pub(super) cache: Arc<EngineCache>,
    pub(super) handles: Arc<[Arc<DeviceHandle>]>,
}

impl RunningDevices {
    /// Changes whenever a thread restarts.
    pub(super) fn id(&self) -> u64 {
        self.handles.iter().fold(0, |id, handle| id ^ handle.id)
    }

    pub(super) fn is_pool(&self) -> bool {
        self.cache.pool.is_some()
    }

    /// Plans transfers between this cache and another of its kind.
    pub(super) fn plan(&self, from: &CacheLayout, to: &CacheLayout) -> Result<Plan, DirectError> {
        if self.is_pool() {
            Plan::between_pools(from, to)
        } else {
            Plan::new(from, to)
        }
    }

    pub(super) fn get(&self, rank: usize) -> Result<&Arc<DeviceHandle>, DirectError> {
        self.handles.get(rank).ok_or(DirectError::InvalidSlice)
    }

    pub(super) async fn any_stopped(&self) {
        select_all(self.handles.iter().map(|handle| Box::pin(handle.stopped()))).await;
    }
}
