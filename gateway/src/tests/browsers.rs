//! Tests for CORS and the `Origin` and `Host` checks.

use std::sync::Arc;

use axum::body::Body;
use hyper::Request;
use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tower::ServiceExt as _;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{AllowedHost, GatewayConfig, server};

const CHAT: &str = "/v1/chat/completions";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";
const KEY: &str = "secret-key";

fn cluster() -> Arc<MockCluster> {
    MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop))
}

fn allowing_origin(origin: &str) -> TestGateway {
    let config = GatewayConfig {
        allowed_origins: vec![origin.to_owned().try_into().expect("valid origin")],
        ..GatewayConfig::default()
    };
    TestGateway::with_config(&cluster(), config)
}

fn on_all_addresses(allowed_hosts: &[&str]) -> TestGateway {
    let parse = |host: &&str| AllowedHost::try_from((*host).to_owned()).expect("valid host");
    let config = GatewayConfig {
        http: ([0, 0, 0, 0], 0).into(),
        allowed_hosts: allowed_hosts.iter().map(parse).collect(),
        ..GatewayConfig::default()
    };
    TestGateway::with_config(&cluster(), config)
}

fn request(method: &str, uri: &str, headers: &[(&str, &str)]) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    request
        .body(chat_body(json!({})).into())
        .expect("a valid request")
}

async fn chat(gateway: &TestGateway, headers: &[(&str, &str)]) -> TestResponse {
    gateway.send(request("POST", CHAT, headers)).await
}

#[tokio::test]
async fn loopback_origins_can_read_responses_and_their_headers() {
    let gateway = TestGateway::new(&cluster());
    for origin in [
        "http://localhost:5173",
        "https://app.localhost",
        "http://127.0.0.2",
        "http://[::1]:3000",
        "tauri://localhost",
    ] {
        let response = chat(&gateway, &[("origin", origin)]).await;
        assert_eq!(response.status, 200, "{origin}");
        assert_eq!(response.headers[ALLOW_ORIGIN], origin);
        assert_eq!(response.headers["access-control-expose-headers"], "*");
    }
}

#[tokio::test]
async fn foreign_origins_start_no_work() {
    let cluster = cluster();
    let gateway = TestGateway::new(&cluster);

    for origin in [
        "http://evil.example",
        "http://localhost.evil.example",
        "http://127.0.0.1.evil.example",
        "http://evillocalhost",
        "http://evil.example@localhost",
        "http://192.0.2.1",
        "null",
        "é",
        "",
    ] {
        for method in ["POST", "OPTIONS"] {
            let response = gateway
                .send(request(method, CHAT, &[("origin", origin)]))
                .await;
            assert_eq!(response.status, 403, "{method} {origin}");
            assert!(response.text().contains("--allowed-origins"));
            assert!(!response.headers.contains_key(ALLOW_ORIGIN));
        }
    }

    assert!(cluster.calls().is_empty());
}

#[tokio::test]
async fn listed_origins_match_by_scheme_host_and_port() {
    let gateway = allowing_origin("https://App.example:443/");
    for (origin, status) in [
        ("https://app.example", 200),
        ("http://localhost", 200),
        ("http://app.example", 403),
        ("https://app.example:8443", 403),
    ] {
        assert_eq!(
            chat(&gateway, &[("origin", origin)]).await.status,
            status,
            "{origin}"
        );
    }
    let open = allowing_origin("*");
    assert_eq!(chat(&open, &[("origin", "null")]).await.status, 200);
}

#[tokio::test]
async fn preflight_needs_no_key_and_errors_carry_cors_headers() {
    let config = GatewayConfig {
        api_keys: vec![KEY.into()].into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cluster(), config);
    let headers = [
        ("host", "llm.example"),
        ("origin", "http://localhost"),
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization"),
    ];
    let preflight = gateway.send(request("OPTIONS", CHAT, &headers)).await;
    assert_eq!(preflight.status, 200);
    assert_eq!(
        preflight.headers["access-control-allow-headers"],
        "authorization"
    );
    let response = chat(&gateway, &headers[..2]).await;
    assert_eq!(response.status, 401);
    assert_eq!(response.headers[ALLOW_ORIGIN], "http://localhost");
}

#[tokio::test]
async fn keyless_loopback_listeners_reject_foreign_hosts() {
    let app = TestGateway::new(&cluster()).app;
    for router in [
        server::router(app.clone(), Default::default()),
        server::admin_router(app),
    ] {
        for (host, status) in [
            ("LOCALHOST:8000", 200),
            ("[::1]:8000", 200),
            ("0.0.0.0:8000", 200),
            ("evil.example:8000", 403),
            ("localhost.evil.example", 403),
        ] {
            let http1 = request("GET", "/ui", &[("host", host)]);
            let http2 = request("GET", &format!("http://{host}/ui"), &[]);
            for request in [http1, http2] {
                let Ok(response) = router.clone().oneshot(request).await;
                assert_eq!(response.status(), status, "{host}");
            }
        }
    }
}

#[tokio::test]
async fn public_listener_accepts_any_host_but_no_post_from_a_rebound_page() {
    let gateway = on_all_addresses(&[]);
    let headers = [("host", "evil.example"), ("origin", "http://evil.example")];
    assert_eq!(chat(&gateway, &headers[..1]).await.status, 200);
    assert_eq!(chat(&gateway, &headers).await.status, 403);
}

#[tokio::test]
async fn same_origin_pages_work_behind_a_proxy() {
    let gateway = on_all_addresses(&["llm.example"]);
    let origin = ("origin", "https://llm.example");
    assert_eq!(
        chat(&gateway, &[origin, ("host", "llm.example")])
            .await
            .status,
        200
    );
    assert_eq!(
        chat(&gateway, &[("host", "other.example")]).await.status,
        403
    );
    for (site, status) in [("same-origin", 200), ("same-site", 403)] {
        let rewritten = [origin, ("host", "10.0.0.1:8000"), ("sec-fetch-site", site)];
        assert_eq!(chat(&gateway, &rewritten).await.status, status);
    }
}
