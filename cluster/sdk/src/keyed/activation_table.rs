//! The keys of one kind that are active on this node. Each has a mailbox and a task, which outlive
//! a crashed activation.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{LabelSelector, NodeId};
use starling_metrics::Metric;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::activation::{Activation, Deactivation, KindSpec};
use super::persistence::{REMINDER_HORIZON, REMINDER_SCAN_INTERVAL};
use super::placement::{Placement, PlacementCache};
use super::protocol::{ActorInfo, KindEndpoints, ListRequest, not_owner};
use super::status::KeyStatus;
use crate::actor::definition::{Actor, ActorContext, ActorSender, Replies};
use crate::actor::envelope::{Envelope, MAILBOX_CAPACITY, mailbox_full};
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::server::concurrency_limit::{ConcurrencyLimiter, RequestPermit};
use crate::server::drain::DrainState;

/// How long a previous owner has to confirm that it is handing a key over.
const HANDOVER_ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// One handler timeout for each queued message, the running request, `started` and `stopped`.
const MAX_HANDOVER_ROUNDS: usize = MAILBOX_CAPACITY + 3;

/// Boxed, because a channel allocates its slots 32 at a time.
type MailboxSender<A> = mpsc::Sender<Box<Envelope<A>>>;

struct Slot<A: Actor> {
    mailbox: MailboxSender<A>,
    signals: Arc<Signals>,
    status: Arc<KeyStatus>,
}

type Slots<A> = HashMap<Arc<str>, Slot<A>>;

#[derive(Default)]
struct Signals {
    placement_changed: Notify,
    /// The store has a reminder, which another activation may have saved.
    reminder_found: Notify,
}

pub(super) struct ActivationTable<A: Actor> {
    mesh: Mesh,
    spec: Arc<KindSpec<A>>,
    endpoints: KindEndpoints,
    placement: PlacementCache,
    slots: Mutex<Slots<A>>,
    owners_changed: Notify,
    created_at: Instant,
    /// Counts the key tasks.
    pub(super) active: Arc<ConcurrencyLimiter>,
    pub(super) tasks: TaskSpawner,
}

