//! A worker as the sender of transfers that fail: expiry, stale attempts, invalid requests,
//! disconnects and restarts.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures::FutureExt;
use starling_cluster::transport::stream::{OpenedStream, RpcError, RpcErrorKind, StreamError};
use starling_ids::{AttemptId, TokenId};
use starling_kv_transport::{BlockPosition, TransportKind};
use starling_platform::thread::spawn_blocking;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;

use super::caches::new_context;
use super::{
    assign_roles, generate_with_record, kv_pool, long_spec, num_outbound_transfers,
    simulated_model, wait_until_released,
};
use crate::tests::harness::{HANG_TIMEOUT, TestNode, eventually, with_timeout};
use crate::transfer::encoding::encode;
use crate::transfer::wire::{
    BlockQuery, BlocksRequest, Offer, PEER_TIMEOUT, PathChoice, Purpose, ReceiverMsg, SenderMsg,
    TransferRequest,
};

const NUM_BLOCKS: u32 = 8;

/// Opens a stream to the pool of worker 0.
async fn open(
    harness: &TestNode,
    request: &TransferRequest,
    attempt: u32,
) -> Result<OpenedStream, RpcError> {
    let mut context = new_context(1);
    context.attempt = AttemptId(attempt);

    let mesh = &harness.mesh;
    let endpoint = endpoints::worker_kv(0);
    let opening = mesh.open(
        mesh.node(),
        mesh.incarnation(),
        &endpoint,
        context,
        encode(request),
    );
    with_timeout("a response", opening)
        .await
        .map_err(|error| match error {
            StreamError::Rejected(error) => error,
            other => panic!("{other}"),
        })
}

async fn request_blocks(
    harness: &TestNode,
    request: &BlocksRequest,
    attempt: u32,
) -> Result<OpenedStream, RpcError> {
    let request = TransferRequest::Blocks(Box::new(request.clone()));
    Box::pin(open(harness, &request, attempt)).await
}

/// Caches a prompt on worker 0, and returns a valid request for its first blocks.
async fn cache_prompt(harness: &TestNode) -> BlocksRequest {
    let spec = long_spec(3, 700, "cached");
    generate_with_record(harness, spec.clone()).await;
    wait_until_released(harness).await;

    let kv = kv_pool(harness, 0);
    let connect = TransferRequest::Connect(kv.endpoint.cache.layout_digest);
    let connection = open(harness, &connect, 0).await.expect("accepted");
    let offer: Offer = starling_codec::decode(&connection.reply).expect("decodes");

    let wanted = (1..=NUM_BLOCKS as usize).map(|end| BlockPosition { group: 0, end });
    BlocksRequest {
        choice: PathChoice {
            offer_id: offer.id,
            transport: TransportKind::Mem,
            path_id: 1,
        },
        receiver: kv.peer_id.clone(),
        query: BlockQuery {
            purpose: Purpose::Pull,
            spec,
            choice: Some(0),
            first_block: 0,
            max_blocks: NUM_BLOCKS,
        },
        layout: offer.layout,
        wanted: wanted.collect(),
    }
}

/// Returns the next message other than a heartbeat, or the error with which the sender ended.
async fn recv_message(stream: &mut OpenedStream) -> Result<SenderMsg, StreamError> {
    with_timeout("a message", async {
        loop {
            let frame = stream.rx.recv().await.expect("the stream continues")?;
            let message: SenderMsg = starling_codec::decode(&frame).expect("decodes");
            if message != SenderMsg::Heartbeat {
                return Ok(message);
            }
        }
    })
    .await
}

/// Starts a transfer, and returns its stream and the ID of its only slice.
async fn start_transfer(
    harness: &TestNode,
    request: &BlocksRequest,
    attempt: u32,
) -> (OpenedStream, u64) {
    let mut stream = request_blocks(harness, request, attempt)
        .await
        .expect("accepted");
    let message = recv_message(&mut stream).await;
    let Ok(SenderMsg::Ready { id, slice }) = &message else {
        panic!("no slice: {message:?}");
    };
    assert_eq!(slice.slice.parts().count(), NUM_BLOCKS as usize);
    (stream, *id)
}

/// The sender may have closed the stream.
fn send_fetched(stream: &OpenedStream, id: u64) {
    stream.tx.try_send(encode(&ReceiverMsg::Fetched(id))).ok();
}

