//! The keys of one kind that are active on this node. Each has a mailbox and a [`KeyTask`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;
use tokio::sync::Notify;
use tokio::time::{interval, sleep, timeout};

use super::handover::Handover;
use super::key_task::KeyTask;
use super::options::HostOptions;
use super::persistence::REMINDER_SCAN_INTERVAL;
use super::placement::{Placement, PlacementCache};
use super::protocol::{ActorInfo, KindEndpoints, ListRequest, not_owner};
use crate::actor::definition::{Actor, ActorContext, ActorSender, Replies};
use crate::actor::envelope::{Envelope, from_handler};
use crate::actor::mailbox::{Mailbox, MailboxSender};
use crate::actor::persistence::Persistence;
use crate::actor::read_only;
use crate::actor::spec::ActorSpec;
use crate::call::context::current_call;
use crate::server::concurrency_limit::ConcurrencyLimiter;
use crate::server::drain::DrainState;

/// How often a host checks whether its moved keys have stopped. A shorter handover causes no gossip.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a store that has failed is probed.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_READS: usize = 16_384;

struct Slot<A: Actor> {
    selector: LabelSelector,
    mailbox: MailboxSender<A>,
}

type Slots<A> = HashMap<Arc<str>, Slot<A>>;

pub(super) struct ActivationTable<A: Actor> {
    pub(super) spec: Arc<ActorSpec<A>>,
    options: HostOptions<A>,
    pub(super) handover: Handover,
    placement: PlacementCache,
    slots: Mutex<Slots<A>>,
    owners_changed: Notify,
    /// Counts the key tasks.
    pub(super) active: Arc<ConcurrencyLimiter>,
    /// Counts the running read-only requests.
    pub(super) reads: Arc<ConcurrencyLimiter>,
    pub(super) tasks: TaskSpawner,
}

impl<A: Actor> ActivationTable<A> {
    pub(super) fn new(
        spec: ActorSpec<A>,
        options: HostOptions<A>,
        endpoints: KindEndpoints,
    ) -> Arc<Self> {
        let handler_timeout = spec.handler_timeout.unwrap_or(Duration::MAX);
        Arc::new(Self {
            placement: PlacementCache::new(endpoints.requests.clone()),
            handover: Handover::new(&spec.mesh, endpoints, handler_timeout),
            slots: Mutex::default(),
            active: ConcurrencyLimiter::new(options.max_activations),
            reads: ConcurrencyLimiter::new(MAX_CONCURRENT_READS),
            tasks: TaskSpawner::closed(usize::MAX),
            owners_changed: Notify::new(),
            spec: Arc::new(spec),
            options,
        })
    }

