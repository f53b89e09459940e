//! Traces, the access log and the explanation of cache misses.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::support::harness::{
    Cluster, Node, SseStream, WAIT_TIMEOUT, client, endless_request, fixed_length_request,
    wait_until,
};
use crate::support::otlp_receiver::{OtlpReceiver, ReceivedSpan};
use crate::support::ports::free_addresses;
use crate::support::server::Server;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT_SPAN_ID: &str = "b7ad6b7169203331";
const SECRET: &str = "confidential";
const KEYS: [&str; 2] = ["key-of-tenant-red", "key-of-tenant-blue"];

fn trace_parent(flags: &str) -> String {
    format!("00-{TRACE_ID}-{CLIENT_SPAN_ID}-{flags}")
}

fn chat(node: &Node, body: &Value) -> reqwest::RequestBuilder {
    client().post(node.url("/v1/chat/completions")).json(body)
}

async fn traced_chat(node: &Node, body: &Value, flags: &str) {
    let request = chat(node, body).header("traceparent", trace_parent(flags));
    assert_eq!(request.send().await.unwrap().status(), 200);
}

/// Stops a node gracefully, which exports its remaining spans.
async fn stop(node: &mut Node) {
    node.signal("TERM").await;
    let status = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait()).await;
    assert!(status.unwrap().unwrap().success());
}

/// Returns the only span of this name.
fn find<'a>(spans: &'a [ReceivedSpan], name: &str) -> &'a ReceivedSpan {
    let found: Vec<_> = spans.iter().filter(|span| span.name == name).collect();
    assert_eq!(found.len(), 1, "spans named {name} in {spans:#?}");
    found[0]
}

