//! Tests of KV transfers.

use std::sync::Arc;

use starling_engine::simulated::SimulatedModel;
use starling_engine::{LoadedModel, ModelOptions};
use starling_ids::{ModelId, TokenId, WorkerId};
use starling_kv::hash::block_hashes;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::sampling::StopParams;

use self::paced_model::slow_prefill_model;
use crate::tests::harness::{
    HANG_TIMEOUT, TestNode, collect_frames, eventually, spec, with_timeout,
};
use crate::worker::kv_pool::KvPoolHandle;

mod admission;
mod caches;
mod connections;
mod golden;
mod lossy_network;
mod migration;
mod offloaded_blocks;
mod paced_model;
mod prefetch;
mod pull_policy;
mod relay;
mod sender_failures;
mod slices;
mod structured_output;

fn model_options() -> ModelOptions {
    ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 64 << 20,
        max_num_seqs: 8,
        max_waiting: 64,
        max_num_batched_tokens: 256,
        identity: Default::default(),
    }
}

fn simulated_model() -> Arc<dyn LoadedModel> {
    Arc::new(SimulatedModel::load(&model_options()).expect("simulated model loads"))
}

/// Returns a model whose workers always pull a cached prefix instead of recomputing it.
fn pulling_model() -> Arc<dyn LoadedModel> {
    slow_prefill_model(&model_options())
}

/// Builds a request with a long prompt. Different salts share no cached blocks.
fn long_spec(variant: TokenId, tokens: u32, salt: &str) -> GenerateSpec {
    let prompt = (0..tokens)
        .map(|index| (variant * 37 + index * index) % 200)
        .collect();
    let stop = StopParams {
        max_tokens: 40,
        min_tokens: 0,
        token_ids: Vec::new(),
        ignore_eos: true,
    };
    let model = ModelId::new("simulated").expect("name");
    GenerateSpec {
        model,
        stop,
        cache_salt: Some(salt.to_owned()),
        ..spec(prompt, 40)
    }
}

fn output_tokens(frames: &[GenerateFrame]) -> Vec<TokenId> {
    frames
        .iter()
        .flat_map(|frame| frame.tokens.iter().map(|token| token.id))
        .collect()
}

/// Runs a request and returns its output, worker and routing decision.
async fn generate_with_record(
    harness: &TestNode,
    spec: GenerateSpec,
) -> (Vec<TokenId>, WorkerId, DecisionRecord) {
    let call = harness.call(spec, HANG_TIMEOUT);
    let request = call.request;
    let stream = harness
        .node
        .client()
        .generate(call)
        .await
        .expect("accepted");
    let worker = stream.worker.clone();
    let frames = collect_frames(stream).await.expect("request succeeds");
    let finishes = frames.iter().filter(|frame| frame.finish.is_some()).count();
    assert_eq!(finishes, 1, "exactly one finish reason");
    let records = harness.node.explain(request).await;
    (
        output_tokens(&frames),
        worker,
        records.last().cloned().expect("a decision record"),
    )
}

/// Assigns roles and waits until the router disaggregates requests.
async fn assign_roles(harness: &TestNode, others: &[&TestNode], new_roles: &[WorkerRole]) {
    let workers = others
        .iter()
        .flat_map(|harness| harness.node.workers())
        .collect::<Vec<_>>();
    for (worker, role) in harness.node.workers().iter().chain(workers).zip(new_roles) {
        worker.set_role(*role);
    }
    // The router picks up role changes asynchronously.
    for index in 0..100 {
        let (_, _, record) =
            generate_with_record(harness, long_spec(90 + index, 400, "warm")).await;
        if record.source.is_some() {
            return;
        }
    }
    panic!("no request was disaggregated");
}

fn kv_pool(harness: &TestNode, index: usize) -> Arc<KvPoolHandle> {
    let worker = &harness.node.workers()[index];
    worker.kv_pool.get().expect("KV pool")
}

fn num_outbound_transfers(harness: &TestNode) -> usize {
    let agent = harness.node.transfer_agent.as_ref().expect("a worker node");
    *agent.num_open_transfers.borrow()
}

