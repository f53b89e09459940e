//! Tests supervision of panics outside message handlers, and of engines that are slow but not hung.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateError;

use crate::router::policy::{PolicyConfig, Scorer, ScoringContext};
use crate::router::workers::table::WorkerSlot;
use crate::supervision_tree::NodeOptions;
use crate::tests::harness::{
    ENDLESS, LONG_STEP_TOKEN, TestModel, TestNode, collect_frames, eventually, prompt, spec,
    with_timeout,
};
use crate::worker::config::WorkerConfig;

/// Panics until its counter reaches zero.
#[derive(Debug, Clone)]
struct PanickingScorer(Arc<AtomicUsize>);

impl Scorer for PanickingScorer {
    fn name(&self) -> &'static str {
        "panicking"
    }

    fn cost(&self, _context: &ScoringContext<'_>, _slot: WorkerSlot) -> f64 {
        let remaining = self
            .0
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |count| {
                count.checked_sub(1)
            });
        assert!(remaining.is_err(), "injected scorer panic");
        0.0
    }
}

async fn start(name: &str, model: TestModel, options: NodeOptions) -> TestNode {
    let worker = WorkerConfig {
        model: Arc::new(model),
        engine: "test".to_owned(),
        count: 1,
        role: WorkerRole::Both,
    };
    let harness = TestNode::with_options(
        name,
        NodeOptions {
            worker: Some(worker),
            router: true,
            ..options
        },
        Vec::new(),
    )
    .await;
    harness.wait_for_workers(1).await;
    harness
}

fn with_panicking_scorer(panics: Arc<AtomicUsize>) -> NodeOptions {
    let policy = PolicyConfig::default().with_scorer(PanickingScorer(panics));
    NodeOptions {
        policy,
        ..NodeOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scorer_panic_restarts_the_shard_and_queued_requests_complete() {
    let panics = Arc::new(AtomicUsize::new(0));
    let model = TestModel {
        max_num_seqs: 1,
        ..TestModel::slow(5)
    };
    let harness = start("scorer-once", model, with_panicking_scorer(panics.clone())).await;

    let running =
        join_all((0..2).map(|seed| harness.generate(spec(prompt(seed, 40), ENDLESS)))).await;
    let queued = join_all((2..6).map(|seed| harness.complete(spec(prompt(seed, 40), 3))));
    let trigger = async {
        eventually("four requests are queued", || {
            harness.node.num_queued() == 4
        })
        .await;
        panics.store(1, Ordering::SeqCst);
        drop(running);
    };

    let (responses, ()) = tokio::join!(queued, trigger);
    for response in responses {
        assert_eq!(response.unwrap().len(), 3);
    }
    eventually("the shard restarts", || {
        harness.restarts("router/shard") == 1
    })
    .await;

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_scorer_panics_fail_no_request_and_restart_only_the_shard() {
    let panics = Arc::new(AtomicUsize::new(usize::MAX));
    let harness = start(
        "scorer-always",
        TestModel::slow(20),
        with_panicking_scorer(panics),
    )
    .await;

    with_timeout("the shard exceeds the default restart limit", async {
        while harness.restarts("router/shard") < 6 {
            assert_eq!(
                harness
                    .complete(spec(prompt(1, 40), 2))
                    .await
                    .unwrap()
                    .len(),
                2
            );
        }
    })
    .await;

    for row in harness.mesh.actor_registry().snapshot() {
        assert!(row.restarts == 0 || row.path == "router/shard", "{row:?}");
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_task_panic_restarts_the_indexer_and_rebuilds_the_index() {
    let harness = TestNode::start_ready("indexer-task", TestModel::new(), 1).await;
    harness.complete(spec(prompt(1, 64), 1)).await.unwrap();
    eventually("the prompt is indexed", || {
        harness.node.indexed_blocks() == 4
    })
    .await;

    harness
        .node
        .shard
        .as_ref()
        .unwrap()
        .index
        .inject_task_panic();
    eventually("the indexer restarts", || {
        harness.restarts("router/indexer") == 1
    })
    .await;

    harness.complete(spec(prompt(2, 64), 1)).await.unwrap();
    eventually("both prompts are indexed", || {
        harness.node.indexed_blocks() == 8
    })
    .await;

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_task_panic_restarts_the_worker_and_streams_resume() {
    let model = TestModel::slow(5);
    let gate = model.gate.clone();
    let harness = TestNode::start_ready("worker-task", model, 1).await;

    gate.hold_after(50);
    let stream = harness.generate(spec(prompt(1, 40), 100)).await.unwrap();
    harness.node.workers()[0]
        .engine_handle
        .get()
        .unwrap()
        .tasks
        .spawn(async { panic!("injected") });
    eventually("the worker restarts", || harness.restarts("workers/0") == 1).await;

    gate.open();
    assert_eq!(collect_frames(stream).await.unwrap().len(), 100);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn step_longer_than_the_stall_timeout_is_not_a_hang_and_admission_continues() {
    let model = TestModel::new();
    let long_step = model.long_step.clone();
    long_step.store(true, Ordering::SeqCst);
    let mut options = NodeOptions::default();
    options.engine.stall.timeout = Duration::from_secs(3);
    let harness = start("long-step", model, options).await;

    let long = harness
        .generate(spec(vec![LONG_STEP_TOKEN], 2))
        .await
        .unwrap();

    // The engine is mid-step, so the worker accepts these requests only when its wait for the
    // engine times out. By then the step has outlasted the stall timeout.
    let (valid, empty) = tokio::join!(
        harness.generate(spec(prompt(1, 40), 2)),
        harness.generate(spec(Vec::new(), 2))
    );
    long_step.store(false, Ordering::SeqCst);

    assert_eq!(collect_frames(long).await.unwrap().len(), 2);
    assert_eq!(collect_frames(valid.unwrap()).await.unwrap().len(), 2);
    let rejected = async { collect_frames(empty?).await }.await;
    assert!(
        matches!(rejected, Err(GenerateError::Invalid { .. })),
        "{rejected:?}"
    );
    assert_eq!(harness.restarts("workers/0"), 0);

    harness.shutdown().await;
}
