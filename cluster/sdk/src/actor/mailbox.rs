//! An actor's bounded queue of requests, which outlives its activations.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};

use super::definition::{Actor, ActorSender};
use super::envelope::Envelope;
use super::turn_status::TurnStatus;

pub(crate) const MAILBOX_CAPACITY: usize = 1_024;

/// Boxed, because a channel allocates its slots 32 at a time, even for an idle actor.
type Queue<A> = mpsc::Sender<Box<Envelope<A>>>;

/// Wakes an idle actor without taking a place in its queue.
#[derive(Default)]
pub(crate) struct Signals {
    pub(crate) placement_changed: Notify,
    /// The store has a reminder, which another activation may have saved.
    pub(crate) reminder_found: Notify,
}

/// The receiving end. Dropping it fails the queued calls and refuses further ones.
pub(crate) struct Mailbox<A: Actor> {
    pub(crate) sender: MailboxSender<A>,
    pub(crate) queue: mpsc::Receiver<Box<Envelope<A>>>,
    /// A request that was taken from the queue and has not run.
    pub(crate) unhandled: Option<Box<Envelope<A>>>,
}

impl<A: Actor> Mailbox<A> {
    pub(crate) fn new(kind: &str, key: &str) -> Self {
        let (sender, queue) = mpsc::channel(MAILBOX_CAPACITY);
        Self {
            sender: MailboxSender {
                queue: sender,
                turn: Arc::new(TurnStatus::new(kind, key)),
                signals: Arc::default(),
            },
            queue,
            unhandled: None,
        }
    }

    /// Returns a sender for the actor itself, whose messages are dropped along with `lifetime`.
    pub(super) fn sender_for(&self, lifetime: &Arc<()>) -> ActorSender<A> {
        let queue = self.sender.queue.clone();
        let lifetime = Arc::downgrade(lifetime);
        ActorSender::new(move |request| match lifetime.strong_count() {
            0 => Err(has_stopped()),
            _ => try_push(&queue, Envelope::to_self(request, lifetime.clone())),
        })
    }
}

/// The sending end, with what senders may know of the actor.
pub(crate) struct MailboxSender<A: Actor> {
    queue: Queue<A>,
    pub(crate) turn: Arc<TurnStatus>,
    pub(crate) signals: Arc<Signals>,
}

impl<A: Actor> Clone for MailboxSender<A> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            turn: self.turn.clone(),
            signals: self.signals.clone(),
        }
    }
}

impl<A: Actor> MailboxSender<A> {
    /// Queues a request.
    ///
    /// # Errors
    /// `Overloaded` if the mailbox is full, `Unavailable` if it is closed, and `Invalid` for a call
    /// cycle.
    pub(crate) fn try_send(&self, envelope: Envelope<A>) -> Result<(), RpcError> {
        self.turn.check_cycle(envelope.callers())?;
        try_push(&self.queue, envelope)
    }

    /// Queues a one-way message, waiting under backpressure. Fails if the mailbox is closed.
    pub(crate) async fn send(&self, message: Envelope<A>) -> Result<(), RpcError> {
        let sent = self.queue.send(Box::new(message)).await;
        sent.map_err(|_| has_stopped())
    }

    pub(crate) fn num_queued(&self) -> usize {
        MAILBOX_CAPACITY - self.queue.capacity()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    pub(crate) async fn closed(&self) {
        self.queue.closed().await;
    }
}

fn try_push<A: Actor>(queue: &Queue<A>, envelope: Envelope<A>) -> Result<(), RpcError> {
    let pushed = queue.try_send(Box::new(envelope));
    pushed.map_err(|error| match error {
        TrySendError::Full(_) => RpcError::overloaded("actor mailbox is full").retry_after_ms(100),
        TrySendError::Closed(_) => has_stopped(),
    })
}

fn has_stopped() -> RpcError {
    RpcError::unavailable("the actor has stopped")
}
