//! Sick engines, poison requests and deadlines.
//!
//! The router's own `scenarios` cover these policies in depth. These cover them on whole nodes.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use starling::admin::{AdminMessage, ClusterStatus, QuarantineResponse};
use tokio::time::{Instant, sleep};

use super::client::{RequestBuilder, chat_request};
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

/// Starts a node with a gateway and a router, and the worker nodes `w0`, `w1` and so on.
async fn start(cluster: &Cluster, num_workers: usize, flags: &[&str]) -> (Node, Vec<Node>) {
    start_with(cluster, &[], num_workers, flags).await
}

/// Like [`start`], with further flags for the gateway.
pub(super) async fn start_with(
    cluster: &Cluster,
    gateway_flags: &[&str],
    num_workers: usize,
    flags: &[&str],
) -> (Node, Vec<Node>) {
    let gateway_flags = [&["--role", "gateway,router"], gateway_flags].concat();
    let gateway = cluster.up("g", &gateway_flags).await;
    let workers = join_all((0..num_workers).map(async |index| {
        let name = format!("w{index}");
        let worker = cluster.join(&name, &[&gateway.address], flags).await;
        gateway.wait_for_workers(&name, 1).await;
        worker
    }))
    .await;
    (gateway, workers)
}

/// Returns a request with a prompt of three tokens, which shares no block with that of another `id`.
fn completion(id: u64, max_tokens: u32) -> Value {
    json!({"model": MODEL, "prompt": [id, 1, 2], "max_tokens": max_tokens, "ignore_eos": true})
}

fn post(gateway: &Node, body: &Value) -> RequestBuilder {
    gateway.post("/v1/completions", body)
}

#[test]
fn engine_that_fails_everything_is_ejected_unnoticed_and_returns_when_healed() {
    simulate(async |cluster| {
        let (gateway, _workers) = start(&cluster, 3, &[]).await;
        let list_problems = async || {
            let batch = (0..6).map(|id| post(&gateway, &completion(id, 4)).reply());
            for (status, body) in join_all(batch).await {
                assert_eq!(status, 200, "{body}");
            }
            let status: ClusterStatus = gateway.admin(AdminMessage::Status).await;
            status.problems
        };

        gateway.inject_fault("w0/0", "fail").await;
        wait_until("the worker is ejected", WAIT_TIMEOUT, async || {
            !list_problems().await.is_empty()
        })
        .await;
        let problems = list_problems().await;
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(problems[0].name, "w0/0");
        assert_eq!(problems[0].state, "ejected");

        gateway.inject_fault("w0/0", "none").await;
        wait_until("the worker has recovered", WAIT_TIMEOUT, async || {
            list_problems().await.is_empty()
        })
        .await;
    });
}

#[test]
fn index_is_repaired_without_a_snapshot_after_incorrect_kv_events() {
    simulate(async |cluster| {
        let (gateway, workers) = start(&cluster, 1, &["--fault", "wrong-events"]).await;
        let count_resyncs = || gateway.metric("starling_index_resyncs_total", "");
        wait_until("the snapshot is indexed", WAIT_TIMEOUT, async || {
            count_resyncs() > 0.0
        })
        .await;

        let prompt = "a story about a lighthouse keeper and the sea ".repeat(8);
        let (status, body) = gateway.chat(&chat_request(MODEL, &prompt, 4)).await;
        assert_eq!(status, 200, "{body}");

        let num_resyncs = count_resyncs();
        wait_until("the audit repairs the index", WAIT_TIMEOUT, async || {
            workers[0].metric("starling_index_repairs_total", "") > 0.0
        })
        .await;
        assert_eq!(count_resyncs(), num_resyncs);
    });
}

