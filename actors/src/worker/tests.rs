use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryFutureExt};
use starling_cluster::discovery::Lifecycle;
use starling_cluster::transport::stream::{
    Context, IncomingStream, RpcErrorKind, StreamError, StreamHandler,
};
use starling_ids::{Incarnation, RequestId};
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateError, WorkerRequest};
use starling_protocol::sampling::FinishReason;

use super::*;
use crate::router::scheduling::queue::QueueConfig;
use crate::tests::harness::{
    ENDLESS, ERROR_TOKEN, HANG_TIMEOUT, PANIC_TOKEN, TestModel, TestNode, collect_frames,
    eventually, prompt, spec, with_timeout,
};
use crate::worker::engine_handle::command::EngineCommand;
use crate::worker::engine_handle::migration::InboundMigration;
use crate::worker::engine_handle::request::RequestOutput;

fn restarted(harness: &TestNode, path: &str) -> impl FnMut() -> bool {
    let registry = harness.mesh.actor_registry().clone();
    let path = path.to_owned();
    move || {
        registry
            .snapshot()
            .iter()
            .any(|row| row.path == path && row.restarts == 1)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_tokens_in_order_with_finish_reason() {
    let harness = TestNode::start_ready("worker-order", TestModel::new(), 1).await;
    let frames = harness
        .complete(spec(prompt(1, 40), 20))
        .await
        .expect("request succeeds");

    let tokens: Vec<_> = frames
        .iter()
        .flat_map(|frame| frame.tokens.iter().map(|token| token.id))
        .collect();
    assert_eq!(tokens, (1..=20).collect::<Vec<_>>());
    assert_eq!(frames[0].cached_tokens, Some(0));
    let finishes: Vec<_> = frames.iter().filter_map(|frame| frame.finish).collect();
    assert_eq!(finishes, [FinishReason::Length]);

    let again = harness
        .complete(spec(prompt(1, 40), 1))
        .await
        .expect("request succeeds");
    assert_eq!(
        again[0].cached_tokens,
        Some(32),
        "two full blocks of the first prompt"
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_choice_has_its_own_frames_and_its_own_seed() {
    let harness = TestNode::start_ready("worker-choices", TestModel::new(), 1).await;
    let mut request = spec(prompt(1, 20), 5);
    request.choices = 3;
    request.sampling.seed = 7;
    let frames = harness.complete(request).await.expect("request succeeds");

    for choice in 0..3 {
        let choice_frames: Vec<_> = frames
            .iter()
            .filter(|frame| frame.choice == choice)
            .collect();
        let tokens: Vec<_> = choice_frames
            .iter()
            .flat_map(|frame| frame.tokens.iter().map(|token| token.id))
            .collect();
        assert_eq!(
            tokens,
            (1..=5)
                .map(|index| (7 + choice) * 1_000 + index)
                .collect::<Vec<_>>()
        );
        assert_eq!(
            choice_frames
                .iter()
                .filter(|frame| frame.finish.is_some())
                .count(),
            1
        );
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_disconnect_frees_sequences() {
    let harness = TestNode::start_ready("worker-cancel", TestModel::slow(5), 1).await;
    let engine = harness.node.workers()[0]
        .engine_handle
        .get()
        .expect("engine is running");
    let running = || engine.load.borrow().load.running;

    let mut stream = harness
        .generate(spec(prompt(1, 20), ENDLESS))
        .await
        .expect("accepted");
    with_timeout("a token", stream.next())
        .await
        .expect("a frame")
        .expect("a token");
    assert_eq!(harness.node.in_flight(), 1);

    drop(stream);
    harness.wait_until_idle().await;
    eventually("the sequence is canceled", || running() == 0).await;

    // Disconnect before the first token, then before the worker accepts.
    drop(
        harness
            .generate(spec(prompt(2, 20), ENDLESS))
            .await
            .expect("accepted"),
    );
    drop(
        tokio::time::timeout(
            Duration::from_micros(50),
            harness.generate(spec(prompt(3, 20), ENDLESS)),
        )
        .await,
    );
    harness.wait_until_idle().await;
    eventually("the sequences are canceled", || running() == 0).await;

    drop(engine);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_client_does_not_block_other_requests() {
    let harness = TestNode::start_ready("worker-slow-reader", TestModel::new(), 1).await;
    let stuck = harness
        .generate(spec(prompt(1, 20), 2_000))
        .await
        .expect("accepted");
    let frames = harness
        .complete(spec(prompt(2, 20), 500))
        .await
        .expect("request succeeds");
    assert_eq!(frames.len(), 500);
    let buffered_frames = collect_frames(stuck)
        .await
        .expect("buffered output is complete");
    assert_eq!(buffered_frames.len(), 2_000);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_stale_incarnation() {
    let harness = TestNode::start_ready("worker-stale", TestModel::new(), 1).await;

    let shared = &harness.node.workers()[0];
    let incarnation = Incarnation(shared.incarnation.0 + 1);
    let request = WorkerRequest {
        spec: spec(prompt(1, 20), 1),
        worker: shared.id.clone(),
        incarnation,
        source: None,
        migrate_from: None,
        supports_migration: false,
        is_continuation: false,
    };
    let body = Bytes::from(rmp_serde::to_vec(&request).expect("encodes"));

    let context = Context::new(RequestId(1), HANG_TIMEOUT);
    let local_node = (harness.mesh.node(), harness.mesh.incarnation());
    let error = harness
        .mesh
        .open(
            local_node.0,
            local_node.1,
            &endpoints::worker_generate(0),
            context,
            body,
        )
        .await
        .expect_err("rejected");

    assert!(
        matches!(&error, StreamError::Rejected(fault) if fault.kind == RpcErrorKind::StaleIncarnation),
        "{error}"
    );
    harness.shutdown().await;
}

/// Records each request's context and delegates to the inner handler.
struct RecordingHandler(Arc<dyn StreamHandler>, std::sync::mpsc::Sender<Context>);

impl StreamHandler for RecordingHandler {
    fn open(&self, incoming: IncomingStream) -> futures::future::BoxFuture<'static, ()> {
        self.1
            .send(incoming.context.clone())
            .expect("receiver is open");
        self.0.open(incoming)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_context_propagates_to_worker() {
    let harness = TestNode::start_ready("worker-context", TestModel::new(), 1).await;

    let handler = harness
        .mesh
        .endpoints()
        .get(&endpoints::worker_generate(0))
        .expect("a worker");
    let (sender, contexts) = std::sync::mpsc::channel();
    harness.mesh.endpoints().serve(
        endpoints::worker_generate(0),
        Arc::new(RecordingHandler(handler, sender)),
    );

    let mut call = harness.call(spec(prompt(1, 20), 1), HANG_TIMEOUT);
    call.trace_parent = Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned());
    call.baggage.set("user", "Ada").expect("fits");
    call.tenant = "acme".to_owned();
    call.priority = 2;
    let sent = call.clone();

    collect_frames(
        harness
            .node
            .client()
            .generate(call)
            .await
            .expect("accepted"),
    )
    .await
    .expect("request succeeds");

    let context = contexts.try_recv().expect("one request");
    assert_eq!(
        (context.request, &context.trace_parent),
        (sent.request, &sent.trace_parent)
    );
    assert_eq!(
        (&context.tenant, context.priority, &context.baggage),
        (&sent.tenant, 2, &sent.baggage)
    );
    assert!(context.time_left <= sent.time_left);

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_worker_rejects_at_admission() {
    let model = TestModel {
        max_num_seqs: 1,
        max_waiting: 1,
        ..TestModel::slow(5)
    };
    let harness = TestNode::with_queue(
        "worker-full",
        model,
        1,
        QueueConfig {
            capacity: Some(0),
            ..QueueConfig::default()
        },
    )
    .await;

    let mut first = harness
        .generate(spec(prompt(1, 20), ENDLESS))
        .await
        .expect("accepted");
    with_timeout("the request starts", first.next())
        .await
        .expect("a frame")
        .expect("a token");
    let second = harness
        .generate(spec(prompt(2, 20), 1))
        .await
        .expect("the second request is queued");

    let error = harness
        .generate(spec(prompt(3, 20), 1))
        .await
        .expect_err("rejected");
    assert!(
        matches!(error, GenerateError::Overloaded { retry_after_ms, .. } if retry_after_ms > 0),
        "{error:?}"
    );

    drop(first);
    assert_eq!(
        collect_frames(second)
            .await
            .expect("the queued request completes")
            .len(),
        1
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_are_client_errors() {
    let harness = TestNode::start_ready("worker-bad", TestModel::new(), 1).await;
    let empty_prompt_error = harness
        .generate(spec(Vec::new(), 1))
        .await
        .expect_err("rejected");
    assert!(
        matches!(&empty_prompt_error, GenerateError::Invalid { param: Some(param), .. } if param == "prompt"),
        "{empty_prompt_error:?}"
    );

    let long_prompt_error = harness
        .generate(spec(prompt(1, 5_000), 1))
        .await
        .expect_err("rejected");
    assert_eq!(
        long_prompt_error,
        GenerateError::ContextLength {
            prompt: 5_000,
            context: 4_096
        }
    );

    let mut unknown = spec(prompt(1, 20), 1);
    unknown.model = starling_ids::ModelId::new("other").expect("name");
    assert!(matches!(
        harness.generate(unknown).await,
        Err(GenerateError::UnknownModel(_))
    ));

    let mut many = spec(prompt(1, 20), 1);
    many.choices = 17;
    assert!(
        matches!(harness.generate(many).await, Err(GenerateError::Invalid { param: Some(param), .. }) if param == "n")
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequence_error_fails_request_instead_of_truncating() {
    let harness = TestNode::start_ready("worker-error", TestModel::new(), 1).await;
    let error = harness
        .complete(spec(vec![1, 2, ERROR_TOKEN], 5))
        .await
        .expect_err("failed");
    assert!(matches!(error, GenerateError::Internal(_)), "{error:?}");
    assert_eq!(
        harness
            .complete(spec(prompt(1, 20), 3))
            .await
            .expect("the worker keeps serving")
            .len(),
        3
    );
    assert_eq!(harness.restarts("workers/0"), 0);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_request_fails_and_other_requests_recover() {
    let harness = TestNode::start_ready("worker-panic", TestModel::slow(2), 1).await;
    let running = harness
        .generate(spec(prompt(1, 40), 1_000))
        .await
        .expect("accepted");

    let error = harness
        .complete(spec(vec![1, 2, PANIC_TOKEN], 5))
        .await
        .expect_err("failed");
    assert!(
        matches!(&error, GenerateError::WorkerLost { reason, .. } if reason.contains("or restarting")),
        "{error:?}"
    );
    eventually("the worker restarts three times", || {
        harness.restarts("workers/0") == 3
    })
    .await;

    let tokens: Vec<_> = collect_frames(running)
        .await
        .expect("stream continues")
        .into_iter()
        .flat_map(|frame| frame.tokens)
        .collect();
    assert!(
        tokens.iter().map(|token| token.id).eq(1..=1_000),
        "no token lost, none repeated"
    );

    let frames = harness
        .complete(spec(prompt(1, 40), 3))
        .await
        .expect("the worker recovers");
    assert_eq!(frames.len(), 3);

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_panic_fails_no_requests() {
    let model = TestModel::slow(2);
    let gate = model.gate.clone();
    let harness = TestNode::start_ready("worker-inject", model, 2).await;

    gate.hold_after(150);
    let mut streams = Vec::new();
    for variant in 0..4 {
        streams.push(
            harness
                .generate(spec(prompt(variant, 40), 300))
                .await
                .expect("accepted"),
        );
    }

    let affected = streams
        .iter()
        .filter(|stream| stream.worker.index == 0)
        .count();
    assert!(
        (1..4).contains(&affected),
        "worker 0 has {affected} of 4 requests"
    );

    assert!(
        harness
            .mesh
            .actor_registry()
            .inject_panic("workers/0")
            .await
    );
    eventually("restarted", restarted(&harness, "workers/0")).await;
    gate.open();

    for stream in streams {
        let frames = collect_frames(stream)
            .await
            .expect("affected requests fail over");
        assert!(
            frames
                .iter()
                .flat_map(|frame| &frame.tokens)
                .map(|token| token.id)
                .eq(1..=300)
        );
    }

    assert_eq!(
        harness
            .complete(spec(prompt(9, 40), 3))
            .await
            .expect("the other worker serves")
            .len(),
        3
    );

    eventually("both workers are serving", || {
        harness
            .node
            .client()
            .models()
            .first()
            .is_some_and(|model| model.workers == 2)
    })
    .await;

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_finishes_running_requests_and_rejects_new_ones() {
    let model = TestModel::slow(3);
    let gate = model.gate.clone();
    let harness = TestNode::start_ready("worker-drain", model, 2).await;

    gate.hold_after(50);
    let first = harness
        .generate(spec(prompt(1, 40), 100))
        .await
        .expect("accepted");
    let second = harness
        .generate(spec(prompt(2, 40), 100))
        .await
        .expect("accepted");

    let (drained, first, second, ()) = futures::join!(
        harness.node.drain(HANG_TIMEOUT),
        collect_frames(first),
        collect_frames(second),
        async {
            eventually("not listed", || harness.node.client().models().is_empty()).await;
            let error = harness
                .generate(spec(prompt(3, 40), 1))
                .await
                .expect_err("rejected while draining");
            assert!(matches!(error, GenerateError::Unavailable(_)), "{error:?}");
            gate.open();
        }
    );

    assert!(drained);
    assert_eq!(
        (
            first.expect("request completes").len(),
            second.expect("request completes").len()
        ),
        (100, 100)
    );
    for worker in harness.node.workers() {
        assert_eq!(worker.state().lifecycle(), Lifecycle::Drained);
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_fails_at_deadline() {
    let harness = TestNode::start_ready("worker-deadline", TestModel::slow(10), 1).await;

    // The error is the same whether the deadline passes before or after the worker accepts.
    for timeout in [Duration::from_millis(1), Duration::from_secs(1)] {
        let accepted = harness.generate_with_timeout(spec(prompt(1, 20), ENDLESS), timeout);
        let result = accepted.and_then(collect_frames).await;
        assert_eq!(result, Err(GenerateError::Deadline), "{timeout:?}");
    }

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_transfer_without_a_step_is_followed_by_an_audit() {
    let harness = TestNode::start_ready("transfer-audit", TestModel::new(), 1).await;
    let worker = &harness.node.workers()[0];
    let engine = worker.engine_handle.get().expect("the worker is running");
    let mut audits = engine.inventory.clone();
    let first = with_timeout("the first audit ends", audits.changed());
    first.await.expect("the worker is running");

    let reserved = engine.reserve_blocks(Vec::new(), Vec::new().into(), 1);
    // The test engine has no KV pool, but the command still runs between steps.
    assert!(reserved.await.expect("the engine responds").is_none());

    let second = with_timeout("another audit ends", audits.changed());
    second.await.expect("the worker is running");
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_without_blocks_for_a_choice_fails_over_instead_of_blaming_the_prompt() {
    let harness = TestNode::start_ready("worker-mismatch", TestModel::new(), 1).await;
    let worker = &harness.node.workers()[0];
    let engine = worker.engine_handle.get().expect("the engine runs");
    let (engine_request, mut outputs) = engine.new_request(
        spec(prompt(1, 40), 5),
        worker.model.card().hash_seed,
        Context::new(RequestId(1), HANG_TIMEOUT),
    );

    let migration = InboundMigration {
        engine_request,
        migrated_blocks: Vec::new(),
    };
    let command = EngineCommand::MigrateIn(Box::new(migration));
    engine
        .mailbox
        .try_send(command)
        .expect("the queue has room");

    let output = with_timeout("the rejection", outputs.recv()).await;
    let Some(RequestOutput::Fail(error)) = output else {
        panic!("the migration is not rejected: {output:?}");
    };
    assert_eq!((error.kind, error.param), (RpcErrorKind::Unavailable, None));
    assert_eq!(
        error.message,
        "migrated request has KV blocks for 0 of its 1 choices"
    );
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_engine_queue_fails_an_accepted_request_as_overloaded_and_not_as_a_crash() {
    let model = TestModel {
        max_num_seqs: 1,
        max_waiting: 1,
        ..TestModel::slow(5)
    };
    let harness = TestNode::start_ready("worker-late-full", model, 1).await;
    let worker = &harness.node.workers()[0];
    let engine = worker.engine_handle.get().expect("the engine runs");

    let mut admitted = Vec::new();
    let error = loop {
        let (request, mut outputs) = engine.new_request(
            spec(prompt(1, 20), ENDLESS),
            worker.model.card().hash_seed,
            Context::new(RequestId(1), HANG_TIMEOUT),
        );
        engine
            .submit(request, Vec::new())
            .expect("the mailbox has room");

        let output = with_timeout("the admission", outputs.recv()).await;
        match output {
            Some(RequestOutput::Admitted(_)) => admitted.push(outputs),
            Some(RequestOutput::Fail(error)) => break error,
            other => panic!("unexpected output: {other:?}"),
        }
    };
    assert_eq!(error.kind, RpcErrorKind::Overloaded);

    drop(admitted);
    harness.shutdown().await;
}
