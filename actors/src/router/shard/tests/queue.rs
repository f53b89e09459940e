//! Tests of the router queue: ordering, rejection and cleanup.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use starling_cluster::transport::stream::{IncomingStream, StreamHandler};
use starling_ids::{NodeId, WorkerId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateError;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::client::{GenerateCall, GenerateStream};
use crate::router::scheduling::queue::QueueConfig;
use crate::tests::harness::{
    ENDLESS, HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec,
    with_timeout,
};

/// A model whose workers the router fills with two sequences: one running and one waiting. The
/// engine's own queue is larger because canceled sequences may linger in it.
fn single_sequence_model(step_ms: u64) -> TestModel {
    TestModel {
        max_num_seqs: 1,
        max_waiting: 8,
        ..TestModel::slow(step_ms)
    }
}

/// Occupies a worker with one running and one waiting request until the returned streams are
/// dropped.
async fn saturate(harness: &TestNode) -> Vec<GenerateStream> {
    let running =
        join_all((0..2).map(|seed| harness.generate(spec(prompt(seed, 40), ENDLESS)))).await;
    running
        .into_iter()
        .map(|stream| stream.expect("accepted"))
        .collect()
}

/// Spawns a task that submits `call` and reads its full output.
fn spawn_request(tasks: &mut JoinSet<()>, harness: &TestNode, call: GenerateCall) {
    let client = harness.node.client().clone();
    tasks.spawn(async move {
        let stream = client.generate(call).await.expect("eventually accepted");
        assert_eq!(collect_frames(stream).await.expect("completed").len(), 3);
    });
}

fn call(harness: &TestNode, tenant: &str, priority: i32) -> GenerateCall {
    let call = harness.call(spec(prompt(7, 40), 3), HANG_TIMEOUT);
    GenerateCall {
        tenant: tenant.to_owned(),
        priority,
        ..call
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_requests_queue_and_complete() {
    let harness = TestNode::start_ready("queue-waits", single_sequence_model(5), 2).await;
    let responses = join_all((0..24).map(|seed| harness.complete(spec(prompt(seed, 40), 8))));
    for response in with_timeout("all are served", responses).await {
        assert_eq!(response.expect("no request is rejected").len(), 8);
    }
    harness.shutdown().await;
}

/// Records the time that the latest request had left when it reached a worker.
struct TimeLeftRecorder {
    inner: Arc<dyn StreamHandler>,
    time_left: watch::Sender<Duration>,
}

impl StreamHandler for TimeLeftRecorder {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        self.time_left.send_replace(incoming.context.time_left);
        self.inner.open(incoming)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_time_counts_toward_the_deadline_on_the_worker() {
    let harness = TestNode::start_ready("queue-time-left", single_sequence_model(5), 1).await;
    let running = saturate(&harness).await;
    let (time_left, recorded) = watch::channel(Duration::MAX);
    let registry = harness.mesh.endpoints();
    let endpoint = endpoints::worker_generate(0);
    let inner = registry.get(&endpoint).expect("a worker");
    registry.serve(endpoint, Arc::new(TimeLeftRecorder { inner, time_left }));
    let call = call(&harness, "", 0);
    let timeout = call.time_left;
    let mut tasks = JoinSet::new();
    spawn_request(&mut tasks, &harness, call);
    eventually("the request is queued", || harness.node.num_queued() == 1).await;
    let queue_time = Duration::from_millis(100);
    tokio::time::sleep(queue_time).await;
    drop(running);
    with_timeout("the request completes", tasks.join_all()).await;
    assert!(*recorded.borrow() <= timeout - queue_time);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_orders_by_priority_then_tenant_fair_share() {
    let harness = TestNode::start_ready("queue-turns", single_sequence_model(2), 1).await;
    let mut running = saturate(&harness).await;

    let mut tasks = JoinSet::new();
    let mut requests = Vec::new();
    let cases = [
        ("low", "a", 9),
        ("a1", "a", 0),
        ("a2", "a", 0),
        ("a3", "a", 0),
        ("b1", "b", 0),
        ("high", "c", -9),
    ];
    for (num_queued, (name, tenant, priority)) in cases.into_iter().enumerate() {
        let call = call(&harness, tenant, priority);
        requests.push((name, call.request));
        spawn_request(&mut tasks, &harness, call);
        eventually("the request is queued", || {
            harness.node.num_queued() == num_queued + 1
        })
        .await;
    }

    running.clear();
    while let Some(result) = with_timeout("all requests complete", tasks.join_next()).await {
        result.expect("no panic");
    }

    // Use the shard's timestamps, since reply order is unreliable under load. Decisions in one
    // batch share a timestamp.
    let mut routed_at = HashMap::new();
    for (name, request) in requests {
        routed_at.insert(
            name,
            harness
                .node
                .explain(request)
                .await
                .last()
                .expect("a decision record")
                .at,
        );
    }

    assert!(
        routed_at
            .values()
            .all(|time| routed_at["high"] <= *time && *time <= routed_at["low"]),
        "{routed_at:?}"
    );
    // Tenant b must not wait behind all of tenant a's requests.
    assert!(routed_at["b1"] <= routed_at["a3"], "{routed_at:?}");

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_requests_are_dequeued_immediately() {
    let harness = TestNode::start_ready("queue-leaves", single_sequence_model(5), 1).await;
    let running = saturate(&harness).await;
    let mut waiting = JoinSet::new();
    for seed in 0..5 {
        let client = harness.node.client().clone();
        let call = harness.call(spec(prompt(seed, 40), 3), HANG_TIMEOUT);
        waiting.spawn(async move { client.generate(call).await.map(drop) });
    }
    eventually("all requests are queued", || harness.node.num_queued() == 5).await;
    assert_eq!(harness.node.num_reservations(), 2);
    drop(waiting);
    eventually("the queue is empty", || harness.node.num_queued() == 0).await;
    assert_eq!(harness.node.num_reservations(), 2);
    drop(running);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_requests_cause_no_head_of_line_blocking() {
    let harness = TestNode::start_ready("queue-pinned", single_sequence_model(5), 2).await;
    let node = NodeId::new("queue-pinned").expect("name");
    let pin_to = |index| RoutingConstraints {
        worker: Some(WorkerId {
            node: node.clone(),
            index,
        }),
        ..RoutingConstraints::default()
    };
    let pinned = |tokens| GenerateCall {
        constraints: pin_to(0),
        ..harness.call(spec(prompt(1, 40), tokens), HANG_TIMEOUT)
    };

    let running = join_all((0..2).map(|_| harness.node.client().generate(pinned(ENDLESS)))).await;
    assert!(running.iter().all(Result::is_ok));
    let mut tasks = JoinSet::new();
    for num_queued in 0..12 {
        spawn_request(&mut tasks, &harness, pinned(3));
        eventually("the pinned request is queued", || {
            harness.node.num_queued() == num_queued + 1
        })
        .await;
    }

    let response = with_timeout(
        "the other worker is free",
        harness.complete(spec(prompt(7, 40), 3)),
    )
    .await;
    assert_eq!(
        (response.expect("served").len(), harness.node.num_queued()),
        (3, 12)
    );

    drop(running);
    while let Some(result) = with_timeout("all requests complete", tasks.join_next()).await {
        result.expect("no panic");
    }

    let unroutable = harness
        .node
        .client()
        .generate(GenerateCall {
            constraints: pin_to(9),
            ..pinned(3)
        })
        .await
        .map(drop);
    assert!(
        matches!(&unroutable, Err(GenerateError::Unavailable(reason)) if reason.contains("/9 is available")),
        "{unroutable:?}"
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_request_fails_on_deadline_or_queue_timeout() {
    let harness = TestNode::start_ready("queue-deadline", single_sequence_model(5), 1).await;
    let running = saturate(&harness).await;

    let expired = harness
        .generate_with_timeout(spec(prompt(3, 40), 3), Duration::from_millis(300))
        .await;
    assert_eq!(expired.map(drop), Err(GenerateError::Deadline));
    eventually("the queue is empty", || harness.node.num_queued() == 0).await;

    drop(running);
    harness.shutdown().await;

    let short = QueueConfig {
        max_wait_ms: 200,
        ..QueueConfig::default()
    };
    let harness = TestNode::with_queue("queue-timeout", single_sequence_model(5), 1, short).await;
    let running = saturate(&harness).await;

    let rejected = harness.generate(spec(prompt(3, 40), 3)).await.map(drop);
    assert!(
        matches!(
            rejected,
            Err(GenerateError::Overloaded {
                retry_after_ms: 1_000..,
                ..
            })
        ),
        "{rejected:?}"
    );

    drop(running);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_enforces_tenant_limit_and_evicts_lower_priority() {
    let small = QueueConfig {
        capacity: Some(3),
        ..QueueConfig::default()
    };
    let harness =
        Arc::new(TestNode::with_queue("queue-full", single_sequence_model(5), 1, small).await);
    let running = saturate(&harness).await;

    let mut tasks = JoinSet::new();
    for (tenant, priority, waiting) in [("greedy", 0, 1), ("greedy", 5, 2), ("modest", 5, 3)] {
        let call = call(&harness, tenant, priority);
        let harness = harness.clone();
        let client = harness.node.client().clone();
        tasks.spawn(async move { (tenant, priority, client.generate(call).await.map(drop)) });
        eventually("the request is queued", || {
            harness.node.num_queued() == waiting
        })
        .await;
    }

    let over_limit = harness
        .node
        .client()
        .generate(call(&harness, "greedy", -50))
        .await
        .map(drop);
    assert!(
        matches!(
            over_limit,
            Err(GenerateError::TenantLimit {
                retry_after_ms: 1_000..,
                ..
            })
        ),
        "{over_limit:?}"
    );

    // This tenant already has its fair share, so it cannot evict the greedy tenant's requests.
    let full = harness
        .node
        .client()
        .generate(call(&harness, "modest", 5))
        .await
        .map(drop);
    assert!(
        matches!(full, Err(GenerateError::Overloaded { .. })),
        "{full:?}"
    );

    let high = (harness.node.client().clone(), call(&harness, "third", 0));
    tasks.spawn(async move { ("third", 0, high.0.generate(high.1).await.map(drop)) });
    let (tenant, priority, displaced) = with_timeout("a request is evicted", tasks.join_next())
        .await
        .expect("a request task is pending")
        .expect("no panic");
    assert_eq!((priority, harness.node.num_queued()), (5, 3), "{tenant}");
    assert!(
        matches!(displaced, Err(GenerateError::Overloaded { .. })),
        "{displaced:?}"
    );

    drop(running);
    while let Some(result) = with_timeout("the others are served", tasks.join_next()).await {
        let (tenant, _, outcome) = result.expect("no panic");
        assert_eq!(outcome, Ok(()), "{tenant}");
    }
    Arc::into_inner(harness)
        .expect("sole reference")
        .shutdown()
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_requests_survive_shard_restart() {
    let harness = TestNode::start_ready("queue-panic", single_sequence_model(5), 1).await;
    let running = saturate(&harness).await;

    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        spawn_request(&mut tasks, &harness, call(&harness, "", 0));
    }
    eventually("all requests are queued", || harness.node.num_queued() == 4).await;

    assert!(
        harness
            .mesh
            .actor_registry()
            .inject_panic("router/shard")
            .await
    );
    eventually("restarted", || harness.restarts("router/shard") == 1).await;
    eventually("all requests are queued again", || {
        harness.node.num_queued() == 4
    })
    .await;

    drop(running);
    while let Some(result) = with_timeout("all are served", tasks.join_next()).await {
        result.expect("no panic");
    }
    harness.shutdown().await;
}

#[tokio::test]
async fn cancellation_at_any_await_point_leaks_no_reservation_or_queue_entry() {
    let harness = TestNode::start_ready("queue-cancel", single_sequence_model(1), 1).await;
    for is_saturated in [true, false] {
        let running = if is_saturated {
            saturate(&harness).await
        } else {
            Vec::new()
        };

        for num_yields in 0..16 {
            let mut request = Box::pin(harness.generate(spec(prompt(3, 40), 3)));
            for _ in 0..num_yields {
                if futures::poll!(&mut request).is_ready() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            // Also covers a request that is dropped before the shard has seen it.
            futures::FutureExt::now_or_never(harness.generate(spec(prompt(4, 40), 3)));
        }

        let is_released =
            || harness.node.num_queued() == 0 && harness.node.num_reservations() == running.len();
        eventually("cancelled requests are released", is_released).await;
    }

    harness.shutdown().await;
}
