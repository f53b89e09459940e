//! The task of one active key: it waits for the previous owner, runs activations while there is
//! work, and passes the rest on when the key moves.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;

use super::activation_table::ActivationTable;
use super::client::KeyedActors;
use super::protocol::not_owner;
use crate::actor::activation::Activation;
use crate::actor::definition::Actor;
use crate::actor::envelope::Envelope;
use crate::actor::mailbox::Mailbox;
use crate::actor::run_loop::{Ownership, fail_unhandled, serve};
use crate::server::concurrency_limit::RequestPermit;

/// Serves one key. Dropping it frees the key's slot and returns the queued requests.
pub(super) struct KeyTask<A: Actor> {
    ownership: KeyOwnership<A>,
    mailbox: Mailbox<A>,
    _permits: [RequestPermit; 2],
}

impl<A: Actor> KeyTask<A> {
    pub(super) fn new(
        table: Arc<ActivationTable<A>>,
        key: Arc<str>,
        selector: LabelSelector,
        mailbox: Mailbox<A>,
        permits: [RequestPermit; 2],
    ) -> Self {
        Self {
            ownership: KeyOwnership {
                table,
                key,
                selector,
                backlog: None,
                deferred: Vec::new(),
            },
            mailbox,
            _permits: permits,
        }
    }

    pub(super) async fn run(mut self) {
        while !Box::pin(self.wait_for_handover()).await {
            match self.next_or_close() {
                Some(envelope) => self.ownership.pass_on(*envelope),
                None => return,
            }
            Box::pin(self.ownership.forward_deferred()).await;
        }

        // A task that starts without a request was started for a reminder.
        let mut has_work = self.mailbox.queue.is_empty() && self.ownership.is_owner();
        loop {
            if has_work {
                self.run_activation().await;
            }
            Box::pin(self.ownership.forward_deferred()).await;

            let unhandled = self.mailbox.unhandled.take();
            let Some(next) = unhandled.or_else(|| self.next_or_close()) else {
                return;
            };
            self.mailbox.unhandled = self.ownership.admit(next, self.mailbox.queue.len());
            has_work = self.mailbox.unhandled.is_some();
        }
    }

    async fn run_activation(&mut self) {
        let mut activation = match Box::pin(self.activate()).await {
            Ok(Some(activation)) => activation,
            Ok(None) => return,
            Err(error) => {
                return fail_unhandled(&self.ownership.table.spec, &mut self.mailbox, error);
            }
        };

        let Err(reason) = serve(&mut activation, &mut self.mailbox, &mut self.ownership).await;
        Box::pin(activation.stop(reason, &mut self.ownership.deferred)).await;
    }

    async fn activate(&self) -> Result<Option<Activation<A>>, RpcError> {
        let table = &self.ownership.table;
        let key = self.ownership.key.clone();
        let selector = self.ownership.selector.clone();
        let persistence = table.open_state(&key, &selector);
        Activation::start(&table.spec, key, selector, persistence, &self.mailbox).await
    }

    /// Takes the next request, or closes the mailbox if it is empty.
    fn next_or_close(&mut self) -> Option<Box<Envelope<A>>> {
        let queue = &mut self.mailbox.queue;
        self.ownership.table.without_arrivals(|| {
            let next = queue.try_recv().ok();
            if next.is_none() {
                queue.close();
            }
            next
        })
    }

    /// Returns `false` if the key moves on first. It may have returned to the previous owner, which
    /// then never releases it.
    async fn wait_for_handover(&self) -> bool {
        let ownership = &self.ownership;
        let table = &ownership.table;
        let signals = &self.mailbox.sender.signals;
        let placement = table.placement();
        let moves_on = async {
            while ownership.is_owner() || !ownership.has_owner() {
                signals.placement_changed.notified().await;
            }
        };
        tokio::select! {
            biased;
            () = moves_on => false,
            () = table.handover.wait(&placement, &ownership.key, &ownership.selector) => true,
        }
    }
}

impl<A: Actor> Drop for KeyTask<A> {
    fn drop(&mut self) {
        self.ownership.table.remove(&self.ownership.key);

        self.mailbox.queue.close();
        while let Ok(envelope) = self.mailbox.queue.try_recv() {
            envelope.reject(not_owner());
        }
    }
}

/// Whether this node owns a key, and what becomes of the key's requests once it does not.
struct KeyOwnership<A: Actor> {
    table: Arc<ActivationTable<A>>,
    key: Arc<str>,
    selector: LabelSelector,
    /// Once the key has moved, how many more messages run here. An actor that keeps sending
    /// itself messages would otherwise never leave.
    backlog: Option<usize>,
    /// One-way messages that follow the key to its next host.
    deferred: Vec<Envelope<A>>,
}

impl<A: Actor> Ownership<A> for KeyOwnership<A> {
    fn is_local(&mut self) -> bool {
        let is_owner = self.is_owner();
        if is_owner {
            self.backlog = None;
        }
        is_owner
    }

    fn move_detector(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        let table = self.table.clone();
        let key = self.key.clone();
        let selector = self.selector.clone();
        Box::new(move || !table.owns(&key, &selector))
    }

    fn next_before_leaving(&mut self, mailbox: &mut Mailbox<A>) -> Option<Box<Envelope<A>>> {
        for _ in 0..mailbox.queue.len() {
            if let Ok(envelope) = mailbox.queue.try_recv()
                && let Some(envelope) = self.admit(envelope, mailbox.queue.len())
            {
                return Some(envelope);
            }
        }
        None
    }
}

impl<A: Actor> KeyOwnership<A> {
    fn is_owner(&self) -> bool {
        self.table.owns(&self.key, &self.selector)
    }

    fn has_owner(&self) -> bool {
        let placement = self.table.placement();
        placement.owner(&self.key, &self.selector).is_some()
    }

    /// Returns a request that is to run here. After a move, those are the one-way messages that
    /// were already queued, so that later ones do not overtake them.
    fn admit(&mut self, envelope: Box<Envelope<A>>, num_queued: usize) -> Option<Box<Envelope<A>>> {
        if envelope.is_abandoned() {
            return None;
        }
        if self.is_local() {
            return Some(envelope);
        }

        let backlog = self.backlog.unwrap_or(num_queued + 1);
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
                tracing::warn!(kind = self.table.spec.kind, %error, "messages of a moved actor are lost");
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
        let spec = &self.table.spec;
        let actors =
            KeyedActors::<A>::new(&spec.mesh, &spec.kind).expect("a hosted kind has a valid name");
        let actor = actors.select(self.selector.clone()).get(&*self.key);
        Ok(actor.send(&request).await?)
    }
}