async fn up_with_tenants(cluster: &Cluster, args: &[&str]) -> Node {
    let path = cluster.path().join("api.keys");
    let [red, blue] = KEYS;
    std::fs::write(
        &path,
        format!("{red} name=ann tenant=red scopes=view\n{blue} tenant=blue scopes=view\n"),
    )
    .unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    let keys = ["--workers", "1", "--api-keys-file", path.to_str().unwrap()];
    cluster.up("a", &[&keys, args].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn disaggregated_request_is_one_trace_across_three_processes() {
    let cluster = Cluster::new().await;
    let receiver = OtlpReceiver::start().await;
    let args =
        |flags: &[&'static str]| [&["--otlp-traces-endpoint", &*receiver.url], flags].concat();
    let mut front = cluster
        .up("front", &args(&["--role", "router,gateway"]))
        .await;
    let mut workers = Vec::new();
    for role in ["prefill", "decode"] {
        let flags = args(&["--workers", "1", "--worker-role", role]);
        workers.push(cluster.join(role, &[&front.address], &flags).await);
        wait_until("the worker is serving", WAIT_TIMEOUT, async || {
            cluster.serving_workers(role, &front).await == 1
        })
        .await;
    }
    let model = workers[0].model.clone();
    // The router decides per request, and needs load reports from both workers first.
    let disaggregate = async {
        loop {
            let trace_id = format!("{:032x}", rand::random::<u128>());
            let body = fixed_length_request(&model, &format!("{trace_id} {SECRET} ").repeat(50), 8);
            let request = chat(&front, &body)
                .header("traceparent", format!("00-{trace_id}-{CLIENT_SPAN_ID}-01"))
                .header("x-starling-receipt", "1");
            let response = request.send().await.unwrap();
            let receipt = response.headers().get("x-starling-receipt");
            if receipt.is_some_and(|json| json.to_str().unwrap().contains(r#""compute":true"#)) {
                break (trace_id, response.json::<Value>().await.unwrap());
            }
        }
    };
    let disaggregated = tokio::time::timeout(WAIT_TIMEOUT, disaggregate).await;
    let (trace_id, response) = disaggregated.expect("a request should be disaggregated");
    stop(&mut front).await;
    join_all(workers.iter_mut().map(stop)).await;

    let mut spans = receiver.spans();
    spans.retain(|span| span.trace_id == trace_id);
    let root_name = format!("chat {model}");
    let root = find(&spans, &root_name);
    assert_eq!(root.parent_id, CLIENT_SPAN_ID);
    let children = [
        ("preprocess", &*root_name, "front"),
        ("route", &root_name, "front"),
        ("generate", &root_name, "decode"),
        ("kv_transfer", "generate", "decode"),
        ("prefill", "kv_transfer", "prefill"),
        ("decode", "generate", "decode"),
    ];
    for (name, parent, node) in children {
        let span = find(&spans, name);
        assert_eq!(span.parent_id, find(&spans, parent).id, "parent of {name}");
        assert_eq!(
            span.attributes["service.instance.id"], node,
            "node of {name}"
        );
        assert_eq!(span.attributes.get("error.type"), None, "error of {name}");
    }
    assert_eq!(spans.len(), children.len() + 1, "{spans:#?}");
    let pids = spans
        .iter()
        .map(|span| span.attributes["process.pid"].as_u64());
    assert_eq!(pids.collect::<BTreeSet<_>>().len(), 3);
    for (name, expected) in [
        ("service.name", json!("starling")),
        ("http.route", json!("/v1/chat/completions")),
        ("http.response.status_code", json!(200)),
        ("gen_ai.operation.name", json!("chat")),
        ("gen_ai.request.model", json!(model)),
        (
            "gen_ai.usage.input_tokens",
            response["usage"]["prompt_tokens"].clone(),
        ),
        ("gen_ai.usage.output_tokens", json!(8)),
    ] {
        assert_eq!(root.attributes[name], expected, "{name}");
    }
    assert_eq!(
        find(&spans, "route").attributes["starling.kv.source"],
        "prefill/0"
    );
    assert!(find(&spans, "kv_transfer").attributes["starling.kv.bytes"].as_u64() > Some(0));
    assert!(receiver.contains(&root_name) && !receiver.contains(SECRET));
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_request_has_a_queue_span_and_unsampled_request_has_no_spans() {
    let cluster = Cluster::new().await;
    let receiver = OtlpReceiver::start().await;
    let tracing = ["--otlp-traces-endpoint", &receiver.url];
    let one_slot = ["--workers", "1", "--max-num-seqs", "1"];
    let mut node = cluster.up("a", &[&tracing[..], &one_slot].concat()).await;
    let short = fixed_length_request(&node.model, "hello", 2);
    traced_chat(&node, &short, "00").await;
    let mut blocker = node.stream(&endless_request(&node.model, "hello")).await;
    blocker.first_text().await;
    let release = async {
        wait_until("a request is queued", WAIT_TIMEOUT, async || {
            node.metric("starling_router_queue_depth", "").await > 0.0
        })
        .await;
        drop(blocker);
    };
    tokio::join!(join_all((0..8).map(|_| node.chat(&short))), release);
    stop(&mut node).await;

    let spans = receiver.spans();
    assert!(spans.iter().all(|span| span.trace_id != TRACE_ID));
    for (name, parent_name) in [("queue", "route"), ("prefill", "generate")] {
        let span = spans.iter().find(|span| span.name == name).expect(name);
        let parent = spans.iter().find(|parent| parent.id == span.parent_id);
        assert_eq!(parent.unwrap().name, parent_name);
    }
    let mut errors = spans
        .iter()
        .filter_map(|span| span.attributes.get("error.type"));
    assert!(errors.any(|error| error == "cancelled"));
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_engine_continues_the_trace() {
    let cluster = Cluster::new().await;
    let receiver = OtlpReceiver::start().await;
    let engine = Server::start(&cluster);
    let flags = engine.node_flags();
    let flags = flags.each_ref().map(String::as_str);
    let tracing = ["--otlp-traces-endpoint", &receiver.url];
    for (name, extra) in [("untraced", &[][..]), ("traced", &tracing)] {
        let mut node = cluster.up(name, &[&flags, extra].concat()).await;
        traced_chat(&node, &fixed_length_request(&node.model, "hello", 2), "01").await;
        stop(&mut node).await;
    }
    let spans = receiver.spans();
    let worker_span = format!("00-{TRACE_ID}-{}-01", find(&spans, "generate").id);
    let requests = engine.requests();
    let parents = requests
        .iter()
        .filter_map(|request| request.headers.get("traceparent"));
    assert_eq!(Vec::from_iter(parents), [&trace_parent("01"), &worker_span]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_collector_is_reported_and_fails_no_request() {
    let cluster = Cluster::new().await;
    let [closed_port] = free_addresses();
    let url = format!("http://{closed_port}");
    let mut node = cluster.up("a", &["--otlp-traces-endpoint", &url]).await;
    traced_chat(&node, &fixed_length_request(&node.model, "hello", 2), "01").await;
    wait_until("the failure is logged", WAIT_TIMEOUT, async || {
        node.log_tail().contains("failed to export spans")
    })
    .await;
    assert!(
        node.metric("starling_trace_spans_exported_total", "failed")
            .await
            > 0.0
    );
    traced_chat(&node, &fixed_length_request(&node.model, "hello", 2), "01").await;
    stop(&mut node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn access_log_has_one_line_per_request_without_prompts_or_keys() {
    let cluster = Cluster::new().await;
    let flags = ["--access-log", "--log", "json", "--log-level", "warn"];
    let mut node = up_with_tenants(&cluster, &flags).await;
    let send = async |key: &str, body: &Value| {
        let request = chat(&node, body).bearer_auth(key);
        let request = request.header("traceparent", trace_parent("01"));
        request.send().await.unwrap()
    };
    let mut body = fixed_length_request(&node.model, SECRET, 5);
    let response = send(KEYS[0], &body).await;
    let request_id = response.headers()["x-request-id"]
        .to_str()
        .unwrap()
        .to_owned();
    let response: Value = response.json().await.unwrap();
    send(SECRET, &body).await;
    send(KEYS[1], &fixed_length_request(SECRET, SECRET, 5)).await;
    for path in ["/health", "/metrics", &format!("/{SECRET}")] {
        client().get(node.url(path)).send().await.unwrap();
    }
    body["stream"] = true.into();
    SseStream::from(send(KEYS[1], &body).await)
        .read_to_end()
        .await;
    let mut body = endless_request(&node.model, SECRET);
    body["stream"] = true.into();
    SseStream::from(send(KEYS[1], &body).await)
        .first_text()
        .await;
    stop(&mut node).await;

    let log = node.log_tail();
    assert!(
        !log.contains(SECRET) && !log.contains("key-of-tenant"),
        "{log}"
    );
    let events = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let lines: Vec<_> = events
        .filter(|event| event["target"] == "starling::access")
        .collect();
    let summary = |line: &Value| json!([line["status"], line["tenant"], line["error"]]);
    assert_eq!(
        lines.iter().map(summary).collect::<Value>(),
        json!([
            [200, "red", null],
            [401, null, "invalid_api_key"],
            [404, "blue", "model_not_found"],
            [404, null, "unknown_url"],
            [200, "blue", null],
            [200, "blue", "cancelled"],
        ])
    );
    for (field, expected) in [
        ("request", json!(request_id)),
        ("route", json!("/v1/chat/completions")),
        ("client", json!("127.0.0.1")),
        ("key", json!("ann")),
        ("worker", json!("a/0")),
        ("attempts", json!("a/0 completed")),
        ("model", json!(node.model)),
        ("prompt_tokens", response["usage"]["prompt_tokens"].clone()),
        ("cached_tokens", json!(0)),
        ("output_tokens", json!(5)),
        ("trace_id", json!(TRACE_ID)),
    ] {
        assert_eq!(lines[0][field], expected, "{field}");
    }
    assert!(lines[0]["ttft_ms"].as_f64().unwrap() <= lines[0]["duration_ms"].as_f64().unwrap());
    assert_eq!(lines[4]["output_tokens"], 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn why_explains_cache_misses_within_a_tenant() {
    let cluster = Cluster::new().await;
    let node = up_with_tenants(&cluster, &[]).await;
    let key_file = cluster.key_path();

    let why = async |key: &str, prompt: Vec<u32>| {
        let body = json!({"model": node.model, "prompt": prompt, "max_tokens": 2});
        let request = client().post(node.url("/v1/completions")).json(&body);
        let response = request.bearer_auth(key).send().await.unwrap();
        assert_eq!(response.status(), 200);
        let id = response.headers()["x-request-id"].to_str().unwrap();

        let admin = [
            "--node",
            &node.address,
            "--key-file",
            key_file.to_str().unwrap(),
        ];
        let output = cluster.run(&[&["requests", id][..], &admin].concat()).await;

        let json = client().get(node.url(&format!("/ui/data/why/{id}")));
        let json: Value = json
            .bearer_auth(key)
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (text, json["decisions"][0][1]["cache_misses"].clone())
    };

    let miss = |reason: &str, start: u32| json!([{"reason": reason, "start_token": start, "end_token": 160, "worker": null}]);
    let prompt = vec![70; 160];
    assert_eq!(why(KEYS[0], prompt.clone()).await.1, miss("first_seen", 0));

    let is_indexed = async || node.metric("starling_index_blocks", "").await >= 10.0;
    wait_until("the prompt is indexed", WAIT_TIMEOUT, is_indexed).await;

    let (text, misses) = why(KEYS[0], [vec![70; 100], vec![71; 60]].concat()).await;
    assert!(
        text.contains("diverged from earlier prompts at token 96"),
        "{text}"
    );
    assert_eq!(misses, miss("diverged", 96));

    assert_eq!(why(KEYS[1], prompt).await.1, miss("first_seen", 0));

    for (metric, filter, tokens) in [
        ("starling_gateway_prompt_tokens_total", "", 480.0),
        ("starling_gateway_cached_tokens_total", "", 96.0),
        ("starling_router_missed_tokens_total", "first_seen", 320.0),
        ("starling_router_missed_tokens_total", "diverged", 64.0),
    ] {
        let is_counted = async || node.metric(metric, filter).await == tokens;
        wait_until(
            &format!("{metric} {filter} is {tokens}"),
            WAIT_TIMEOUT,
            is_counted,
        )
        .await;
    }
}
