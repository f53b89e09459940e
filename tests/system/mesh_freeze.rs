//! Failure detection and recovery for frozen and killed nodes.

use std::time::{Duration, Instant};

use crate::support::harness::{Node, WAIT_TIMEOUT, chat_request, model_path};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::{check_duration, check_target, fault_duration};
use crate::support::network::observer::{wait_until_ok, wait_until_stable};

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
const STABLE_PERIOD: Duration = Duration::from_secs(2);

/// Sends requests for `duration`, asserts that all succeed and returns the maximum latency.
async fn assert_serves_for(gateway: &Node, model: &str, duration: Duration) -> Duration {
    let started = Instant::now();
    let mut max_latency = Duration::ZERO;
    let mut count = 0;
    while started.elapsed() < duration {
        let sent_at = Instant::now();
        let (status, body) = gateway
            .chat(&chat_request(model, &format!("{count} and on"), 4))
            .await;
        assert_eq!(status, 200, "{body}\n{}", gateway.log_tail());
        max_latency = max_latency.max(sent_at.elapsed());
        count += 1;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    eprintln!(
        "{} served {count} requests, max latency {max_latency:?}",
        gateway.name
    );
    max_latency
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_node_rejoins_soon_after_resuming() {
    let net = NetworkCluster::new(5).await;
    let first = net.start(0, "n0", &[], GATEWAY_ARGS).await;
    let mut nodes = vec![first];
    for (host, name) in [(1, "n1"), (2, "n2"), (3, "n3"), (4, "n4")] {
        nodes.push(net.start(host, name, &[0], &[]).await);
    }

    let all: Vec<&Node> = nodes.iter().collect();
    let names = ["n0", "n1", "n2", "n3", "n4"];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;

    let others: Vec<&Node> = nodes.iter().filter(|node| node.name != "n2").collect();
    let watch = net.observer.watch(&others, &["n0", "n1", "n3", "n4"]);
    nodes[2].signal("STOP").await;
    let frozen_at = Instant::now();
    let other_names = ["n0", "n1", "n3", "n4"];
    wait_until_ok("the frozen node is down", WAIT_TIMEOUT, || {
        net.observer.check_membership(&others, &other_names)
    })
    .await;
    eprintln!("down everywhere after {:?}", frozen_at.elapsed());

    let freeze_duration = fault_duration(20, 60);
    tokio::time::sleep(freeze_duration.saturating_sub(frozen_at.elapsed())).await;
    nodes[2].signal("CONT").await;
    // Require membership to stay correct for a while: gossip that declares the node down is still
    // circulating, and the resumed node's overdue timers are firing.
    let rejoin_time = wait_until_stable(
        "all members see the node alive",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&all, &names),
    )
    .await;
    check_duration(
        &format!("rejoin after a {} s freeze", freeze_duration.as_secs()),
        rejoin_time,
        5.0,
    );

    let false_positives: Vec<_> = watch
        .finish()
        .into_iter()
        .filter(|(observation, _)| observation.state == "down")
        .collect();
    eprintln!("healthy nodes marked down: {false_positives:?}");
    check_target(
        "healthy nodes marked down during a freeze",
        false_positives.len() as f64,
        0.0,
    );

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_keep_serving_while_a_gateway_is_frozen() {
    let net = NetworkCluster::new(4).await;
    let g1 = net.start(0, "g1", &[], GATEWAY_ARGS).await;

    // Use the real engine to measure user-visible latency.
    let path = model_path();
    let engine_args = [
        "--engine",
        "embedded",
        "--model",
        path.to_str().unwrap(),
        "--threads",
        "1",
        "--kv-cache-memory-mib",
        "64",
    ];
    let w1 = net.start(1, "w1", &[0], &engine_args).await;
    let w2 = net.start(2, "w2", &[0], &engine_args).await;
    let g2 = net.start(3, "g2", &[0], GATEWAY_ARGS).await;

    let all = [&g1, &w1, &w2, &g2];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer
            .check_membership(&all, &["g1", "g2", "w1", "w2"])
    })
    .await;
    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, 8)
    })
    .await;

    let remaining = [&w1, &w2, &g2];
    let watch = net.observer.watch(&remaining, &["w1", "w2", "g2"]);
    g1.signal("STOP").await;
    let freeze_duration = fault_duration(12, 60);
    let max_latency = assert_serves_for(&g2, &w1.model, freeze_duration).await;
    check_duration(
        "max latency while another gateway is frozen",
        max_latency,
        5.0,
    );

    g1.signal("CONT").await;
    let names = ["g1", "g2", "w1", "w2"];
    let rejoin_time = wait_until_stable(
        "all members see the node alive",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&all, &names),
    )
    .await;
    check_duration("rejoin of a frozen gateway", rejoin_time, 5.0);

    let false_positives: Vec<_> = watch
        .finish()
        .into_iter()
        .filter(|(observation, _)| observation.state == "down")
        .collect();
    check_target(
        "healthy nodes marked down while a gateway is frozen",
        false_positives.len() as f64,
        0.0,
    );

    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, 8)
    })
    .await;
    assert_serves_for(&g1, &w1.model, Duration::from_secs(1)).await;
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_is_detected_within_seconds() {
    let net = NetworkCluster::new(5).await;
    let mut nodes = vec![net.start(0, "n0", &[], GATEWAY_ARGS).await];
    for (host, name) in [(1, "n1"), (2, "n2"), (3, "n3"), (4, "n4")] {
        nodes.push(net.start(host, name, &[0], &[]).await);
    }

    let all: Vec<&Node> = nodes.iter().collect();
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer
            .check_membership(&all, &["n0", "n1", "n2", "n3", "n4"])
    })
    .await;

    nodes[3].child.kill().await.unwrap();
    let remaining: Vec<&Node> = nodes.iter().filter(|node| node.name != "n3").collect();
    let names = ["n0", "n1", "n2", "n4"];
    let detection_time = wait_until_stable(
        "all members see the node down",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&remaining, &names),
    )
    .await;
    check_duration("detection of a killed node", detection_time, 5.0);

    net.finish();
}
