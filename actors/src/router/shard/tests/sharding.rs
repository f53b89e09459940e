//! Tests of partition ownership under traffic, hot model partitioning, approximate indexing and
//! LoRA routing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use starling_cluster::discovery::InstanceKind;
use starling_ids::{ModelId, NodeId, RequestId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateSpec;

use crate::client::GenerateCall;
use crate::router::sharding::partitioning::PartitionConfig;
use crate::router::sharding::rendezvous::rank_routers;
use crate::supervision_tree::NodeOptions;
use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec, with_timeout,
};
use crate::worker::config::{EngineOptions, WorkerConfig};

/// Returns a node name starting with `prefix` that beats `others` in rendezvous hashing, so that
/// its shard receives the model's traffic.
fn top_ranked_name(others: &[&str], prefix: &str) -> String {
    let model = ModelId::new("test").expect("name");
    let ranks_first = |name: &String| {
        let names = others
            .iter()
            .copied()
            .chain([name.as_str()])
            .map(|name| NodeId::new(name).expect("name"));
        rank_routers(&model, 0, names.collect())[0].as_str() == name.as_str()
    };
    (0..100)
        .map(|index| format!("{prefix}{index}"))
        .find(ranks_first)
        .expect("a matching name exists")
}

fn num_routers(harness: &TestNode) -> usize {
    harness
        .mesh
        .snapshot()
        .routable(InstanceKind::Router)
        .count()
}

const NUM_PROMPTS: u32 = 12;

