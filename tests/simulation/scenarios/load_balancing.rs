//! Which workers the default routing policy chooses.

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;

use super::client::{chat_request, fixed_length_request};
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

/// Starts a gateway and `count` workers.
async fn start_nodes(cluster: &Cluster, count: usize, args: &[&str]) -> (Node, Vec<Node>) {
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let workers = join_all((0..count).map(async |index| {
        let name = format!("w{index}");
        let worker = cluster.join(&name, &[&gateway.address], args).await;
        gateway.wait_for_workers(&name, 1).await;
        worker
    }))
    .await;
    (gateway, workers)
}

/// Sends a new prompt, and returns the name of the node that the router chose.
async fn route_request(gateway: &Node) -> Value {
    let body = chat_request(MODEL, &rand::random::<u64>().to_string(), 2);
    let request = gateway.post("/v1/chat/completions", &body);
    let response = request.header("x-starling-receipt", "1").send().await;
    assert_eq!(response.status, 200);

    let receipt: Value =
        serde_json::from_str(response.header("x-starling-receipt").unwrap()).unwrap();
    let chosen = receipt[0]["chosen"].as_u64().unwrap() as usize;
    receipt[0]["candidates"][chosen]["worker"]["node"].clone()
}

#[test]
fn new_worker_receives_traffic_within_two_seconds() {
    simulate(async |cluster| {
        let first = cluster.up("one", &["--workers", "1"]).await;
        let _second = cluster.join("two", &[&first.address], &[]).await;

        let target = Duration::from_secs(2);
        let elapsed = wait_until("the new worker gets traffic", target, async || {
            let nodes = join_all((0..4).map(|_| route_request(&first))).await;
            nodes.contains(&"two".into())
        })
        .await;
        assert!(elapsed <= target, "{elapsed:?}");
    });
}

#[test]
fn request_is_routed_to_the_worker_with_its_prefix() {
    simulate(async |cluster| {
        let (gateway, workers) = start_nodes(&cluster, 2, &[]).await;
        let story = "The river bends to the east before it meets the hills. ".repeat(30);

        for turn in 0..6 {
            let request = chat_request(MODEL, &format!("{story} Question {turn}?"), 4);
            let (status, body) = gateway.chat(&request).await;
            assert_eq!(status, 200, "{body}");

            let usage = &body["usage"];
            let cached = usage["prompt_tokens_details"]["cached_tokens"]
                .as_f64()
                .unwrap();
            let prompt = usage["prompt_tokens"].as_f64().unwrap();
            assert!(turn == 0 || cached > prompt * 0.8, "turn {turn}: {usage}");

            let is_indexed =
                async || gateway.metric("starling_index_blocks", "") * 16.0 >= prompt * 0.8;
            wait_until("the blocks are indexed", WAIT_TIMEOUT, is_indexed).await;
        }

        let prefilled = |worker: &Node| worker.metric("starling_worker_tokens_prefilled_total", "");
        let prefilled = Vec::from_iter(workers.iter().map(prefilled));
        assert!(prefilled.contains(&0.0), "{prefilled:?}");
    });
}

#[test]
fn concurrent_requests_are_balanced_across_workers() {
    simulate(async |cluster| {
        // The first step outlasts the burst. Otherwise the router rightly prefers whichever worker
        // finishes its prefills first.
        let (gateway, workers) = start_nodes(&cluster, 2, &["--fault", "slow=100"]).await;

        let open = async |n| {
            let request = fixed_length_request(MODEL, &format!("{n} at once"), 300);
            gateway.stream(&request).await
        };
        let _first = open(0).await;
        let _others = join_all((1..9).map(open)).await;

        let sequences = |worker: &Node| {
            worker.metric("starling_worker_sequences_running", "")
                + worker.metric("starling_worker_sequences_waiting", "")
        };
        wait_until("the streams are split 4 to 5", WAIT_TIMEOUT, async || {
            let counts = [sequences(&workers[0]), sequences(&workers[1])];
            counts == [4.0, 5.0] || counts == [5.0, 4.0]
        })
        .await;
    });
}

#[test]
fn sequential_requests_use_every_worker() {
    simulate(async |cluster| {
        let (gateway, workers) = start_nodes(&cluster, 4, &[]).await;

        for n in 0..200 {
            let request = chat_request(MODEL, &format!("{n} is one of many prompts"), 1);
            let (status, body) = gateway.chat(&request).await;
            assert_eq!(status, 200, "{body}");
        }

        let generated = |worker: &Node| worker.metric("starling_worker_tokens_generated_total", "");
        let counts = Vec::from_iter(workers.iter().map(generated));
        assert!(
            counts.iter().all(|count| (30.0..=70.0).contains(count)),
            "{counts:?}"
        );
    });
}
