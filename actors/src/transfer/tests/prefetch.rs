//! Prefixes that reach a worker before their request: from a draining peer, at start-up, and from
//! disk.
//!
//! The simulated engine's output depends on block contents, so a corrupt block changes the output.

use starling_engine::simulated::faults::InjectedFault;
use starling_engine::stall::CHECK_INTERVAL;

use super::offloaded_blocks::{disk_tier, generate_on_worker};
use super::*;
use crate::supervision_tree::NodeOptions;
use crate::worker::config::WorkerConfig;

const BLOCK_SIZE: u64 = 16;
/// The blocks of a session's second turn, which has one token more.
const SESSION_BLOCKS: u32 = 40;
const SESSION_TOKENS: u32 = SESSION_BLOCKS * 16 + 1;

async fn join(name: &str, seed: &TestNode) -> TestNode {
    let seeds = vec![seed.mesh.address().to_string()];
    let node = TestNode::join_with_model(name, pulling_model(), 1, seeds).await;
    let num_workers = seed.mesh.snapshot().nodes.len();
    seed.wait_for_workers(num_workers as u16).await;

    // A draining worker hands its sessions only to the peers that it knows.
    let num_known = || node.node.client().catalog().workers().count();
    eventually("the new node knows all workers", || {
        num_known() == num_workers
    })
    .await;
    node
}

fn num_cached_blocks(node: &TestNode) -> u32 {
    let engine = node.node.workers()[0].engine_handle.get().unwrap();
    engine.load.borrow().load.blocks_cached
}

/// Runs two turns of a session, and returns the second with its output.
async fn run_session(node: &TestNode, variant: TokenId) -> (GenerateSpec, Vec<TokenId>) {
    let salt = format!("session-{variant}");
    generate_on_worker(node, &long_spec(variant, 400, &salt), None).await;
    let second = long_spec(variant, SESSION_TOKENS, &salt);
    let (output, _) = generate_on_worker(node, &second, None).await;
    (second, output)
}

async fn drain(node: TestNode) {
    assert!(node.node.drain(HANG_TIMEOUT).await);
    wait_until_released(&node).await;
    node.shutdown().await;
}

