//! Benchmarks of membership and serving under packet loss and delay.

use std::time::{Duration, Instant};

use crate::support::harness::{Node, WAIT_TIMEOUT, chat_request};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::{fault_duration, record_duration, record_value};
use crate::support::network::observer::{wait_until_ok, wait_until_stable};

/// Counts failed requests and keeps the first few for diagnostics.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    examples: Vec<String>,
}

impl Failures {
    fn record(&mut self, after: Duration, body: &serde_json::Value) {
        self.count += 1;
        if self.examples.len() < 3 {
            self.examples.push(format!("after {after:?}: {body}"));
        }
    }
}

/// Runs eight nodes with packet loss. Measures how often healthy nodes are declared down, how many
/// requests fail and how long detecting a real failure takes.
async fn run_with_packet_loss(loss: f64, max_false_positives: f64) {
    let net = NetworkCluster::new(8).await;
    let gateway: &[&str] = &["--role", "router,gateway"];
    let mut nodes = vec![net.start(0, "n0", &[], gateway).await];

    net.set_loss_and_delay(loss, Duration::from_millis(2));
    let percent = loss * 100.0;
    let launched: Vec<_> = (1..8)
        .map(|host| net.launch(host, &format!("n{host}"), &[0], &[]))
        .collect();
    nodes.extend(
        futures::future::join_all(launched.into_iter().map(|launched| launched.ready())).await,
    );

    let all: Vec<&Node> = nodes.iter().collect();
    let names = ["n0", "n1", "n2", "n3", "n4", "n5", "n6", "n7"];
    let elapsed = wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;
    eprintln!("joined at {percent} % loss {elapsed:?} after ready");

    let watch = net.observer.watch(&all, &names);
    let started = Instant::now();
    let duration = fault_duration(12, 120);
    let mut succeeded = 0;
    let mut failed = Failures::default();
    let mut max_latency = Duration::ZERO;
    while started.elapsed() < duration {
        let sent_at = Instant::now();
        let (status, body) = nodes[0]
            .chat(&chat_request(
                &nodes[1].model,
                &format!("{succeeded} in the rain"),
                8,
            ))
            .await;
        max_latency = max_latency.max(sent_at.elapsed());
        if status == 200 {
            succeeded += 1;
        } else {
            failed.record(started.elapsed(), &body);
            if failed.count == 1 {
                eprintln!(
                    "at the first failure n0 lists {:?}",
                    net.observer.instances(&nodes[0]).await
                );
            }
        }
    }

    let observations = watch.finish().await;
    let down: Vec<_> = observations
        .iter()
        .filter(|(observation, _)| observation.state == "down")
        .collect();
    eprintln!(
        "{succeeded} succeeded, max latency {max_latency:?}; failed: {failed:?}; marked down: {down:?}"
    );

    let scenario = format!("{percent} % loss, {} s", duration.as_secs());
    record_value(
        &format!("{scenario}: pairs in which a healthy node was declared down"),
        down.len() as f64,
        max_false_positives,
    );
    record_value(
        &format!("{scenario}: requests that failed"),
        f64::from(failed.count),
        0.0,
    );

    wait_until_ok("all nodes are alive again", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;

    nodes[7].child.kill().await.unwrap();
    let remaining: Vec<&Node> = nodes[..7].iter().collect();
    let elapsed = wait_until_ok("all members see the node down", WAIT_TIMEOUT, || {
        net.observer.check_membership(&remaining, &names[..7])
    })
    .await;
    record_duration(
        &format!("{scenario}: detection of a killed node"),
        elapsed,
        6.0,
    );

    net.set_loss_and_delay(0.0, Duration::ZERO);
    wait_until_stable(
        "membership stays stable",
        WAIT_TIMEOUT,
        Duration::from_secs(2),
        || net.observer.check_membership(&remaining, &names[..7]),
    )
    .await;
    assert!(net.finish().dropped > 0, "no packet was dropped");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_five_percent_loss() {
    run_with_packet_loss(0.05, 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_twenty_percent_loss() {
    run_with_packet_loss(0.20, 2.0).await;
}
