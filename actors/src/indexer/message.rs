//! Messages handled by the indexer actor.

use std::sync::Arc;

use ractor::ActorRef;
use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::index::TierSizes;
use starling_protocol::worker_events::WorkerEvent;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Identifies one subscription to a worker's event stream. Messages with a superseded token are
/// ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriptionToken(pub(super) u64);

/// Every input that changes the indexer's state.
#[derive(Debug)]
pub(crate) enum IndexerMsg {
    /// Subscribe to new workers and remove departed ones from the index.
    CatalogChanged,
    /// A subscription opened its stream.
    Connected {
        worker: WorkerId,
        token: SubscriptionToken,
    },
    /// Apply one message from a worker's event stream, which has cache updates or a load report.
    Event {
        worker: WorkerId,
        token: SubscriptionToken,
        event: Box<WorkerEvent>,
    },
    /// A subscription failed to connect or lost its stream; resubscribe with backoff.
    Disconnected {
        worker: WorkerId,
        token: SubscriptionToken,
        reason: String,
    },
    /// Add a routed prompt to a worker's approximate index.
    PromptRouted {
        worker: WorkerId,
        incarnation: Incarnation,
        hashes: Vec<BlockHash>,
        sizes: TierSizes,
    },
    /// Spawn a task that panics.
    #[cfg(test)]
    InjectTaskPanic,
}

/// A message and the mailbox capacity it occupies. Each sender has its own semaphore, which bounds
/// the mailbox.
#[derive(Debug)]
pub(crate) struct IndexerEnvelope {
    pub(super) message: IndexerMsg,
    pub(super) permit: OwnedSemaphorePermit,
}

impl ractor::Message for IndexerEnvelope {}

/// Sends to one instance of the indexer actor, with a limit on unhandled messages. Messages sent
/// after that instance stops are dropped.
#[derive(Debug)]
pub(super) struct IndexerSender {
    actor: ActorRef<IndexerEnvelope>,
    permits: Arc<Semaphore>,
}

impl IndexerSender {
    pub(super) fn new(actor: &ActorRef<IndexerEnvelope>, capacity: usize) -> Self {
        Self {
            actor: actor.clone(),
            permits: Arc::new(Semaphore::new(capacity)),
        }
    }

    /// Waits for capacity and sends. The message is dropped if the actor has stopped.
    pub(super) async fn send(&self, message: IndexerMsg) {
        if let Ok(permit) = self.permits.clone().acquire_owned().await {
            self.actor
                .send_message(IndexerEnvelope { message, permit })
                .ok();
        }
    }

    /// Sends without waiting. The message is dropped if there is no capacity or the actor has
    /// stopped.
    pub(super) fn send_or_drop(&self, message: IndexerMsg) {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            self.actor
                .send_message(IndexerEnvelope { message, permit })
                .ok();
        }
    }
}
