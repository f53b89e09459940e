//! Panics outside message handlers, and engines that are slow but not hung.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use crate::test_harness::LONG_STEP_TOKEN;
use crate::test_harness::Rig;
use crate::test_harness::TestModel;
use crate::test_harness::all;
use crate::test_harness::eventually;
use crate::test_harness::prompt;
use crate::test_harness::spec;
use crate::test_harness::within;
use crate::tree::NodeOptions;
use crate::worker::config::WorkerRole;
use starling_protocol::disagg::Role;
use starling_protocol::generate::GenerateError;
use starling_router::workers::table::Slot;
use starling_router::policy::Part;
use starling_router::policy::PolicyConfig;
use starling_router::policy::Question;
use starling_router::policy::Scorer;

/// Panics as many times as its counter says.
#[derive(Debug)]
struct PanickingScorer(Arc<AtomicUsize>);

impl Scorer for PanickingScorer {
    fn name(&self) -> &'static str {
        "panicking"
    }

    fn cost(&self, _question: &Question<'_>, _slot: Slot) -> f64 {
        let remaining = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |count| count.checked_sub(1));
        assert!(remaining.is_err(), "injected scorer panic");
        0.0
    }
}

async fn start(name: &str, model: TestModel, options: NodeOptions) -> Rig {
    let worker = WorkerRole { model: Arc::new(model), engine: "test".to_owned(), count: 1, duty: Role::Both };
    let rig = Rig::begin(name, NodeOptions { worker: Some(worker), router: true, ..options }, Vec::new()).await;
    rig.heard(1).await;
    rig
}

fn with_panicking_scorer(panics: Arc<AtomicUsize>) -> NodeOptions {
    let policy = PolicyConfig { scorers: vec![Part::named("panicking")], ..PolicyConfig::default() };
    let policy = policy.with_scorer("panicking", move |_| Ok(PanickingScorer(panics.clone())));
    NodeOptions { policy, ..NodeOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scorer_panic_restarts_the_shard_and_queued_requests_complete() {
    let panics = Arc::new(AtomicUsize::new(0));
    let model = TestModel { sequences_max: 1, ..TestModel::slow(5) };
    let rig = start("scorer-once", model, with_panicking_scorer(panics.clone())).await;
    let running = join_all((0..2).map(|kind| rig.generate(spec(prompt(kind, 40), 4_000)))).await;
    let queued = join_all((2..6).map(|kind| rig.complete(spec(prompt(kind, 40), 3))));
    let trigger = async {
        eventually("four requests are queued", || rig.node.waiting() == 4).await;
        panics.store(1, Ordering::SeqCst);
        drop(running);
    };
    let (responses, ()) = tokio::join!(queued, trigger);
    for response in responses {
        assert_eq!(response.unwrap().len(), 3);
    }
    eventually("the shard restarts", || rig.restarts("router/shard") == 1).await;
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_scorer_panics_fail_no_request_and_restart_only_the_shard() {
    let panics = Arc::new(AtomicUsize::new(usize::MAX));
    let rig = start("scorer-always", TestModel::slow(20), with_panicking_scorer(panics)).await;
    within("the shard exceeds the default restart limit", async {
        while rig.restarts("router/shard") < 6 {
            assert_eq!(rig.complete(spec(prompt(1, 40), 2)).await.unwrap().len(), 2);
        }
    })
    .await;
    for row in rig.mesh.book().snapshot() {
        assert!(row.restarts == 0 || row.path == "router/shard", "{row:?}");
    }
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_task_panic_restarts_the_indexer_and_rebuilds_the_index() {
    let rig = Rig::ready("indexer-task", TestModel::new(), 1).await;
    rig.complete(spec(prompt(1, 64), 1)).await.unwrap();
    eventually("the prompt is indexed", || rig.node.indexed_blocks() == 4).await;
    rig.node.shard.as_ref().unwrap().knowledge.inject_task_panic();
    eventually("the indexer restarts", || rig.restarts("router/indexer") == 1).await;
    rig.complete(spec(prompt(2, 64), 1)).await.unwrap();
    eventually("both prompts are indexed", || rig.node.indexed_blocks() == 8).await;
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_task_panic_restarts_the_worker_and_streams_resume() {
    let rig = Rig::ready("worker-task", TestModel::slow(5), 1).await;
    let stream = rig.generate(spec(prompt(1, 40), 100)).await.unwrap();
    rig.node.workers()[0].seat.now().unwrap().tasks.spawn(async { panic!("injected") });
    assert_eq!(all(stream).await.unwrap().len(), 100);
    eventually("the worker restarts", || rig.restarts("workers/0") == 1).await;
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn step_longer_than_the_stall_timeout_is_not_a_hang_and_admission_continues() {
    let model = TestModel::new();
    let long_step = model.long_step.clone();
    long_step.store(true, Ordering::SeqCst);
    let mut options = NodeOptions::default();
    options.engine.stall.timeout = Duration::from_secs(3);
    let rig = start("long-step", model, options).await;
    let long = rig.generate(spec(vec![LONG_STEP_TOKEN], 2)).await.unwrap();
    // Both are accepted only after the admission wait, which is longer than the stall timeout.
    let (valid, empty) = tokio::join!(rig.generate(spec(prompt(1, 40), 2)), rig.generate(spec(Vec::new(), 2)));
    long_step.store(false, Ordering::SeqCst);
    assert_eq!(all(long).await.unwrap().len(), 2);
    assert_eq!(all(valid.unwrap()).await.unwrap().len(), 2);
    let rejected = async { all(empty?).await }.await;
    assert!(matches!(rejected, Err(GenerateError::Invalid { .. })), "{rejected:?}");
    assert_eq!(rig.restarts("workers/0"), 0);
    rig.end().await;
}
