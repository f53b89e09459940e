//! Symmetric and one-way network partitions.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::support::harness::{Node, WAIT_TIMEOUT, chat_request, client, wait_until};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::{fault_duration, record_duration, record_value};
use crate::support::network::observer::{wait_until_ok, wait_until_stable};

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
const STABLE_PERIOD: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_of_a_partition_serve_and_merge_after_healing() {
    let net = NetworkCluster::new(6).await;
    let names = ["g1", "g2", "w1", "w2", "w3", "w4"];
    let g1 = net.start(0, "g1", &[], GATEWAY_ARGS).await;
    let w1 = net.start(1, "w1", &[0], &[]).await;
    let w2 = net.start(2, "w2", &[0], &[]).await;
    let g2 = net.start(3, "g2", &[0], GATEWAY_ARGS).await;
    let w3 = net.start(4, "w3", &[0, 3], &[]).await;
    let w4 = net.start(5, "w4", &[0, 3], &[]).await;

    let all = [&g1, &w1, &w2, &g2, &w3, &w4];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;
    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, 14)
    })
    .await;

    net.partition(&[0, 1, 2], &[3, 4, 5]);
    let partitioned_at = Instant::now();
    let partition_duration = fault_duration(0, 60);
    let is_detected = Cell::new(false);
    let mut succeeded = 0;

    let serve = async {
        while !is_detected.get() || partitioned_at.elapsed() < partition_duration {
            for gateway in [&g1, &g2] {
                let (status, body) = gateway
                    .chat(&chat_request(&w1.model, &format!("{succeeded} apart"), 4))
                    .await;
                assert_eq!(
                    status,
                    200,
                    "{}: {body}\n{}",
                    gateway.name,
                    gateway.log_tail()
                );
                succeeded += 1;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        succeeded
    };

    let detect = async {
        let first_half = async || {
            net.observer
                .check_membership(&all[..3], &["g1", "w1", "w2"])
                .await
        };
        let second_half = async || {
            net.observer
                .check_membership(&all[3..], &["g2", "w3", "w4"])
                .await
        };
        wait_until_ok(
            "the first half detects the partition",
            WAIT_TIMEOUT,
            first_half,
        )
        .await;
        wait_until_ok(
            "the second half detects the partition",
            WAIT_TIMEOUT,
            second_half,
        )
        .await;

        let elapsed = partitioned_at.elapsed();
        wait_until_ok("only reachable instances are listed", WAIT_TIMEOUT, || {
            net.observer.check_instances(&all[..3], 7)
        })
        .await;
        wait_until_ok("only reachable instances are listed", WAIT_TIMEOUT, || {
            net.observer.check_instances(&all[3..], 7)
        })
        .await;
        is_detected.set(true);
        elapsed
    };

    let (served, detection_time) = tokio::join!(serve, detect);
    eprintln!(
        "served {served} requests during the partition, which was detected after {detection_time:?}"
    );

    net.heal();
    let convergence_time =
        wait_until_stable("membership converges", WAIT_TIMEOUT, STABLE_PERIOD, || {
            net.observer.check_membership(&all, &names)
        })
        .await;
    record_duration(
        &format!(
            "convergence after a {} s 3|3 partition",
            partition_duration.as_secs()
        ),
        convergence_time,
        15.0,
    );

    let directory_time = wait_until_stable(
        "no stale instances remain",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_instances(&all, 14),
    )
    .await;
    eprintln!("directory converged {directory_time:?} later");

    for gateway in [&g1, &g2] {
        let (status, body) = gateway.chat(&chat_request(&w1.model, "whole", 4)).await;
        assert_eq!(status, 200, "{body}");
    }
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_rejoin_of_an_isolated_node() {
    let net = NetworkCluster::new(3).await;
    let a = net.start(0, "a", &[], &["--role", "router"]).await;
    let b = net.start(1, "b", &[0], &["--role", "worker"]).await;
    let c = net.start(2, "c", &[0], &["--role", "gateway"]).await;
    let all = [&a, &b, &c];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &["a", "b", "c"])
    })
    .await;

    let health = async || {
        client()
            .get(c.url("/health"))
            .send()
            .await
            .unwrap()
            .status()
            .as_u16()
    };
    wait_until("the gateway is ready", WAIT_TIMEOUT, async || {
        health().await == 200
    })
    .await;

    net.partition(&[2], &[0, 1]);
    let partitioned_at = Instant::now();
    wait_until_ok(
        "the isolated node sees only itself",
        WAIT_TIMEOUT,
        async || net.observer.check_membership(&[&c], &["c"]).await,
    )
    .await;
    record_duration(
        "partition detection on an isolated node",
        partitioned_at.elapsed(),
        10.0,
    );

    wait_until(
        "the isolated gateway fails readiness",
        WAIT_TIMEOUT,
        async || health().await == 503,
    )
    .await;
    wait_until_ok(
        "the majority removes the isolated node",
        WAIT_TIMEOUT,
        async || net.observer.check_membership(&[&a, &b], &["a", "b"]).await,
    )
    .await;

    tokio::time::sleep(fault_duration(12, 60).saturating_sub(partitioned_at.elapsed())).await;
    net.heal();
    let convergence_time =
        wait_until_stable("membership converges", WAIT_TIMEOUT, STABLE_PERIOD, || {
            net.observer.check_membership(&all, &["a", "b", "c"])
        })
        .await;
    record_duration(
        "rejoin of an isolated node that was marked down",
        convergence_time,
        15.0,
    );

    wait_until("the gateway is ready again", WAIT_TIMEOUT, async || {
        health().await == 200
    })
    .await;
    net.finish();
}

