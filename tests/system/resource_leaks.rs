//! Resource gauges return to zero after load, and memory usage stays flat.

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, endless_request, wait_until,
};

const ZERO_WHEN_IDLE: &[&str] = &[
    "starling_gateway_requests_in_flight",
    "starling_gateway_permits_in_use",
    "starling_router_reservations",
    "starling_worker_sequences_running",
    "starling_worker_sequences_waiting",
    "starling_worker_kv_blocks_pinned",
    "starling_streams_open",
    "starling_stream_credit_bytes_outstanding",
];

async fn wait_until_idle(node: &Node) {
    for name in ZERO_WHEN_IDLE {
        let is_zero = async || node.metric(name, "").await == 0.0;
        wait_until(
            &format!("{name} of {} is 0", node.name),
            WAIT_TIMEOUT,
            is_zero,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gauges_return_to_zero_after_finished_canceled_and_rejected_requests() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--workers", "1"]).await;
    let worker = cluster
        .join("w1", &[&gateway.address], &["--http", "127.0.0.1:0"])
        .await;
    let is_serving = async || cluster.serving_workers("w1", &gateway).await == 1;
    wait_until("the worker is serving", WAIT_TIMEOUT, is_serving).await;
    for round in 0..10 {
        let bodies: Vec<_> = (0..8)
            .map(|n| chat_request(&gateway.model, &format!("{round} {n} words"), 12))
            .collect();
        futures::future::join_all(bodies.iter().map(|body| gateway.chat(body))).await;
        let mut abandoned = gateway
            .stream(&endless_request(&gateway.model, "someone leaves"))
            .await;
        abandoned.first_text().await;
        drop(abandoned);
        gateway.chat(&chat_request("no such model", "x", 1)).await;
        gateway.chat(&chat_request(&gateway.model, "", 0)).await;
    }
    wait_until_idle(&gateway).await;
    wait_until_idle(&worker).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_is_flat_over_two_thousand_short_requests() {
    const REQUESTS_PER_ROUND: u32 = 1_000;
    const MAX_ROUNDS: u32 = 15;
    /// Maximum memory growth over two consecutive rounds.
    const MAX_GROWTH_KIB: u64 = 3 << 10;

    let cluster = Cluster::new().await;
    let node = cluster.up("one", &["--kv-cache-memory-mib", "32"]).await;

    let load = async |from: u32, count: u32| {
        for start in (from..from + count).step_by(20) {
            let bodies: Vec<_> = (start..start + 20)
                .map(|n| chat_request(&node.model, &format!("request {n}"), 4))
                .collect();
            let responses =
                futures::future::join_all(bodies.iter().map(|body| node.chat(body))).await;
            assert!(
                responses.iter().all(|(status, _)| *status == 200),
                "{responses:?}"
            );
        }
    };

    // Caches fill and the allocator maps huge pages at unpredictable times, so any one round may
    // grow. A leak grows in every round.
    let mut resident_kib = Vec::new();
    for round in 0..MAX_ROUNDS {
        load(round * REQUESTS_PER_ROUND, REQUESTS_PER_ROUND).await;
        resident_kib.push(node.resident_kib());
        if let [.., before, _, after] = resident_kib[..]
            && after < before + MAX_GROWTH_KIB
        {
            return wait_until_idle(&node).await;
        }
    }

    panic!("resident memory keeps growing: {resident_kib:?} KiB");
}
