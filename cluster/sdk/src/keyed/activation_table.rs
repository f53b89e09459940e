//! The keys of one kind that are active on this node. Each has a mailbox and a task, which outlive
//! a crashed activation.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{interval, sleep, timeout};

use super::activation::{Activation, Deactivation};
use super::client::KeyedActors;
use super::handover::Handover;
use super::kind::KindSpec;
use super::persistence::{REMINDER_HORIZON, REMINDER_SCAN_INTERVAL};
use super::placement::{Placement, PlacementCache};
use super::protocol::{ActorInfo, KindEndpoints, ListRequest, from_handler, not_owner};
use super::read_only;
use super::status::KeyStatus;
use crate::actor::definition::{Actor, ActorContext, ActorSender, Replies};
use crate::actor::envelope::{Envelope, MAILBOX_CAPACITY, mailbox_full};
use crate::call::context::current_call;
use crate::server::concurrency_limit::{ConcurrencyLimiter, RequestPermit};
use crate::server::drain::DrainState;

/// How often a host checks whether its moved keys have stopped. A shorter handover causes no gossip.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a store that has failed is probed.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_READS: usize = 16_384;

/// Boxed, because a channel allocates its slots 32 at a time.
type MailboxSender<A> = mpsc::Sender<Box<Envelope<A>>>;

struct Slot<A: Actor> {
    selector: LabelSelector,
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
    handover: Handover,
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
    pub(super) fn new(mesh: &Mesh, spec: KindSpec<A>, endpoints: KindEndpoints) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            placement: PlacementCache::new(endpoints.requests.clone()),
            handover: Handover::new(mesh, endpoints, spec.handler_timeout),
            slots: Mutex::default(),
            active: ConcurrencyLimiter::new(spec.max_activations),
            reads: ConcurrencyLimiter::new(MAX_CONCURRENT_READS),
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
        let read_only = self.spec.read_only.as_ref();
        if read_only.is_some_and(|filter| filter.matches(envelope.request())) {
            return self.spawn_read(key, selector, envelope);
        }

        let slots = self.slots.lock();
        let is_from_itself = |slot: &Slot<A>| {
            current_call().is_some_and(|call| slot.status.is_sender(&call.context.callers))
        };
        if !self.owns(key, &selector) && !slots.get(key).is_some_and(is_from_itself) {
            return Err(not_owner());
        }
        self.check_store()?;

