//! Live migration tests: identical output, no recomputation and no leaked blocks.

use futures::StreamExt;
use futures::future::join_all;
use starling_ids::RequestId;
use starling_protocol::load::EngineLoad;

use super::paced_model::gated_model;
use super::*;
use crate::client::GenerateStream;
use crate::tests::harness::TokenGate;
use crate::worker::context::WorkerContext;

const OUTPUT_TOKENS: u32 = 250;
/// The gate while requests start. Each late request advances its batch by about as many tokens.
const START_TOKENS: u32 = 12;
/// The gate while requests migrate. Their source generates, but neither finishes nor outgrows the
/// six spare blocks that the target reserves; tokens beyond those are recomputed.
const MIGRATION_TOKENS: u32 = 60;

fn model(gate: &TokenGate) -> Arc<dyn LoadedModel> {
    gated_model(&model_options(), gate)
}

fn request(variant: TokenId, salt: &str) -> GenerateSpec {
    let mut spec = long_spec(variant, 300 + variant * 11, salt);
    spec.stop.max_tokens = OUTPUT_TOKENS;
    spec
}

/// Starts `count` requests and reads at least `tokens` output tokens from each.
async fn start_requests(
    harness: &TestNode,
    count: u32,
    salt: &str,
    tokens: usize,
) -> Vec<(GenerateStream, Vec<GenerateFrame>)> {
    let run_one = async |variant| {
        let mut stream = harness
            .generate(request(variant, salt))
            .await
            .expect("accepted");
        let mut frames = Vec::new();
        while output_tokens(&frames).len() < tokens {
            frames.push(
                with_timeout("a frame", stream.next())
                    .await
                    .expect("stream continues")
                    .expect("no error"),
            );
        }
        (stream, frames)
    };
    join_all((0..count).map(run_one)).await
}

/// Reads the streams to completion and returns their outputs.
async fn finish_requests(streams: Vec<(GenerateStream, Vec<GenerateFrame>)>) -> Vec<Vec<TokenId>> {
    let run_one = async |(stream, mut frames): (GenerateStream, Vec<GenerateFrame>)| {
        frames.extend(collect_frames(stream).await.expect("request succeeds"));
        assert_eq!(
            frames.iter().filter(|frame| frame.finish.is_some()).count(),
            1,
            "exactly one finish reason"
        );
        assert_eq!(
            frames
                .iter()
                .filter(|frame| frame.cached_tokens.is_some())
                .count(),
            1,
            "cached tokens are reported once"
        );
        output_tokens(&frames)
    };
    join_all(streams.into_iter().map(run_one)).await
}

/// Returns the outputs without migration.
async fn baseline_outputs(harness: &TestNode, count: u32) -> Vec<Vec<TokenId>> {
    join_all((0..count).map(async |variant| {
        output_tokens(
            &harness
                .complete(request(variant, "whole"))
                .await
                .expect("request succeeds"),
        )
    }))
    .await
}

fn load(worker: &WorkerContext) -> EngineLoad {
    worker
        .engine_handle
        .get()
        .map(|engine| engine.load.borrow().load)
        .unwrap_or_default()
}

