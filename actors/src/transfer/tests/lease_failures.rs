//! Failures of KV transfer leases, which pin a worker's blocks while a peer reads them: expiry,
//! stale attempts, disconnects and restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use starling_cluster::transport::stream::{Context, OpenedStream, RpcErrorKind, StreamError};
use starling_engine::backend::KvMemory;
use starling_ids::{AttemptId, RequestId, TokenId, WorkerId};
use starling_kv_transport::{
    Batch, Fabric, FabricConfig, GrantToken, HostId, Page, PeerRejection, Region, TransferError,
};
use starling_platform::thread::spawn_blocking;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;

use super::{
    assign_roles, generate_with_record, lease_counts, long_spec, simulated_model,
    wait_until_released,
};
use crate::test_harness::{TestNode, eventually, with_timeout};
use crate::transfer::KvPoolHandle;
use crate::transfer::agent::message::ProducerOp;
use crate::transfer::lease::consumer::ConsumerLeaseSpec;
use crate::transfer::lease::producer::{LeaseOp, LeaseRequest};
use crate::transfer::lease::{
    ConsumerLeaseId, GrantedBlock, LeaseLimits, ProducerLeaseId, TransferPeer,
};
use crate::transfer::wire::{ConsumerMsg, KvTransferAccepted, KvTransferRequest, ProducerMsg};

/// Acts as a peer that pulls blocks from worker 0, sending lease messages by hand, including
/// invalid ones.
struct TestConsumer<'a> {
    harness: &'a TestNode,
    kv: Arc<KvPoolHandle>,
    request: RequestId,
    spec: GenerateSpec,
}

impl<'a> TestConsumer<'a> {
    /// Caches a 700-token prompt on the worker.
    async fn new(harness: &'a TestNode, salt: &str) -> Self {
        let spec = long_spec(3, 700, salt);
        generate_with_record(harness, spec.clone()).await;
        let kv = harness.node.workers()[0].kv_pool.get().expect("KV pool");
        Self {
            harness,
            kv,
            request: RequestId(rand::random()),
            spec,
        }
    }

    fn memory(&self) -> &KvMemory {
        &self.kv.pool.memory
    }

    fn lease_request(&self, attempt: u32) -> LeaseRequest {
        let node = starling_ids::NodeId::new("consumer").expect("name");
        let consumer = TransferPeer {
            worker: WorkerId { node, index: 9 },
            incarnation: self.kv.peer_id.incarnation,
        };
        LeaseRequest {
            consumer,
            lease_id: ConsumerLeaseId(77),
            producer: self.kv.peer_id.clone(),
            request: self.request,
            attempt: AttemptId(attempt),
            layout_digest: self.kv.pool.layout_digest,
            block_bytes: self.memory().block_bytes,
            choice: Some(0),
            kv_layout: self.kv.pool.kv_layout,
            numerics_digest: self.kv.pool.numerics_digest,
        }
    }

    async fn open_lease(
        &self,
        lease_request: LeaseRequest,
        max_blocks: u32,
    ) -> Result<(KvTransferAccepted, OpenedStream), (RpcErrorKind, String)> {
        let request = KvTransferRequest {
            lease_request,
            spec: self.spec.clone(),
            run_prefill: false,
            max_blocks,
            priority: 0,
            migrating_attempt: None,
            first_block: 0,
        };
        let body = rmp_serde::to_vec(&request).expect("encoded");

        let node = self.harness.mesh.node();
        let endpoint = endpoints::worker_kv(0);
        let context = Context::new(self.request, Duration::from_secs(20));
        let opening = self.harness.mesh.open(
            node,
            self.harness.mesh.incarnation(),
            &endpoint,
            context,
            body.into(),
        );

        let opened = with_timeout("a response", opening)
            .await
            .map_err(|error| match error {
                StreamError::Rejected(error) => (error.kind, error.message),
                other => panic!("{other}"),
            })?;
        Ok((
            starling_codec::decode(&opened.reply).expect("decoded"),
            opened,
        ))
    }
}

/// Returns the next message other than a heartbeat, or `None` at the end of the stream.
async fn recv_message(opened: &mut OpenedStream) -> Option<ProducerMsg> {
    loop {
        let bytes = with_timeout("a message", opened.rx.recv()).await?.ok()?;
        match starling_codec::decode(&bytes).expect("decoded") {
            ProducerMsg::Heartbeat => {}
            message => return Some(message),
        }
    }
}

async fn recv_grant(opened: &mut OpenedStream) -> (GrantToken, Vec<GrantedBlock>) {
    match recv_message(opened).await {
        Some(ProducerMsg::Blocks(token, blocks)) => (token, blocks),
        other => panic!("no blocks: {other:?}"),
    }
}

