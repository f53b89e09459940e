//! Tests that gateways sharing a router shard balance load and never overcommit a worker.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec, with_timeout,
};

/// The cost of an idle mesh grows with the square of its size, and all nodes share two threads.
const GATEWAYS: usize = 4;

/// Starts one node with a router and workers, and [`GATEWAYS`] client-only nodes.
async fn start_cluster(name: &str, model: TestModel, workers: u16) -> (TestNode, Vec<TestNode>) {
    let backend = TestNode::start_ready(&format!("{name}-back"), model, workers).await;
    let seeds = vec![backend.mesh.address().to_string()];
    let names: Vec<String> = (0..GATEWAYS)
        .map(|index| format!("{name}-gw{index}"))
        .collect();
    let gateways = join_all(
        names
            .iter()
            .map(|name| TestNode::join(name, None, false, seeds.clone())),
    )
    .await;
    for gateway in &gateways {
        let client = gateway.node.client();
        eventually("the gateway discovers the workers", || {
            client
                .models()
                .iter()
                .any(|m| m.workers == usize::from(workers))
        })
        .await;
    }
    (backend, gateways)
}

async fn shutdown(backend: TestNode, gateways: Vec<TestNode>) {
    backend.wait_until_idle().await;
    for gateway in gateways {
        gateway.shutdown().await;
    }
    backend.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_gateways_do_not_herd() {
    // No step ends during the burst, so only reservations tell the router about the load.
    let (backend, gateways) = start_cluster("herd", TestModel::with_endless_step(), 4).await;

    let barrier = Arc::new(Barrier::new(64));
    let mut requests = JoinSet::new();
    for index in 0..64u32 {
        let gateway = &gateways[index as usize % GATEWAYS];
        let client = gateway.node.client().clone();
        let barrier = barrier.clone();
        let call = gateway.call(spec(prompt(index * 40, 4), 400), HANG_TIMEOUT);
        requests.spawn(async move {
            barrier.wait().await;
            client.generate(call).await.expect("accepted")
        });
    }

    let mut counts = [0u32; 4];
    let mut streams = Vec::new();
    while let Some(stream) = with_timeout("all are accepted", requests.join_next()).await {
        let stream = stream.expect("no panic");
        counts[usize::from(stream.worker.index)] += 1;
        streams.push(stream);
    }

    let max = counts.iter().max().expect("counts is not empty");
    let min = counts.iter().min().expect("counts is not empty");
    assert!(max - min <= 2, "{counts:?}");

    drop(streams);
    shutdown(backend, gateways).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_from_many_gateways_never_overcommits_a_worker() {
    let model = TestModel {
        max_num_seqs: 4,
        max_waiting: 2,
        ..TestModel::slow(4)
    };
    let peak = model.peak_sequences.clone();
    let (backend, gateways) = start_cluster("flood", model, 2).await;

    let mut requests = JoinSet::new();
    for index in 0..160u32 {
        let gateway = &gateways[index as usize % GATEWAYS];
        let client = gateway.node.client().clone();
        let call = gateway.call(spec(prompt(index * 40, 20), 5), HANG_TIMEOUT);
        requests.spawn(async move { collect_frames(client.generate(call).await?).await });
    }

    let mut rejected = Vec::new();
    while let Some(response) = with_timeout("all are served", requests.join_next()).await {
        match response.expect("no panic") {
            Ok(frames) => assert_eq!(frames.len(), 5),
            Err(error) => rejected.push(error),
        }
    }
    assert!(
        rejected.is_empty(),
        "{} of 160 rejected, first {:?}",
        rejected.len(),
        rejected[0]
    );

    let peak = peak.load(Ordering::Relaxed);
    assert!(
        (4..=6).contains(&peak),
        "a worker had {peak} sequences; the limit is 4 running and 2 waiting"
    );

    shutdown(backend, gateways).await;
}

/// Regression test: a new gateway rejected requests until node records and model cards arrived.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newly_joined_gateway_serves_its_first_request() {
    let backend = TestNode::start_ready("met-back", TestModel::new(), 2).await;
    for round in 0..5 {
        let seeds = vec![backend.mesh.address().to_string()];
        let gateway = TestNode::join(&format!("met-gw{round}"), None, false, seeds).await;
        eventually("the gateway joins the cluster", || {
            gateway.mesh.snapshot().nodes.len() > 1
        })
        .await;
        assert_eq!(
            gateway
                .complete(spec(prompt(round, 60), 2))
                .await
                .expect("served")
                .len(),
            2
        );
        gateway.shutdown().await;
    }
    backend.shutdown().await;
}
