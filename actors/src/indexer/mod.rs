//! The KV indexer actor: subscribes to every worker's events and maintains the prefix index for
//! KV-aware routing.
//!
//! - **Owns** the subscriptions, and is the only writer of the index. Readers use
//!   [`handle::IndexHandle`] and never wait for the mailbox.
//! - **[Messages](message):** `CatalogChanged`, `Connected`, `Event`, `Disconnected` and
//!   `PromptRouted`.
//! - **Bound:** eight messages per subscription, which then stops reading its stream. The router
//!   may have 1,024 updates to the approximate index pending; further ones are dropped. Load
//!   reports share the mailbox with snapshots, so a backlog of more than 2 s makes workers look
//!   unhealthy until it clears.
//! - **A restart loses** the index, which is rebuilt from worker snapshots. A panic in the actor or
//!   one of its tasks causes one. Tasks send only to the actor instance that spawned them, so a
//!   restarted actor never receives stale events.
//!
//! Every subscription begins with a snapshot, and a worker's earlier blocks stay in the index until
//! that is complete. Workers audit what they have published against their cache.
//!
//! Lookups are concurrent. A route stream's task looks up its prefix before it sends `Route`, so
//! lookups run in parallel and do not queue behind KV events. The index has a read-write lock,
//! which the indexer takes for a bounded batch at a time. A stale result can cost a cache miss, but
//! cannot change the output.

mod approx_index;
pub mod handle;
mod message;
mod subscription;
mod writer;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use handle::IndexHandle;
use message::{IndexerEnvelope, IndexerMsg, IndexerSender, SubscriptionToken};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::FailureSignal;
use starling_ids::{Incarnation, WorkerId};
use starling_protocol::worker_events::WorkerEvent;
use subscription::SubscriptionTask;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use writer::IndexWriter;

use crate::catalog::cache::CatalogCache;
use crate::handle_slot::SlotGuard;

/// Initial resubscription delay, doubled after each failure.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Unhandled messages allowed per subscription. Small, so that a busy worker cannot delay the
/// others.
const SUBSCRIPTION_CAPACITY: usize = 8;
/// Unhandled messages allowed from the router.
const ROUTER_CAPACITY: usize = 1_024;

#[derive(Clone)]
pub(crate) struct IndexerArgs {
    pub(crate) catalog_cache: Arc<CatalogCache>,
    pub(crate) index: Arc<IndexHandle>,
}

pub(crate) struct Indexer;

/// The actor's state, rebuilt on restart.
pub(crate) struct IndexerState {
    args: IndexerArgs,
    myself: ActorRef<IndexerEnvelope>,
    writer: IndexWriter,
    subscriptions: HashMap<WorkerId, Subscription>,
    /// The catalog watcher and the subscription tasks, aborted on drop.
    tasks: JoinSet<()>,
    /// Rejected workers that have already been logged.
    warned: Vec<(WorkerId, String)>,
    _router_sender: SlotGuard<IndexerSender>,
}

/// The current subscription to one worker. Dropping it closes the stream.
struct Subscription {
    incarnation: Incarnation,
    task: AbortHandle,
    /// Delay before resubscribing if this subscription fails.
    backoff: Duration,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Actor for Indexer {
    type Msg = IndexerEnvelope;
    type State = IndexerState;
    type Arguments = IndexerArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        args: IndexerArgs,
    ) -> Result<IndexerState, ActorProcessingErr> {
        let watcher = watch_catalog(args.catalog_cache.watch(), IndexerSender::new(&myself, 1));
        let router_sender = Arc::new(IndexerSender::new(&myself, ROUTER_CAPACITY));
        let mut state = IndexerState {
            writer: IndexWriter::new(args.index.clone()),
            subscriptions: HashMap::new(),
            tasks: JoinSet::new(),
            warned: Vec::new(),
            _router_sender: args.index.indexer.install(router_sender),
            args,
            myself,
        };
        state.spawn(watcher);
        Ok(state)
    }

