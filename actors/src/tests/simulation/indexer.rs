//! Feeds workers' event streams to the production [`IndexWriter`], in place of the indexer actor.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::Context;
use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_protocol::endpoints;
use starling_protocol::worker_events::{SubscribeRequest, WorkerEvent};

use super::executor::{Process, TaskSet, sleep, timeout};
use super::history::{InjectedBug, is_injected, record};
use super::mesh::SimulatedMesh;
use super::network::{decode, encode};
use crate::client::environment::{Environment, FrameReceiver};
use crate::indexer::handle::IndexHandle;
use crate::indexer::message::SubscriptionToken;
use crate::indexer::subscription::INACTIVITY_TIMEOUT;
use crate::indexer::writer::IndexWriter;
use crate::indexer::{MAX_BACKOFF, MIN_BACKOFF};

/// Clears the index, then keeps one subscription per worker in the catalog.
pub(super) async fn run_indexer(
    process: Rc<Process>,
    mesh: SimulatedMesh,
    index: Arc<IndexHandle>,
) {
    let writer = Rc::new(RefCell::new(IndexWriter::new(index)));
    let mut subscriptions: BTreeMap<(WorkerId, Incarnation), TaskSet> = BTreeMap::new();
    let mut view = mesh.view.clone();
    view.mark_changed();

    while view.changed().await.is_ok() {
        let catalog = mesh.catalog();
        let workers = catalog.workers();
        let routable: Vec<_> = workers
            .map(|(_, worker)| (worker.id.clone(), worker.incarnation))
            .collect();

        subscriptions.retain(|key, _| {
            let keep = routable.contains(key) || catalog.disconnected.contains(key);
            if !keep {
                writer.borrow_mut().remove_worker(&key.0);
            }
            keep
        });

        for key in routable {
            let (worker, incarnation) = key.clone();
            subscriptions.entry(key).or_insert_with(|| {
                let token = writer.borrow_mut().add_worker(&worker, incarnation, false);
                let subscription = Subscription {
                    mesh: mesh.clone(),
                    writer: writer.clone(),
                    worker,
                    incarnation,
                    token: token.expect("the worker is new"),
                    backoff: MIN_BACKOFF,
                };
                let task = TaskSet::new(&process);
                task.spawn(subscription.run());
                task
            });
        }
    }
}

struct Subscription {
    mesh: SimulatedMesh,
    writer: Rc<RefCell<IndexWriter>>,
    worker: WorkerId,
    incarnation: Incarnation,
    token: SubscriptionToken,
    backoff: Duration,
}

impl Subscription {
    async fn run(mut self) {
        loop {
            let Err(reason) = self.apply_events().await;
            record("resubscribing", format_args!("{}: {reason}", self.worker));
            let token = self
                .writer
                .borrow_mut()
                .disconnect(&self.worker, self.token);
            self.token = token.expect("the token is current");
            sleep(self.backoff).await;
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn apply_events(&mut self) -> Result<Infallible, Box<dyn std::error::Error>> {
        let worker = &self.worker;
        let resume_from = self.writer.borrow_mut().resume_position(worker, self.token);
        let body = encode(&SubscribeRequest {
            digests: true,
            resume_from,
        });

        let endpoint = endpoints::worker_events(worker.index);
        let context = Context::subscription(RequestId::default());
        let mesh = &self.mesh;
        let opening = mesh.open(&worker.node, self.incarnation, &endpoint, context, body);
        let opened = timeout(INACTIVITY_TIMEOUT, opening).await;
        let mut stream = opened.ok_or("timed out")??;
        stream.rx.set_inactivity_timeout(Some(INACTIVITY_TIMEOUT));

        self.writer
            .borrow_mut()
            .mark_connected(worker, self.token)?;

        let mut may_be_replay = resume_from.is_some();
        loop {
            let event: WorkerEvent = decode(&stream.rx.recv().await.ok_or("closed")??);
            match (&event, std::mem::take(&mut may_be_replay)) {
                (WorkerEvent::Events(_), true) => record("events replayed", worker),
                (WorkerEvent::Snapshot(_), true) => record("replay refused", worker),
                _ => {}
            }

            let resync = self.writer.borrow_mut().apply(worker, self.token, event);
            let resync = resync.inspect_err(|error| record("event gap", error))?;
            self.backoff = MIN_BACKOFF;
            if let Some(request) = resync
                && !is_injected(InjectedBug::SkipResync)
            {
                stream.tx.send(encode(&request));
            }
        }
    }
}
