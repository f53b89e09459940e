//! Benchmarks of failure detection and recovery for frozen and killed nodes.

use std::time::{Duration, Instant};

use crate::support::harness::{Node, WAIT_TIMEOUT};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::{fault_duration, record_duration, record_value};
use crate::support::network::observer::{wait_until_ok, wait_until_stable};

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
const STABLE_PERIOD: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_rejoin_of_a_frozen_node() {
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
    record_duration(
        &format!("rejoin after a {} s freeze", freeze_duration.as_secs()),
        rejoin_time,
        5.0,
    );

    let false_positives: Vec<_> = watch
        .finish()
        .await
        .into_iter()
        .filter(|(observation, _)| observation.state == "down")
        .collect();
    eprintln!("healthy nodes marked down: {false_positives:?}");
    record_value(
        "healthy nodes marked down during a freeze",
        false_positives.len() as f64,
        0.0,
    );

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_detection_of_a_killed_node() {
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
    record_duration("detection of a killed node", detection_time, 5.0);

    net.finish();
}
