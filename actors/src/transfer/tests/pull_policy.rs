//! Tests of the choice between pulling and recomputing a prefix, and of late or corrupt pulls.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, IncomingStream, StreamHandler};
use starling_engine::simulated::faults::InjectedFault;
use starling_ids::{RequestId, WorkerId};
use starling_kv_transport::{
    Fabric, FabricConfig, GrantToken, HostId, Region, RegionDescriptor, TransportKind,
    TransportOffer,
};
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateSpec, WorkerRequest};

use super::{lease_counts, long_spec, simulated_model, wait_until_released};
use crate::engine_handle::block_guards::BlockGuard;
use crate::test_harness::{TestNode, eventually, with_timeout};
use crate::transfer::lease::{LeaseLimits, ProducerLeaseId, TransferOutcome};
use crate::transfer::wire::{KvTransferAccepted, ProducerMsg};
use crate::transfer::{PullRequest, pull_blocks};

/// Full blocks in a 700-token prompt.
const BLOCKS: u32 = 43;

/// Runs a request on worker `index`, optionally pulling from worker 0. Returns the number of
/// prefilled tokens.
async fn count_prefilled(
    harness: &TestNode,
    index: u16,
    spec: GenerateSpec,
    use_source: bool,
) -> u64 {
    let workers = harness.node.workers();
    let incarnation = harness.mesh.incarnation();
    let source = KvSource {
        worker: workers[0].id.clone(),
        incarnation,
        compute: false,
        blocks: BLOCKS,
        host: 0,
        disk: 0,
        read_ms: 0,
        path: None,
    };

    let worker = workers[usize::from(index)].id.clone();
    let request = WorkerRequest {
        spec,
        worker,
        incarnation,
        source: use_source.then_some(source),
        migrate_from: None,
        supports_migration: false,
        is_continuation: false,
    };
    let body = rmp_serde::to_vec(&request).expect("encodes");
    let context = Context::new(RequestId(rand::random()), Duration::from_secs(60));

    let engine = workers[usize::from(index)]
        .engine_handle
        .get()
        .expect("engine is running");
    let prefilled = || engine.load.borrow().load.tokens_prefilled;
    let before = prefilled();

    let endpoint = endpoints::worker_generate(index);
    let opening = harness.mesh.open(
        harness.mesh.node(),
        incarnation,
        &endpoint,
        context,
        body.into(),
    );
    let mut opened = with_timeout("accepted", opening).await.expect("accepted");
    while with_timeout("a frame", opened.rx.recv())
        .await
        .is_some_and(|frame| frame.is_ok())
    {}

    eventually("the request finishes", || {
        engine.load.borrow().load.running == 0
    })
    .await;
    prefilled() - before
}