/// Opens the gate when all sequences have left `source`.
async fn open_when_migrated(gate: &TokenGate, source: &WorkerContext) {
    gate.hold_after(MIGRATION_TOKENS);
    eventually("the requests migrate", || source.num_in_flight() == 0).await;
    gate.open();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_migrates_requests_without_recomputation() {
    let gate = TokenGate::new();
    let router = TestNode::with_model("migrate-one", model(&gate), 1).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = TestNode::join_with_model("migrate-two", model(&gate), 1, seeds).await;
    eventually("both workers report load", || {
        router.node.num_synced_workers() == 2
    })
    .await;

    let expected = baseline_outputs(&router, 8).await;
    let target = &router.node.workers()[0];
    let source = &other.node.workers()[0];
    // An engine counts a step's tokens after it has delivered them.
    wait_until_released(&router).await;
    wait_until_released(&other).await;
    let before = (load(target).tokens_generated, load(source).tokens_generated);

    gate.hold_after(START_TOKENS);
    let streams = start_requests(&router, 8, "moved", 10).await;
    let on_source = streams
        .iter()
        .filter(|(stream, _)| stream.worker == *source.id())
        .count();
    assert!(
        (1..8).contains(&on_source),
        "both workers must have requests; the source has {on_source}"
    );

    let (drained, outputs, ()) = futures::join!(
        other.node.drain(HANG_TIMEOUT),
        finish_requests(streams),
        open_when_migrated(&gate, source)
    );
    assert!(drained, "drain finished in time");
    assert_eq!(outputs, expected);

    wait_until_released(&router).await;
    wait_until_released(&other).await;
    let target_load = load(target);
    let source_load = load(source);
    assert_eq!(
        (target_load.tokens_recomputed, source_load.tokens_recomputed),
        (0, 0)
    );

    let generated = (
        target_load.tokens_generated - before.0,
        source_load.tokens_generated - before.1,
    );
    assert_eq!(
        generated.0 + generated.1,
        u64::from(8 * OUTPUT_TOKENS),
        "every token was sampled once"
    );
    let unmigrated_total = on_source as u64 * u64::from(OUTPUT_TOKENS);
    assert!(
        generated.1 < unmigrated_total,
        "source generated {} of {unmigrated_total} tokens; requests must migrate before finishing",
        generated.1
    );

    with_timeout("node shutdown", other.shutdown()).await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_change_migrates_requests_unless_no_target_exists() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-role", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;
    let expected = baseline_outputs(&harness, 6).await;

    gate.hold_after(START_TOKENS);
    let streams = start_requests(&harness, 6, "moved", 4).await;
    let first = streams[0].0.worker.clone();
    let (sources, targets): (Vec<_>, Vec<_>) = harness
        .node
        .workers()
        .iter()
        .partition(|worker| *worker.id() == first);

    sources[0].set_role(WorkerRole::Prefill);
    let (outputs, ()) = futures::join!(
        finish_requests(streams),
        open_when_migrated(&gate, sources[0])
    );
    assert_eq!(outputs, expected);
    wait_until_released(&harness).await;
    assert_eq!(load(targets[0]).tokens_recomputed, 0);

    // The last decode worker finishes its requests despite the role change.
    let streams = start_requests(&harness, 4, "alone", 4).await;
    targets[0].set_role(WorkerRole::Prefill);
    assert_eq!(finish_requests(streams).await, expected[..4]);

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

fn tokens_by_choice(frames: &[GenerateFrame], choices: u32) -> Vec<Vec<TokenId>> {
    let choice_tokens = |choice| {
        frames
            .iter()
            .filter(move |frame| frame.choice == choice)
            .flat_map(|frame| &frame.tokens)
    };
    (0..choices)
        .map(|choice| choice_tokens(choice).map(|token| token.id).collect())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_choices_of_a_request_migrate() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-several", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;

    let make_spec = |variant, salt: &str| {
        let mut spec = request(variant, salt);
        spec.choices = 3;
        spec.sampling.temperature = 1.0;
        spec.sampling.seed = 7;
        spec
    };
    let expected = join_all((0..2).map(async |variant| {
        harness
            .complete(make_spec(variant, "whole"))
            .await
            .expect("request succeeds")
    }))
    .await;

    let start = async |variant| {
        let mut stream = harness
            .generate(make_spec(variant, "moved"))
            .await
            .expect("accepted");
        let mut frames = Vec::new();
        while output_tokens(&frames).len() < 12 {
            frames.push(
                with_timeout("a frame", stream.next())
                    .await
                    .expect("stream continues")
                    .expect("no error"),
            );
        }
        (stream, frames)
    };
    gate.hold_after(START_TOKENS);
    let streams = join_all((0..2).map(start)).await;

    let first = streams[0].0.worker.clone();
    let (sources, targets): (Vec<_>, Vec<_>) = harness
        .node
        .workers()
        .iter()
        .partition(|worker| *worker.id() == first);
    let before = load(targets[0]).tokens_generated;

    sources[0].set_role(WorkerRole::Prefill);
    let finish = async |(stream, mut frames): (GenerateStream, Vec<GenerateFrame>)| {
        frames.extend(collect_frames(stream).await.expect("request succeeds"));
        frames
    };
    let (outputs, ()) = futures::join!(
        join_all(streams.into_iter().map(finish)),
        open_when_migrated(&gate, sources[0])
    );
    for (frames, expected) in outputs.into_iter().zip(&expected) {
        assert_eq!(
            frames.iter().filter(|frame| frame.finish.is_some()).count(),
            3,
            "one finish reason per choice"
        );
        assert_eq!(tokens_by_choice(&frames, 3), tokens_by_choice(expected, 3));
    }
    assert!(
        load(targets[0]).tokens_generated > before,
        "the request resumed on the target"
    );

    wait_until_released(&harness).await;
    assert_eq!(load(targets[0]).tokens_recomputed, 0);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn target_crash_during_migration_loses_no_tokens() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-panic", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;
    let expected = baseline_outputs(&harness, 6).await;

    for round in 0..3 {
        gate.hold_after(START_TOKENS);
        let streams = start_requests(&harness, 6, &format!("moved-{round}"), 3 + round).await;
        let first = streams[0].0.worker.clone();
        let (sources, targets): (Vec<_>, Vec<_>) = harness
            .node
            .workers()
            .iter()
            .partition(|worker| *worker.id() == first);
        let path = format!("workers/{}", targets[0].id().index);

        sources[0].set_role(WorkerRole::Prefill);
        gate.hold_after(MIGRATION_TOKENS);
        let crash = async {
            // Crash at a different stage of the migration in each round.
            for _ in 0..round * 40 {
                tokio::task::yield_now().await;
            }
            let panicked = harness.mesh.actor_registry().inject_panic(&path).await;
            gate.open();
            panicked
        };
        let (outputs, panicked) = futures::join!(finish_requests(streams), crash);
        assert!(panicked);
        assert_eq!(outputs, expected, "round {round}");

        sources[0].set_role(WorkerRole::Both);
        eventually("both workers are serving", || {
            harness
                .node
                .client()
                .models()
                .first()
                .is_some_and(|model| model.workers == 2)
        })
        .await;
        wait_until_released(&harness).await;
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_disconnect_during_migration_leaks_nothing() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-left", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;

    gate.hold_after(START_TOKENS);
    let mut streams = start_requests(&harness, 8, "left", 2).await;
    let first = streams[0].0.worker.clone();
    let source = harness
        .node
        .workers()
        .iter()
        .find(|worker| *worker.id() == first)
        .expect("source worker");

    source.set_role(WorkerRole::Prefill);
    gate.open();
    while let Some((mut stream, _)) = streams.pop() {
        // Disconnect after a varying number of frames.
        for _ in 0..streams.len() {
            with_timeout("a frame", stream.next())
                .await
                .expect("stream continues")
                .expect("no error");
        }
        drop(stream);
    }

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn router_shard_can_trigger_migration() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-shard", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;

    let expected = baseline_outputs(&harness, 4).await;
    gate.hold_after(START_TOKENS);
    let streams = start_requests(&harness, 4, "migrated", 4).await;
    let workers: Vec<_> = harness.node.workers().iter().collect();
    let admitted = || {
        let engines = workers
            .iter()
            .filter_map(|worker| worker.engine_handle.get());
        engines
            .map(|engine| engine.load.borrow().admitted)
            .sum::<u64>()
    };
    eventually("load reports include all requests", || admitted() >= 8).await;

    let before = admitted();
    assert_eq!(harness.node.migrate_all(), 4);
    gate.hold_after(MIGRATION_TOKENS);

    // Requests may migrate in both directions and leave per-worker token counts unchanged. Count
    // admissions instead: each migration adds one.
    let (outputs, ()) = futures::join!(finish_requests(streams), async {
        eventually("a request migrates", || admitted() > before).await;
        gate.open();
    });
    assert_eq!(outputs, expected);

    wait_until_released(&harness).await;
    assert!(
        workers
            .iter()
            .all(|worker| load(worker).tokens_recomputed == 0)
    );

    harness.shutdown().await;
}

/// Returns the workers that a request was routed to, in order.
async fn selected_workers(harness: &TestNode, request: RequestId) -> Vec<WorkerId> {
    let records = harness.node.explain(request).await;
    records
        .into_iter()
        .map(|record| record.candidates[record.chosen].worker.clone())
        .collect()
}

/// Both workers are full, so migrations queue at the router shard until capacity frees up on either
/// worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_migration_never_targets_its_source() {
    let gate = TokenGate::new();
    let harness = TestNode::with_model("migrate-waits", model(&gate), 2).await;
    eventually("both workers report load", || {
        harness.node.num_synced_workers() == 2
    })
    .await;

    // Half of the requests finish early, which frees capacity for the migrations.
    let request = |variant: TokenId, salt: &str| {
        let mut spec = request(variant, salt);
        spec.stop.max_tokens = if variant.is_multiple_of(2) { 60 } else { 250 };
        spec
    };
    let expected = async |variant| {
        output_tokens(
            &harness
                .complete(request(variant, "whole"))
                .await
                .expect("request succeeds"),
        )
    };
    let expected = join_all((0..16).map(expected)).await;

    let start = async |variant: TokenId| {
        let call = harness.call(request(variant, "waits"), HANG_TIMEOUT);
        let id = call.request;
        let stream = harness
            .node
            .client()
            .generate(call)
            .await
            .expect("accepted");
        (id, stream)
    };
    gate.hold_after(1);
    let running = join_all((0..16).map(start)).await;

    // These requests queue on the workers and saturate them.
    let queued =
        join_all((16..20).map(|variant| harness.generate(request(variant, "ahead")))).await;

    let is_full = |worker: &Arc<WorkerContext>| load(worker).running == 8;
    eventually("both batches are full", || {
        harness.node.workers().iter().all(is_full)
    })
    .await;

    assert_eq!(harness.node.migrate_all(), 20);
    let (ids, streams): (Vec<_>, Vec<_>) = running
        .into_iter()
        .map(|(id, stream)| (id, (stream, Vec::new())))
        .unzip();
    let (outputs, ()) = futures::join!(finish_requests(streams), async {
        eventually("a migration is queued", || harness.node.num_queued() > 0).await;
        gate.open();
    });
    for (stream, variant) in queued.into_iter().zip(16..) {
        let frames = collect_frames(stream.expect("accepted"))
            .await
            .expect("request succeeds");
        assert_eq!(
            output_tokens(&frames).len() as u32,
            request(variant, "").stop.max_tokens
        );
    }

    let mut reroutes = 0;
    for (variant, id) in ids.into_iter().enumerate() {
        let workers = selected_workers(&harness, id).await;
        let source_count = workers
            .iter()
            .filter(|worker| **worker == workers[0])
            .count();
        assert_eq!(
            source_count, 1,
            "request {variant} was sent to its own worker: {workers:?}"
        );
        reroutes += workers.len() - 1;
    }

    assert_eq!(outputs, expected);
    assert!(reroutes > 0, "at least one migration found a target");

    wait_until_released(&harness).await;
    harness.shutdown().await;
}

/// With every target also draining, requests must neither be lost nor migrate in a loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_finish_when_all_workers_drain() {
    let gate = TokenGate::new();
    let router = TestNode::with_model("drain-one", model(&gate), 2).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = TestNode::join_with_model("drain-two", model(&gate), 2, seeds).await;
    eventually("all workers report load", || {
        router.node.num_synced_workers() == 4
    })
    .await;
    let expected = baseline_outputs(&router, 8).await;
    gate.hold_after(START_TOKENS);
    let streams = start_requests(&router, 8, "drained", 4).await;
    let drains = futures::future::join(
        other.node.drain(HANG_TIMEOUT),
        router.node.drain(HANG_TIMEOUT),
    );
    let (outputs, drained, ()) = futures::join!(finish_requests(streams), drains, async {
        eventually("no worker is listed", || {
            router.node.client().models().is_empty()
        })
        .await;
        gate.open();
    });
    assert_eq!(drained, (true, true), "both drains finished in time");
    assert_eq!(outputs, expected);
    wait_until_released(&router).await;
    wait_until_released(&other).await;
    with_timeout("node shutdown", other.shutdown()).await;
    router.shutdown().await;
}