    async fn handle(
        &self,
        _myself: ActorRef<Self::Msg>,
        envelope: IndexerEnvelope,
        state: &mut IndexerState,
    ) -> Result<(), ActorProcessingErr> {
        match envelope.message {
            IndexerMsg::CatalogChanged => state.reconcile_subscriptions(),
            // A replaced subscription needs no snapshot.
            IndexerMsg::Connected { worker, token } => {
                drop(state.writer.mark_connected(&worker, token))
            }
            IndexerMsg::Event {
                worker,
                token,
                event,
            } => state.apply_event(&worker, token, *event),
            IndexerMsg::Disconnected {
                worker,
                token,
                reason,
            } => state.resubscribe(&worker, token, &reason),
            IndexerMsg::PromptRouted {
                worker,
                incarnation,
                hashes,
                sizes,
            } => {
                state
                    .writer
                    .record_routed_prompt(&worker, incarnation, &hashes, sizes);
            }
            #[cfg(test)]
            IndexerMsg::InjectTaskPanic => drop(state.spawn(async { panic!("injected") })),
        }

        drop(envelope.permit);
        Ok(())
    }
}

impl IndexerState {
    /// Subscribes to new and restarted workers and removes those that left the catalog.
    fn reconcile_subscriptions(&mut self) {
        let catalog = self.args.catalog_cache.catalog();
        let routable: HashMap<_, _> = catalog
            .workers()
            .map(|(_, worker)| (&worker.id, worker))
            .collect();

        let paused: HashMap<_, _> = catalog
            .paused_workers()
            .map(|worker| (&worker.id, worker.incarnation))
            .collect();

        self.subscriptions.retain(|id, subscription| {
            // Keep an unreachable worker's blocks in the index: within seconds it either reconnects
            // or is declared dead.
            let incarnation = subscription.incarnation;
            let keep = routable.get(id).map(|worker| worker.incarnation) == Some(incarnation)
                || paused.get(id) == Some(&incarnation)
                || catalog.disconnected.contains(&(id.clone(), incarnation));
            if !keep {
                self.writer.remove_worker(id);
            }
            keep
        });

        for (id, worker) in routable {
            if self.subscriptions.contains_key(id) {
                continue;
            }
            let approximate = worker.status().kv_events_disabled;
            let token = self.writer.add_worker(id, worker.incarnation, approximate);
            self.subscribe(id, worker.incarnation, token, Duration::ZERO);
        }

        if self.warned != catalog.rejected {
            let is_new = |rejected: &&(WorkerId, String)| !self.warned.contains(rejected);
            for (worker, reason) in catalog.rejected.iter().filter(is_new) {
                tracing::warn!(%worker, reason, "worker excluded from routing");
            }
            self.warned.clone_from(&catalog.rejected);
        }
    }

    fn apply_event(&mut self, worker: &WorkerId, token: SubscriptionToken, event: WorkerEvent) {
        let Some(subscription) = self.subscriptions.get_mut(worker) else {
            return;
        };
        match self.writer.apply(worker, token, event) {
            Ok(()) => subscription.backoff = MIN_BACKOFF,
            Err(error) => self.resubscribe(worker, token, &error.to_string()),
        }
    }

    /// Replaces the subscription identified by `token`. Does nothing if it has already been
    /// replaced.
    fn resubscribe(&mut self, worker: &WorkerId, token: SubscriptionToken, reason: &str) {
        if let Ok(next_token) = self.writer.disconnect(worker, token)
            && let Some(failed) = self.subscriptions.remove(worker)
        {
            tracing::debug!(%worker, reason, "worker event stream failed; resubscribing");
            self.subscribe(worker, failed.incarnation, next_token, failed.backoff);
        }
    }

    fn subscribe(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        token: SubscriptionToken,
        delay: Duration,
    ) {
        let task = SubscriptionTask {
            mesh: self.args.catalog_cache.mesh().clone(),
            indexer: IndexerSender::new(&self.myself, SUBSCRIPTION_CAPACITY),
            worker: worker.clone(),
            incarnation,
            token,
        };
        let subscription = Subscription {
            incarnation,
            task: self.spawn(task.run(delay)),
            backoff: (delay * 2).clamp(MIN_BACKOFF, MAX_BACKOFF),
        };
        self.subscriptions.insert(worker.clone(), subscription);
    }

    /// Spawns a task whose panic restarts the actor, and reaps finished tasks.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        while self.tasks.try_join_next().is_some() {}
        self.tasks
            .spawn(FailureSignal::new(&self.myself).monitor(task))
    }
}

/// Notifies the indexer at startup and after catalog changes. Changes coalesce while a notification
/// is pending.
async fn watch_catalog(mut changes: watch::Receiver<u64>, indexer: IndexerSender) {
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        indexer.send(IndexerMsg::CatalogChanged).await;
    }
}
