//! Reads one worker's event stream and forwards the decoded events to the indexer.

use std::convert::Infallible;
use std::time::Duration;

use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream, StreamError};
use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_protocol::endpoints;
use starling_protocol::worker_events::{EventPosition, SubscribeRequest, WorkerEvent};
use tokio::time::timeout;

use super::message::{IndexerMsg, IndexerSender, SubscriptionToken};

/// Timeout for opening the stream and for each frame. Workers report their load every 200 ms.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum SubscriptionError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("failed to decode worker event: {0}")]
    Decode(#[from] starling_codec::DecodeError),
    #[error("received an event for a different worker, {0}")]
    WrongWorker(WorkerId),
    #[error("worker closed the stream")]
    Closed,
}

/// A single connection attempt. The indexer decides when to retry and where to resume.
pub(super) struct SubscriptionTask {
    pub(super) mesh: Mesh,
    pub(super) indexer: IndexerSender,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) token: SubscriptionToken,
    /// `None` requests a full snapshot.
    pub(super) resume_from: Option<EventPosition>,
}

impl SubscriptionTask {
    /// Connects after `delay` and forwards events until the stream fails.
    pub(super) async fn run(self, delay: Duration) {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let Err(error) = self.forward_events().await;
        let message = IndexerMsg::Disconnected {
            worker: self.worker,
            token: self.token,
            reason: error.to_string(),
        };
        self.indexer.send(message).await;
    }

    async fn forward_events(&self) -> Result<Infallible, SubscriptionError> {
        let endpoint = endpoints::worker_events(self.worker.index);
        let context = Context::subscription(RequestId::default());
        let body = rmp_serde::to_vec(&SubscribeRequest {
            resume_from: self.resume_from,
        })
        .unwrap_or_default();

        let opening = self.mesh.open(
            &self.worker.node,
            self.incarnation,
            &endpoint,
            context,
            body.into(),
        );
        let OpenedStream { mut rx, tx, .. } = timeout(INACTIVITY_TIMEOUT, opening)
            .await
            .map_err(|_| StreamError::Deadline)??;
        rx.set_inactivity_timeout(Some(INACTIVITY_TIMEOUT));

        let message = IndexerMsg::Connected {
            worker: self.worker.clone(),
            token: self.token,
            sender: tx,
        };
        self.indexer.send(message).await;

        loop {
            let frame = rx.recv().await.ok_or(SubscriptionError::Closed)??;
            let event: Box<WorkerEvent> = starling_codec::decode(&frame)?;
            let worker = event.worker().clone();
            if worker != self.worker {
                return Err(SubscriptionError::WrongWorker(worker));
            }

            let message = IndexerMsg::Event {
                worker,
                token: self.token,
                event,
            };
            // While this waits, the stream is not read and its flow control applies backpressure to
            // the worker.
            self.indexer.send(message).await;
        }
    }
}
