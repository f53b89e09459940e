//! Tests of the choice between pulling and recomputing a prefix, and of late or corrupt pulls.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use starling_cluster::transport::stream::Context;
use starling_engine::simulated::faults::InjectedFault;
use starling_ids::RequestId;
use starling_kv_direct::ReadySlice;
use starling_kv_transport::TransportKind;
use starling_protocol::disagg::{KvSource, WorkerRole};
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateSpec, WorkerRequest};

use super::caches::{
    CacheOptions, TestCache, TransferNodes, block_contents, new_context, read_block,
};
use super::relay::{Fault, Message, Relay};
use super::{
    kv_pool, long_spec, num_outbound_transfers, pulling_model, simulated_model, wait_until_released,
};
use crate::supervision_tree::NodeOptions;
use crate::tests::harness::{HANG_TIMEOUT, TestNode, eventually, with_timeout};
use crate::transfer::wire::{ReceiverMsg, SenderMsg};
use crate::transfer::{Purpose, TransferOutcome, TransferPeer};
use crate::worker::config::WorkerConfig;
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::kv_pool::{KvPoolHandle, PullRequest, pull_blocks};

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
        is_move: false,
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
    let context = Context::new(RequestId(rand::random()), HANG_TIMEOUT);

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
    let harness = TestNode::with_model("policy-link", pulling_model(), 2).await;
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
    eventually("the agent takes the sample", || kv.agent.bandwidth() <= 1.0).await;
    assert_eq!(
        count_prefilled(&harness, 1, spec, true).await,
        700,
        "recomputing is faster"
    );
    assert_eq!(num_outbound_transfers(&harness), 0);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_from_hung_peer_times_out() {
    let mut options = NodeOptions {
        worker: Some(WorkerConfig {
            model: simulated_model(),
            engine: "simulated".to_owned(),
            count: 2,
            role: WorkerRole::Both,
        }),
        router: true,
        ..NodeOptions::default()
    };
    // A restart of the peer must not be what ends the pull.
    options.engine.stall.timeout = 2 * HANG_TIMEOUT;
    let harness = TestNode::with_options("policy-late", options, Vec::new()).await;
    harness.wait_for_workers(2).await;

    calibrate(&harness).await;
    harness.node.workers()[0]
        .set_fault(InjectedFault::Hang)
        .expect("simulated");
    let prefilled = count_prefilled(&harness, 1, long_spec(6, 700, "late"), true).await;
    assert_eq!(prefilled, 700);

    harness.node.workers()[0]
        .set_fault(InjectedFault::None)
        .expect("simulated");
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// Replaces the first checksum of `slice`, whose fields are private.
fn corrupt_checksum(slice: &mut ReadySlice) {
    let mut fields = serde_json::to_value(&*slice).expect("encodes");
    fields["checksums"]["Full"][0] = json!(0);
    *slice = serde_json::from_value(fields).expect("decodes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_that_fail_their_checksum_are_recomputed() {
    let harness = TestNode::with_model("policy-corrupt", pulling_model(), 2).await;
    let spec = long_spec(7, 700, "corrupt");
    count_prefilled(&harness, 0, spec.clone(), false).await;

    let num_corrupted = Arc::new(AtomicUsize::new(0));
    let counter = num_corrupted.clone();
    let _relay = Relay::install(
        &harness.mesh,
        &endpoints::worker_kv(0),
        move |_, message| {
            if let Message::Sender(message) = message
                && let SenderMsg::Ready { slice, .. } = &mut **message
            {
                corrupt_checksum(slice);
                counter.fetch_add(1, Ordering::Relaxed);
            }
            Fault::None
        },
    );

    assert_eq!(count_prefilled(&harness, 1, spec, true).await, 700);
    assert_ne!(num_corrupted.load(Ordering::Relaxed), 0);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// Pulls eight blocks of request 1 into `kv`.
async fn pull(
    kv: &Arc<KvPoolHandle>,
    sender: &TransferPeer,
    timeout: Option<Duration>,
) -> (Option<BlockGuard>, TransferOutcome) {
    let reservation = kv.engine.reserve_blocks(Vec::new(), Arc::default(), 8);
    let reserved = reservation.await.unwrap().unwrap().reserved;

    let request = PullRequest {
        kv,
        source: sender.clone(),
        purpose: Purpose::Pull,
        spec: &long_spec(8, 700, "pull"),
        context: &new_context(1),
        first_block: 0,
        max_blocks: 8,
        choice: Some(0),
        deadline: timeout.map(|timeout| Instant::now() + timeout),
    };
    let pulling = Box::pin(pull_blocks(&request, reserved, drop));
    with_timeout("the pull ends", pulling).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_pull_keeps_the_blocks_before_the_first_gap() {
    let harness = TestNode::with_model("policy-gap", simulated_model(), 1).await;
    let kv = kv_pool(&harness, 0);
    let pool = kv.endpoint.cache.pool.as_ref().expect("a pool");
    let options = CacheOptions {
        block_bytes: pool.block_bytes,
        layout_digest: kv.endpoint.cache.layout_digest,
        is_pool: true,
    };
    let sender = TestCache::start(&harness, 10, options);

    // The third of four slices is lost, and the stream breaks when the others have arrived.
    let num_fetched = AtomicUsize::new(0);
    let _relay = sender.install_relay(move |_, message| {
        if let Message::Sender(message) = &*message
            && let SenderMsg::Ready { slice, .. } = &**message
            && slice.slice.parts().any(|(_, block)| block.end == 5)
        {
            return Fault::Drop;
        }
        if matches!(message, Message::Receiver(ReceiverMsg::Fetched(_)))
            && num_fetched.fetch_add(1, Ordering::SeqCst) == 2
        {
            return Fault::Cut;
        }
        Fault::None
    });

    let (blocks, outcome) = pull(&kv, &sender.peer, None).await;
    let blocks = blocks.expect("a prefix");
    assert_eq!(
        (outcome, blocks.block_ids().len()),
        (TransferOutcome::PeerLost, 4)
    );
    for (index, id) in blocks.block_ids().iter().enumerate() {
        let expected = block_contents(RequestId(1), index, pool.block_bytes);
        assert!(read_block(pool, id.0) == expected, "block {index} is wrong");
    }

    drop(blocks);
    sender.wait_until_released().await;
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_from_another_layout_leaves_every_block_to_recompute() {
    let harness = TestNode::with_model("policy-layout", simulated_model(), 1).await;
    let kv = kv_pool(&harness, 0);
    let options = CacheOptions {
        block_bytes: kv.pool.memory.block_bytes,
        layout_digest: kv.endpoint.cache.layout_digest ^ 1,
        is_pool: true,
    };
    let sender = TestCache::start(&harness, 10, options);

    let (blocks, outcome) = pull(&kv, &sender.peer, None).await;
    assert!(blocks.is_none());
    assert_eq!(outcome, TransferOutcome::PeerLost);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_deadline_covers_connection_setup() {
    let nodes = Box::pin(TransferNodes::start("policy-connect", TransportKind::Tcp)).await;
    let sender = kv_pool(&nodes.sender, 0);

    // The kernel accepts the connection, but the listener never responds.
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    sender.agent.tcp_offer.send_modify(|offer| {
        offer.as_mut().expect("the agent listens").address = listener.local_addr().expect("bound");
    });

    let timeout = Some(Duration::from_millis(250));
    let (_, outcome) = pull(&kv_pool(&nodes.receiver, 0), &sender.peer_id, timeout).await;
    assert_eq!(
        (outcome, num_outbound_transfers(&nodes.sender)),
        (TransferOutcome::TimedOut, 0),
        "the pull times out before the transport fails"
    );

    wait_until_released(&nodes.receiver).await;
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_deadline_covers_an_unanswered_request() {
    let harness = TestNode::with_model("policy-open", simulated_model(), 2).await;
    let _relay = Relay::install(&harness.mesh, &endpoints::worker_kv(0), |_, _| {
        Fault::freeze()
    });

    let sender = kv_pool(&harness, 0);
    let timeout = Some(Duration::from_millis(250));
    let (_, outcome) = pull(&kv_pool(&harness, 1), &sender.peer_id, timeout).await;
    assert_eq!(outcome, TransferOutcome::TimedOut);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}
