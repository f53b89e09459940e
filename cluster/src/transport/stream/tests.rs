//! Tests the lifecycle and flow control of local streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::{EndpointName, NodeId, RequestId};

use super::{local, *};
use crate::limits::{STREAM_WINDOW_BYTES, STREAM_WINDOW_FRAMES};
use crate::supervision::{TaskOwner, TaskSpawner};

type StreamHalves = (StreamTx, StreamRx);

/// Accepts the stream, echoes the body and passes the halves to the test.
struct AcceptHandler(tokio::sync::mpsc::UnboundedSender<StreamHalves>);

impl StreamHandler for AcceptHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let sender = self.0.clone();
        Box::pin(async move {
            if let Some(halves) = incoming.acceptor.accept(incoming.body) {
                sender.send(halves).unwrap();
            }
        })
    }
}

struct RejectHandler;

impl StreamHandler for RejectHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            incoming
                .acceptor
                .reject(RpcError::overloaded("full").retry_after_ms(5))
        })
    }
}

struct DropHandler;

impl StreamHandler for DropHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move { drop(incoming) })
    }
}

struct Fixture {
    endpoints: Endpoints,
    tasks: TaskSpawner,
    _owner: TaskOwner,
    accepted: tokio::sync::mpsc::UnboundedReceiver<StreamHalves>,
}

fn name(text: &str) -> EndpointName {
    EndpointName::new(text).unwrap()
}

fn fixture() -> Fixture {
    let endpoints = Endpoints::default();
    let (sender, accepted) = tokio::sync::mpsc::unbounded_channel();
    endpoints.serve(name("t/t/yes"), Arc::new(AcceptHandler(sender)));
    endpoints.serve(name("t/t/no"), Arc::new(RejectHandler));
    endpoints.serve(name("t/t/forget"), Arc::new(DropHandler));
    let tasks = TaskSpawner::closed(100);
    let owner = TaskOwner::open(&tasks);
    Fixture {
        endpoints,
        tasks,
        _owner: owner,
        accepted,
    }
}

impl Fixture {
    async fn open(&self, endpoint: &str, context: Context) -> Result<OpenedStream, StreamError> {
        let node = NodeId::new("me").unwrap();
        local::open(
            &self.endpoints,
            &self.tasks,
            &node,
            &name(endpoint),
            context,
            Bytes::from_static(b"hi"),
        )
        .await
    }

    async fn pair(&mut self, context: Context) -> (OpenedStream, StreamHalves) {
        let opened = self.open("t/t/yes", context).await.unwrap();
        (opened, self.accepted.recv().await.unwrap())
    }
}

fn context() -> Context {
    Context::new(RequestId(1), Duration::from_secs(60))
}

fn frame(n: u8) -> Bytes {
    Bytes::from(vec![n; 3])
}

