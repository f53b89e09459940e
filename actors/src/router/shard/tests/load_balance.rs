//! Tests of load balancing, including unresponsive workers and worker churn.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use starling_cluster::transport::stream::{IncomingStream, StreamHandler};
use starling_ids::{NodeId, WorkerId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::GenerateError::{Overloaded, Unavailable, WorkerLost};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::client::GenerateCall;
use crate::tests::harness::{
    ENDLESS, HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec,
    with_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_sees_earlier_reservations() {
    let harness = TestNode::start_ready("even-seen", TestModel::slow(20), 2).await;
    let mut running = Vec::new();
    for num_routed in 0..10 {
        let trace = DecisionTrace::default();
        let call = harness.call(spec(prompt(num_routed * 40, 4), ENDLESS), HANG_TIMEOUT);
        let call = GenerateCall {
            trace: Some(trace.clone()),
            ..call
        };
        running.push(
            harness
                .node
                .client()
                .generate(call)
                .await
                .expect("accepted"),
        );

        let record = trace
            .records()
            .pop()
            .expect("the reply includes a decision record");
        let in_flight: u32 = record
            .candidates
            .iter()
            .map(|candidate| candidate.in_flight)
            .sum();
        // A request may briefly count twice, in the worker's load report and as a router
        // reservation, but it always counts at least once.
        assert!(
            (num_routed..=2 * num_routed).contains(&in_flight),
            "{in_flight} in flight, {num_routed} routed"
        );
        assert_eq!(harness.node.num_reservations(), running.len());
    }

    drop(running);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_system_prompt_does_not_starve_workers() {
    let harness = TestNode::start_ready("even-system", TestModel::slow(1), 5).await;
    let chat_prompt = |seed: u32| [prompt(0, 16), prompt(100 + seed * 3, 48)].concat();

    // Index the system prompt first, so that one worker has a cache advantage.
    harness
        .complete(spec(chat_prompt(0), 1))
        .await
        .expect("served");
    eventually("the system prompt is indexed", || {
        harness.node.indexed_blocks() > 0
    })
    .await;

    let requests = (0..500).map(async |seed| {
        let stream = harness
            .generate(spec(chat_prompt(seed), 2))
            .await
            .expect("accepted");
        let worker = usize::from(stream.worker.index);
        collect_frames(stream).await.expect("completed");
        worker
    });

    let mut counts = [0u32; 5];
    with_timeout("all are served", join_all(requests))
        .await
        .into_iter()
        .for_each(|worker| counts[worker] += 1);
    assert!(counts.iter().all(|count| *count >= 50), "{counts:?}");

    harness.shutdown().await;
}

/// Accepts every request and never responds.
struct UnresponsiveHandler(watch::Sender<u32>);

impl StreamHandler for UnresponsiveHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        self.0.send_modify(|accepted| *accepted += 1);
        async move {
            let Some((_tx, mut rx)) = incoming.acceptor.accept(Bytes::from_static(b"yes")) else {
                return;
            };
            // Keep the response half open after the client closes the request half.
            while let Some(Ok(_)) = rx.recv().await {}
            std::future::pending::<()>().await;
        }
        .boxed()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_worker_does_not_block_other_requests() {
    let harness = TestNode::start_ready("even-silent", TestModel::new(), 2).await;
    let node = NodeId::new("even-silent").expect("name");
    let first = WorkerId { node, index: 0 };
    let pinned = RoutingConstraints {
        worker: Some(first),
        ..RoutingConstraints::default()
    };
    let warmup = GenerateCall {
        constraints: pinned,
        ..harness.call(spec(prompt(1, 320), 1), HANG_TIMEOUT)
    };
    collect_frames(
        harness
            .node
            .client()
            .generate(warmup)
            .await
            .expect("accepted"),
    )
    .await
    .expect("completed");
    eventually("the prefix is indexed", || {
        harness.node.indexed_blocks() == 20
    })
    .await;
    let (accepted, count) = watch::channel(0);
    harness.mesh.endpoints().serve(
        endpoints::worker_generate(0),
        Arc::new(UnresponsiveHandler(accepted)),
    );

    let mut stalled = JoinSet::new();
    for _ in 0..20 {
        let call = harness.call(spec(prompt(1, 320), 2), Duration::from_secs(3));
        let client = harness.node.client().clone();
        stalled.spawn(async move { collect_frames(client.generate(call).await?).await });
    }
    eventually("the unresponsive worker receives a request", || {
        *count.borrow() > 0
    })
    .await;
    for seed in 0..50 {
        let response = match harness
            .generate(spec(prompt(200 + seed * 30, 40), 2))
            .await
            .expect("accepted")
        {
            // The hang is not detected yet, but the worker's growing load steers requests away.
            stream if stream.worker.index == 0 => continue,
            stream => collect_frames(stream).await,
        };
        assert_eq!(response.expect("the healthy worker responds").len(), 2);
    }
    while let Some(result) =
        with_timeout("each request ends by its deadline", stalled.join_next()).await
    {
        match result.expect("no panic") {
            Ok(frames) => assert_eq!(frames.len(), 2, "served by the healthy worker"),
            Err(error) => assert_eq!(error, GenerateError::Deadline),
        }
    }
    harness.shutdown().await;
}

const CHURN_ROUNDS: u32 = 5;

/// Runs a worker until it has a request. Even-numbered workers drain first; the others stop abruptly.
async fn run_transient_worker(number: u32, seeds: Vec<String>) {
    let name = format!("even-transient{number}");
    let transient = TestNode::join(&name, Some((TestModel::slow(1), 1)), false, seeds).await;
    with_timeout("the transient worker is ready", transient.node.ready()).await;
    eventually("a request arrives", || transient.node.in_flight() > 0).await;
    if number.is_multiple_of(2) {
        // Requests that outlast the drain fail over.
        transient.node.drain(Duration::from_secs(2)).await;
    }
    transient.node.stop().await;
    transient.mesh.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_end_by_their_deadline_under_worker_churn() {
    let harness = TestNode::start_ready("even-churn", TestModel::slow(1), 1).await;
    let seeds = vec![harness.mesh.address().to_string()];

    let (round, rounds) = watch::channel(0);
    let mut churn = JoinSet::new();
    churn.spawn(async move {
        for number in 0..CHURN_ROUNDS {
            run_transient_worker(number, seeds.clone()).await;
            round.send_modify(|round| *round += 1);
        }
    });

    let send_request = async |seed: u32| {
        match harness.complete(spec(prompt(seed % 500 * 7, 60), 20)).await {
            Ok(frames) => frames.len() == 20,
            Err(error) => {
                // Only retryable errors are acceptable.
                assert!(
                    matches!(
                        error,
                        Unavailable(_) | Overloaded { .. } | WorkerLost { .. }
                    ),
                    "{error:?}"
                );
                false
            }
        }
    };

    let mut sent = 0;
    let mut served = 0;
    while sent < 500 || *rounds.borrow() < CHURN_ROUNDS {
        // Without this check, a panic in the churn task would make the loop run forever.
        if sent >= 500
            && let Some(result) = churn.try_join_next()
        {
            result.expect("no panic");
            break;
        }
        let responses = join_all((sent..sent + 25).map(send_request)).await;
        served += responses.into_iter().filter(|served| *served).count();
        sent += 25;
    }

    while let Some(result) = with_timeout("the churn", churn.join_next()).await {
        result.expect("no panic");
    }

    assert!(served * 10 >= sent as usize * 9, "{served} of {sent}");
    harness.shutdown().await;
}
