//! Requests that are held while their model starts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use hyper::Request;
use hyper::header::RETRY_AFTER;
use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tokio::time::{sleep, timeout};

use super::harness::{TestGateway, TestServer, chat_body, read_to_end};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{ApiKey, Caller, GatewayConfig, Limits};

fn cold_cluster() -> Arc<MockCluster> {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    cluster.is_scaled_to_zero.send_replace(true);
    cluster
}

fn with_capacity(max_cold_start_requests: usize) -> GatewayConfig {
    GatewayConfig {
        limits: Limits {
            max_cold_start_requests,
            ..Limits::default()
        },
        ..GatewayConfig::default()
    }
}

async fn wait_until_held(cluster: &MockCluster, count: usize) {
    let polling = async {
        while cluster.is_scaled_to_zero.receiver_count() != count {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let result = timeout(Duration::from_secs(30), polling).await;
    result.unwrap_or_else(|_| panic!("expected {count} held requests"));
}

#[tokio::test]
async fn one_tenant_cannot_fill_the_cold_start_queue() {
    let cluster = cold_cluster();

    let key = |name: &str| ApiKey {
        key: name.into(),
        caller: Caller {
            tenant: name.into(),
            ..Caller::default()
        },
    };
    let config = GatewayConfig {
        api_keys: vec![key("noisy-tenant"), key("quiet-tenant")].into(),
        ..with_capacity(4)
    };
    let gateway = TestGateway::with_config(&cluster, config);

    let send = |tenant: &str| {
        let request = Request::post("/v1/chat/completions").header("x-api-key", tenant);
        gateway.send(request.body(Body::from(chat_body(json!({})))).unwrap())
    };

    let noisy = join_all([send("noisy-tenant"), send("noisy-tenant")]);
    let quiet = async {
        wait_until_held(&cluster, 2).await;
        let rejected = send("noisy-tenant").await;
        assert_eq!(rejected.status, 429);
        assert!(rejected.text().contains("--max-cold-start-requests"));
        let start = async {
            wait_until_held(&cluster, 3).await;
            cluster.is_scaled_to_zero.send_replace(false);
        };
        tokio::join!(send("quiet-tenant"), start).0
    };

    let (noisy, quiet) = tokio::join!(noisy, quiet);
    assert!(noisy.iter().all(|response| response.status == 200));
    assert_eq!(quiet.status, 200);
}

#[tokio::test]
async fn request_is_retryable_if_none_may_be_held() {
    let gateway = TestGateway::with_config(&cold_cluster(), with_capacity(0));
    let response = gateway.chat(json!({})).await;
    assert_eq!(response.status, 503);
    assert!(response.headers.contains_key(RETRY_AFTER));
}

#[tokio::test(start_paused = true)]
async fn held_requests_outlast_the_stream_idle_timeout() {
    let mut config = GatewayConfig {
        stream_idle_timeout: Duration::from_secs(1),
        ..GatewayConfig::default()
    };
    config.limits.queue_timeout = Duration::from_secs(2);
    let gateway = TestGateway::with_config(&cold_cluster(), config);
    let text = |field: &str| json!({"model": "m", field: "hi"}).to_string();
    let requests = [
        ("/v1/chat/completions", chat_body(json!({}))),
        ("/v1/completions", text("prompt")),
        ("/v1/responses", text("input")),
        ("/v1/messages", chat_body(json!({"max_tokens": 1}))),
        ("/v1/messages/count_tokens", chat_body(json!({}))),
        ("/v1/embeddings", text("input")),
        ("/tokenize", text("prompt")),
        ("/invocations", text("prompt")),
    ];
    let responses = join_all(requests.map(|(path, body)| gateway.post(path, body))).await;
    for response in responses {
        let text = response.text();
        assert!(text.contains("--queue-timeout-secs"), "{text}");
    }
}

#[tokio::test]
async fn client_deadline_applies_to_held_requests() {
    let gateway = TestGateway::with_config(&cold_cluster(), GatewayConfig::default());
    let request = Request::post("/v1/chat/completions").header("x-starling-timeout-ms", "50");
    let request = request.body(Body::from(chat_body(json!({})))).unwrap();
    assert_eq!(gateway.send(request).await.status, 504);
}

#[tokio::test]
async fn client_deadline_applies_while_workers_reconnect() {
    let cluster = cold_cluster();
    cluster.is_reconnecting.store(true, Ordering::Relaxed);

    let request = Request::post("/v1/chat/completions").header("x-starling-timeout-ms", "50");
    let request = request.body(Body::from(chat_body(json!({})))).unwrap();
    let gateway = TestGateway::new(&cluster);
    let response = tokio::time::timeout(Duration::from_secs(30), gateway.send(request)).await;
    assert_eq!(response.unwrap().status, 504);
}

#[tokio::test]
async fn total_timeout_applies_to_held_requests() {
    let config = GatewayConfig {
        request_timeout: Some(Duration::from_millis(200)),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cold_cluster(), config);
    assert_eq!(gateway.chat(json!({})).await.status, 504);
}

#[tokio::test]
async fn drain_serves_held_requests() {
    let cluster = cold_cluster();
    let mut server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let connection = server.send_chat(json!({})).await;
    wait_until_held(&cluster, 1).await;

    server.stop(Duration::ZERO);
    server.wait_until_not_listening().await;
    cluster.is_scaled_to_zero.send_replace(false);

    assert!(read_to_end(connection).await.starts_with("HTTP/1.1 200"));
    assert_eq!(server.join().await.aborted, 0);
}

#[tokio::test]
async fn drain_timeout_rejects_held_requests_with_a_retryable_error() {
    let cluster = cold_cluster();
    let config = GatewayConfig {
        drain_timeout: Duration::ZERO,
        ..GatewayConfig::default()
    };
    let mut server = TestServer::new(&cluster, config).await;
    let connection = server.send_chat(json!({})).await;
    wait_until_held(&cluster, 1).await;
    server.stop(Duration::ZERO);
    let response = read_to_end(connection).await;
    for expected in ["HTTP/1.1 503", "retry-after", "shutting_down"] {
        assert!(response.contains(expected), "{response}");
    }
    assert_eq!(server.join().await.aborted, 1);
}