fn hashes(spec: &GenerateSpec) -> Vec<starling_ids::BlockHash> {
    let seed = spec.hash_seed(pulling_model().card().hash_seed);
    block_hashes(seed, &spec.prompt, BLOCK_SIZE as usize)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_worker_spreads_its_sessions_over_its_peers() {
    let first = TestNode::with_model("handover-a", pulling_model(), 1).await;
    let second = join("handover-b", &first).await;
    let leaving = join("handover-c", &first).await;
    let mut sessions = Vec::new();
    for variant in 0..8 {
        sessions.push(run_session(&leaving, variant).await);
    }

    drain(leaving).await;

    let peers = [&first, &second];
    let expected = [4 * SESSION_BLOCKS; 2];
    eventually("the peers cache four sessions each", || {
        peers.map(num_cached_blocks) == expected
    })
    .await;
    for (spec, expected) in sessions {
        let hashes = hashes(&spec);
        let has_session = |peer: &&TestNode| {
            first.node.hit_blocks(&peer.node.workers()[0].id, &hashes) == hashes.len()
        };
        eventually("indexed", || peers.iter().any(has_session)).await;

        let peer = peers.into_iter().find(has_session).unwrap();
        assert_eq!(generate_on_worker(peer, &spec, None).await, (expected, 1));
    }

    for peer in [second, first] {
        wait_until_released(&peer).await;
        peer.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_peer_is_passed_over() {
    let healthy = TestNode::with_model("hung-handover-a", pulling_model(), 1).await;
    let hung = join("hung-handover-b", &healthy).await;
    let leaving = join("hung-handover-c", &healthy).await;
    // The hung peer has more room.
    run_session(&healthy, 9).await;
    let (spec, expected) = run_session(&leaving, 1).await;

    hung.node.workers()[0].set_fault(InjectedFault::Hang);
    let engine = hung.node.workers()[0].engine_handle.get().unwrap();
    // The engine answers commands until its next step, for which the watchdog wakes it.
    eventually("the engine hangs", || {
        engine.watchdog.time_since_progress() >= 4 * CHECK_INTERVAL
    })
    .await;
    drain(leaving).await;

    assert_eq!(
        generate_on_worker(&healthy, &spec, None).await,
        (expected, 1)
    );
    hung.node.workers()[0].set_fault(InjectedFault::None);
    hung.shutdown().await;
    healthy.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handed_over_session_is_handed_on_without_a_turn_in_between() {
    let last = TestNode::with_model("relay-a", pulling_model(), 1).await;
    let middle = join("relay-b", &last).await;
    let leaving = join("relay-c", &last).await;
    run_session(&last, 9).await;
    let (spec, expected) = run_session(&leaving, 1).await;

    drain(leaving).await;
    eventually("the emptier peer has the session", || {
        num_cached_blocks(&middle) == SESSION_BLOCKS
    })
    .await;
    drain(middle).await;

    assert_eq!(generate_on_worker(&last, &spec, None).await, (expected, 1));
    last.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_worker_has_the_shared_prefix_when_it_starts_serving() {
    let old = TestNode::with_model("warmup-a", pulling_model(), 1).await;
    let question = |token| {
        let mut spec = long_spec(1, 512, "shared");
        spec.prompt.extend([token; 100]);
        spec
    };
    let (expected, _) = generate_on_worker(&old, &question(1), None).await;
    generate_on_worker(&old, &question(2), None).await;

    let new = join("warmup-b", &old).await;

    assert_eq!(
        generate_on_worker(&new, &question(1), None).await,
        (expected, 100)
    );
    let other_tenant = GenerateSpec {
        cache_salt: Some("other".to_owned()),
        ..question(1)
    };
    assert_eq!(generate_on_worker(&new, &other_tenant, None).await.1, 612);

    new.shutdown().await;
    wait_until_released(&old).await;
    old.shutdown().await;
}

/// Starts a router and a worker that runs one request at a time, and caches 128 blocks.
async fn node_with_disk(dir: &std::path::Path) -> TestNode {
    let options = ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 8 << 20,
        max_num_seqs: 1,
        max_waiting: 64,
        max_num_batched_tokens: 256,
        identity: Default::default(),
    };
    let worker = WorkerConfig {
        model: slow_prefill_model(&options),
        engine: "simulated".to_owned(),
        count: 1,
        role: WorkerRole::Both,
    };
    let options = NodeOptions {
        worker: Some(worker),
        router: true,
        tiers: disk_tier(dir, None),
        ..NodeOptions::default()
    };

    let node = TestNode::with_options("queued-prefetch", options, Vec::new()).await;
    node.wait_for_workers(1).await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_session_is_read_from_disk_before_its_turn() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disk(dir.path()).await;
    let worker = node.node.workers()[0].clone();
    let (session, expected) = run_session(&node, 1).await;
    let device_hits = || node.node.hit_blocks(&worker.id, &hashes(&session));

    generate_on_worker(&node, &long_spec(2, 1_990, "evicts"), None).await;
    let tiers = worker.engine_handle.get().unwrap().tier_stats.clone();
    eventually("the session is on disk", || {
        let tiers = tiers.borrow().unwrap();
        device_hits() <= 1 && tiers.pending_writes == 0 && tiers.disk.blocks > 0
    })
    .await;

    // One request runs, and one waits on the worker.
    worker.set_fault(InjectedFault::Slow(100.0));
    let mut blocker = long_spec(3, 20, "blocks");
    blocker.stop.max_tokens = 500;
    let running = node.generate(blocker.clone()).await.unwrap();
    let waiting = node.generate(blocker).await.unwrap();

    let unblock = async {
        eventually("the session is loaded", || {
            device_hits() == SESSION_BLOCKS as usize
        })
        .await;
        assert_eq!(node.node.num_queued(), 1);
        worker.set_fault(InjectedFault::None);
        drop((running, waiting));
    };
    let ((output, ..), ()) = tokio::join!(generate_with_record(&node, session.clone()), unblock);

    assert_eq!(output, expected);
    wait_until_released(&node).await;
    node.shutdown().await;
}
