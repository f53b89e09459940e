//! What `/ready` and `/health` report as nodes come and go.

use crate::support::harness::{
    Cluster, WAIT_TIMEOUT, client, endless_request, fixed_length_request, wait_until,
};

#[tokio::test]
async fn gateway_is_ready_without_workers_but_not_without_peers() {
    let cluster = Cluster::new().await;
    let router = cluster.up("r", &["--role", "router"]).await;
    let gateway = cluster
        .join("g", &[&router.address], &["--role", "gateway"])
        .await;

    gateway.wait_for_status("/ready", 200).await;
    gateway.wait_for_status("/health", 503).await;
    gateway.wait_for_status("/ui", 200).await;
    let request = client().post(gateway.url("/v1/chat/completions"));
    let response = request
        .json(&fixed_length_request("m", "Hi", 2))
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 503);
    assert_eq!(response.headers()["retry-after"], "1");

    router.signal("KILL").await;
    gateway.wait_for_status("/ready", 503).await;
}

#[tokio::test]
async fn terminating_nodes_are_unready_and_keep_serving() {
    let cluster = Cluster::new().await;
    let flags = ["--role", "gateway,router", "--drain-delay-secs", "600"];
    let gateway = cluster.up("g", &flags).await;
    let flags = ["--engine", "simulated", "--http", "127.0.0.1:0"];
    let worker = cluster.join("w", &[&gateway.address], &flags).await;
    gateway.wait_for_status("/health", 200).await;

    gateway.signal("TERM").await;
    gateway.wait_for_status("/ready", 503).await;
    let mut stream = gateway.stream(&endless_request(&worker.model, "Hi")).await;
    stream.first_text().await;

    worker.signal("TERM").await;
    worker.wait_for_status("/ready", 503).await;
    worker.wait_for_status("/metrics", 200).await;
}

#[tokio::test]
async fn worker_beside_a_terminating_gateway_drains_at_once_unless_it_is_the_last() {
    let cluster = Cluster::new().await;
    let flags = [
        "--role",
        "gateway,router,worker",
        "--engine",
        "simulated",
        "--drain-delay-secs",
        "600",
    ];
    let first = cluster.up("a", &flags).await;
    let last = cluster.join("b", &[&first.address], &flags).await;
    last.wait_for_status("/ready", 200).await;
    let request = fixed_length_request(&first.model, "Hi", 2);
    wait_until("a routes to b", WAIT_TIMEOUT, async || {
        first.chat(&request).await.0 == 200 && cluster.serving_workers("b", &first).await == 1
    })
    .await;

    first.signal("TERM").await;
    wait_until("a's worker drains", WAIT_TIMEOUT, async || {
        cluster.serving_workers("a", &last).await == 0
    })
    .await;

    last.signal("TERM").await;
    last.wait_for_status("/ready", 503).await;
    assert_eq!(first.chat(&request).await.0, 200);
    assert_eq!(last.chat(&request).await.0, 200);
}

#[tokio::test]
async fn tainted_peer_does_not_replace_a_worker() {
    let cluster = Cluster::new().await;
    let flags = ["--workers=1", "--drain-delay-secs=600"];
    let node = cluster.up("a", &flags).await;
    let _peer = cluster
        .join("b", &[&node.address], &["--label", "taint.canary=yes"])
        .await;
    wait_until("a lists b", WAIT_TIMEOUT, async || {
        cluster.serving_workers("b", &node).await == 1
    })
    .await;
    node.wait_for_status("/ready", 200).await;

    node.signal("TERM").await;
    node.wait_for_status("/ready", 503).await;

    let (status, body) = node.chat(&fixed_length_request(&node.model, "Hi", 2)).await;
    assert_eq!(status, 200, "{body}");
    assert_eq!(cluster.serving_workers("a", &node).await, 1);
}

#[tokio::test]
async fn router_is_not_ready_without_peers() {
    let cluster = Cluster::new().await;
    let seed = cluster.up("g", &["--role", "gateway"]).await;
    let flags = ["--role", "router", "--http", "127.0.0.1:0"];
    let router = cluster.join("r", &[&seed.address], &flags).await;
    router.wait_for_status("/ready", 200).await;

    seed.signal("KILL").await;
    router.wait_for_status("/ready", 503).await;
}
