//! Tests for the dashboard and its access control.

use std::path::Path;
use std::sync::atomic::Ordering;

use axum::body::Body;
use hyper::Request;

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{ApiKey, Caller, GatewayConfig, Scope};

#[tokio::test]
async fn assets_are_served_with_a_content_security_policy() {
    let gateway = TestGateway::new(&MockCluster::with_models(vec![], |_| {
        MockResponse::frames(vec![])
    }));

    for (path, content_type, expected) in [
        ("/ui", "text/html", "src=\"/ui/assets/main.js\""),
        ("/ui/assets/style.css", "text/css", "color-scheme"),
        ("/ui/assets/api.js", "text/javascript", "/ui/data/"),
        ("/ui/assets/vendor/uplot/LICENSE", "text/plain", "MIT"),
    ] {
        let response = gateway.get(path).await;
        assert_eq!(response.status, 200, "{path}");
        assert!(
            response.headers["content-type"]
                .to_str()
                .expect("text")
                .starts_with(content_type),
            "{path}"
        );
        assert!(
            response.headers["content-security-policy"]
                .to_str()
                .expect("text")
                .contains("default-src 'none'")
        );
        assert!(response.text().contains(expected), "{path}");
    }
}

#[tokio::test]
async fn every_file_in_the_assets_folder_is_served() {
    let gateway = TestGateway::new(&MockCluster::with_models(vec![], |_| {
        MockResponse::frames(vec![])
    }));
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/ui");
    let mut pending = vec![root.join("assets")];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("index.html") {
            let url = format!("/ui/{}", path.strip_prefix(&root).unwrap().display());
            let status = gateway.get(&url).await.status;
            assert_eq!(status, 200, "add {url} to ui/assets.rs");
        }
    }
}

#[tokio::test]
async fn unknown_data_paths_return_404() {
    let gateway = TestGateway::new(&MockCluster::with_models(vec![], |_| {
        MockResponse::frames(vec![])
    }));

    assert_eq!(
        gateway.get("/ui/data/nodes").await.json(),
        serde_json::json!({"shown": "Nodes"})
    );
    assert_eq!(
        gateway.get("/ui/data/traffic/30").await.json(),
        serde_json::json!({"shown": "Traffic(30)"})
    );

    let id = "6f1c9a0e5b7d4f2a8c3e1d0b9a876543";
    assert!(
        gateway
            .get(&format!("/ui/data/why/{id}"))
            .await
            .text()
            .contains(id)
    );

    for path in [
        "/ui/data/secrets",
        "/ui/data/why/",
        "/ui/data/traffic/all",
        "/ui/assets/missing.js",
        "/ui/other",
    ] {
        let response = gateway.get(path).await;
        assert_eq!(
            (
                response.status.as_u16(),
                response.json()["error"]["code"].as_str()
            ),
            (404, Some("unknown_url")),
            "{path}"
        );
    }
}

#[tokio::test]
async fn data_requires_the_view_scope() {
    let viewer = Caller {
        scopes: vec![Scope::View],
        ..Caller::default()
    };
    let api_keys = vec![
        ApiKey::from("plain-key"),
        ApiKey {
            key: "seeing-key".into(),
            caller: viewer,
        },
    ]
    .into();
    let config = GatewayConfig {
        api_keys,
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(
        &MockCluster::with_models(vec![], |_| MockResponse::frames(vec![])),
        config,
    );

    for (key, status) in [
        (None, 401),
        (Some("wrong-key"), 401),
        (Some("plain-key"), 403),
        (Some("seeing-key"), 200),
    ] {
        let mut request = Request::get("/ui/data/instances");
        if let Some(key) = key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        let response = gateway
            .send(request.body(Body::empty()).expect("valid"))
            .await;
        assert_eq!(response.status, status, "{key:?}: {}", response.text());
    }

    // The page itself contains no data and prompts for the key.
    assert_eq!(gateway.get("/ui").await.status, 200);
}

#[tokio::test]
async fn cluster_state_is_withheld_if_api_keys_are_discovered_during_the_request() {
    let cluster = MockCluster::new(|_| MockResponse::frames(vec![]));
    let gateway = TestGateway::new(&cluster);
    for request in [
        Request::get("/ui/data/nodes").body(Body::empty()),
        Request::post("/v1/chat/completions")
            .header("x-starling-receipt", "1")
            .body(chat_body(serde_json::json!({})).into()),
    ] {
        cluster.checks_until_api_keys.store(1, Ordering::Relaxed);
        assert_eq!(gateway.send(request.unwrap()).await.status, 403);
    }
}

#[tokio::test]
async fn gateway_without_keys_serves_nothing_in_a_cluster_that_has_them() {
    let cluster = MockCluster::new(|_| MockResponse::frames(vec![]));
    let gateway = TestGateway::new(&cluster);
    let body = chat_body(serde_json::json!({"max_tokens": 1}));

    // The node learns of the keys before or after it authenticates the request.
    for checks in [0, 1] {
        for path in ["/v1/chat/completions", "/v1/messages", "/tokenize"] {
            cluster
                .checks_until_api_keys
                .store(checks, Ordering::Relaxed);
            let response = gateway.post(path, body.clone()).await;
            assert_eq!(response.status, 403, "{path}");
            assert!(response.text().contains("--api-keys-file"));
        }
    }
    assert!(cluster.calls().is_empty());
}
