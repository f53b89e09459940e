//! Tests of the supervision tree.

mod inspection;
mod supervision;

use std::collections::HashSet;
use std::sync::Arc;

use futures::future::join_all;
use starling_engine::simulated::SimulatedModel;
use starling_engine::{LoadedModel, ModelOptions};
use starling_ids::ModelId;
use starling_kv::hash::block_hashes;
use starling_protocol::generate::GenerateSpec;

use crate::tests::harness::{
    ENDLESS, TestModel, TestNode, collect_frames, eventually, prompt, spec, with_timeout,
};

/// One router node and two worker nodes in one process, connected by network links.
struct TestCluster {
    frontend: TestNode,
    workers: Vec<TestNode>,
}

impl TestCluster {
    async fn start(name: &str, model: TestModel) -> Self {
        let frontend = TestNode::join(&format!("{name}-front"), None, true, Vec::new()).await;
        let seeds = vec![frontend.mesh.address().to_string()];
        let mut workers = Vec::new();
        for index in 0..2 {
            let name = format!("{name}-w{index}");
            workers
                .push(TestNode::join(&name, Some((model.clone(), 1)), false, seeds.clone()).await);
        }
        let cluster = Self { frontend, workers };
        eventually("both workers are synced", || {
            cluster.frontend.node.num_synced_workers() == 2
        })
        .await;
        cluster
    }