/// Runs requests until worker 1 has measured its prefill speed, which it needs to compare pulling
/// with recomputing.
async fn calibrate(harness: &TestNode) {
    let engine = harness.node.workers()[1]
        .engine_handle
        .get()
        .expect("engine is running");
    for variant in 0..20 {
        if engine.load.borrow().rates.is_some() {
            return;
        }
        count_prefilled(harness, 1, long_spec(variant, 700, "learn"), false).await;
    }
    panic!("no step rates after 20 requests");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulls_only_when_faster_than_recomputing() {
    let harness = TestNode::with_model("policy-link", simulated_model(), 2).await;
    calibrate(&harness).await;

    let cache_on_peer = async |salt: &str| {
        count_prefilled(&harness, 0, long_spec(5, 700, salt), false).await;
        long_spec(5, 700, salt)
    };
    let prefilled = count_prefilled(&harness, 1, cache_on_peer("fast").await, true).await;
    assert!(
        prefilled <= 700 - u64::from(BLOCKS) * 16 + 16,
        "{prefilled} tokens prefilled; the blocks should be pulled"
    );

    // The request names a worker to pull from, but at a measured 1 byte/s worker 1 decides to
    // recompute.
    let kv = harness.node.workers()[1].kv_pool.get().expect("KV pool");
    let spec = cache_on_peer("slow").await;
    kv.agent.record_bandwidth(1.0);
    assert_eq!(
        count_prefilled(&harness, 1, spec, true).await,
        700,
        "recomputing is faster"
    );
    assert_eq!(lease_counts(&harness), (0, 0));

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_from_hung_peer_times_out() {
    let harness = TestNode::with_model("policy-late", simulated_model(), 2).await;
    calibrate(&harness).await;
    harness.node.workers()[0]
        .set_fault(InjectedFault::Hang)
        .expect("simulated");
    let start = Instant::now();
    let prefilled = count_prefilled(&harness, 1, long_spec(6, 700, "late"), true).await;
    assert_eq!(prefilled, 700);
    assert!(
        start.elapsed() < LeaseLimits::default().ttl + Duration::from_secs(10),
        "{:?}",
        start.elapsed()
    );
    harness.node.workers()[0]
        .set_fault(InjectedFault::None)
        .expect("simulated");
    eventually("all leases close", || lease_counts(&harness) == (0, 0)).await;
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// Relays the messages of the producer at [`Self::UPSTREAM`] with checksums that match no block.
#[derive(Clone)]
struct CorruptingProxy {
    mesh: Mesh,
    num_corrupted: Arc<AtomicUsize>,
}

impl CorruptingProxy {
    const UPSTREAM: u16 = 7;

    async fn relay(self, incoming: IncomingStream) {
        let IncomingStream {
            context,
            body,
            acceptor,
            ..
        } = incoming;
        let mesh = &self.mesh;
        let endpoint = endpoints::worker_kv(Self::UPSTREAM);
        let opening = mesh.open(mesh.node(), mesh.incarnation(), &endpoint, context, body);
        let mut producer = opening.await.expect("accepted");
        let (tx, mut rx) = acceptor.accept(producer.reply).expect("connected");

        let downstream = async {
            while let Some(Ok(frame)) = producer.rx.recv().await {
                let mut message: ProducerMsg = starling_codec::decode(&frame).expect("decodes");
                if let ProducerMsg::Blocks(_, blocks) = &mut message {
                    for block in blocks {
                        block.checksum = block.checksum.map(|checksum| !checksum);
                        self.num_corrupted.fetch_add(1, Ordering::Relaxed);
                    }
                }
                let frame = rmp_serde::to_vec(&message).expect("encodes");
                tx.try_send(frame.into()).ok();
            }
        };
        let upstream = async {
            while let Some(Ok(frame)) = rx.recv().await {
                producer.tx.try_send(frame).ok();
            }
        };
        futures::join!(downstream, upstream);
    }
}

impl StreamHandler for CorruptingProxy {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        self.clone().relay(incoming).boxed()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_that_fail_their_checksum_are_recomputed() {
    let harness = TestNode::with_model("policy-corrupt", simulated_model(), 2).await;
    let spec = long_spec(7, 700, "corrupt");
    count_prefilled(&harness, 0, spec.clone(), false).await;

    let proxy = CorruptingProxy {
        mesh: harness.mesh.clone(),
        num_corrupted: Arc::default(),
    };
    let registry = harness.mesh.endpoints();
    let producer = registry.get(&endpoints::worker_kv(0)).expect("served");
    registry.serve(endpoints::worker_kv(CorruptingProxy::UPSTREAM), producer);
    registry.serve(endpoints::worker_kv(0), Arc::new(proxy.clone()));

    assert_eq!(count_prefilled(&harness, 1, spec, true).await, 700);
    assert_ne!(proxy.num_corrupted.load(Ordering::Relaxed), 0);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// Accepts every KV transfer request and advertises the given KV pool.
struct StubProducer(RegionDescriptor);

impl StreamHandler for StubProducer {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let opened = KvTransferAccepted {
            lease_id: ProducerLeaseId(1),
            memory: self.0.clone(),
            kv_layout: None,
        };
        async move {
            let reply = rmp_serde::to_vec(&opened).expect("encodes");
            let Some((_tx, mut rx)) = incoming.acceptor.accept(reply.into()) else {
                return;
            };
            while rx.recv().await.is_some_and(|message| message.is_ok()) {}
        }
        .boxed()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_deadline_covers_connection_setup() {
    let harness = TestNode::with_model("policy-way", simulated_model(), 1).await;
    let kv = harness.node.workers()[0].kv_pool.get().expect("KV pool");

    // The kernel accepts the connection, but the listener never responds.
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let fabric = Fabric::start(FabricConfig::new(
        HostId(rand::random()),
        GrantToken(rand::random()),
    ))
    .expect("started");
    let region = fabric
        .register(&Region::private(4_096).expect("memory"))
        .expect("registered");
    let offers = vec![TransportOffer {
        kind: TransportKind::Tcp,
        address,
    }];
    let memory = RegionDescriptor {
        offers,
        ..fabric
            .describe(region, kv.pool.layout_digest)
            .expect("described")
    };

    harness
        .mesh
        .endpoints()
        .serve(endpoints::worker_kv(7), Arc::new(StubProducer(memory)));

    let worker = WorkerId {
        node: harness.mesh.node().clone(),
        index: 7,
    };
    let incarnation = harness.mesh.incarnation();
    let source = KvSource {
        worker,
        incarnation,
        compute: false,
        blocks: BLOCKS,
        host: 0,
        disk: 0,
        read_ms: 0,
        path: None,
    };
    let spec = long_spec(8, 700, "way");
    let context = Context::new(RequestId(rand::random()), Duration::from_secs(60));
    let job = PullRequest {
        mesh: &harness.mesh,
        kv: &kv,
        source: &source,
        spec: &spec,
        context: &context,
        first_block: 0,
        max_blocks: BLOCKS as usize,
        migrating_attempt: None,
        choice: Some(0),
        deadline: Some(Instant::now() + Duration::from_millis(250)),
    };
    let reserved = BlockGuard::new(Vec::new(), &kv.engine.release_queue);

    let (_, outcome) = with_timeout("the pull ends", pull_blocks(&job, reserved, |_| ())).await;
    assert_eq!(
        (outcome, lease_counts(&harness)),
        (TransferOutcome::TimedOut, (0, 0)),
        "the pull times out before the transport fails"
    );

    harness.mesh.endpoints().remove(&endpoints::worker_kv(7));
    wait_until_released(&harness).await;
    harness.shutdown().await;
}
