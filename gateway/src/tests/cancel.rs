//! Tests for cancellation and permit release on client disconnect.

use std::time::Duration;

use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;
use tokio::net::TcpStream;

use super::harness::{TestGateway, TestServer, read_until};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{HANG_TIMEOUT, byte_token, frame};
use crate::{GatewayConfig, Limits};

/// Disconnects after reading `needle` (immediately if empty) and waits for the cancellation.
async fn assert_disconnect_cancels(script: fn() -> MockResponse, fields: Value, needle: &str) {
    let cluster = MockCluster::new(move |_| script());
    let server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let mut stream: TcpStream = server.send_chat(fields).await;
    cluster.wait_for_running(1).await;
    if !needle.is_empty() {
        read_until(&mut stream, needle).await;
    }
    drop(stream);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn disconnect_before_response_headers_cancels() {
    let never = || MockResponse {
        accept: AcceptBehavior::Never,
        frames: MockFrames::List(Vec::new()),
    };
    assert_disconnect_cancels(never, json!({"stream": true}), "").await;
}

#[tokio::test]
async fn disconnect_before_first_token_cancels() {
    assert_disconnect_cancels(
        || MockResponse::hang(Vec::new()),
        json!({"stream": true}),
        "HTTP/1.1 200",
    )
    .await;
}

#[tokio::test]
async fn disconnect_mid_stream_cancels() {
    assert_disconnect_cancels(
        || MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
        json!({"stream": true}),
        "\"a\"",
    )
    .await;
}

#[tokio::test]
async fn disconnect_during_unary_request_cancels() {
    assert_disconnect_cancels(
        || MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
        json!({}),
        "",
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn status_200_is_sent_only_after_a_worker_accepts() {
    let cluster = MockCluster::new(|_| MockResponse {
        accept: AcceptBehavior::Never,
        frames: MockFrames::List(Vec::new()),
    });
    let config = GatewayConfig {
        request_timeout: Some(Duration::from_millis(200)),
        ..Default::default()
    };
    let reply = TestGateway::with_config(&cluster, config)
        .chat(json!({"stream": true}))
        .await;
    assert_eq!(
        (
            reply.status.as_u16(),
            reply.json()["error"]["code"].as_str()
        ),
        (504, Some("deadline_exceeded"))
    );
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn permits_are_released_on_disconnect_and_held_while_streaming() {
    let cluster = MockCluster::new(|call| match call.spec.sampling.seed % 3 {
        0 => MockResponse {
            accept: AcceptBehavior::Never,
            frames: MockFrames::List(Vec::new()),
        },
        1 => MockResponse::hang(Vec::new()),
        _ => MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
    });

    let config = GatewayConfig {
        limits: Limits {
            max_requests: 2,
            ..Limits::default()
        },
        ..Default::default()
    };
    let server = TestServer::new(&cluster, config).await;

    for seed in 0..20 {
        let mut stream = server
            .send_chat(json!({"stream": seed % 2 == 0, "seed": seed}))
            .await;
        if seed % 3 == 2 && seed % 2 == 0 {
            read_until(&mut stream, "HTTP/1.1").await;
        }
        drop(stream);
    }
    cluster.wait_for_running(0).await;

    // Permits are released shortly after cancellation, so retry until both are acquired.
    let mut streams = Vec::new();
    let acquire_both = async {
        while streams.len() < 2 {
            let mut stream = server.send_chat(json!({"stream": true, "seed": 2})).await;
            if read_until(&mut stream, "\r\n\r\n")
                .await
                .starts_with("HTTP/1.1 200")
            {
                streams.push(stream);
            }
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, acquire_both)
        .await
        .expect("both permits are released");

    let mut third = server.send_chat(json!({"stream": true, "seed": 2})).await;
    let rejected = read_until(&mut third, "overloaded").await;
    assert!(
        rejected.starts_with("HTTP/1.1 503") && rejected.contains("retry-after: 1"),
        "{rejected}"
    );

    drop(streams);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn permit_is_released_after_unary_streaming_and_error_responses() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let gateway = TestGateway::with_config(
        &cluster,
        GatewayConfig {
            limits: Limits {
                max_requests: 1,
                ..Limits::default()
            },
            ..Default::default()
        },
    );

    for _ in 0..3 {
        assert_eq!(gateway.chat(json!({})).await.status, 200);
        assert_eq!(gateway.chat(json!({"stream": true})).await.status, 200);
        assert_eq!(gateway.chat(json!({"max_tokens": 0})).await.status, 400);
    }

    assert_eq!(
        (
            gateway.app.admission.in_flight(),
            gateway.app.admission.available_permits()
        ),
        (0, 1)
    );
}

#[tokio::test]
async fn concurrency_limit_covers_all_generation_routes() {
    let cluster = MockCluster::new(|_| MockResponse::hang(Vec::new()));
    let server = TestServer::new(
        &cluster,
        GatewayConfig {
            limits: Limits {
                max_requests: 3,
                ..Limits::default()
            },
            ..Default::default()
        },
    )
    .await;

    let many = json!({"model": "m", "prompt": ["a", "b", "c"], "stream": true}).to_string();
    let one = json!({"model": "m", "prompt": "a"}).to_string();
    let mut streams = vec![server.send_chat(json!({"stream": true})).await];
    cluster.wait_for_running(1).await;
    streams.push(server.send_post("/v1/completions", &many).await);
    cluster.wait_for_running(4).await;
    streams.push(server.send_post("/v1/completions", &one).await);
    cluster.wait_for_running(5).await;

    for path in ["/v1/completions", "/v1/chat/completions"] {
        let rejected = read_until(&mut server.send_post(path, &one).await, "overloaded").await;
        assert!(rejected.starts_with("HTTP/1.1 503"), "{path}: {rejected}");
    }

    drop(streams);
    cluster.wait_for_running(0).await;
}