    /// Queues a request, and starts the key's task if there is none.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        key: &str,
        selector: LabelSelector,
        envelope: Envelope<A>,
    ) -> Result<(), RpcError> {
        let read_only = self.options.read_only.as_ref();
        if read_only.is_some_and(|filter| filter.matches(envelope.request())) {
            return self.spawn_read(key, selector, envelope);
        }

        let slots = self.slots.lock();
        let is_from_itself = |slot: &Slot<A>| {
            current_call().is_some_and(|call| slot.mailbox.turn.is_sender(&call.context.callers))
        };
        if !self.owns(key, &selector) && !slots.get(key).is_some_and(is_from_itself) {
            return Err(not_owner());
        }
        self.check_store()?;

        let Some(slot) = slots.get(key) else {
            return self.spawn_task(slots, key, selector, Some(envelope));
        };
        slot.mailbox.try_send(envelope)
    }

    fn spawn_read(
        self: &Arc<Self>,
        key: &str,
        selector: LabelSelector,
        envelope: Envelope<A>,
    ) -> Result<(), RpcError> {
        if !self.owns(key, &selector) {
            return Err(not_owner());
        }
        self.check_store()?;
        let permits = [
            self.reads.try_acquire()?,
            DrainState::from_mesh(&self.spec.mesh)
                .outgoing
                .try_acquire()?,
        ];

        let saved = self.open_state(key, &selector);
        let saved = saved.expect("a host with read-only requests starts only with a store");
        let key = Arc::<str>::from(key);
        let myself = self.sender_to(key.clone(), selector.clone());
        let mut context = ActorContext::new(self.spec.mesh.clone(), key, myself);
        context.selector = selector;

        let spec = self.spec.clone();
        let read = async move {
            let _permits = permits;
            read_only::serve(&spec, saved, context, envelope).await;
        };
        if !self.tasks.spawn(read) {
            return Err(not_running());
        }
        Ok(())
    }

    /// Returns a sender that activates the key if need be.
    fn sender_to(self: &Arc<Self>, key: Arc<str>, selector: LabelSelector) -> ActorSender<A> {
        let table = self.clone();
        ActorSender::new(move |request| {
            let envelope = Envelope::one_way(request, current_call());
            let queued = table.enqueue(&key, selector.clone(), envelope);
            queued.map_err(from_handler)
        })
    }

    /// Activates a key for its reminders.
    fn wake(self: &Arc<Self>, key: &str, selector: LabelSelector) -> Result<(), RpcError> {
        let slots = self.slots.lock();
        let Some(slot) = slots.get(key) else {
            return self.spawn_task(slots, key, selector, None);
        };
        slot.mailbox.signals.reminder_found.notify_one();
        Ok(())
    }

    fn spawn_task(
        self: &Arc<Self>,
        mut slots: MutexGuard<'_, Slots<A>>,
        key: &str,
        selector: LabelSelector,
        first: Option<Envelope<A>>,
    ) -> Result<(), RpcError> {
        let full = |_| {
            let name = &self.spec.kind;
            let max_activations = self.options.max_activations;
            RpcError::overloaded(format!(
                "the host has {max_activations} active actors of kind {name}; add hosts, or raise `max_activations`"
            ))
        };
        let permits = [
            self.active.try_acquire().map_err(full)?,
            DrainState::from_mesh(&self.spec.mesh)
                .outgoing
                .try_acquire()?,
        ];
        let mailbox = Mailbox::new(&self.spec.kind, key);
        if let Some(envelope) = first {
            mailbox.sender.try_send(envelope)?;
        }

        let key = Arc::<str>::from(key);
        let slot = Slot {
            selector: selector.clone(),
            mailbox: mailbox.sender.clone(),
        };
        slots.insert(key.clone(), slot);
        self.activation_gauge().increment(1.0);

        // A task that is not spawned removes its slot.
        drop(slots);
        let task = KeyTask::new(self.clone(), key, selector, mailbox, permits);
        if !self.tasks.spawn(task.run()) {
            return Err(not_running());
        }
        Ok(())
    }

    /// Frees the slot of a task that has ended.
    pub(super) fn remove(&self, key: &str) {
        self.slots.lock().remove(key);
        self.activation_gauge().decrement(1.0);
    }

    /// Runs `work` while no request can enter a mailbox through this table.
    pub(super) fn without_arrivals<T>(&self, work: impl FnOnce() -> T) -> T {
        let _slots = self.slots.lock();
        work()
    }

    /// Returns access to the saved state of `key`, if the kind is durable.
    pub(super) fn open_state(
        &self,
        key: &str,
        selector: &LabelSelector,
    ) -> Option<Box<dyn Persistence<A>>> {
        Some(self.options.storage.as_ref()?.open(key, selector))
    }

    /// Returns a future that resolves once `key` is not active here.
    ///
    /// # Errors
    /// Fails while this node has not heard of the new owner, and would activate the key again.
    pub(super) fn hand_over(
        &self,
        key: &str,
        selector: &LabelSelector,
    ) -> Result<impl Future<Output = ()> + use<A>, RpcError> {
        if self.owns(key, selector) {
            return Err(RpcError::unavailable("this node still owns the key"));
        }
        let mailbox = self.slots.lock().get(key).map(|slot| slot.mailbox.clone());
        Ok(async move {
            if let Some(mailbox) = mailbox {
                mailbox.closed().await;
            }
        })
    }

    /// Fails if another host keeps the states elsewhere, so that keys would lose theirs when they move.
    pub(super) fn check_store(&self) -> Result<(), RpcError> {
        let name = &self.spec.kind;
        match self.placement().host_with_other_store(self.store_id()) {
            Some(node) => Err(RpcError::invalid(format!(
                "{node} hosts {name} with another store or without one; all hosts of a kind must use the same store"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn store_id(&self) -> Option<&str> {
        self.options.store_id.as_deref()
    }

    /// Has the idle activations check their ownership whenever the hosts change, and advertises a
    /// handover while moved keys keep running.
    pub(super) async fn watch_placement(&self) {
        let mut snapshots = self.spec.mesh.watch();
        let mut previous = self.placement();
        let mut checks = interval(HANDOVER_CHECK_INTERVAL);
        let mut moved: Vec<MailboxSender<A>> = Vec::new();
        let mut is_advertised = false;

        loop {
            tokio::select! {
                biased;
                Ok(()) = snapshots.changed() => {
                    let current = self.placement();
                    self.handover.observe(&current);
                    if !current.has_same_owners(&previous) {
                        moved = self.recheck_ownership();
                        checks.reset();
                    }
                    previous = current;
                }
                _ = checks.tick(), if is_advertised || !moved.is_empty() => {
                    moved.retain(|mailbox| !mailbox.is_closed());
                    let is_running = !moved.is_empty();
                    if is_running != is_advertised {
                        self.handover.advertise(is_running);
                        is_advertised = is_running;
                    }
                }
                else => return,
            }
        }
    }

    /// Activates the keys of this host whose reminders are nearly due. Runs until dropped.
    pub(super) async fn watch_reminders(self: &Arc<Self>) {
        let Some(storage) = &self.options.storage else {
            return;
        };
        let owns = |key: &str, selector: &LabelSelector| self.owns(key, selector);

        loop {
            let mut due = storage.due_keys(&owns);
            let mut last_error = None;
            while let Some(found) = due.next().await {
                let woken = found.and_then(|(key, selector)| self.wake(&key, selector));
                last_error = woken.err().or(last_error);
            }
            if let Some(error) = last_error {
                tracing::warn!(kind = self.spec.kind, %error, "reminders are delayed");
            }

            timeout(REMINDER_SCAN_INTERVAL, self.owners_changed.notified())
                .await
                .ok();
        }
    }

    /// Keeps the node's report on the store up to date. Runs until dropped.
    pub(super) async fn watch_store(&self) {
        while let Some(storage) = &self.options.storage {
            sleep(STORE_CHECK_INTERVAL).await;
            storage.check_health().await;
        }
    }

    pub(super) fn list(&self, request: ListRequest) -> Replies<ActorInfo> {
        if request.saved {
            let storage = self.options.storage.as_ref();
            let saved = storage.map(|storage| storage.list(request.key));
            return saved.unwrap_or_else(|| stream::empty().boxed());
        }

        let mut actors = Vec::new();
        for (key, slot) in self.slots.lock().iter() {
            if request.key.as_deref().is_none_or(|only| only == &**key) {
                actors.push(Ok(ActorInfo {
                    key: key.to_string(),
                    host: Some(self.spec.mesh.node().clone()),
                    queued: slot.mailbox.num_queued(),
                    running: slot.mailbox.turn.running_method(),
                    ..ActorInfo::default()
                }));
            }
        }
        stream::iter(actors).boxed()
    }

    /// Returns the mailboxes of the keys that have moved.
    fn recheck_ownership(&self) -> Vec<MailboxSender<A>> {
        self.owners_changed.notify_one();

        let mut moved = Vec::new();
        for (key, slot) in self.slots.lock().iter() {
            slot.mailbox.signals.placement_changed.notify_one();
            if !self.owns(key, &slot.selector) {
                moved.push(slot.mailbox.clone());
            }
        }
        moved
    }

    pub(super) fn placement(&self) -> Arc<Placement> {
        self.placement.get(self.spec.mesh.current_snapshot())
    }

    pub(super) fn owns(&self, key: &str, selector: &LabelSelector) -> bool {
        let placement = self.placement();
        let owner = placement.owner(key, selector);
        owner.is_some_and(|owner| owner.node() == self.spec.mesh.node())
    }

    fn activation_gauge(&self) -> metrics::Gauge {
        metrics::gauge!(Metric::SdkActivations.name(), "kind" => self.spec.kind.clone())
    }
}

fn not_running() -> RpcError {
    RpcError::unavailable("the host is not running")
}
