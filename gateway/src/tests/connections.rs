//! Tests for connection limits, idle timeouts and `Expect: 100-continue`.

use std::time::Duration;

use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::harness::{TestServer, chat_body, read_to_end, read_until};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::{byte_token, frame};
use crate::{GatewayConfig, Limits};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

async fn connect_and_send(server: &TestServer, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(server.address)
        .await
        .expect("failed to connect");
    stream
        .write_all(bytes)
        .await
        .expect("failed to write the request");
    stream
}

#[tokio::test]
async fn connection_limit_returns_503_but_serves_health_checks() {
    let cluster =
        MockCluster::new(|_| MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]));
    let server = TestServer::new(
        &cluster,
        GatewayConfig {
            limits: Limits {
                max_connections: 2,
                ..Limits::default()
            },
            ..Default::default()
        },
    )
    .await;

    let mut streams = Vec::new();
    for _ in 0..2 {
        let mut stream = server.send_chat(json!({"stream": true})).await;
        read_until(&mut stream, "\"a\"").await;
        streams.push(stream);
    }

    for _ in 0..100 {
        assert!(server.get("/health").await.starts_with("HTTP/1.1 200"));
    }
    assert!(server.get("/metrics").await.starts_with("HTTP/1.1 200"));

    let rejected = read_to_end(server.send_chat(json!({})).await).await;
    assert!(rejected.starts_with("HTTP/1.1 503"), "{rejected}");
    assert!(rejected.contains("retry-after: 1"), "{rejected}");
    assert!(
        rejected.contains("limit of 2 connections") && rejected.contains("\"code\":\"overloaded\""),
        "{rejected}"
    );

    drop(streams);
    cluster.wait_for_running(0).await;

    let wait_until_accepted = async {
        while !read_until(
            &mut server.send_chat(json!({"stream": true})).await,
            "\r\n\r\n",
        )
        .await
        .starts_with("HTTP/1.1 200")
        {}
    };
    timeout(TEST_TIMEOUT, wait_until_accepted)
        .await
        .expect("connection slots are released");
}

#[tokio::test]
async fn idle_connections_are_closed() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let server = TestServer::new(
        &cluster,
        GatewayConfig {
            limits: Limits {
                header_timeout: SHORT_TIMEOUT,
                connection_idle_timeout: SHORT_TIMEOUT,
                ..Limits::default()
            },
            ..Default::default()
        },
    )
    .await;

    for sent in [
        "",
        "P",
        "PRI * HT",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "POST /v1/chat/compl",
        "GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n",
    ] {
        let mut stream = connect_and_send(&server, sent.as_bytes()).await;
        let closed = async {
            let mut rest = Vec::new();
            // Both a clean close and a reset are acceptable.
            let _closed_cleanly = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut rest)
                .await
                .is_ok();
        };
        timeout(TEST_TIMEOUT, closed)
            .await
            .unwrap_or_else(|_| panic!("still open after {sent:?}"));
    }
}

#[tokio::test]
async fn oversize_body_is_rejected_before_100_continue() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let head = |length: usize| {
        format!(
            "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
             connection: close\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
        )
    };

    let rejected = read_to_end(connect_and_send(&server, head(65 << 20).as_bytes()).await).await;
    assert!(
        rejected.starts_with("HTTP/1.1 413") && rejected.contains("request_too_large"),
        "{rejected}"
    );

    let body = chat_body(json!({}));
    let mut stream = connect_and_send(&server, head(body.len()).as_bytes()).await;
    assert!(
        read_until(&mut stream, "\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 100")
    );
    stream
        .write_all(body.as_bytes())
        .await
        .expect("failed to write the body");
    assert!(read_to_end(stream).await.starts_with("HTTP/1.1 200"));
}