/// Drops all outbound or all inbound packets of one node in a ten-node cluster.
async fn run_one_way_partition(block_outbound: bool) {
    let net = NetworkCluster::new(10).await;
    let mut nodes = vec![net.start(0, "n0", &[], GATEWAY_ARGS).await];
    let launched: Vec<_> = (1..10)
        .map(|host| net.launch(host, &format!("n{host}"), &[0], &[]))
        .collect();
    nodes.extend(
        futures::future::join_all(launched.into_iter().map(|launched| launched.ready())).await,
    );

    let all: Vec<&Node> = nodes.iter().collect();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    wait_until_stable("membership converges", WAIT_TIMEOUT, STABLE_PERIOD, || {
        net.observer.check_membership(&all, &names)
    })
    .await;

    let watch = net.observer.watch(&all[..9], &names[..9]);
    let others: Vec<usize> = (0..9).collect();
    let (from, to): (&[usize], &[usize]) = if block_outbound {
        (&[9], &others)
    } else {
        (&others, &[9])
    };
    net.set_blocked(from, to, true);

    let partitioned_at = Instant::now();
    let partition_duration = fault_duration(20, 300);
    let mut failed = Vec::new();
    while partitioned_at.elapsed() < partition_duration {
        let (status, body) = nodes[0]
            .chat(&chat_request(
                &nodes[1].model,
                &format!("{:?}", partitioned_at.elapsed()),
                4,
            ))
            .await;
        if status != 200 {
            failed.push((partitioned_at.elapsed(), body));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    eprintln!("requests that failed: {failed:?}");

    net.heal();
    let convergence_time =
        wait_until_stable("membership converges", WAIT_TIMEOUT, STABLE_PERIOD, || {
            net.observer.check_membership(&all, &names)
        })
        .await;

    let observations = watch.finish().await;
    let down: Vec<_> = observations
        .iter()
        .filter(|(observation, _)| observation.state == "down")
        .collect();
    let suspected = observations.len() - down.len();
    eprintln!("seen suspect or unreachable: {suspected} pairs; down: {down:?}");

    let scenario = if block_outbound {
        "outbound partition of 1 node in 10"
    } else {
        "inbound partition of 1 node in 10"
    };
    let secs = partition_duration.as_secs();
    let down = down.len() as f64;
    record_duration(
        &format!("{scenario}, {secs} s: convergence after healing"),
        convergence_time,
        15.0,
    );
    record_value(
        &format!("{scenario}, {secs} s: healthy nodes marked down"),
        down,
        0.0,
    );
    record_value(
        &format!("{scenario}, {secs} s: requests that failed"),
        failed.len() as f64,
        0.0,
    );

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_outbound_partition() {
    run_one_way_partition(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_inbound_partition() {
    run_one_way_partition(false).await;
}
