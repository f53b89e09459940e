//! Tests of the router shard actor.

mod ejection;
mod load_balance;
mod multi_gateway;
mod queue;
mod sharding;

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use starling_protocol::generate::GenerateError;
use starling_protocol::session::TurnEnding;

use crate::router::scheduling::queue::QueueConfig;
use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec, with_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_is_routed_to_worker_with_cached_prefix() {
    let model = TestModel {
        prefill_time_per_token: Duration::from_micros(100),
        ..TestModel::slow(1)
    };
    let harness = TestNode::start_ready("shard-prefix", model, 2).await;

    let mut prefix_owners = HashMap::new();
    for seed in 0..6 {
        let stream = harness
            .generate(spec(prompt(seed * 100, 320), 2))
            .await
            .expect("accepted");
        prefix_owners.insert(seed, stream.worker.clone());
        collect_frames(stream).await.expect("completed");
    }
    eventually("all blocks indexed", || {
        harness.node.indexed_blocks() == 6 * 20
    })
    .await;

    for round in 0..3 {
        for seed in 0..6 {
            let stream = harness
                .generate(spec(prompt(seed * 100, 320), 2))
                .await
                .expect("accepted");
            assert_eq!(stream.worker, prefix_owners[&seed], "round {round}");
            assert_eq!(stream.hit_blocks, 20);
            let frames = collect_frames(stream).await.expect("completed");
            assert!(frames[0].cached_tokens.expect("reported") >= 304);
        }
    }

    assert_eq!(
        prefix_owners
            .values()
            .map(|worker| worker.index)
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        2
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_is_balanced_evenly() {
    // Once a step ends, the router rightly prefers whichever worker finishes its prefills first.
    let harness = TestNode::start_ready("shard-burst", TestModel::with_endless_step(), 4).await;
    let calls = (0..64).map(|seed| harness.generate(spec(prompt(seed * 40, 4), 1)));
    let streams: Vec<_> = join_all(calls)
        .await
        .into_iter()
        .map(|stream| stream.expect("accepted"))
        .collect();
    let mut counts = HashMap::new();
    for stream in &streams {
        *counts.entry(stream.worker.index).or_insert(0u32) += 1;
    }
    assert!(
        counts.len() == 4 && counts.values().all(|count| (15..=17).contains(count)),
        "{counts:?}"
    );
    assert_eq!(harness.node.num_reservations(), 64);
    drop(streams);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_requests_use_every_worker() {
    let harness = TestNode::start_ready("shard-paced", TestModel::slow(1), 4).await;
    let mut counts = [0u32; 4];
    for seed in 0..200 {
        let stream = harness
            .generate(spec(prompt(seed * 19, 64), 1))
            .await
            .expect("accepted");
        counts[usize::from(stream.worker.index)] += 1;
        collect_frames(stream).await.expect("completed");
    }
    assert!(
        counts.iter().all(|count| (30..=70).contains(count)),
        "{counts:?}"
    );
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_or_indexer_panic_fails_no_request() {
    let model = TestModel::slow(2);
    let gate = model.gate.clone();
    let harness = TestNode::start_ready("shard-inject", model, 2).await;
    for path in ["router/shard", "router/indexer"] {
        gate.hold_after(100);
        let running = harness
            .generate(spec(prompt(1, 100), 200))
            .await
            .expect("accepted");
        assert!(harness.mesh.actor_registry().inject_panic(path).await);

        for seed in 0..10 {
            assert_eq!(
                harness
                    .complete(spec(prompt(seed, 60), 2))
                    .await
                    .expect("request succeeds during the restart")
                    .len(),
                2
            );
        }
        eventually("restarted", || harness.restarts(path) == 1).await;

        gate.open();
        assert_eq!(
            collect_frames(running).await.expect("unaffected").len(),
            200
        );
    }

    eventually("both workers resynced", || {
        harness.node.num_synced_workers() == 2
    })
    .await;
    eventually("index rebuilt from snapshots", || {
        harness.node.indexed_blocks() > 0
    })
    .await;

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_routes_locally_without_a_shard() {
    let harness = TestNode::start("shard-none", TestModel::new(), 2, false).await;
    with_timeout("ready", harness.node.ready()).await;
    for seed in 0..10 {
        assert_eq!(
            harness
                .complete(spec(prompt(seed, 60), 2))
                .await
                .expect("served")
                .len(),
            2
        );
    }
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_request_after_model_is_listed_succeeds() {
    for round in 0..5 {
        let harness =
            TestNode::start(&format!("shard-first-{round}"), TestModel::new(), 1, true).await;
        eventually("listed", || !harness.node.client().models().is_empty()).await;
        assert_eq!(
            harness
                .complete(spec(prompt(1, 60), 2))
                .await
                .expect("routed")
                .len(),
            2
        );
        harness.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_requests_release_their_reservations() {
    let model = TestModel {
        max_num_seqs: 1,
        max_waiting: 1,
        ..TestModel::slow(5)
    };
    let gate = model.gate.clone();
    gate.hold_after(1);
    let harness = TestNode::with_queue(
        "shard-elsewhere",
        model,
        2,
        QueueConfig {
            capacity: Some(0),
            ..QueueConfig::default()
        },
    )
    .await;

    // Each worker accepts at least one request. Excess requests are rejected as overloaded.
    let calls = (0..8).map(|seed| harness.generate(spec(prompt(seed, 40), 30)));
    let (accepted, rejected): (Vec<_>, Vec<_>) =
        join_all(calls).await.into_iter().partition(Result::is_ok);
    assert!(
        (2..=4).contains(&accepted.len()),
        "{} accepted",
        accepted.len()
    );
    for error in rejected.into_iter().filter_map(Result::err) {
        assert!(
            matches!(error, GenerateError::Overloaded { .. }),
            "{error:?}"
        );
    }

    eventually("only accepted requests hold reservations", || {
        harness.node.num_reservations() == accepted.len()
    })
    .await;

    gate.open();
    for stream in accepted {
        assert_eq!(
            collect_frames(stream.expect("accepted"))
                .await
                .expect("completed")
                .len(),
            30
        );
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokenizer_is_fetched_and_verified() {
    let harness = TestNode::start_ready("shard-bundle", TestModel::new(), 1).await;
    let card = harness.node.client().models()[0].card.clone();
    let client = harness.node.client();
    let (first, second) = futures::join!(
        client.tokenizer_bundle(&card),
        client.tokenizer_bundle(&card)
    );
    let first = first.expect("fetched");
    let second = second.expect("fetched");
    assert_eq!(first.digest(), card.bundle_digest);
    assert_eq!(second.digest(), card.bundle_digest);
    let unknown = starling_protocol::model::ModelCard {
        bundle_digest: "0".repeat(64),
        ..card
    };
    assert!(matches!(
        client.tokenizer_bundle(&unknown).await,
        Err(GenerateError::Unavailable(_))
    ));
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_decision_can_be_explained() {
    let harness = TestNode::start_ready("shard-why", TestModel::new(), 2).await;
    let request = starling_ids::RequestId(42);
    let trace = starling_protocol::decision_trace::DecisionTrace::default();
    let call = crate::client::GenerateCall {
        timeouts: Default::default(),
        request,
        spec: spec(prompt(1, 60), 1),
        part: Default::default(),
        time_left: HANG_TIMEOUT,
        trace_parent: None,
        baggage: Default::default(),
        tenant: String::new(),
        priority: 0,
        weight: 1,
        tokens_per_minute: None,
        session: None,
        ending: Default::default(),
        origin: Default::default(),
        constraints: Default::default(),
        trace: Some(trace.clone()),
        attempts: Default::default(),
        until_routed: Default::default(),
    };

    let stream = harness
        .node
        .client()
        .generate(call)
        .await
        .expect("accepted");

    let records = harness.node.explain(request).await;
    assert_eq!(records.len(), 1);
    assert_eq!(
        records[0].candidates[records[0].chosen].worker,
        stream.worker
    );

    collect_frames(stream).await.expect("completed");
    harness.wait_until_idle().await;
    let record = harness.node.explain(request).await.remove(0);
    assert_eq!(
        (record.workers, record.policy.as_str(), record.prompt_tokens),
        (2, "starling", 60)
    );
    let outcome = record.outcome.expect("the outcome is recorded");
    assert_eq!(
        (
            outcome.cached_tokens,
            outcome.output_tokens,
            outcome.resumed
        ),
        (0, 1, 0)
    );
    assert!(outcome.ttft_ms > 0.0 && outcome.ttft_ms <= outcome.total_ms);

    // The client's trace matches the shard's record.
    assert_eq!(trace.records(), [record]);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tool_call_found_in_the_last_frame_is_reported() {
    let harness = TestNode::start_ready("shard-ending", TestModel::new(), 1).await;
    let call = harness.call(spec(prompt(1, 60), 1), HANG_TIMEOUT);
    let request = call.request;
    let ending = call.ending.clone();
    let mut stream = harness
        .node
        .client()
        .generate(call)
        .await
        .expect("accepted");

    while let Some(frame) = stream.next().await {
        if frame.expect("a frame").finish.is_some() {
            ending.record(TurnEnding::ToolCall);
        }
    }

    harness.wait_until_idle().await;
    let record = harness.node.explain(request).await.remove(0);
    let outcome = record.outcome.expect("the outcome is recorded");
    assert_eq!(outcome.ending, TurnEnding::ToolCall);
    harness.shutdown().await;
}
