//! `starling requests` and `starling usage`, across failures, gateways and restarts.

use std::os::unix::fs::PermissionsExt;

use itertools::Itertools;
use serde_json::{Value, json};

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, client, endless_request, fixed_length_request, wait_until,
};

const CHAT: &str = "/v1/chat/completions";
const SECRET: &str = "confidential";

/// Returns what a command prints about the cluster of `node`.
async fn print(cluster: &Cluster, node: &Node, args: &[&str]) -> String {
    let key = cluster.key_path();
    let target = ["--node", &node.address, "--key-file", key.to_str().unwrap()];
    let output = cluster.run(&[args, &target].concat()).await;
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn record(cluster: &Cluster, node: &Node, id: &str) -> Value {
    let explanation = cluster.inspect(&format!("requests {id}"), node).await;
    explanation["records"][0][1].clone()
}

async fn send(node: &Node, path: &str, id: &str, key: &str, body: &Value) -> Value {
    let request = client().post(node.url(path)).json(body).bearer_auth(key);
    let response = request.header("x-request-id", id).send().await.unwrap();
    response.json().await.unwrap()
}

async fn stop(mut node: Node) {
    node.signal("TERM").await;
    let status = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait()).await;
    assert!(status.unwrap().unwrap().success());
}

fn write_keys(cluster: &Cluster) -> String {
    let path = cluster.path().join("api.keys");
    let keys = "key-of-ann name=ann tenant=red scopes=view\nkey-of-bob name==bob tenant=blue\n";
    std::fs::write(&path, keys).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_explained_after_a_restart_by_every_id_that_it_had() {
    let cluster = Cluster::new().await;
    let keys = write_keys(&cluster);
    let flags = ["--workers", "1", "--api-keys-file", &keys];
    let node = cluster.up("a", &flags).await;

    let chat = fixed_length_request(&node.model, SECRET, 3);
    let message = json!({"model": node.model, "messages": chat["messages"], "max_tokens": 3});
    let response = json!({"model": node.model, "input": SECRET, "max_output_tokens": 16});
    let mut ids = Vec::new();
    for (path, body) in [
        (CHAT, chat),
        ("/v1/messages", message),
        ("/v1/responses", response),
    ] {
        let proxy_id = format!("Envoy{path}");
        let reply = send(&node, path, &proxy_id, "key-of-ann", &body).await;
        ids.push((path, proxy_id.to_uppercase()));
        ids.push((path, reply["id"].as_str().unwrap().to_owned()));
    }
    stop(node).await;

    let node = cluster.up("a", &flags).await;
    for (path, id) in ids {
        let text = print(&cluster, &node, &["requests", &id]).await;
        for expected in [
            path,
            "client 127.0.0.1, tenant red, key ann",
            "attempt 1 on a/0",
        ] {
            assert!(text.contains(expected), "no {expected:?} in {text}");
        }
        assert!(!text.contains(SECRET) && !text.contains("key-of"), "{text}");
    }

    let absent = print(&cluster, &node, &["requests", "other"]).await;
    assert!(
        absent.contains("have all of their records since"),
        "{absent}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_and_failures_have_reasons_that_quote_no_prompt() {
    let cluster = Cluster::new().await;
    let keys = write_keys(&cluster);
    let node = cluster
        .up("a", &["--enable-debug-commands", "--api-keys-file", &keys])
        .await;
    let chat = fixed_length_request(&node.model, SECRET, 3);
    let with = |field: &str, value: Value| {
        let mut body = chat.clone();
        body[field] = value;
        body
    };

    send(&node, CHAT, "served", "key-of-ann", &chat).await;
    send(&node, CHAT, "no-key", SECRET, &chat).await;
    send(
        &node,
        CHAT,
        "model",
        "key-of-bob",
        &with("model", "absent".into()),
    )
    .await;
    let bias = with("logit_bias", json!({SECRET: 1}));
    send(&node, CHAT, "bias", "key-of-bob", &bias).await;
    for worker in ["a/0", "a/1"] {
        cluster.inject_fault(&node, worker, "fail").await;
    }
    send(&node, CHAT, "lost", "key-of-ann", &chat).await;

    for (id, expected) in [
        ("no-key", "HTTP 401, invalid_api_key"),
        ("model", "the model `absent` does not exist"),
        ("bias", "`logit_bias` keys must be token ids"),
        ("lost", "attempt 2 (failover)"),
        ("lost", "injected failure"),
    ] {
        let text = print(&cluster, &node, &["requests", id]).await;
        assert!(text.contains(expected) && !text.contains(SECRET), "{text}");
    }

    let list = async |filter: &str| {
        let listing = cluster.inspect(&format!("requests {filter}"), &node).await;
        let rows = listing["requests"].as_array().unwrap().iter();
        rows.map(|row| row["client_request_id"].as_str().unwrap())
            .join(" ")
    };
    assert_eq!(list("--failed").await, "lost bias model no-key");
    assert_eq!(list("--tenant red").await, "lost served");
    assert_eq!(list("--failed --key ann").await, "lost");
    assert_eq!(list("--slow 86400").await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_batch_slot_at_the_worker_is_not_counted_as_prefill() {
    let cluster = Cluster::new().await;
    let flags = ["--workers", "1", "--max-num-seqs", "1"];
    let node = cluster.up("a", &flags).await;
    let mut holder = node.stream(&endless_request(&node.model, "first")).await;
    holder.first_text().await;

    let body = fixed_length_request(&node.model, "second", 2);
    let release = async {
        wait_until("the request is at the worker", WAIT_TIMEOUT, async || {
            let record = record(&cluster, &node, "waiter").await;
            let sent_ms = record["attempts"][0]["sent_ms"].as_f64();
            sent_ms.is_some_and(|ms| record["duration_ms"].as_f64().unwrap() > ms + 1_000.0)
        })
        .await;
        let running = print(&cluster, &node, &["requests", "waiter"]).await;
        assert!(running.contains("running for"), "{running}");
        drop(holder);
    };
    tokio::join!(send(&node, CHAT, "waiter", "none", &body), release);

    let text = print(&cluster, &node, &["requests", "waiter"]).await;
    assert!(text.contains("at the worker for a batch slot"), "{text}");
    wait_until("the first request is stopped", WAIT_TIMEOUT, async || {
        let listing = cluster.inspect("requests", &node).await;
        listing["requests"][1]["status"] == "stopped"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_equals_what_clients_counted_after_its_gateways_are_replaced() {
    let cluster = Cluster::new().await;
    let keys = write_keys(&cluster);
    let core = cluster.up("core", &["--role", "router,worker"]).await;
    let flags = ["--role", "gateway", "--api-keys-file", &keys];
    let seeds = [core.address.as_str()];
    let first = cluster.join("first", &seeds, &flags).await;
    let second = cluster.join("second", &seeds, &flags).await;
    let await_gateway = async |name: &str, observer: &Node| {
        let is_known = async || cluster.lists_instances_of(name, observer).await;
        wait_until("the gateway is known", WAIT_TIMEOUT, is_known).await;
    };
    await_gateway("second", &first).await;

    let mut counted = [0; 3];
    let body = fixed_length_request(&core.model, &"a long prompt ".repeat(40), 5);
    for gateway in [&first, &second, &first, &second] {
        gateway.wait_for_status("/health", 200).await;
        let usage = &send(gateway, CHAT, "id", "key-of-ann", &body).await["usage"];
        let cached = &usage["prompt_tokens_details"]["cached_tokens"];
        let counts = [&usage["prompt_tokens"], cached, &usage["completion_tokens"]];
        for (total, count) in counted.iter_mut().zip(counts) {
            *total += count.as_u64().unwrap();
        }
    }
    send(&first, CHAT, "id", "key-of-bob", &json!({})).await;

    // Neither of the gateways that served the requests is left.
    stop(first).await;
    let third = cluster.join("third", &seeds, &flags).await;
    await_gateway("third", &second).await;
    stop(second).await;

    let [prompt, cached, output] = counted;
    let csv = print(&cluster, &third, &["usage", "--by", "tenant,key", "--csv"]).await;
    let rows = csv.lines().filter(|line| line.ends_with(",0,0,0"));
    assert_eq!(
        rows.collect_vec(),
        [
            "blue,'=bob,1,1,0,0,0,0,0,0".to_owned(),
            format!("red,ann,4,0,{prompt},{cached},{output},0,0,0"),
        ],
        "{csv}"
    );

    let view = async |query: &str| {
        let request = client().get(third.url(&format!("/ui/data/{query}")));
        let response = request.bearer_auth("key-of-ann").send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let (status, own) = view("usage").await;
    assert!(
        status == 200 && own.contains("ann") && !own.contains("bob"),
        "{own}"
    );
    assert_eq!(view("requests?tenant=blue").await.0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_and_background_responses_count_each_token_once() {
    let cluster = Cluster::new().await;
    let core = cluster
        .up("core", &["--role", "router,worker", "--fault=slow=10"])
        .await;
    let flags = ["--role", "gateway", "--drain-timeout-secs", "0"];
    let seeds = [core.address.as_str()];
    let first = cluster.join("first", &seeds, &flags).await;
    let second = cluster.join("second", &seeds, &flags).await;
    let is_known = async || cluster.lists_instances_of("second", &first).await;
    wait_until("the gateway is known", WAIT_TIMEOUT, is_known).await;
    first.wait_for_status("/health", 200).await;

    let mut body = fixed_length_request(&core.model, "a", 5);
    body["messages"] = json!([body["messages"], body["messages"], body["messages"]]);
    let batch = send(&first, &format!("{CHAT}/batch"), "id", "none", &body).await;
    assert_eq!(batch["usage"]["completion_tokens"], 15);

    let body =
        json!({"model": core.model, "input": "a", "background": true, "max_output_tokens": 200});
    let queued = send(&first, "/v1/responses", "id", "none", &body).await;
    stop(first).await;

    let url = second.url(&format!("/v1/responses/{}", queued["id"].as_str().unwrap()));
    let fetch = async || {
        client()
            .get(url.clone())
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap()
    };
    let has_ended = async || {
        let response: Value = fetch().await;
        response["usage"].is_object()
    };
    wait_until("the response ends", WAIT_TIMEOUT, has_ended).await;

    let output = 15 + fetch().await["usage"]["output_tokens"].as_u64().unwrap();
    wait_until("the usage is complete", WAIT_TIMEOUT, async || {
        let usage = cluster.inspect("usage --by model", &second).await;
        let row = &usage["usage"][0];
        row["requests"] == 2 && row["output_tokens"]["count"] == output
    })
    .await;
}
