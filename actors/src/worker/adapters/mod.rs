//! Lets requests wait for an on-demand adapter, and keeps it loaded while they run.

pub mod files;
pub(crate) mod table;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_engine::interface::control::{ControlError, EngineAction};
use starling_protocol::adapters::{RegisteredAdapter, split_versioned};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

pub(crate) use self::table::LoadedAdapters;
use self::table::{Demand, SlotChange, SlotTable};

/// Limits the wait for the files, a slot and the load together.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a rejected adapter is not tried again, since each attempt may evict another.
const REJECTION_TTL: Duration = Duration::from_secs(30);

/// Provides the files of registered adapters.
pub trait AdapterFiles: Send + Sync {
    /// Returns a local directory whose contents have `digest` and never change. `registered` says
    /// where to look, and has another digest if the adapter has been replaced since.
    ///
    /// Concurrent calls share one download, which continues if they are dropped.
    fn fetch(
        &self,
        digest: String,
        registered: Option<RegisteredAdapter>,
    ) -> BoxFuture<'_, Result<PathBuf, ControlError>>;
}

/// Why a request did not get its adapter.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum AdapterError {
    #[error("failed to fetch its files: {0}")]
    Files(ControlError),
    #[error(transparent)]
    Engine(ControlError),
    #[error("timed out after {ACQUIRE_TIMEOUT:?}")]
    Timeout,
}

struct Waiter {
    name: String,
    path: PathBuf,
    demand: Demand,
    reply: oneshot::Sender<Result<AdapterLease, ControlError>>,
}

/// A lease locks this when it is dropped, so none may be dropped under the lock.
#[derive(Default)]
struct SlotState {
    table: SlotTable,
    /// In order of arrival. Bounded by the workers' tasks.
    waiters: Vec<Waiter>,
    rejected: BTreeMap<String, (Instant, ControlError)>,
}

/// The adapter slots of one engine.
#[derive(derive_more::Debug)]
#[debug("AdapterSlots")]
pub(crate) struct AdapterSlots {
    files: Arc<dyn AdapterFiles>,
    state: Mutex<SlotState>,
    /// Signals that [`Self::next_action`] may have something to do.
    pub(crate) changed: Notify,
}