/// Sends one of the fixed prompts and returns its cached token count and request ID.
async fn send_prompt(harness: &TestNode, seed: u32) -> (u32, RequestId) {
    let call = harness.call(spec(prompt(seed % NUM_PROMPTS * 100, 161), 2), HANG_TIMEOUT);
    let request = call.request;
    let frames = collect_frames(
        harness
            .node
            .client()
            .generate(call)
            .await
            .expect("accepted"),
    )
    .await
    .expect("completed");
    (
        frames.iter().filter_map(|frame| frame.cached_tokens).sum(),
        request,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_hits_continue_while_a_shard_joins_and_drains() {
    // The router learns the prefill rate, and ignores cache hits if prefill is free.
    let model = TestModel {
        prefill_time_per_token: Duration::from_micros(50),
        ..TestModel::slow(1)
    };
    let harness = TestNode::start_ready("shards-first", model, 3).await;

    for seed in 0..NUM_PROMPTS {
        send_prompt(&harness, seed).await;
    }
    eventually("all prompts are indexed", || {
        harness.node.indexed_blocks() >= NUM_PROMPTS as usize * 10
    })
    .await;

    let name = top_ranked_name(&["shards-first"], "shards-next");
    let second = TestNode::join(&name, None, true, vec![harness.mesh.address().to_string()]).await;
    let mut seed = 0;
    // Every request must succeed and hit its prefix, whichever shard routes it.
    while num_routers(&harness) < 2 {
        assert!(
            send_prompt(&harness, seed).await.0 >= 160,
            "cache miss on the first shard"
        );
        seed += 1;
    }
    assert!(
        second.node.num_synced_workers() == 3
            && second.node.indexed_blocks() >= NUM_PROMPTS as usize * 10,
        "the shard must sync before serving"
    );

    let mut routed_by_second = 0;
    while routed_by_second < 20 {
        let (cached, request) = send_prompt(&harness, seed).await;
        assert!(cached >= 160, "cache miss on the second shard");
        routed_by_second += u32::from(!second.node.explain(request).await.is_empty());
        seed += 1;
        assert!(seed < 5_000, "the second shard receives no requests");
    }

    // A request routed by the second shard keeps running while that shard drains.
    let running = harness
        .generate(spec(prompt(9, 40), 100))
        .await
        .expect("accepted");
    second.node.drain(Duration::from_secs(1)).await;
    while num_routers(&harness) == 2 {
        assert!(
            send_prompt(&harness, seed).await.0 >= 160,
            "cache miss during the drain"
        );
        seed += 1;
    }

    let (cached, request) = send_prompt(&harness, seed).await;
    assert!(
        cached >= 160 && !harness.node.explain(request).await.is_empty(),
        "the first shard routes again"
    );
    assert_eq!(collect_frames(running).await.expect("completed").len(), 100);

    second.shutdown().await;
    assert!(send_prompt(&harness, seed + 1).await.0 >= 160);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_model_is_partitioned_until_traffic_drops() {
    let partitioning = PartitionConfig {
        // One batch of requests exceeds this rate.
        max_rate: 1.0,
        merge_delay: Duration::from_millis(1_500),
    };
    let worker_config = WorkerConfig {
        model: Arc::new(TestModel::new()),
        engine: "test".to_owned(),
        count: 2,
        role: WorkerRole::Both,
    };
    let options = NodeOptions {
        worker: Some(worker_config),
        router: true,
        partitioning,
        ..NodeOptions::default()
    };
    let harness = TestNode::with_options("hot-first", options, Vec::new()).await;
    with_timeout("ready", harness.node.ready()).await;

    let options = NodeOptions {
        router: true,
        partitioning,
        ..NodeOptions::default()
    };

    let model = ModelId::new("test").expect("name");
    let name = top_ranked_name(&["hot-first"], "hot-next");
    let second =
        TestNode::with_options(&name, options, vec![harness.mesh.address().to_string()]).await;
    eventually("both are listed", || {
        num_routers(&harness) == 2 && num_routers(&second) == 2
    })
    .await;

    let partitions = || [&harness, &second].map(|harness| harness.node.num_partitions(&model));
    let mut index = 0u32;
    let both_shards_route = async {
        loop {
            // Every second prompt fills a 32nd of a worker's pool.
            let num_tokens = |seed: u32| [33, 513][seed as usize % 2];
            let calls = (index..index + 20).map(|seed| {
                harness.call(spec(prompt(seed * 40, num_tokens(seed)), 1), HANG_TIMEOUT)
            });
            let calls: Vec<GenerateCall> = calls.collect();
            let request_ids: Vec<RequestId> = calls.iter().map(|call| call.request).collect();
            let responses = calls.into_iter().map(async |call| {
                let stream = harness
                    .node
                    .client()
                    .generate(call)
                    .await
                    .expect("accepted");
                collect_frames(stream).await.expect("completed");
            });
            join_all(responses).await;
            index = (index + 20) % 1_000;

            let mut on_first = 0;
            let mut on_second = 0;
            for &[short, long] in request_ids.as_chunks().0 {
                on_first += usize::from(!harness.node.explain(short).await.is_empty());
                on_second += usize::from(!second.node.explain(short).await.is_empty());
                let records = second.node.explain(long).await;
                assert_eq!(
                    records.len(),
                    1,
                    "the top-ranked router gets every long prompt"
                );
            }
            if on_first > 0 && on_second > 0 && partitions().contains(&2) {
                return;
            }
        }
    };

    with_timeout("both shards route requests", both_shards_route).await;
    eventually("the partitions merge", || partitions() == [1, 1]).await;

    second.shutdown().await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approximate_index_gives_cache_hits_without_kv_events() {
    let engine = EngineOptions {
        kv_events_disabled: true,
        ..EngineOptions::default()
    };
    let worker_config = WorkerConfig {
        model: Arc::new(TestModel::slow(1)),
        engine: "test".to_owned(),
        count: 3,
        role: WorkerRole::Both,
    };
    let options = NodeOptions {
        worker: Some(worker_config),
        router: true,
        engine,
        ..NodeOptions::default()
    };

    let harness = TestNode::with_options("silent-workers", options, Vec::new()).await;
    with_timeout("ready", harness.node.ready()).await;
    eventually("workers are synced and the router is listed", || {
        harness.node.num_synced_workers() == 3 && num_routers(&harness) == 1
    })
    .await;

    for seed in 0..NUM_PROMPTS {
        assert_eq!(send_prompt(&harness, seed).await.0, 0);
    }
    eventually("routed prompts are indexed", || {
        harness.node.indexed_blocks() == NUM_PROMPTS as usize * 10
    })
    .await;

    for seed in 0..NUM_PROMPTS {
        assert!(send_prompt(&harness, seed).await.0 >= 160);
    }
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lora_requests_route_by_adapter_and_use_separate_blocks() {
    let harness = TestNode::start_ready("adapters-none", TestModel::slow(1), 2).await;

    let worker_config = WorkerConfig {
        model: Arc::new(TestModel::slow(1)),
        engine: "test".to_owned(),
        count: 1,
        role: WorkerRole::Both,
    };
    let engine = EngineOptions {
        adapters: vec!["law".to_owned()],
        ..EngineOptions::default()
    };
    let options = NodeOptions {
        worker: Some(worker_config),
        engine,
        ..NodeOptions::default()
    };
    let adapter_node = TestNode::with_options(
        "adapters-law",
        options,
        vec![harness.mesh.address().to_string()],
    )
    .await;
    with_timeout("ready", adapter_node.node.ready()).await;
    eventually("all workers are synced", || {
        harness.node.num_synced_workers() == 3
    })
    .await;

    let with_adapter = |adapter: &str, seed| GenerateSpec {
        adapter: Some(adapter.to_owned()),
        ..spec(prompt(seed, 161), 2)
    };
    for seed in 0..6 {
        let stream = harness
            .generate(with_adapter("law", seed))
            .await
            .expect("accepted");
        assert_eq!(stream.worker.node.as_str(), "adapters-law");
        collect_frames(stream).await.expect("completed");
    }

    // The same prompt misses the cache without the adapter and hits fully with it.
    eventually("indexed", || harness.node.indexed_blocks() == 60).await;
    let cached = async |spec| {
        let frames = harness.complete(spec).await.expect("completed");
        frames
            .iter()
            .filter_map(|frame| frame.cached_tokens)
            .sum::<u32>()
    };
    assert_eq!(cached(spec(prompt(0, 161), 2)).await, 0);
    assert_eq!(cached(with_adapter("law", 0)).await, 160);

    let error = harness
        .generate(with_adapter("poems", 0))
        .await
        .map(drop)
        .expect_err("unknown adapter");
    assert_eq!(
        error.to_string(),
        "the model `test` has no adapter `poems`; available adapters: law"
    );

    adapter_node.shutdown().await;
    eventually("the adapter's worker is removed", || {
        harness.node.client().catalog().adapter_parents.is_empty()
    })
    .await;
    let error = harness
        .generate(with_adapter("law", 0))
        .await
        .map(drop)
        .expect_err("the adapter is no longer served");
    assert!(
        error.to_string().ends_with("no adapters are available"),
        "{error}"
    );

    harness.shutdown().await;
}