    async fn shutdown(self) {
        self.frontend.wait_until_idle().await;
        for harness in self.workers {
            harness.shutdown().await;
        }
        self.frontend.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_workers_serve_requests_and_tokenizers() {
    let cluster = TestCluster::start("tree-remote", TestModel::new()).await;

    let mut used_workers = HashSet::new();
    let mut seed = 0;
    // The failure detector may briefly suspect a node, and the router then skips its worker. Loop
    // until both workers have served a request.
    while used_workers.len() < 2 {
        let stream = cluster
            .frontend
            .generate(spec(prompt(seed * 100, 320), 20))
            .await
            .expect("accepted");
        used_workers.insert(stream.worker.clone());
        let frames = collect_frames(stream).await.expect("completed");
        let tokens: Vec<_> = frames
            .iter()
            .flat_map(|frame| frame.tokens.iter().map(|token| token.id))
            .collect();
        assert_eq!(tokens, (1..=20).collect::<Vec<_>>());
        seed += 1;
        assert!(seed < 40, "one worker received no requests");
    }

    eventually("all blocks indexed", || {
        cluster.frontend.node.indexed_blocks() == 20 * seed as usize
    })
    .await;

    // Retry, because the router skips the worker that caches the prefix if its node is briefly
    // suspected to have failed.
    let mut max_cached = 0;
    for _ in 0..3 {
        let frames = cluster
            .frontend
            .complete(spec(prompt(100, 320), 1))
            .await
            .expect("completed");
        max_cached = frames[0].cached_tokens.expect("reported").max(max_cached);
    }
    assert!(max_cached >= 304);

    let card = cluster.frontend.node.client().models()[0].card.clone();
    let bundle = cluster
        .frontend
        .node
        .client()
        .tokenizer_bundle(&card)
        .await
        .expect("fetched over a link");
    assert_eq!(bundle.digest(), card.bundle_digest);

    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_streams_cancels_remote_sequences() {
    let cluster = TestCluster::start("tree-cancel", TestModel::slow(5)).await;
    let calls = (0..6).map(|seed| cluster.frontend.generate(spec(prompt(seed, 40), ENDLESS)));
    let streams: Vec<_> = join_all(calls)
        .await
        .into_iter()
        .map(|stream| stream.expect("accepted"))
        .collect();
    assert_eq!(cluster.frontend.node.num_reservations(), 6);
    let in_flight = || {
        cluster
            .workers
            .iter()
            .map(|harness| harness.node.in_flight())
            .sum::<usize>()
    };
    assert_eq!(in_flight(), 6);
    drop(streams);
    eventually("nothing in flight", || in_flight() == 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mid_stream_failover_loses_no_tokens() {
    let model = TestModel::slow(5);
    let gate = model.gate.clone();
    let mut cluster = TestCluster::start("tree-leave", model).await;

    gate.hold_after(100);
    let calls = (0..8).map(|seed| cluster.frontend.generate(spec(prompt(seed * 40, 40), 200)));
    let streams: Vec<_> = join_all(calls)
        .await
        .into_iter()
        .map(|stream| stream.expect("accepted"))
        .collect();

    let departing = cluster.workers.pop().expect("a worker node");
    let name = departing.mesh.node().clone();
    departing.mesh.leave().await;
    for seed in 100..104 {
        let frames = cluster
            .frontend
            .complete(spec(prompt(seed, 40), 2))
            .await
            .expect("the remaining worker serves");
        assert_eq!(frames.len(), 2);
    }

    assert!(
        streams.iter().any(|stream| stream.worker.node == name),
        "the departed node must have had a request"
    );
    gate.open();
    for stream in streams {
        let frames = collect_frames(stream)
            .await
            .expect("every request completes");
        assert_eq!(
            frames.iter().filter(|frame| frame.finish.is_some()).count(),
            1
        );
        assert_eq!(
            frames
                .iter()
                .filter(|frame| frame.cached_tokens.is_some())
                .count(),
            1,
            "cached tokens are reported once"
        );
        assert!(
            frames
                .iter()
                .flat_map(|frame| &frame.tokens)
                .map(|token| token.id)
                .eq(1..=200)
        );
    }

    let frontend = &cluster.frontend;
    eventually("the worker is removed from the catalog", || {
        frontend
            .node
            .client()
            .models()
            .iter()
            .all(|model| model.workers == 1)
    })
    .await;

    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_ranked_router_replaces_departed_router() {
    let cluster = TestCluster::start("tree-owner", TestModel::new()).await;
    let seeds = vec![cluster.frontend.mesh.address().to_string()];
    let second = TestNode::join("tree-owner-second", None, true, seeds).await;
    eventually("the second router syncs both workers", || {
        second.node.num_synced_workers() == 2
    })
    .await;

    with_timeout("requests complete with two routers", async {
        for seed in 0..5 {
            assert_eq!(
                second
                    .complete(spec(prompt(seed, 40), 2))
                    .await
                    .expect("served")
                    .len(),
                2
            );
        }
    })
    .await;

    cluster.frontend.mesh.leave().await;
    let call = second.generate(spec(prompt(50, 40), 2));
    assert_eq!(
        collect_frames(call.await.expect("routed by the second router"))
            .await
            .expect("completed")
            .len(),
        2
    );

    for harness in cluster.workers {
        harness.shutdown().await;
    }
    second.shutdown().await;
}

/// Loads a model that uses the production scheduler and block pool with simulated step times.
fn simulated_model() -> Arc<dyn LoadedModel> {
    let options = ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: Some(ModelId::new("test").expect("name")),
        kv_bytes: 64 << 20,
        max_num_seqs: 16,
        max_waiting: 64,
        max_num_batched_tokens: 512,
        identity: Default::default(),
    };
    Arc::new(SimulatedModel::load(&options).expect("simulated model loads"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn production_scheduler_reuses_prefixes_and_releases_requests() {
    let harness = TestNode::with_model("tree-simulated", simulated_model(), 3).await;
    let calls = (0..24).map(|seed| harness.complete(portable_spec(seed, 200, 12)));
    for frames in join_all(calls).await {
        let frames = frames.expect("completed");
        assert_eq!(
            frames.iter().map(|frame| frame.tokens.len()).sum::<usize>(),
            12
        );
        assert_eq!(
            frames.iter().filter(|frame| frame.finish.is_some()).count(),
            1
        );
    }
    harness.wait_until_idle().await;

    let first = harness
        .generate(portable_spec(900, 2_000, 4))
        .await
        .expect("accepted");
    let prefix_owner = first.worker.clone();
    collect_frames(first).await.expect("completed");

    let card = || harness.node.client().models()[0].card.clone();
    let chain = block_hashes(
        card().hash_seed,
        &portable_spec(900, 2_000, 4).prompt,
        card().block_size as usize,
    );
    eventually("the prompt is indexed", || {
        harness.node.hit_blocks(&prefix_owner, &chain) >= 124
    })
    .await;

    for _ in 0..3 {
        let stream = harness
            .generate(portable_spec(900, 2_000, 4))
            .await
            .expect("accepted");
        assert_eq!(stream.worker, prefix_owner);
        assert!(
            collect_frames(stream).await.expect("completed")[0]
                .cached_tokens
                .expect("reported")
                >= 1_900
        );
    }

    let canceled =
        join_all((0..12).map(|seed| harness.generate(portable_spec(seed + 50, 300, 4_000)))).await;
    drop(canceled);
    harness.shutdown().await;
}

/// Builds a request whose token IDs are valid in any vocabulary.
fn portable_spec(seed: u32, len: u32, max_tokens: u32) -> GenerateSpec {
    spec(
        (0..len)
            .map(|index| (seed * 37 + index * 7) % 200 + 20)
            .collect(),
        max_tokens,
    )
}
