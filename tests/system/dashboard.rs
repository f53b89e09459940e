//! Tests the dashboard in a headless browser, and `starling requests`.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::process::Command;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, chat_request, client, wait_until};

fn find_browser() -> &'static str {
    let path = std::env::var_os("PATH").unwrap_or_default();
    ["chromium-headless-shell", "chromium", "google-chrome"]
        .into_iter()
        .find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).exists()))
        .expect("this test needs Chromium; see docs/testing.md")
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
    let out = tokio::time::timeout(Duration::from_secs(60), run)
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
    let listing = client()
        .get(first.url("/ui/data/requests"))
        .send()
        .await
        .unwrap()
        .json::<Value>()
        .await
        .unwrap();
    assert_eq!(listing["requests"][0]["request"], request.as_str());
    let nodes = client()
        .get(first.url("/ui/data/nodes"))
        .send()
        .await
        .unwrap()
        .json::<Value>()
        .await
        .unwrap();
    assert_eq!(nodes.as_array().map(Vec::len), Some(2));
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
    let page = wait_for_page_state(
        browser,
        &cluster.path().join("browser"),
        &node.url(&format!("/ui#why/{id}")),
        "ready",
    )
    .await;
    for text in [
        "1 node; 2 routable workers",
        "dashboard/0",
        "dashboard/1",
        &id[..12],
        "outcome: 0 prompt tokens cached",
        "queued tokens",
        "TTFT p50 / p99",
    ] {
        assert!(page.contains(text), "no {text:?} in {page}");
    }
    // Cluster data must be HTML-escaped.
    assert!(
        page.contains("zone=&lt;b&gt;north&lt;/b&gt;") && !page.contains("<b>north"),
        "{page}"
    );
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
        &node.url("/ui"),
        "error",
    )
    .await;
    assert!(
        page.contains("a valid API key is needed") && page.contains("<form id=\"login\">"),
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
