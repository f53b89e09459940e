//! How soon the blocks of an interrupted KV transfer are released.

use std::pin::pin;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::client::fixed_length_request;
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

/// The timeout for a silent peer, plus a heartbeat interval and some slack.
const RELEASE_TARGET: Duration = Duration::from_secs(5);
const ZERO_WHEN_IDLE: [&str; 6] = [
    "starling_transfer_leases_open",
    "starling_worker_kv_blocks_pinned",
    "starling_worker_sequences_running",
    "starling_worker_sequences_waiting",
    "starling_router_reservations",
    "starling_gateway_requests_in_flight",
];

async fn start_worker(cluster: &Cluster, gateway: &Node, role: &str) -> Node {
    // A small token budget spreads the prefill over many steps.
    let args = [
        "--worker-role",
        role,
        "--max-num-batched-tokens",
        "64",
        "--kv-cache-memory-mib",
        "64",
    ];
    let worker = cluster.join(role, &[&gateway.address], &args).await;
    gateway.wait_for_workers(role, 1).await;
    worker
}

/// Sends long prompts until one has a transfer open, applies `fault`, and returns the response.
async fn interrupt_transfer(gateway: &Node, producer: &Node, fault: impl FnOnce()) -> (u16, Value) {
    let started = Instant::now();
    loop {
        assert!(started.elapsed() < WAIT_TIMEOUT, "nothing is transferred");
        let prompt = format!(
            "{} {}",
            rand::random::<u64>(),
            "stone and water, ".repeat(150)
        );
        let request = fixed_length_request(MODEL, &prompt, 12);
        let mut response = pin!(gateway.chat(&request));

        let is_open = async {
            while producer.metric("starling_transfer_leases_open", "") == 0.0 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            _ = &mut response => {}
            () = is_open => {
                fault();
                return response.await;
            }
        }
    }
}

async fn assert_released(nodes: &[&Node]) {
    let is_idle = |node: &&Node| {
        ZERO_WHEN_IDLE
            .iter()
            .all(|name| node.metric(name, "") == 0.0)
    };
    let are_idle = async || nodes.iter().all(is_idle);
    let elapsed = wait_until("all is released", RELEASE_TARGET, are_idle).await;
    assert!(elapsed <= RELEASE_TARGET, "{elapsed:?}");
}

#[test]
fn both_sides_release_an_interrupted_transfer_within_five_seconds() {
    simulate(async |cluster| {
        let gateway = cluster.up("gateway", &["--role", "router,gateway"]).await;
        let producer = start_worker(&cluster, &gateway, "prefill").await;
        let consumer = start_worker(&cluster, &gateway, "decode").await;

        for (victim, peer) in [(&producer, &consumer), (&consumer, &producer)] {
            let healthy = [&gateway, peer];

            let (status, body) = interrupt_transfer(&gateway, &producer, || victim.freeze()).await;
            assert_eq!(status, 200, "{body}");
            assert_released(&healthy).await;
            victim.resume();
            assert_released(&[victim]).await;
            gateway.wait_for_workers(&victim.name, 1).await;

            let partition = || cluster.partition(&[victim], &healthy);
            let (status, body) = interrupt_transfer(&gateway, &producer, partition).await;
            assert_eq!(status, 200, "{body}");
            assert_released(&healthy).await;
            cluster.heal(&[victim], &healthy);
            assert_released(&[victim]).await;
            gateway.wait_for_workers(&victim.name, 1).await;
        }

        let (status, body) =
            interrupt_transfer(&gateway, &producer, || consumer.process.kill()).await;
        assert_eq!(status, 200, "{body}");
        assert_released(&[&gateway, &producer]).await;
    });
}