async fn assert_ends_as(stream: &mut OpenedStream, outcome: &str) {
    let message = recv_message(stream).await;
    assert!(
        matches!(&message, Err(StreamError::Failed(error)) if error.message.ends_with(outcome)),
        "{message:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_a_silent_receiver_expires() {
    let harness = TestNode::with_model("failure-expiry", simulated_model(), 1).await;
    let request = cache_prompt(&harness).await;
    let kv = kv_pool(&harness, 0);

    let start = Instant::now();
    let (mut stream, _) = start_transfer(&harness, &request, 1).await;
    assert_eq!(num_outbound_transfers(&harness), 1);
    eventually("the blocks are pinned", || {
        kv.engine.load.borrow().load.blocks_pinned == NUM_BLOCKS
    })
    .await;

    assert_ends_as(&mut stream, "expired").await;
    assert!(start.elapsed() >= PEER_TIMEOUT, "{:?}", start.elapsed());
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_supersedes_a_transfer_and_stale_attempts_cannot_end_it() {
    let harness = TestNode::with_model("failure-stale", simulated_model(), 1).await;
    let request = cache_prompt(&harness).await;

    let (mut first, _) = start_transfer(&harness, &request, 1).await;
    let (mut second, id) = start_transfer(&harness, &request, 2).await;
    assert_ends_as(&mut first, "superseded").await;
    send_fetched(&first, id);
    drop(first);

    for attempt in [1, 2] {
        let error = request_blocks(&harness, &request, attempt)
            .await
            .expect_err("a stale attempt");
        assert_eq!(
            (error.kind, num_outbound_transfers(&harness)),
            (RpcErrorKind::StaleIncarnation, 1)
        );
    }

    send_fetched(&second, id);
    assert_eq!(recv_message(&mut second).await, Ok(SenderMsg::Done));
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test]
async fn canceled_transfer_ends_without_waiting_for_expiry() {
    let harness = TestNode::with_model("failure-cancel", simulated_model(), 1).await;
    let request = cache_prompt(&harness).await;

    // No transfer can expire, because a paused clock stands still while a blocking task runs.
    tokio::time::pause();
    let (release_clock, released) = mpsc::channel::<()>();
    let clock_holder = spawn_blocking(move || released.recv_timeout(HANG_TIMEOUT));

    let (mut stream, _) = start_transfer(&harness, &request, 1).await;
    drop(stream.tx);
    let end = with_timeout("the stream ends", async {
        loop {
            if let Err(error) = stream.rx.recv().await.expect("the stream fails") {
                return error;
            }
        }
    })
    .await;
    assert!(
        matches!(&end, StreamError::Failed(error) if error.message.ends_with("aborted")),
        "{end:?}"
    );

    // These receivers are gone before the sender has answered.
    for choice in 1..50 {
        let mut request = request.clone();
        request.query.choice = Some(choice);
        drop(request_blocks(&harness, &request, 1).now_or_never());
    }
    drop(start_transfer(&harness, &request, 2).await);
    while num_outbound_transfers(&harness) > 0 {
        let pause = spawn_blocking(|| std::thread::park_timeout(Duration::from_millis(2)));
        pause.await.expect("no panic");
    }
    assert!(!clock_holder.is_finished(), "a transfer stayed open");

    tokio::time::resume();
    drop(release_clock);
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_disconnects_and_producer_crashes_leak_no_blocks() {
    let harness = TestNode::with_model("failure-leave", simulated_model(), 2).await;
    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;

    let mut started: TokenId = 0;
    for round in 0..10_u64 {
        let mut streams = Vec::new();
        for index in 0..10 {
            started += 1;
            let spec = long_spec(
                started,
                500 + started % 7 * 40,
                &format!("leave-{round}-{index}"),
            );
            // Requests rejected during the restart hold no blocks.
            streams.extend(harness.generate(spec).await);
            if index == 5 && matches!(round, 3 | 7) {
                assert!(
                    harness
                        .mesh
                        .actor_registry()
                        .inject_panic("workers/0")
                        .await
                );
            }
            (0..round).for_each(|_| std::thread::yield_now());
            tokio::task::yield_now().await;
        }

        drop(streams);
        if matches!(round, 3 | 7) {
            let restarts = 1 + u64::from(round == 7);
            eventually("the actor restarts", || {
                harness.restarts("workers/0") == restarts
            })
            .await;
        }
    }

    eventually("both workers are serving", || {
        harness
            .node
            .client()
            .models()
            .first()
            .is_some_and(|model| model.workers == 2)
    })
    .await;
    wait_until_released(&harness).await;

    let expected = generate_with_record(&harness, long_spec(1, 800, "rows-after"))
        .await
        .0;
    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;
    assert_eq!(
        generate_with_record(&harness, long_spec(1, 800, "rows-after-split"))
            .await
            .0,
        expected
    );

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layout_mismatch_is_rejected_and_worker_keeps_serving() {
    let harness = TestNode::with_model("failure-layout", simulated_model(), 1).await;
    let valid = cache_prompt(&harness).await;
    let local_digest = kv_pool(&harness, 0).endpoint.cache.layout_digest;

    for layout_digest in [local_digest ^ 1, 0] {
        let connect = TransferRequest::Connect(layout_digest);
        let error = open(&harness, &connect, 0).await.expect_err("rejected");
        assert_eq!(error.kind, RpcErrorKind::Invalid, "{error}");
        assert!(error.message.contains("KV layout"), "{error}");
        assert!(
            error
                .message
                .contains(&format!("remote {layout_digest:016x}")),
            "{error}"
        );
    }

    for factor in [0, 2] {
        let mut request = valid.clone();
        request.layout.groups[0][0].size *= factor;
        let error = request_blocks(&harness, &request, 1)
            .await
            .expect_err("rejected");
        assert_eq!(error.kind, RpcErrorKind::Invalid, "{error}");
        assert!(error.message.contains("incompatible layouts"), "{error}");
        assert_eq!(num_outbound_transfers(&harness), 0);
    }

    // A request for zero blocks finishes immediately.
    let mut empty = valid.clone();
    empty.query.max_blocks = 0;
    empty.wanted.clear();
    let mut stream = request_blocks(&harness, &empty, 1).await.expect("accepted");
    assert_eq!(recv_message(&mut stream).await, Ok(SenderMsg::Done));

    drop(start_transfer(&harness, &valid, 2).await);
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_restart_ends_its_transfers_and_drops_its_pool_handle() {
    let harness = TestNode::with_model("pool-restart", simulated_model(), 1).await;
    let request = cache_prompt(&harness).await;
    let (mut stream, _) = start_transfer(&harness, &request, 1).await;
    let handle = Arc::downgrade(&kv_pool(&harness, 0));

    let actors = harness.mesh.actor_registry();
    assert!(actors.inject_panic("workers/0").await);

    let message = recv_message(&mut stream).await;
    assert!(
        matches!(message, Err(StreamError::Broken(_))),
        "{message:?}"
    );
    eventually("the handle is dropped", || handle.strong_count() == 0).await;
    harness.shutdown().await;
}
