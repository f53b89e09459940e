//! Prefixes that are read from disk before their request's turn. The simulation's scenarios cover
//! those that come from peers.
//!
//! The simulated engine's output depends on block contents, so a corrupt block changes the output.

use starling_engine::simulated::faults::InjectedFault;

use super::offloaded_blocks::{disk_tier, generate_on_worker};
use super::*;
use crate::supervision_tree::NodeOptions;
use crate::worker::config::WorkerConfig;

const BLOCK_SIZE: u64 = 16;
/// The blocks of a session's second turn, which has one token more.
const SESSION_BLOCKS: u32 = 40;
const SESSION_TOKENS: u32 = SESSION_BLOCKS * 16 + 1;

/// Runs two turns of a session, and returns the second with its output.
async fn run_session(node: &TestNode, variant: TokenId) -> (GenerateSpec, Vec<TokenId>) {
    let salt = format!("session-{variant}");
    generate_on_worker(node, &long_spec(variant, 400, &salt), None).await;
    let second = long_spec(variant, SESSION_TOKENS, &salt);
    let (output, _) = generate_on_worker(node, &second, None).await;
    (second, output)
}

fn hashes(spec: &GenerateSpec) -> Vec<starling_ids::BlockHash> {
    let seed = spec.hash_seed(pulling_model().card().hash_seed);
    block_hashes(seed, &spec.prompt, BLOCK_SIZE as usize)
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

    // One prompt would leave the session's first block, which the requests below would then evict
    // just as the router looks for it.
    for variant in [2, 4] {
        generate_on_worker(&node, &long_spec(variant, 1_990, "evicts"), None).await;
    }
    let tiers = worker.engine_handle.get().unwrap().tier_stats.clone();
    eventually("the session is on disk", || {
        let tiers = tiers.borrow().unwrap();
        device_hits() == 0 && tiers.pending_writes == 0 && tiers.disk.blocks > 0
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
