//! Large batches and long generations make progress, and leave room for other clients.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const PATH: &str = "/v1/completions";
const ALICE: &str = "test-key-of-alice";
const BOB: &str = "test-key-of-bob";

/// Starts a node with one worker and two tenants.
async fn start(cluster: &Cluster, args: &[&str]) -> Node {
    let keys = format!("{ALICE} tenant=alice\n{BOB} tenant=bob\n");
    let keys = cluster.write_file("api-keys", &keys);
    let common = ["--workers", "1", "--api-keys-file", &keys];

    let node = cluster.up("node", &[&common, args].concat()).await;
    node.wait_for_workers("node", 1).await;
    node
}

fn completion(num_prompts: usize, num_choices: u32, max_tokens: u32) -> Value {
    json!({
        "model": MODEL, "prompt": vec!["a"; num_prompts], "n": num_choices,
        "max_tokens": max_tokens, "ignore_eos": true,
    })
}

async fn complete(node: &Node, key: &str, body: &Value) -> Value {
    let reply = timeout(WAIT_TIMEOUT, node.post(PATH, body).bearer_auth(key).reply()).await;
    let (status, body) = reply.expect("the request stalled");
    assert_eq!(status, 200, "{body}");
    body
}

async fn assert_served_at_once(node: &Node, key: &str) {
    let body = completion(1, 1, 2);
    let served = timeout(Duration::from_secs(2), complete(node, key, &body)).await;
    served.expect("the request waited for a slot");
}

#[test]
fn batches_within_and_above_cluster_capacity_complete() {
    simulate(async |cluster| {
        let node = start(&cluster, &[]).await;
        for num_prompts in [8, 100] {
            let response = complete(&node, ALICE, &completion(num_prompts, 1, 4)).await;
            assert_eq!(response["choices"].as_array().unwrap().len(), num_prompts);
        }
    });
}

#[test]
fn concurrent_batches_complete_on_one_slot() {
    simulate(async |cluster| {
        let flags = ["--max-num-seqs", "1", "--max-num-waiting-seqs", "1"];
        let node = start(&cluster, &flags).await;
        let body = completion(3, 16, 2);

        let streamed = async {
            let mut body = body.clone();
            body["stream"] = true.into();
            let response = node.post(PATH, &body).bearer_auth(ALICE).send().await;
            response.into_stream().await.read_to_end().await
        };
        let unary = join_all((0..2).map(|_| complete(&node, ALICE, &body)));
        let (replies, streamed) = tokio::join!(unary, streamed);

        assert!(streamed.done && streamed.error.is_none(), "{streamed:?}");
        for reply in replies {
            assert_eq!(reply["usage"]["completion_tokens"], 96);
        }
    });
}

#[test]
fn long_batch_leaves_a_slot_for_other_clients() {
    simulate(async |cluster| {
        let node = start(&cluster, &["--max-num-seqs", "4", "--fault", "slow=10"]).await;
        let mut body = completion(16, 16, 30_000);
        body["stream"] = true.into();
        let batch = node.post(PATH, &body).bearer_auth(ALICE).send().await;
        let _batch = batch.into_stream().await;

        wait_until("the batch uses the spare slots", WAIT_TIMEOUT, async || {
            node.metric("starling_router_reservations", "") == 3.0
        })
        .await;
        assert_served_at_once(&node, ALICE).await;
    });
}

#[test]
fn long_generations_of_one_tenant_leave_a_slot_for_another() {
    simulate(async |cluster| {
        let node = start(&cluster, &["--fault", "slow=10"]).await;
        let long = completion(1, 1, 30_000);
        let long = (0..32).map(|_| node.post(PATH, &long).bearer_auth(ALICE).reply());

        let other_tenant = async {
            wait_until("requests queue", WAIT_TIMEOUT, async || {
                node.metric("starling_router_decisions_total", "queued") >= 10.0
            })
            .await;
            assert_served_at_once(&node, BOB).await;
        };
        tokio::select! {
            _ = join_all(long) => panic!("the long requests ended first"),
            () = other_tenant => {}
        }
    });
}