impl<A: Actor> ActivationTable<A> {
    pub(super) fn new(mesh: &Mesh, spec: KindSpec<A>, endpoints: KindEndpoints) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            placement: PlacementCache::new(endpoints.requests.clone()),
            endpoints,
            slots: Mutex::default(),
            created_at: Instant::now(),
            active: ConcurrencyLimiter::new(spec.max_activations),
            tasks: TaskSpawner::closed(usize::MAX),
            owners_changed: Notify::new(),
            spec: Arc::new(spec),
        })
    }

    /// Queues a request, and starts the key's task if there is none.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        key: &str,
        selector: LabelSelector,
        envelope: Envelope<A>,
    ) -> Result<(), RpcError> {
        if !self.owns(key, &selector) {
            return Err(not_owner());
        }
        self.check_store()?;

        let slots = self.slots.lock();
        let Some(slot) = slots.get(key) else {
            return self.spawn_task(slots, key, selector, Some(envelope));
        };
        slot.status.check_cycle(envelope.callers())?;
        try_send(&slot.mailbox, envelope)
    }

    /// Activates a key for its reminders.
    fn wake(self: &Arc<Self>, key: &str, selector: LabelSelector) -> Result<(), RpcError> {
        let slots = self.slots.lock();
        let Some(slot) = slots.get(key) else {
            return self.spawn_task(slots, key, selector, None);
        };
        slot.signals.reminder_found.notify_one();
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
            let KindSpec {
                name,
                max_activations,
                ..
            } = &*self.spec;
            RpcError::overloaded(format!(
                "the host has {max_activations} active actors of kind {name}; add hosts, or raise `max_activations`"
            ))
        };
        let permits = [
            self.active.try_acquire().map_err(full)?,
            DrainState::from_mesh(&self.mesh).outgoing.try_acquire()?,
        ];
        let (sender, mailbox) = mpsc::channel(MAILBOX_CAPACITY);
        if let Some(envelope) = first {
            try_send(&sender, envelope)?;
        }

        let task = KeyTask {
            table: self.clone(),
            key: key.into(),
            selector,
            sender: sender.clone(),
            mailbox,
            unhandled: None,
            backlog: None,
            signals: Arc::default(),
            status: Arc::new(KeyStatus::new(&self.spec.name, key)),
            _permits: permits,
        };
        let slot = Slot {
            mailbox: sender,
            signals: task.signals.clone(),
            status: task.status.clone(),
        };
        slots.insert(task.key.clone(), slot);
        self.activation_gauge().increment(1.0);

        // A task that is not spawned removes its slot.
        drop(slots);
        if !self.tasks.spawn(task.run()) {
            return Err(RpcError::unavailable("the host is not running"));
        }
        Ok(())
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
        let KindSpec { name, store_id, .. } = &*self.spec;
        match self.placement().host_with_other_store(store_id.as_deref()) {
            Some(node) => Err(RpcError::invalid(format!(
                "{node} hosts {name} with another store or without one; all hosts of a kind must use the same store"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn store_id(&self) -> Option<&str> {
        self.spec.store_id.as_deref()
    }

    /// Has the idle activations check their ownership whenever the hosts change.
    pub(super) async fn watch_placement(&self) {
        let mut snapshots = self.mesh.watch();
        let mut previous = self.placement();
        while snapshots.changed().await.is_ok() {
            let current = self.placement();
            if !current.has_same_owners(&previous) {
                self.recheck_ownership();
            }
            previous = current;
        }
    }

    /// Activates the keys of this host whose reminders are nearly due. Runs until dropped.
    pub(super) async fn watch_reminders(self: &Arc<Self>) {
        let Some(storage) = &self.spec.storage else {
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
                tracing::warn!(kind = self.spec.name, %error, "reminders are delayed");
            }

            timeout(REMINDER_SCAN_INTERVAL, self.owners_changed.notified())
                .await
                .ok();
        }
    }

    pub(super) fn list(&self, request: ListRequest) -> Replies<ActorInfo> {
        if request.saved {
            let storage = self.spec.storage.as_ref();
            let saved = storage.map(|storage| storage.list(request.key));
            return saved.unwrap_or_else(|| stream::empty().boxed());
        }

        let mut actors = Vec::new();
        for (key, slot) in self.slots.lock().iter() {
            if request.key.as_deref().is_none_or(|only| only == &**key) {
                actors.push(Ok(ActorInfo {
                    key: key.to_string(),
                    host: Some(self.spec.node.clone()),
                    queued: MAILBOX_CAPACITY - slot.mailbox.capacity(),
                    running: slot.status.running_method(),
                    ..ActorInfo::default()
                }));
            }
        }
        stream::iter(actors).boxed()
    }

    fn recheck_ownership(&self) {
        self.owners_changed.notify_one();
        for slot in self.slots.lock().values() {
            slot.signals.placement_changed.notify_one();
        }
    }

    fn placement(&self) -> Arc<Placement> {
        self.placement.get(self.mesh.current_snapshot())
    }

    fn owns(&self, key: &str, selector: &LabelSelector) -> bool {
        let placement = self.placement();
        let owner = placement.owner(key, selector);
        owner.is_some_and(|owner| owner.node() == self.mesh.node())
    }

    fn activation_gauge(&self) -> metrics::Gauge {
        metrics::gauge!(Metric::SdkActivations.name(), "kind" => self.spec.name.clone())
    }
}

fn try_send<A: Actor>(mailbox: &MailboxSender<A>, envelope: Envelope<A>) -> Result<(), RpcError> {
    mailbox
        .try_send(Box::new(envelope))
        .map_err(|error| match error {
            TrySendError::Full(_) => mailbox_full(),
            TrySendError::Closed(_) => has_stopped(),
        })
}

fn has_stopped() -> RpcError {
    RpcError::unavailable("the actor has stopped")
}

/// Serves one key. Dropping it frees the key's slot and returns the queued requests.
struct KeyTask<A: Actor> {
    table: Arc<ActivationTable<A>>,
    key: Arc<str>,
    selector: LabelSelector,
    sender: MailboxSender<A>,
    mailbox: mpsc::Receiver<Box<Envelope<A>>>,
    /// A request that was taken from the mailbox and has not run.
    unhandled: Option<Box<Envelope<A>>>,
    /// Once the key has moved, how many more messages the activation takes. An actor that keeps
    /// sending itself messages would otherwise never leave.
    backlog: Option<usize>,
    signals: Arc<Signals>,
    status: Arc<KeyStatus>,
    _permits: [RequestPermit; 2],
}

impl<A: Actor> KeyTask<A> {
    async fn run(mut self) {
        Box::pin(self.wait_for_handover()).await;

        // A task that starts without a request was started for a reminder.
        if self.mailbox.is_empty() && self.is_owner() {
            self.run_activation().await;
        }
        while let Some(next) = self.unhandled.take().or_else(|| self.next_or_close()) {
            self.unhandled = self.admit(next);
            if self.unhandled.is_some() {
                self.run_activation().await;
            }
        }
    }

    /// Returns a request that is to run here. After a move, a caller retries at the new owner. A
    /// one-way message has no caller to do that, so it runs before the handover.
    fn admit(&self, envelope: Box<Envelope<A>>) -> Option<Box<Envelope<A>>> {
        if !envelope.is_one_way() && !self.is_owner() {
            envelope.reject(not_owner());
            return None;
        }
        (!envelope.is_abandoned()).then_some(envelope)
    }

    async fn run_activation(&mut self) {
        let lifetime = Arc::new(());
        let mut activation = match Box::pin(self.activate(Arc::downgrade(&lifetime))).await {
            Ok(Some(activation)) => activation,
            Ok(None) => return,
            Err(error) => return self.fail_unhandled(error),
        };

        self.backlog = None;
        let Err(reason) = self.serve(&mut activation).await;
        Box::pin(activation.stop(reason)).await;

        let kind = self.table.spec.name.clone();
        metrics::counter!(Metric::SdkDeactivations.name(), "kind" => kind, "reason" => reason.label())
            .increment(1);
    }

    fn fail_unhandled(&mut self, error: RpcError) {
        let spec = &self.table.spec;
        spec.count_call("failed");
        match self.unhandled.take() {
            Some(envelope) => envelope.reject(error),
            None => tracing::warn!(kind = spec.name, %error, "a reminder is delayed"),
        }
    }

    async fn activate(&self, lifetime: Weak<()>) -> Result<Option<Activation<A>>, RpcError> {
        let sender = self.sender.clone();
        let send = move |request| match lifetime.strong_count() {
            0 => Err(has_stopped()),
            _ => try_send(&sender, Envelope::to_self(request, lifetime.clone())),
        };
        let table = &self.table;
        let myself = ActorSender::new(send);
        let context = ActorContext::new(table.mesh.clone(), self.key.clone(), myself);

        let first = self.unhandled.as_ref();
        let callers = first.map(|first| first.callers().to_vec());
        Activation::start(&table.spec, &self.status, &self.selector, context, callers).await
    }

    /// Alternates between requests and reminders, so that neither starves, until the activation
    /// must end.
    async fn serve(&mut self, activation: &mut Activation<A>) -> Result<Infallible, Deactivation> {
        loop {
            if let Some(envelope) = self.unhandled.take() {
                Box::pin(activation.handle(*envelope)).await?;
            }
            if activation.time_to_reminder() == Some(Duration::ZERO) && self.is_owner() {
                Box::pin(activation.remind()).await?;
            }

            loop {
                self.unhandled = self.receive(activation).await?;
                match activation.is_current().await {
                    Ok(true) => break,
                    Err(error) if self.unhandled.is_some() => self.fail_unhandled(error),
                    // The next scan of the store finds the reminders again.
                    Ok(false) | Err(_) => return Err(Deactivation::Stale),
                }
            }
        }
    }

    /// Returns the next request, or `None` if a reminder may be due.
    async fn receive(
        &mut self,
        activation: &mut Activation<A>,
    ) -> Result<Option<Box<Envelope<A>>>, Deactivation> {
        while self.is_owner() {
            // A scan announces a later reminder, even if the wall clock jumps.
            let reminder = activation
                .time_to_reminder()
                .filter(|delay| *delay <= REMINDER_HORIZON);
            tokio::select! {
                biased;
                () = &mut activation.stop_signal => return Err(Deactivation::Stopped),
                () = self.signals.placement_changed.notified() => {}
                Some(envelope) = self.mailbox.recv() => {
                    if !envelope.is_abandoned() {
                        return Ok(Some(envelope));
                    }
                }
                () = self.signals.reminder_found.notified() => return Ok(None),
                () = sleep(reminder.unwrap_or_default()), if reminder.is_some() => return Ok(None),
                () = sleep(self.table.spec.idle_timeout) => {
                    if !activation.awaits_timer() {
                        return Err(Deactivation::Idle);
                    }
                }
            }
        }

        while let Some(left) = self.backlog.unwrap_or(self.mailbox.len()).checked_sub(1)
            && let Ok(envelope) = self.mailbox.try_recv()
        {
            self.backlog = Some(left);
            if let Some(envelope) = self.admit(envelope) {
                return Ok(Some(envelope));
            }
        }
        Err(Deactivation::Moved)
    }

    /// Takes the next request, or closes the mailbox if it is empty. The lock keeps a request from
    /// arriving in between.
    fn next_or_close(&mut self) -> Option<Box<Envelope<A>>> {
        let _slots = self.table.slots.lock();
        let next = self.mailbox.try_recv().ok();
        if next.is_none() {
            self.mailbox.close();
        }
        next
    }

    fn is_owner(&self) -> bool {
        self.table.owns(&self.key, &self.selector)
    }

    /// Lets the nodes that had the key before a join or drain finish their current request and
    /// their one-way messages.
    async fn wait_for_handover(&self) {
        let table = &self.table;
        let placement = table.placement();
        let is_new = table.created_at.elapsed() < table.spec.handler_timeout;
        let node = table.mesh.node();
        let previous = placement.previous_owners(&self.key, &self.selector, node, is_new);
        join_all(previous.iter().map(|host| self.wait_for_host(host.node()))).await;
    }

    /// A host that does not answer is treated as lost.
    async fn wait_for_host(&self, node: &NodeId) {
        let table = &self.table;
        let endpoint = table.endpoints.handover.clone();
        let client = Client::<_, ()>::new(&table.mesh, endpoint, LoadBalancer::new())
            .on_node(node)
            .deadline(table.spec.handler_timeout)
            .idle_timeout(table.spec.handler_timeout);

        let request = (self.key.clone(), self.selector.clone());
        let ask = || async {
            loop {
                match client.stream(&request).await {
                    Err(error)
                        if error.rpc_error().map(|error| error.kind)
                            == Some(RpcErrorKind::Unavailable) =>
                    {
                        sleep(HANDOVER_RETRY_INTERVAL).await;
                    }
                    result => break result,
                }
            }
        };

        for _ in 0..MAX_HANDOVER_ROUNDS {
            let Ok(Ok(released)) = timeout(HANDOVER_ACCEPT_TIMEOUT, ask()).await else {
                break;
            };
            if released.single().await.is_ok() {
                return;
            }
            // Two former owners could be waiting for each other.
            if !self.is_owner() {
                break;
            }
        }

        // Not a warning, because it repeats for every key of the lost host.
        tracing::debug!(%node, "activating an actor without a handover");
        let kind = table.spec.name.clone();
        metrics::counter!(Metric::SdkHandoversSkipped.name(), "kind" => kind).increment(1);
    }
}

impl<A: Actor> Drop for KeyTask<A> {
    fn drop(&mut self) {
        self.table.slots.lock().remove(&self.key);
        self.table.activation_gauge().decrement(1.0);

        self.mailbox.close();
        while let Ok(envelope) = self.mailbox.try_recv() {
            envelope.reject(not_owner());
        }
    }
}
