//! The keys of one kind that are active on this node. Each has a mailbox and a task, which outlive
//! a crashed activation.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{LabelSelector, NodeId};
use starling_metrics::Metric;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::activation::{Activation, Deactivation, KindSpec};
use super::placement::{Placement, PlacementCache};
use super::protocol::{KindEndpoints, not_owner};
use crate::actor::definition::{Actor, ActorSender};
use crate::actor::envelope::{Envelope, MAILBOX_CAPACITY, mailbox_full};
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::server::concurrency_limit::{ConcurrencyLimiter, RequestPermit};
use crate::server::drain::DrainState;

/// How long a previous owner has to confirm that it is handing a key over.
const HANDOVER_ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Boxed, because a channel allocates its slots 32 at a time.
type MailboxSender<A> = mpsc::Sender<Box<Envelope<A>>>;

struct Slot<A: Actor> {
    mailbox: MailboxSender<A>,
    placement_changed: Arc<Notify>,
}

pub(super) struct ActivationTable<A: Actor> {
    mesh: Mesh,
    spec: KindSpec<A>,
    endpoints: KindEndpoints,
    placement: PlacementCache,
    slots: Mutex<HashMap<Arc<str>, Slot<A>>>,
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
            spec,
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

        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get(key) {
            return try_send(&slot.mailbox, envelope);
        }

        let full = |_| {
            let KindSpec {
                name,
                max_activations,
                ..
            } = &self.spec;
            RpcError::overloaded(format!(
                "the host has {max_activations} active actors of kind {name}; add hosts, or raise `max_activations`"
            ))
        };
        let permits = [
            self.active.try_acquire().map_err(full)?,
            DrainState::from_mesh(&self.mesh).outgoing.try_acquire()?,
        ];
        let (sender, mailbox) = mpsc::channel(MAILBOX_CAPACITY);
        try_send(&sender, envelope)?;

        let task = KeyTask {
            table: self.clone(),
            key: key.into(),
            selector,
            sender: sender.clone(),
            mailbox,
            placement_changed: Arc::default(),
            _permits: permits,
        };
        let slot = Slot {
            mailbox: sender,
            placement_changed: task.placement_changed.clone(),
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
        let KindSpec { name, store_id, .. } = &self.spec;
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

    fn recheck_ownership(&self) {
        for slot in self.slots.lock().values() {
            slot.placement_changed.notify_one();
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
    placement_changed: Arc<Notify>,
    _permits: [RequestPermit; 2],
}

impl<A: Actor> KeyTask<A> {
    async fn run(mut self) {
        Box::pin(self.wait_for_handover()).await;

        let mut unhandled = None;
        while let Some(first) = unhandled.take().or_else(|| self.next_or_close()) {
            if !self.is_owner() {
                return first.reject(not_owner());
            }
            if first.is_abandoned() {
                continue;
            }

            let lifetime = Arc::new(());
            let mut activation = match Box::pin(self.activate(Arc::downgrade(&lifetime))).await {
                Ok(activation) => activation,
                Err(error) => {
                    first.reject(error);
                    continue;
                }
            };
            let reason = self.serve(&mut activation, first, &mut unhandled).await;
            Box::pin(activation.stop(reason)).await;

            let kind = self.table.spec.name.clone();
            metrics::counter!(Metric::SdkDeactivations.name(), "kind" => kind, "reason" => reason.label())
                .increment(1);
        }
    }

    async fn activate(&self, lifetime: Weak<()>) -> Result<Activation<A>, RpcError> {
        let sender = self.sender.clone();
        let send = move |request| match lifetime.strong_count() {
            0 => Err(has_stopped()),
            _ => try_send(&sender, Envelope::to_self(request, lifetime.clone())),
        };
        let table = &self.table;
        let myself = ActorSender::new(send);
        Activation::start(&table.spec, table.mesh.clone(), self.key.clone(), myself).await
    }

    /// Handles requests until the activation must end. A request that the activation took from the
    /// mailbox but did not run is left in `unhandled`.
    async fn serve(
        &mut self,
        activation: &mut Activation<A>,
        mut envelope: Box<Envelope<A>>,
        unhandled: &mut Option<Box<Envelope<A>>>,
    ) -> Deactivation {
        loop {
            if let Err(reason) = Box::pin(activation.handle(*envelope)).await {
                return reason;
            }

            envelope = loop {
                let next = match self.receive(activation).await {
                    Ok(next) => next,
                    Err(reason) => return reason,
                };
                match activation.is_current().await {
                    Ok(true) => break next,
                    Ok(false) => {
                        *unhandled = Some(next);
                        return Deactivation::Stale;
                    }
                    Err(error) => next.reject(error),
                }
            };
        }
    }

    async fn receive(
        &mut self,
        activation: &mut Activation<A>,
    ) -> Result<Box<Envelope<A>>, Deactivation> {
        while self.is_owner() {
            tokio::select! {
                biased;
                () = &mut activation.stop_signal => return Err(Deactivation::Stopped),
                () = self.placement_changed.notified() => {}
                Some(envelope) = self.mailbox.recv() => {
                    if !envelope.is_abandoned() {
                        return Ok(envelope);
                    }
                }
                () = sleep(self.table.spec.idle_timeout) => {
                    if activation.context.num_timers() == 0 {
                        return Err(Deactivation::Idle);
                    }
                }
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

    /// Lets the nodes that had the key before a join or drain finish their current request.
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
        let accepted = async {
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
        let is_released = match timeout(HANDOVER_ACCEPT_TIMEOUT, accepted).await {
            Ok(Ok(released)) => released.single().await.is_ok(),
            _ => false,
        };
        if !is_released {
            // Not a warning, because it repeats for every key of the lost host.
            tracing::debug!(%node, "activating an actor without a handover");
            let kind = table.spec.name.clone();
            metrics::counter!(Metric::SdkHandoversSkipped.name(), "kind" => kind).increment(1);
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