fn send_op(opened: &OpenedStream, lease_id: ProducerLeaseId, attempt: u32, op: LeaseOp) {
    let message = ConsumerMsg {
        lease_id,
        attempt: AttemptId(attempt),
        op,
    };
    opened
        .tx
        .try_send(rmp_serde::to_vec(&message).expect("encoded").into())
        .expect("sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_revokes_grants_and_stale_attempt_cannot_close_lease() {
    let harness = TestNode::with_model("failure-lease", simulated_model(), 1).await;
    let consumer = TestConsumer::new(&harness, "lease").await;
    let start = Instant::now();
    let (accepted, mut old) = consumer
        .open_lease(consumer.lease_request(1), 8)
        .await
        .expect("accepted");
    let (token, blocks) = recv_grant(&mut old).await;
    assert_eq!((blocks.len(), lease_counts(&harness)), (8, (1, 0)));
    // Without renewals, the lease expires and its access tokens stop working.
    while recv_message(&mut old).await.is_some() {}
    assert!(
        start.elapsed() >= LeaseLimits::default().ttl,
        "expired after {:?}",
        start.elapsed()
    );
    eventually("the lease closes", || lease_counts(&harness) == (0, 0)).await;
    let fabric = start_fabric();
    let local = Region::private(4_096).expect("memory");
    let page = Page {
        local: 0,
        remote: u64::from(blocks[0].block_id.0) * consumer.memory().block_bytes,
        len: 64,
    };
    let session = fabric.connect_fastest(&accepted.memory).expect("a session");
    let batch = Batch::new(&local, accepted.memory.region, vec![page], token);
    let pull_result = spawn_blocking(move || session.submit(batch).wait())
        .await
        .expect("transfer task does not panic");
    let rejections = [PeerRejection::Expired, PeerRejection::UnknownGrant]
        .map(|rejection| Err(TransferError::Rejected(rejection)));
    assert!(rejections.contains(&pull_result), "{pull_result:?}");

    // Messages from a superseded attempt must not close the new lease.
    let (first, mut first_stream) = consumer
        .open_lease(consumer.lease_request(2), 8)
        .await
        .expect("accepted");
    recv_grant(&mut first_stream).await;
    let (second, mut second_stream) = consumer
        .open_lease(consumer.lease_request(3), 8)
        .await
        .expect("accepted");
    assert!(
        recv_message(&mut first_stream)
            .await
            .is_none_or(|message| message == ProducerMsg::EndOfBlocks),
        "the earlier lease has ended"
    );
    recv_grant(&mut second_stream).await;
    send_op(&second_stream, first.lease_id, 2, LeaseOp::Complete);
    send_op(&second_stream, second.lease_id, 2, LeaseOp::Complete);
    let (kind, _) = consumer
        .open_lease(consumer.lease_request(2), 8)
        .await
        .expect_err("an old attempt");
    assert_eq!(
        (kind, lease_counts(&harness)),
        (RpcErrorKind::StaleIncarnation, (1, 0))
    );
    send_op(&second_stream, second.lease_id, 3, LeaseOp::Complete);
    eventually("the current attempt closes the lease", || {
        lease_counts(&harness) == (0, 0)
    })
    .await;
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

fn start_fabric() -> Fabric {
    Fabric::start(FabricConfig::new(
        HostId(rand::random()),
        GrantToken(rand::random()),
    ))
    .expect("started")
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
    let consumer = TestConsumer::new(&harness, "layout").await;
    let valid = consumer.lease_request(1);

    for (layout_digest, block_bytes) in [
        (valid.layout_digest ^ 1, valid.block_bytes),
        (valid.layout_digest, valid.block_bytes * 2),
        (0, 0),
    ] {
        let (kind, reason) = consumer
            .open_lease(
                LeaseRequest {
                    layout_digest,
                    block_bytes,
                    ..valid.clone()
                },
                8,
            )
            .await
            .expect_err("rejected");
        assert_eq!(kind, RpcErrorKind::Invalid, "{reason}");
        assert!(
            reason.contains("KV layout")
                && reason.contains(&format!("{block_bytes} bytes per block)")),
            "{reason}"
        );
        assert_eq!(lease_counts(&harness), (0, 0));
    }

    // A request for zero blocks finishes immediately.
    let (opened, mut stream) = consumer
        .open_lease(valid.clone(), 0)
        .await
        .expect("accepted");
    assert_eq!(
        recv_message(&mut stream).await,
        Some(ProducerMsg::EndOfBlocks)
    );
    send_op(&stream, opened.lease_id, 1, LeaseOp::Complete);
    assert_eq!(recv_message(&mut stream).await, None);

    let (opened, mut stream) = consumer
        .open_lease(
            LeaseRequest {
                attempt: AttemptId(2),
                ..valid
            },
            8,
        )
        .await
        .expect("accepted");
    assert_eq!(recv_grant(&mut stream).await.1.len(), 8);
    send_op(&stream, opened.lease_id, 2, LeaseOp::Abort);
    while recv_message(&mut stream).await.is_some() {}

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// Reserves four blocks and opens a consumer lease on them.
async fn open_consumer(kv: &Arc<KvPoolHandle>) -> impl Future<Output = impl Sized> {
    let reserved = kv
        .engine
        .reserve_blocks(Vec::new(), Default::default(), 4)
        .await
        .unwrap()
        .unwrap()
        .reserved;
    let block_ids = reserved.block_ids().to_vec();
    let spec = ConsumerLeaseSpec {
        producer: kv.peer_id.clone(),
        first_block: 0,
        reserved: block_ids,
        block_bytes: kv.pool.memory.block_bytes,
    };
    kv.open_consumer_lease(spec, reserved).map(Result::unwrap)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_open_closes_the_lease_without_waiting_for_expiry() {
    let harness = TestNode::with_model("lease-cancel", simulated_model(), 1).await;
    let peer = TestConsumer::new(&harness, "cancel").await;

    // Opens wait for the pool's registration outside the mailbox, where the barrier below would miss them.
    let open = |attempt| peer.kv.open_producer_lease(peer.lease_request(attempt));
    drop(open(1).now_or_never());
    drop(open(2).await.unwrap());

    for attempt in 3..50 {
        drop(open(attempt).now_or_never());
        drop(open_consumer(&peer.kv).await.now_or_never());
        // The first query is a barrier: when it returns, the transfer agent has handled the opens
        // and queued the resulting closes.
        lease_counts(&harness);
        assert_eq!(lease_counts(&harness), (0, 0));
    }
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_restart_releases_blocks_and_ignores_stale_guards() {
    let harness = TestNode::with_model("lease-restart", simulated_model(), 1).await;
    let peer = TestConsumer::new(&harness, "restart").await;
    let kv = &peer.kv;
    let stale_producer = kv.open_producer_lease(peer.lease_request(1)).await.unwrap();
    let pins = kv
        .engine
        .reserve_blocks(Vec::new(), Default::default(), 4)
        .await
        .unwrap()
        .unwrap()
        .reserved;
    stale_producer
        .call(|reply| ProducerOp::Grant { pins, reply })
        .await
        .unwrap();
    let stale_consumer = open_consumer(kv).await.await;
    eventually("the blocks are pinned", || {
        kv.engine.load.borrow().load.blocks_pinned == 8
    })
    .await;

    assert!(
        harness
            .mesh
            .actor_registry()
            .inject_panic("workers/transfer")
            .await
    );
    eventually("the agent restarts", || {
        harness.restarts("workers/transfer") == 1 && kv.agent.handle().is_running()
    })
    .await;
    wait_until_released(&harness).await;

    let producer = kv.open_producer_lease(peer.lease_request(1)).await.unwrap();
    let consumer = open_consumer(kv).await.await;
    assert_eq!(producer.lease_id, stale_producer.lease_id);
    drop((stale_producer, stale_consumer));
    assert_eq!(lease_counts(&harness), (1, 1));
    drop((producer, consumer));
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_restart_drops_its_pool_handle() {
    let harness = TestNode::with_model("pool-restart", simulated_model(), 1).await;
    let peer = TestConsumer::new(&harness, "pool").await;
    let lease = peer.kv.open_producer_lease(peer.lease_request(1)).await;
    let handle = Arc::downgrade(&peer.kv);
    drop((lease.unwrap(), peer));

    let actors = harness.mesh.actor_registry();
    assert!(actors.inject_panic("workers/0").await);
    eventually("the handle is dropped", || handle.strong_count() == 0).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_handle_unmaps_its_pool() {
    let harness = TestNode::with_model("pool-unmap", simulated_model(), 1).await;
    let peer = TestConsumer::new(&harness, "pool").await;
    let mut pool = peer.kv.pool.clone();
    pool.memory.region = starling_kv_transport::Region::shared("dropped-pool", 4096).unwrap();
    let kv = Arc::new(KvPoolHandle::new(
        peer.kv.peer_id.clone(),
        pool,
        peer.kv.engine.clone(),
        peer.kv.agent.clone(),
    ));
    let is_mapped = || {
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        maps.contains("memfd:dropped-pool")
    };
    // The first lease registers the pool.
    drop(kv.open_producer_lease(peer.lease_request(1)).await.unwrap());
    assert!(is_mapped());
    drop(kv);
    eventually("the pool is unmapped", || !is_mapped()).await;
    harness.shutdown().await;
}