        let Some(slot) = slots.get(key) else {
            return self.spawn_task(slots, key, selector, Some(envelope));
        };
        slot.status.check_cycle(envelope.callers())?;
        try_send(&slot.mailbox, envelope)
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
            DrainState::from_mesh(&self.mesh).outgoing.try_acquire()?,
        ];

        let key = Arc::<str>::from(key);
        let myself = self.sender_to(key.clone(), selector.clone());
        let mut context = ActorContext::new(self.mesh.clone(), key, myself);
        context.selector = selector;

        let spec = self.spec.clone();
        let read = async move {
            let _permits = permits;
            read_only::answer(&spec, context, envelope).await;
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
            deferred: Vec::new(),
            signals: Arc::default(),
            status: Arc::new(KeyStatus::new(&self.spec.name, key)),
            _permits: permits,
        };
        let slot = Slot {
            selector: task.selector.clone(),
            mailbox: sender,
            signals: task.signals.clone(),
            status: task.status.clone(),
        };
        slots.insert(task.key.clone(), slot);
        self.activation_gauge().increment(1.0);

        // A task that is not spawned removes its slot.
        drop(slots);
        if !self.tasks.spawn(task.run()) {
            return Err(not_running());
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

    /// Has the idle activations check their ownership whenever the hosts change, and advertises a
    /// handover while moved keys keep running.
    pub(super) async fn watch_placement(&self) {
        let mut snapshots = self.mesh.watch();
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

    /// Keeps the node's report on the store up to date. Runs until dropped.
    pub(super) async fn watch_store(&self) {
        while let Some(storage) = &self.spec.storage {
            sleep(STORE_CHECK_INTERVAL).await;
            storage.check_health().await;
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

    /// Returns the mailboxes of the keys that have moved.
    fn recheck_ownership(&self) -> Vec<MailboxSender<A>> {
        self.owners_changed.notify_one();

        let mut moved = Vec::new();
        for (key, slot) in self.slots.lock().iter() {
            slot.signals.placement_changed.notify_one();
            if !self.owns(key, &slot.selector) {
                moved.push(slot.mailbox.clone());
            }
        }
        moved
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

fn not_running() -> RpcError {
    RpcError::unavailable("the host is not running")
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
    /// Once the key has moved, how many more messages run here. An actor that keeps sending
    /// itself messages would otherwise never leave.
    backlog: Option<usize>,
    /// One-way messages that follow the key to its next host.
    deferred: Vec<Envelope<A>>,
    signals: Arc<Signals>,
    status: Arc<KeyStatus>,
    _permits: [RequestPermit; 2],
}

impl<A: Actor> KeyTask<A> {
    async fn run(mut self) {
        while !Box::pin(self.wait_for_handover()).await {
            match self.next_or_close() {
                Some(envelope) => self.pass_on(*envelope),
                None => return,
            }
            Box::pin(self.forward_deferred()).await;
        }

        // A task that starts without a request was started for a reminder.
        let mut has_work = self.mailbox.is_empty() && self.is_owner();
        loop {
            if has_work {
                self.run_activation().await;
            }
            Box::pin(self.forward_deferred()).await;

            let Some(next) = self.unhandled.take().or_else(|| self.next_or_close()) else {
                return;
            };
            self.unhandled = self.admit(next);
            has_work = self.unhandled.is_some();
        }
    }

    /// Returns a request that is to run here. After a move, those are the one-way messages that
    /// were already queued, so that later ones do not overtake them.
    fn admit(&mut self, envelope: Box<Envelope<A>>) -> Option<Box<Envelope<A>>> {
        if envelope.is_abandoned() {
            return None;
        }
        if self.is_owner() {
            self.backlog = None;
            return Some(envelope);
        }

        let backlog = self.backlog.unwrap_or(self.mailbox.len() + 1);
        self.backlog = Some(backlog.saturating_sub(1));
        if envelope.is_one_way() && backlog > 0 {
            return Some(envelope);
        }
        self.pass_on(*envelope);
        None
    }

    /// A caller retries at the new owner, but a one-way message has no caller to do that.
    fn pass_on(&mut self, envelope: Envelope<A>) {
        if envelope.is_one_way() {
            self.deferred.push(envelope);
        } else {
            envelope.reject(not_owner());
        }
    }

    /// Gives up at the first failure, so that an unreachable owner delays a drain only once.
    async fn forward_deferred(&mut self) {
        let messages = std::mem::take(&mut self.deferred);
        let count = messages.len();
        for (index, message) in messages.into_iter().enumerate() {
            if let Err(error) = message.resend(|request| self.send_to_owner(request)).await {
                tracing::warn!(kind = self.table.spec.name, %error, "messages of a moved actor are lost");
                metrics::counter!(Metric::SdkMessagesDropped.name(), "reason" => "moved")
                    .increment((count - index) as u64);
                return;
            }
        }
    }

    async fn send_to_owner(&self, request: A::Request) -> Result<(), RpcError> {
        if !self.has_owner() {
            return Err(RpcError::unavailable("the kind has no other host"));
        }
        let actors = KeyedActors::<A>::new(&self.table.mesh, &self.table.spec.name)
            .expect("a hosted kind has a valid name");
        let actor = actors.select(self.selector.clone()).get(&*self.key);
        Ok(actor.send(&request).await?)
    }

    async fn run_activation(&mut self) {
        let messages = Arc::new(());
        let timers = Arc::new(());
        let mut activation = match Box::pin(self.activate(&messages, &timers)).await {
            Ok(Some(activation)) => activation,
            Ok(None) => return,
            Err(error) => return self.fail_unhandled(error),
        };

        let Err(reason) = self.serve(&mut activation).await;

        // The actor's messages to itself outlive a move, but its timers do not.
        drop(timers);
        self.deferred.retain(|message| !message.is_abandoned());
        drop(messages);

        // In the store, the messages can wait for a host that has yet to start.
        if reason == Deactivation::Moved {
            Box::pin(activation.keep_as_reminders(&mut self.deferred)).await;
        }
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

    /// Returns a sender whose messages are dropped along with `lifetime`.
    fn sender_for(&self, lifetime: &Arc<()>) -> ActorSender<A> {
        let sender = self.sender.clone();
        let lifetime = Arc::downgrade(lifetime);
        ActorSender::new(move |request| match lifetime.strong_count() {
            0 => Err(has_stopped()),
            _ => try_send(&sender, Envelope::to_self(request, lifetime.clone())),
        })
    }

    async fn activate(
        &self,
        messages: &Arc<()>,
        timers: &Arc<()>,
    ) -> Result<Option<Activation<A>>, RpcError> {
        let table = &self.table;
        let myself = self.sender_for(messages);
        let mut context = ActorContext::new(table.mesh.clone(), self.key.clone(), myself);
        context.timer_sender = self.sender_for(timers);
        context.selector = self.selector.clone();

        let first = self.unhandled.as_ref();
        let callers = first.map(|first| first.callers().to_vec());
        Activation::start(&table.spec, &self.status, context, callers).await
    }

    /// Alternates between requests and reminders, so that neither starves, until the activation
    /// must end.
    async fn serve(&mut self, activation: &mut Activation<A>) -> Result<Infallible, Deactivation> {
        loop {
            if let Some(envelope) = self.unhandled.take() {
                Box::pin(activation.handle(*envelope)).await?;
            }
            if activation.time_to_reminder() == Some(Duration::ZERO) && self.is_owner() {
                Box::pin(activation.remind(self.has_moved())).await?;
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
            self.backlog = None;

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

        for _ in 0..self.mailbox.len() {
            if let Ok(envelope) = self.mailbox.try_recv()
                && let Some(envelope) = self.admit(envelope)
            {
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

    fn has_moved(&self) -> impl Fn() -> bool + Send + Sync + use<A> {
        let table = self.table.clone();
        let key = self.key.clone();
        let selector = self.selector.clone();
        move || !table.owns(&key, &selector)
    }

    fn has_owner(&self) -> bool {
        self.table
            .placement()
            .owner(&self.key, &self.selector)
            .is_some()
    }

    /// Returns `false` if the key moves on first. It may have returned to the previous owner, which
    /// then never releases it.
    async fn wait_for_handover(&self) -> bool {
        let placement = self.table.placement();
        let moves_on = async {
            while self.is_owner() || !self.has_owner() {
                self.signals.placement_changed.notified().await;
            }
        };
        tokio::select! {
            biased;
            () = moves_on => false,
            () = self.table.handover.wait(&placement, &self.key, &self.selector) => true,
        }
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