/// Waits until no transfer is open and no block is pinned or reserved.
async fn wait_until_released(harness: &TestNode) {
    harness.wait_until_idle().await;
    eventually("all transfers end", || num_outbound_transfers(harness) == 0).await;
    let pinned = || {
        let engines = harness
            .node
            .workers()
            .iter()
            .filter_map(|worker| worker.engine_handle.get());
        engines
            .map(|engine| engine.load.borrow().load.blocks_pinned)
            .sum::<u32>()
    };
    eventually("all blocks are unpinned", || pinned() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disaggregated_output_matches_aggregated() {
    let harness = TestNode::with_model("disagg-equal", simulated_model(), 2).await;

    let mut expected = Vec::new();
    for variant in 0..6 {
        expected.push(
            generate_with_record(&harness, long_spec(variant, 700 + variant * 13, "whole"))
                .await
                .0,
        );
    }

    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;
    for (variant, expected) in (0..6).zip(&expected) {
        let (disaggregated, worker, record) =
            generate_with_record(&harness, long_spec(variant, 700 + variant * 13, "split")).await;
        assert_eq!(disaggregated, *expected, "prompt {variant}");
        assert_eq!(
            (
                worker.index,
                record.source.map(|(_, source)| source.worker.index)
            ),
            (1, Some(0))
        );
    }

    let decode = harness.node.workers()[1]
        .engine_handle
        .get()
        .expect("engine is running");
    let prefilled = decode.load.borrow().load;
    wait_until_released(&harness).await;
    let after = decode.load.borrow().load;
    assert!(
        after.tokens_cached > after.tokens_prefilled,
        "{prefilled:?}: most prompt tokens should be transferred"
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_disaggregated_requests_survive_client_disconnects() {
    let harness = TestNode::with_model("disagg-many", simulated_model(), 2).await;
    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;
    let expected: Vec<_> = futures::future::join_all(
        (0..12).map(|variant| generate_with_record(&harness, long_spec(variant, 600, "many"))),
    )
    .await;

    let mut abandoned = Vec::new();
    for variant in 20..32 {
        abandoned.push(
            harness
                .generate(long_spec(variant, 900, "left"))
                .await
                .expect("accepted"),
        );
        if variant % 2 == 0 {
            drop(abandoned.pop());
        }
        tokio::task::yield_now().await;
    }
    drop(abandoned);
    wait_until_released(&harness).await;

    for (variant, (tokens, _, _)) in (0..12).zip(expected) {
        assert_eq!(
            generate_with_record(&harness, long_spec(variant, 600, "again"))
                .await
                .0,
            tokens
        );
    }

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_recover_after_worker_and_transfer_actor_restarts() {
    let harness = TestNode::with_model("disagg-restart", simulated_model(), 2).await;
    let expected = generate_with_record(&harness, long_spec(1, 800, "whole"))
        .await
        .0;
    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;

    for path in [
        "workers/0",
        "workers/1",
        "workers/transfer",
        "workers/transfer-1-pool-0",
    ] {
        let salt = path.replace('/', "-");
        // A request that overlaps the crash must complete on either worker.
        let (during, panicked) = futures::join!(
            generate_with_record(&harness, long_spec(1, 800, &salt)),
            harness.mesh.actor_registry().inject_panic(path)
        );
        assert!(panicked);
        assert_eq!(during.0, expected, "while {path} dies");

        eventually("the actor restarts", || harness.restarts(path) == 1).await;
        eventually("both workers are serving", || {
            harness
                .node
                .client()
                .models()
                .first()
                .is_some_and(|model| model.workers == 2)
        })
        .await;
        let (after, ..) =
            generate_with_record(&harness, long_spec(1, 800, &format!("{salt}-after"))).await;
        assert_eq!(after, expected, "after {path} died");
    }

    assign_roles(&harness, &[], &[WorkerRole::Prefill, WorkerRole::Decode]).await;
    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_transfer_between_nodes() {
    let router = TestNode::with_model("disagg-one", simulated_model(), 1).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = TestNode::join_with_model("disagg-two", simulated_model(), 1, seeds).await;
    eventually("both workers report load", || {
        router.node.num_synced_workers() == 2
    })
    .await;

    let expected = generate_with_record(&router, long_spec(5, 900, "whole"))
        .await
        .0;

    assign_roles(
        &router,
        &[&other],
        &[WorkerRole::Prefill, WorkerRole::Decode],
    )
    .await;
    let (disaggregated, worker, record) =
        generate_with_record(&router, long_spec(5, 900, "split")).await;
    assert_eq!(disaggregated, expected);
    assert_eq!(&worker.node, other.mesh.node());
    assert_eq!(
        record.source.map(|(_, source)| source.worker.node),
        Some(router.mesh.node().clone())
    );

    wait_until_released(&router).await;
    wait_until_released(&other).await;
    with_timeout("node shutdown", other.shutdown()).await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulled_prefix_produces_same_output() {
    let router = TestNode::with_model("pull-one", pulling_model(), 1).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = TestNode::join_with_model("pull-two", pulling_model(), 1, seeds).await;
    eventually("both workers report load", || {
        router.node.num_synced_workers() == 2
    })
    .await;

    let expected = generate_with_record(&router, long_spec(7, 900, "whole"))
        .await
        .0;
    let (first, producer, _) = generate_with_record(&router, long_spec(7, 900, "pull")).await;

    let card = simulated_model().card().clone();
    let prompt = long_spec(7, 900, "pull").prompt;
    let hashes = block_hashes(
        card.hash_seed.scoped(None, Some("pull")),
        &prompt,
        card.block_size as usize,
    );
    eventually("indexed", || {
        router.node.hit_blocks(&producer, &hashes) == hashes.len()
    })
    .await;

    // Overload the worker that caches the prefix, so that some requests go to the other worker,
    // which pulls it.
    let all = futures::future::join_all(
        (0..24).map(|_| generate_with_record(&router, long_spec(7, 900, "pull"))),
    )
    .await;

    let mut pulled = 0;
    for (tokens, worker, record) in all {
        assert_eq!((&tokens, &tokens), (&first, &expected));
        if let Some((target, source)) = record.source {
            assert_eq!(
                (source.compute, &source.worker, &worker),
                (false, &producer, &target)
            );
            pulled += 1;
        }
    }
    assert!(pulled > 0, "the other worker pulled the prefix");

    let prefilled = |harness: &TestNode| {
        let engines = harness
            .node
            .workers()
            .iter()
            .filter_map(|worker| worker.engine_handle.get());
        engines
            .map(|engine| engine.load.borrow().load.tokens_prefilled)
            .sum::<u64>()
    };
    let consumer = if *router.mesh.node() == producer.node {
        &other
    } else {
        &router
    };
    wait_until_released(consumer).await;
    // At most the unshared prompt, and each request's partial last block.
    let computed = prefilled(consumer);
    assert!(
        computed <= 900 + 24 * (900 % u64::from(card.block_size)),
        "{computed} tokens prefilled; pulled blocks must not be recomputed"
    );

    wait_until_released(&router).await;
    wait_until_released(&other).await;
    with_timeout("node shutdown", other.shutdown()).await;
    router.shutdown().await;
}
