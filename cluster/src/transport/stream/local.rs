//! In-process streams with the same flow control as remote streams and no serialization.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_ids::{EndpointName, NodeId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::gauges::OpenGuard;
use super::receive_queue::{ReceiveQueue, StreamEnd};
use super::receiver::ReceiverFeedback;
use super::send_credits::SendCredits;
use super::sender::FrameSink;
use super::window::FlowWindow;
use super::{
    Acceptor, Context, Endpoints, IncomingStream, OpenedStream, RpcError, StreamError, StreamRx,
    StreamTx,
};
use crate::limits::MAX_FRAME_PAYLOAD;
use crate::supervision::TaskSpawner;

/// Writes directly to the receiver's queue.
#[derive(Debug)]
struct LocalSink(Arc<ReceiveQueue>);

impl FrameSink for LocalSink {
    fn max_payload(&self) -> usize {
        MAX_FRAME_PAYLOAD
    }

    fn reserve(&self, _len: usize) -> BoxFuture<'_, Result<(), StreamError>> {
        async { Ok(()) }.boxed()
    }

    fn try_reserve(&self, _len: usize) -> bool {
        true
    }

    fn push(&self, frame: Bytes) {
        // Both sides use the same window, so delivery fails only if the receiver is closed.
        self.0.deliver(frame);
    }

    fn finish(&self, end: StreamEnd) {
        self.0.finish(end);
    }
}

/// Applies credits and cancellation directly to the sender.
#[derive(Debug)]
struct LocalFeedback(Arc<SendCredits>);

impl ReceiverFeedback for LocalFeedback {
    fn credit(&self, amount: u32) {
        self.0.grant(amount);
    }

    fn cancel(&self) {
        self.0.stop(StreamError::Cancelled);
    }

    fn closed(&self) {}
}

fn stream_pair(
    context: &Context,
    deadline: Option<Instant>,
) -> ((StreamTx, StreamRx), (StreamTx, StreamRx)) {
    let client_guard = OpenGuard::new(context);
    let server_guard = OpenGuard::new(context);
    let channel = |tx_guard, rx_guard| {
        let credits = SendCredits::new(context, FlowWindow::LOCAL);
        let queue = ReceiveQueue::new();
        let sink = Arc::new(LocalSink(queue.clone()));
        let tx = StreamTx::new(sink, credits.clone(), deadline, tx_guard);
        let rx = StreamRx::new(queue, Arc::new(LocalFeedback(credits)), deadline, rx_guard);
        (tx, rx)
    };
    let (client_tx, server_rx) = channel(client_guard.clone(), server_guard.clone());
    let (server_tx, client_rx) = channel(server_guard, client_guard);
    let client_rx = client_rx.with_default_inactivity_timeout(context);
    ((client_tx, client_rx), (server_tx, server_rx))
}

/// Opens a stream to an endpoint of this node.
pub(crate) async fn open(
    endpoints: &Endpoints,
    tasks: &TaskSpawner,
    node: &NodeId,
    endpoint: &EndpointName,
    context: Context,
    body: Bytes,
) -> Result<OpenedStream, StreamError> {
    let Some(handler) = endpoints.get(endpoint) else {
        return Err(StreamError::Rejected(endpoints.not_found(endpoint)));
    };

    let (sender, receiver) = oneshot::channel();
    let stream_context = context.clone();
    let deadline = context.deadline();
    let acceptor = Acceptor::new(move |decision| match decision {
        Ok(reply) => {
            let ((tx, rx), server) = stream_pair(&stream_context, deadline);
            sender
                .send(Ok(OpenedStream { reply, tx, rx }))
                .is_ok()
                .then_some(server)
        }
        Err(error) => {
            sender.send(Err(StreamError::Rejected(error))).ok();
            None
        }
    });

    let timeout = context.open_timeout();
    let incoming = IncomingStream {
        peer: node.clone(),
        context,
        body,
        acceptor,
    };
    // Call the handler inside the task to isolate the caller from panics.
    if !tasks.spawn(async move { handler.open(incoming).await }) {
        return Err(StreamError::Rejected(RpcError::overloaded(
            "too many streams are being handled",
        )));
    }

    match tokio::time::timeout(timeout, receiver).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(StreamError::Broken(
            "handler exited without responding".to_owned(),
        )),
        Err(_) => Err(StreamError::Deadline),
    }
}