#[test]
fn poison_request_is_quarantined_on_all_gateways_and_its_batch_finishes() {
    simulate(async |cluster| {
        // Steps take 140 ms, so that short streams outlast the crashes.
        let timing = cluster.write_file("timing.toml", "speedup = 0.05\n");
        let flags = ["--fault", "poison=5", "--timing", &timing];
        let (gateway, workers) = start(&cluster, 6, &flags).await;
        let other_gateway = cluster
            .join("h", &[&gateway.address], &["--role", "gateway"])
            .await;
        other_gateway.wait_for_workers("w5", 1).await;
        let count_crashes = || -> f64 {
            let restarts = |node: &Node| node.metric("starling_actor_restarts_total", "");
            workers.iter().map(restarts).sum()
        };

        let bystanders = join_all((0..20).map(async |id| {
            let mut body = completion(id, 30);
            body["stream"] = true.into();
            post(&gateway, &body).send().await.into_stream().await
        }))
        .await;

        // The client retries through both gateways in turn.
        let poison = json!({"model": MODEL, "prompt": [9, 9, 9, 9, 9], "max_tokens": 4});
        let gateways = [&gateway, &other_gateway];
        let mut next = gateways.iter().cycle();
        wait_until("the request is quarantined", WAIT_TIMEOUT, async || {
            post(next.next().unwrap(), &poison).reply().await.0 == 422
        })
        .await;

        for stream in bystanders {
            let output = stream.read_to_end().await;
            assert_eq!(
                output.finish_reason.as_deref(),
                Some("length"),
                "{output:?}"
            );
        }
        for gateway in gateways {
            let (status, body) = post(gateway, &poison).reply().await;
            assert_eq!(status, 422, "{body}");
            assert_eq!(body["error"]["code"], "request_quarantined");
        }
        assert_eq!(count_crashes(), 3.0);

        let listed: QuarantineResponse = other_gateway.admin(AdminMessage::Quarantine).await;
        assert_eq!(listed.requests.len(), 1, "{listed:?}");

        for worker in &workers {
            let name = format!("{}/0", worker.name);
            gateway.inject_fault(&name, "none").await;
        }
        let _cleared: QuarantineResponse = gateway
            .admin(|reply| AdminMessage::ClearQuarantine(None, reply))
            .await;
        assert_eq!(post(&other_gateway, &poison).reply().await.0, 200);
    });
}

#[test]
fn poison_request_crashes_three_engines_although_the_router_does_not_respond() {
    simulate(async |cluster| {
        let (router, workers) = start(&cluster, 6, &["--fault", "poison=5"]).await;
        let gateway = cluster
            .join("h", &[&router.address], &["--role", "gateway"])
            .await;
        for worker in &workers {
            gateway.wait_for_workers(&worker.name, 1).await;
        }
        router.freeze();

        let poison = json!({"model": MODEL, "prompt": [9, 9, 9, 9, 9], "max_tokens": 4});
        for expected in [502, 503, 503] {
            let (status, body) = post(&gateway, &poison).reply().await;
            assert_eq!(status, expected, "{body}");
        }

        assert_eq!(post(&gateway, &completion(0, 4)).reply().await.0, 200);
        sleep(Duration::from_secs(1)).await;
        let restarts = |node: &Node| node.metric("starling_actor_restarts_total", "");
        assert_eq!(workers.iter().map(restarts).sum::<f64>(), 3.0);
    });
}

#[test]
fn deadline_ends_the_request_and_frees_the_engine() {
    simulate(async |cluster| {
        let (gateway, workers) = start(&cluster, 1, &["--fault", "slow=10"]).await;
        let num_running = || workers[0].metric("starling_worker_sequences_running", "");

        let sent_at = Instant::now();
        let request = post(&gateway, &completion(0, 1_000)).header("x-starling-timeout-ms", "1000");
        let is_running = wait_until("the engine runs", WAIT_TIMEOUT, async || {
            num_running() == 1.0
        });
        let ((status, body), _) = tokio::join!(request.reply(), is_running);

        assert_eq!(status, 504, "{body}");
        let elapsed = sent_at.elapsed();
        assert!((1_000..1_200).contains(&elapsed.as_millis()), "{elapsed:?}");
        wait_until("the engine is idle", Duration::from_secs(1), async || {
            num_running() == 0.0
        })
        .await;
    });
}
