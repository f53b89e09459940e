//! Reads one worker's event stream and forwards the decoded events to the indexer.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream, StreamError};
use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_protocol::endpoints;
use starling_protocol::worker_events::WorkerEvent;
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
    #[error("worker closed the stream")]
    Closed,
}

/// A single connection attempt. The indexer decides when to retry.
pub(super) struct SubscriptionTask {
    pub(super) mesh: Mesh,
    pub(super) indexer: IndexerSender,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) token: SubscriptionToken,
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

        let opening = self.mesh.open(
            &self.worker.node,
            self.incarnation,
            &endpoint,
            context,
            Bytes::new(),
        );
        let OpenedStream {
            mut rx, tx: _tx, ..
        } = timeout(INACTIVITY_TIMEOUT, opening)
            .await
            .map_err(|_| StreamError::Deadline)??;
        rx.set_inactivity_timeout(Some(INACTIVITY_TIMEOUT));

        let message = IndexerMsg::Connected {
            worker: self.worker.clone(),
            token: self.token,
        };
        self.indexer.send(message).await;

        loop {
            let frame = rx.recv().await.ok_or(SubscriptionError::Closed)??;
            let event: Box<WorkerEvent> = starling_codec::decode(&frame)?;
            let message = IndexerMsg::Event {
                worker: self.worker.clone(),
                token: self.token,
                event,
            };
            // While this waits, the stream is not read and its flow control applies backpressure to
            // the worker.
            self.indexer.send(message).await;
        }
    }
}