#[tokio::test(start_paused = true)]
async fn accepted_stream_is_bidirectional() {
    let mut fixture = fixture();
    let (mut client, (tx, mut rx)) = fixture.pair(context()).await;
    assert_eq!(client.reply, "hi");
    client.tx.send(frame(1)).await.unwrap();
    client.tx.end();
    assert_eq!(rx.recv().await, Some(Ok(frame(1))));
    assert_eq!(rx.recv().await, None);
    tx.send(frame(2)).await.unwrap();
    tx.send(frame(3)).await.unwrap();
    tx.end();
    assert_eq!(client.rx.recv().await, Some(Ok(frame(2))));
    assert_eq!(client.rx.recv().await, Some(Ok(frame(3))));
    assert_eq!(client.rx.recv().await, None);
    assert_eq!(client.rx.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn rejections_return_typed_errors() {
    let fixture = fixture();
    let rpc_error = RpcError::overloaded("full").retry_after_ms(5);
    assert_eq!(
        fixture.open("t/t/no", context()).await.unwrap_err(),
        StreamError::Rejected(rpc_error)
    );
    let kind = |error| match error {
        StreamError::Rejected(rpc_error) => rpc_error.kind,
        other => panic!("{other}"),
    };
    assert_eq!(
        kind(fixture.open("t/t/missing", context()).await.unwrap_err()),
        RpcErrorKind::NotFound
    );
    assert_eq!(
        kind(fixture.open("t/t/forget", context()).await.unwrap_err()),
        RpcErrorKind::Internal
    );
}

#[tokio::test(start_paused = true)]
async fn dropped_sender_breaks_stream_and_failure_preserves_error() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    tx.send(frame(1)).await.unwrap();
    drop(tx);
    assert_eq!(
        client.rx.recv().await,
        Some(Ok(frame(1))),
        "buffered frames must still arrive"
    );
    assert!(matches!(
        client.rx.recv().await,
        Some(Err(StreamError::Broken(_)))
    ));
    assert_eq!(client.rx.recv().await, None);

    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    let rpc_error = RpcError::internal("out of blocks");
    tx.fail(rpc_error.clone());
    assert_eq!(
        client.rx.recv().await,
        Some(Err(StreamError::Failed(rpc_error)))
    );
}

#[tokio::test(start_paused = true)]
async fn dropped_receiver_cancels_only_its_direction() {
    let mut fixture = fixture();
    let (client, (tx, mut rx)) = fixture.pair(context()).await;
    drop(client.rx);
    assert_eq!(tx.cancelled().await, StreamError::Cancelled);
    assert_eq!(tx.send(frame(1)).await, Err(StreamError::Cancelled));
    client.tx.send(frame(2)).await.unwrap();
    assert_eq!(rx.recv().await, Some(Ok(frame(2))));
}

#[tokio::test(start_paused = true)]
async fn dropping_receiver_after_end_does_not_cancel() {
    let mut fixture = fixture();
    let (mut client, (tx, rx)) = fixture.pair(context()).await;
    client.tx.end();
    drop(rx);
    tx.send(frame(1)).await.unwrap();
    tx.end();
    assert_eq!(client.rx.recv().await, Some(Ok(frame(1))));
    assert_eq!(client.rx.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn sender_blocks_until_quarter_window_is_consumed() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    for _ in 0..STREAM_WINDOW_FRAMES {
        tx.try_send(frame(0)).unwrap();
    }
    assert_eq!(tx.try_send(frame(1)), Err(TrySendError::Full(frame(1))));
    let mut waiting = Box::pin(tx.send(frame(9)));
    assert!(futures::poll!(&mut waiting).is_pending());
    for _ in 0..STREAM_WINDOW_FRAMES / 4 {
        client.rx.recv().await.unwrap().unwrap();
    }
    waiting.await.unwrap();
    for _ in 0..STREAM_WINDOW_FRAMES * 3 / 4 {
        assert_eq!(client.rx.recv().await, Some(Ok(frame(0))));
    }
    assert_eq!(client.rx.recv().await, Some(Ok(frame(9))));
    tx.end();
    assert_eq!(client.rx.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn stalled_receiver_buffers_at_most_one_window() {
    let mut fixture = fixture();
    for len in [17_000, 100_000, STREAM_WINDOW_BYTES - 1] {
        let (_client, (tx, _rx)) = fixture.pair(context()).await;
        let sent = (0..100)
            .take_while(|_| tx.try_send(Bytes::from(vec![0; len])).is_ok())
            .count();
        assert!(
            sent > 0 && sent * len <= STREAM_WINDOW_BYTES,
            "{sent} frames of {len} bytes"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn frame_larger_than_window_is_sent_when_backlog_is_small() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    let large = Bytes::from(vec![0; 4 * STREAM_WINDOW_BYTES]);
    for _ in 0..5 {
        tx.send(frame(1)).await.unwrap();
        tx.send(large.clone()).await.unwrap();
        assert!(
            tx.try_send(large.clone()).is_err(),
            "only one large frame may be in flight"
        );
        assert_eq!(client.rx.recv().await, Some(Ok(frame(1))));
        assert_eq!(client.rx.recv().await, Some(Ok(large.clone())));
    }
}

#[tokio::test(start_paused = true)]
async fn local_stream_supports_half_close() {
    for server_first in [false, true] {
        let mut fixture = fixture();
        let (client, server) = fixture.pair(context()).await;
        let client = (client.tx, client.rx);
        let ((first, mut first_rx), (second, mut second_rx)) = if server_first {
            (server, client)
        } else {
            (client, server)
        };
        first.end();
        assert_eq!(second_rx.recv().await, None);
        for n in 0..100 {
            second.send(frame(n)).await.unwrap();
            assert_eq!(first_rx.recv().await, Some(Ok(frame(n))));
        }
        second.end();
        assert_eq!(first_rx.recv().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn send_is_cancel_safe() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    while tx.try_send(frame(0)).is_ok() {}
    let mut waiting = Box::pin(tx.send(frame(9)));
    assert!(futures::poll!(&mut waiting).is_pending());
    drop(waiting);
    for _ in 0..STREAM_WINDOW_FRAMES {
        assert_eq!(client.rx.recv().await, Some(Ok(frame(0))));
    }
    for _ in 0..STREAM_WINDOW_FRAMES {
        tx.try_send(frame(1)).unwrap();
    }
    assert!(tx.try_send(frame(1)).is_err());
}

#[tokio::test(start_paused = true)]
async fn inactivity_and_deadline_end_stream() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    client
        .rx
        .set_inactivity_timeout(Some(Duration::from_millis(3)));
    assert_eq!(client.rx.recv().await, Some(Err(StreamError::Inactive(3))));
    assert_eq!(client.rx.recv().await, None);
    assert_eq!(tx.cancelled().await, StreamError::Cancelled);

    let short_deadline_context = Context::new(RequestId(1), Duration::from_millis(200));
    let (mut client, (tx, mut rx)) = fixture.pair(short_deadline_context.clone()).await;
    assert_eq!(client.rx.recv().await, Some(Err(StreamError::Deadline)));
    assert_eq!(
        rx.recv().await,
        Some(Err(StreamError::Deadline)),
        "both sides must enforce the deadline"
    );
    drop(tx);

    let (_client, (tx, _rx)) = fixture.pair(short_deadline_context).await;
    while tx.try_send(frame(0)).is_ok() {}
    assert_eq!(tx.send(frame(0)).await, Err(StreamError::Deadline));

    let context = Context::subscription(RequestId(1));
    assert_eq!(context.deadline(), None);
    let (mut client, (tx, _rx)) = fixture.pair(context).await;
    assert!(futures::poll!(Box::pin(client.rx.recv())).is_pending());
    tx.end();
    assert_eq!(client.rx.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn oversized_frame_is_rejected() {
    let mut fixture = fixture();
    let (_client, (tx, _rx)) = fixture.pair(context()).await;
    let large = Bytes::from(vec![0; crate::limits::MAX_FRAME_PAYLOAD + 1]);
    assert!(matches!(
        tx.send(large).await,
        Err(StreamError::TooLarge { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn reader_suspension_is_not_sender_inactivity() {
    let mut fixture = fixture();
    let (mut client, (tx, _rx)) = fixture.pair(context()).await;
    client
        .rx
        .set_inactivity_timeout(Some(Duration::from_millis(200)));
    assert!(futures::poll!(std::pin::pin!(client.rx.recv())).is_pending());
    // The reader is not polled until well after its timer has expired.
    tokio::time::sleep(Duration::from_millis(800)).await;
    assert!(futures::poll!(std::pin::pin!(client.rx.recv())).is_pending());
    tx.try_send(frame(0)).unwrap();
    assert_eq!(client.rx.recv().await, Some(Ok(frame(0))));
}
