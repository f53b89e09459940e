//! One client or tenant must not harm the others.

use futures::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, wait_until};

const ALICE: &str = "test-key-of-alice";
const BOB: &str = "test-key-of-bob";

/// Starts a node with two tenants, whose simulated engine runs `speedup` times faster than real
/// time.
async fn start(cluster: &Cluster, speedup: u32, args: &[&str]) -> Node {
    let keys = cluster.path().join("api-keys");
    let lines = format!("{ALICE} tenant=alice\n{BOB} tenant=bob\n");
    std::fs::write(&keys, lines).unwrap();
    let timing = cluster.path().join("timing.toml");
    std::fs::write(&timing, format!("speedup = {speedup}.0\n")).unwrap();
    let common = [
        "--workers",
        "1",
        "--api-keys-file",
        keys.to_str().unwrap(),
        "--timing",
        timing.to_str().unwrap(),
    ];
    cluster.up("node", &[&common, args].concat()).await
}

fn completion(prompt: impl Into<Value>, max_tokens: u32) -> Value {
    json!({"model": "simulated", "prompt": prompt.into(), "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true})
}

async fn send(node: &Node, key: &str, body: &Value) -> reqwest::Response {
    client()
        .post(node.url("/v1/completions"))
        .bearer_auth(key)
        .json(body)
        .send()
        .await
        .unwrap()
}

async fn complete(node: &Node, key: &str, body: &Value) -> Value {
    let response = timeout(WAIT_TIMEOUT, send(node, key, body))
        .await
        .expect("the request stalled");
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
    response.json().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_streams_do_not_hold_a_worker() {
    let cluster = Cluster::new().await;
    let node = start(&cluster, 1_000, &["--max-num-seqs", "2"]).await;
    // Each response is larger than the socket buffers.
    let mut body = completion("a", 30_000);
    body["stream"] = true.into();
    body["logprobs"] = 5.into();
    let unread = join_all((0..2).map(|_| send(&node, ALICE, &body))).await;
    for response in &unread {
        assert_eq!(response.status(), 200, "{response:?}");
    }

    complete(&node, BOB, &completion("x", 4)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn body_of_tiny_objects_uses_bounded_memory() {
    let cluster = Cluster::new().await;
    let node = start(&cluster, 1, &[]).await;

    let before = node.memory_kib("VmHWM");
    let tools = vec![r#"{"a":1}"#; 1_000_000].join(",");
    let body = format!(
        r#"{{"model":"simulated","messages":[{{"role":"user","content":"a"}}],"tools":[{tools}]}}"#
    );
    let request = client()
        .post(node.url("/v1/chat/completions"))
        .bearer_auth(ALICE);
    let response = request
        .header("content-type", "application/json")
        .body(body)
        .send()
        .await
        .unwrap();

    assert!(
        matches!(response.status().as_u16(), 400 | 413),
        "{response:?}"
    );

    let growth_mib = node.memory_kib("VmHWM").saturating_sub(before) >> 10;
    assert!(
        growth_mib <= 100,
        "peak RSS grew by {growth_mib} MiB for a body of 8 MB"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_lock_out_clients() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            ..limit
        },
    )
    .unwrap();
    let cluster = Cluster::new().await;
    let node = start(&cluster, 1, &[]).await;
    let mut idle = Vec::new();
    // More than the default connection limit.
    for _ in 0..9_000 {
        let connection = timeout(WAIT_TIMEOUT, TcpStream::connect(&node.http)).await;
        idle.push(
            connection
                .expect("the gateway stopped accepting")
                .expect("connect; check `ulimit -Hn`"),
        );
    }
    complete(&node, BOB, &completion("x", 4)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_cache_is_isolated_per_tenant() {
    let cluster = Cluster::new().await;
    let node = start(&cluster, 10, &[]).await;
    let body = completion("A confidential system prompt. ".repeat(60), 4);
    let cached_tokens = async |key| {
        complete(&node, key, &body).await["usage"]["prompt_tokens_details"]["cached_tokens"]
            .as_u64()
            .unwrap()
    };
    assert_eq!(cached_tokens(ALICE).await, 0);
    assert!(cached_tokens(ALICE).await > 0);
    assert_eq!(cached_tokens(BOB).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_api_key_stops_working() {
    let cluster = Cluster::new().await;
    let node = start(&cluster, 1, &[]).await;
    let body = completion("x", 4);
    complete(&node, ALICE, &body).await;
    std::fs::write(
        cluster.path().join("api-keys"),
        format!("{BOB} tenant=bob\n"),
    )
    .unwrap();
    wait_until("the removed key is rejected", WAIT_TIMEOUT, async || {
        send(&node, ALICE, &body).await.status() == 401
    })
    .await;
    complete(&node, BOB, &body).await;
}