impl AdapterSlots {
    pub(crate) fn new(files: Arc<dyn AdapterFiles>) -> Arc<Self> {
        Arc::new(Self {
            files,
            state: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Leases an adapter that is loaded.
    pub(super) fn try_acquire(self: &Arc<Self>, name: &str, priority: i32) -> Option<AdapterLease> {
        let is_acquired = self
            .state
            .lock()
            .table
            .try_acquire(name, priority, Instant::now());
        is_acquired.then(|| AdapterLease::new(self, name, priority))
    }

    /// Waits until the adapter `NAME@DIGEST` is loaded.
    pub(crate) async fn acquire(
        &self,
        name: &str,
        priority: i32,
        registered: Option<RegisteredAdapter>,
    ) -> Result<AdapterLease, AdapterError> {
        if let Some((_, error)) = self.state.lock().rejected.get(name) {
            return Err(AdapterError::Engine(error.clone()));
        }

        let acquire = async {
            let (_, digest) = split_versioned(name).unwrap_or_default();
            let fetched = self.files.fetch(digest.to_owned(), registered).await;
            let (reply, response) = oneshot::channel();
            self.state.lock().waiters.push(Waiter {
                name: name.to_owned(),
                path: fetched.map_err(AdapterError::Files)?,
                demand: Demand {
                    priority,
                    since: Instant::now(),
                },
                reply,
            });
            self.changed.notify_one();

            let stopped = |_| {
                Err(ControlError::Unavailable(
                    "the engine is not serving".to_owned(),
                ))
            };
            response
                .await
                .unwrap_or_else(stopped)
                .map_err(AdapterError::Engine)
        };
        timeout(ACQUIRE_TIMEOUT, acquire)
            .await
            .map_err(|_| AdapterError::Timeout)?
    }

    /// Leases the loaded adapters to their waiting requests, and returns the next load or unload.
    pub(crate) fn next_action(self: &Arc<Self>, loaded: &LoadedAdapters) -> Option<EngineAction> {
        self.lease_to_waiters(loaded);

        let state = &mut *self.state.lock();
        state
            .rejected
            .retain(|_, (at, _)| at.elapsed() < REJECTION_TTL);
        state.waiters.retain(|waiter| !waiter.reply.is_closed());

        let waiters = state.waiters.iter();
        let unserved = waiters.filter(|waiter| !loaded.names.contains(&waiter.name));
        let wanted = unserved.min_by_key(|waiter| waiter.demand);
        let demand = wanted.map(|waiter| waiter.demand);
        match state.table.plan(loaded, demand, Instant::now())? {
            SlotChange::Unload(name) => Some(EngineAction::UnloadAdapter(name)),
            SlotChange::Load => wanted.map(|waiter| EngineAction::LoadAdapter {
                name: waiter.name.clone(),
                path: waiter.path.clone(),
            }),
        }
    }

    /// Fails the requests that wait for the adapter `failed`.
    pub(crate) fn record_failure(&self, failed: &str, error: &ControlError) {
        let mut state = self.state.lock();
        if matches!(error, ControlError::Rejected(_)) {
            let rejection = (Instant::now(), error.clone());
            state.rejected.insert(failed.to_owned(), rejection);
        }
        for waiter in state.waiters.extract_if(.., |waiter| waiter.name == failed) {
            waiter.reply.send(Err(error.clone())).ok();
        }
    }

    /// Sends all waiting requests to other workers.
    pub(crate) fn interrupt(&self) {
        self.state.lock().waiters.clear();
    }

    fn lease_to_waiters(self: &Arc<Self>, loaded: &LoadedAdapters) {
        let mut state = self.state.lock();
        let SlotState { table, waiters, .. } = &mut *state;
        let acquire = |waiter: &mut Waiter| {
            loaded.names.contains(&waiter.name)
                && table.try_acquire(&waiter.name, waiter.demand.priority, Instant::now())
        };
        let served: Vec<_> = waiters.extract_if(.., acquire).collect();
        drop(state);

        for waiter in served {
            let lease = AdapterLease::new(self, &waiter.name, waiter.demand.priority);
            waiter.reply.send(Ok(lease)).ok();
        }
    }
}

/// Keeps an adapter loaded until dropped.
#[derive(Debug)]
pub(crate) struct AdapterLease {
    slots: Arc<AdapterSlots>,
    name: String,
    priority: i32,
}

impl AdapterLease {
    /// The table must have counted the request.
    fn new(slots: &Arc<AdapterSlots>, name: &str, priority: i32) -> Self {
        Self {
            slots: slots.clone(),
            name: name.to_owned(),
            priority,
        }
    }

    /// Returns whether a more urgent request waits for the adapter's slot.
    pub(super) fn should_preempt(&self) -> bool {
        self.slots.state.lock().table.should_preempt(&self.name)
    }
}

impl Drop for AdapterLease {
    fn drop(&mut self) {
        let now = Instant::now();
        self.slots
            .state
            .lock()
            .table
            .release(&self.name, self.priority, now);
        self.slots.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt;

    use super::*;

    const LAW: &str = "law@0000000000000001";
    const ART: &str = "art@0000000000000002";

    type Request<'a> = BoxFuture<'a, Result<AdapterLease, AdapterError>>;

    struct LocalFiles;

    impl AdapterFiles for LocalFiles {
        fn fetch(
            &self,
            digest: String,
            _: Option<RegisteredAdapter>,
        ) -> BoxFuture<'_, Result<PathBuf, ControlError>> {
            std::future::ready(Ok(PathBuf::from(digest))).boxed()
        }
    }

    fn enqueue<'a>(slots: &'a AdapterSlots, name: &'a str) -> Request<'a> {
        let mut request = slots.acquire(name, 0, None).boxed();
        assert!(request.as_mut().now_or_never().is_none());
        request
    }

    fn one_slot(name: Option<&str>) -> LoadedAdapters {
        LoadedAdapters {
            names: name.into_iter().map(str::to_owned).collect(),
            retired: BTreeSet::new(),
            num_slots: 1,
        }
    }

    fn load(name: &str) -> EngineAction {
        EngineAction::LoadAdapter {
            name: name.to_owned(),
            path: split_versioned(name).unwrap().1.into(),
        }
    }

    #[tokio::test]
    async fn requests_share_a_load_and_hold_the_slot_until_they_end() {
        let slots = AdapterSlots::new(Arc::new(LocalFiles));
        let [first, _other, second] = [LAW, ART, LAW].map(|name| enqueue(&slots, name));
        assert_eq!(slots.next_action(&one_slot(None)), Some(load(LAW)));

        for request in [first, second] {
            assert_eq!(slots.next_action(&one_slot(Some(LAW))), None);
            drop(request.now_or_never().unwrap().unwrap());
        }

        let unload = EngineAction::UnloadAdapter(LAW.to_owned());
        assert_eq!(slots.next_action(&one_slot(Some(LAW))), Some(unload));
        assert_eq!(slots.next_action(&one_slot(None)), Some(load(ART)));
    }

    #[tokio::test]
    async fn urgent_request_gets_the_next_load() {
        let slots = AdapterSlots::new(Arc::new(LocalFiles));
        let _earlier = enqueue(&slots, LAW);
        let mut urgent = slots.acquire(ART, -1, None).boxed();
        assert!(urgent.as_mut().now_or_never().is_none());

        assert_eq!(slots.next_action(&one_slot(None)), Some(load(ART)));
    }

    #[tokio::test]
    async fn canceled_request_evicts_nothing() {
        let slots = AdapterSlots::new(Arc::new(LocalFiles));
        drop(enqueue(&slots, ART));
        assert_eq!(slots.next_action(&one_slot(Some(LAW))), None);
    }

    #[tokio::test]
    async fn rejection_fails_only_its_requests_and_is_remembered() {
        let slots = AdapterSlots::new(Arc::new(LocalFiles));
        let [rejected, _other] = [LAW, ART].map(|name| enqueue(&slots, name));
        slots.record_failure(LAW, &ControlError::Rejected("wrong rank".to_owned()));

        for request in [rejected, slots.acquire(LAW, 0, None).boxed()] {
            let error = request.now_or_never().unwrap().unwrap_err();
            assert_eq!(error.to_string(), "wrong rank");
        }
        assert_eq!(slots.next_action(&one_slot(None)), Some(load(ART)));
    }

    #[tokio::test]
    async fn unavailable_engine_ends_the_wait_and_is_tried_again() {
        let slots = AdapterSlots::new(Arc::new(LocalFiles));
        let failed = enqueue(&slots, LAW);
        slots.record_failure(LAW, &ControlError::Unavailable("refused".to_owned()));
        let interrupted = enqueue(&slots, LAW);
        slots.interrupt();

        for request in [failed, interrupted] {
            let error = request.now_or_never().unwrap().unwrap_err();
            assert!(matches!(
                error,
                AdapterError::Engine(ControlError::Unavailable(_))
            ));
        }
    }
}
