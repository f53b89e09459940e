//! Tests the dashboard in a headless browser, and `starling requests`.

use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, client, post, wait_until,
};

fn find_browser() -> &'static str {
    let path = std::env::var_os("PATH").unwrap_or_default();
    ["chromium-headless-shell", "chromium", "google-chrome"]
        .into_iter()
        .find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).exists()))
        .expect("this test needs Chromium; see docs/development/testing.md")
}

/// Returns the DOM after 4 s of virtual time, or `None` on timeout.
async fn dump_dom(browser: &str, profile: &Path, url: &str) -> Option<String> {
    let mut command = Command::new(browser);
    command.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-proxy-server",
    ]);
    command.args(["--virtual-time-budget=4000", "--dump-dom"]);
    command
        .arg(format!("--user-data-dir={}", profile.display()))
        .arg(url);
    let run = command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    let out = tokio::time::timeout(WAIT_TIMEOUT, run)
        .await
        .ok()?
        .expect("failed to start the browser");
    Some(String::from_utf8_lossy(&out.stdout).into_owned())
}

async fn wait_for_page_state(browser: &str, profile: &Path, url: &str, state: &str) -> String {
    let started = Instant::now();
    loop {
        let page = dump_dom(browser, profile, url).await.unwrap_or_default();
        if page.contains(&format!("data-state=\"{state}\"")) {
            return page;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "page did not reach state {state}: {page}"
        );
    }
}

async fn latest_request(cluster: &Cluster, node: &Node) -> Value {
    cluster.inspect("requests", node).await["requests"][0].clone()
}

/// Waits until the router has recorded the latest request's completion, and returns the request ID.
async fn wait_for_request_outcome(cluster: &Cluster, node: &Node) -> String {
    wait_until("the request outcome is recorded", WAIT_TIMEOUT, || async {
        latest_request(cluster, node).await["outcome"]["output_tokens"] == 4
    })
    .await;
    latest_request(cluster, node).await["request"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_and_cli_list_recent_requests_from_any_node() {
    let cluster = Cluster::new().await;
    let first = cluster.up("one", &["--engine", "simulated"]).await;
    let second = cluster
        .join(
            "two",
            &[&first.address],
            &["--engine", "simulated", "--role", "worker"],
        )
        .await;

    assert_eq!(
        first
            .chat(&chat_request(&first.model, "where does it go", 4))
            .await
            .0,
        200
    );

    let request = wait_for_request_outcome(&cluster, &first).await;
    assert_eq!(wait_for_request_outcome(&cluster, &second).await, request);
    assert_eq!(latest_request(&cluster, &second).await["router"], "one");

    let listing = ui_data(&first, "requests").await;
    assert_eq!(listing["requests"][0]["request"], request.as_str());
    let nodes = ui_data(&first, "nodes").await;
    assert_eq!(nodes.as_array().map(Vec::len), Some(2));
}

async fn ui_data(node: &Node, resource: &str) -> Value {
    let response = client().get(node.url(&format!("/ui/data/{resource}")));
    response.send().await.unwrap().json().await.unwrap()
}

/// Returns whether `series` is positive in any traffic sample.
fn has_traffic(traffic: &Value, series: &str) -> bool {
    let mut samples = traffic["samples"].as_array().unwrap().iter();
    samples.any(|sample| sample["values"][series].as_f64() > Some(0.0))
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_covers_all_nodes_and_remote_prefill_is_not_a_cache_hit() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("front", &["--role", "gateway,router"]).await;
    let seeds = [gateway.address.as_str()];
    let decode = cluster
        .join("d", &seeds, &["--worker-role", "decode"])
        .await;
    let _prefill = cluster
        .join("p", &seeds, &["--worker-role", "prefill"])
        .await;

    let mut num_requests = 0;
    wait_until("a remote prefill is reported", WAIT_TIMEOUT, || {
        num_requests += 1;
        let prompt = format!("{num_requests} ").repeat(600);
        let body = json!({"model": decode.model, "prompt": prompt, "max_tokens": 4});
        let gateway = &gateway;
        async move {
            post(&gateway.url("/v1/completions"), &body).await;
            let traffic = ui_data(gateway, "traffic/300").await;
            let expected = [
                "requests:2xx",
                "ttft:+Inf",
                "itl_sum",
                "prompt_tokens",
                "output_tokens",
                "transfer_bytes",
            ];
            expected.iter().all(|series| has_traffic(&traffic, series))
        }
    })
    .await;

    let traffic = ui_data(&gateway, "traffic/300").await;
    assert!(!has_traffic(&traffic, "cached_tokens"), "{traffic}");
    assert!(traffic["workers"]["d/0"].is_object(), "{traffic}");

    let listing = ui_data(&gateway, "requests").await;
    let mut requests = listing["requests"].as_array().unwrap().iter();
    let transfer = requests
        .find_map(|request| request["kv_transfer"].as_object())
        .unwrap();
    assert_eq!([&transfer["from"], &transfer["to"]], ["p/0", "d/0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_renders_nodes_workers_and_routing_decisions() {
    let browser = find_browser();
    let cluster = Cluster::new().await;
    let node = cluster
        .up(
            "dashboard",
            &["--engine", "simulated", "--label", "zone=<b>north</b>"],
        )
        .await;

    assert_eq!(
        node.chat(&chat_request(&node.model, "look at me", 4))
            .await
            .0,
        200
    );
    let id = wait_for_request_outcome(&cluster, &node).await;

    let profile = cluster.path().join("browser");
    for (view, texts) in [
        ("overview", ["2 aggregated", "<canvas"]),
        // Cluster data must be HTML-escaped.
        ("workers", ["dashboard/1", "zone=&lt;b&gt;north&lt;/b&gt;"]),
        (&format!("why/{id}"), ["0 cached", "Queued tokens"]),
    ] {
        let url = node.url(&format!("/ui#{view}"));
        let page = wait_for_page_state(browser, &profile, &url, "ready").await;
        for text in texts {
            assert!(page.contains(text), "no {text:?} in {page}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_requires_login_when_api_keys_are_set() {
    let browser = find_browser();
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("api-keys");
    std::fs::write(&keys, "secret-of-team-a\nsecret-that-sees scopes=view\n").unwrap();
    let node = cluster
        .up(
            "keyed",
            &[
                "--engine",
                "simulated",
                "--api-keys-file",
                keys.to_str().unwrap(),
            ],
        )
        .await;

    let page = wait_for_page_state(
        browser,
        &cluster.path().join("browser"),
        &node.url("/ui#workers"),
        "login",
    )
    .await;
    assert!(
        page.contains("<form id=\"login\" class=\"card\">"),
        "{page}"
    );
    assert!(!page.contains("keyed/0"), "{page}");

    for (key, status) in [("secret-of-team-a", 403), ("secret-that-sees", 200)] {
        let response = client()
            .get(node.url("/ui/data/nodes"))
            .bearer_auth(key)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status);
    }
}
