//! Tests for request body size, content type and encoding.

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use hyper::Request;
use serde_json::json;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestServer, chat_body, read_until};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::{GatewayConfig, Limits};

/// A request of exactly `size` bytes.
fn body_of_size(size: usize) -> String {
    let empty = chat_body(json!({"user": ""})).len();
    chat_body(json!({"user": "u".repeat(size - empty)}))
}

#[tokio::test]
async fn size_limit_applies_to_decoded_bytes_before_dispatch() {
    let cluster = MockCluster::with_models(vec![card("m", 1 << 20)], |_| {
        MockResponse::text("x", FinishReason::Stop)
    });
    let gateway = TestGateway::with_config(
        &cluster,
        GatewayConfig {
            limits: Limits {
                max_body_size: 3 << 20,
                ..Limits::default()
            },
            ..Default::default()
        },
    );

    let path = "/v1/chat/completions";
    assert_eq!(
        gateway.post(path, body_of_size(2_100_000)).await.status,
        200
    );
    assert_eq!(gateway.post(path, body_of_size(3 << 20)).await.status, 200);

    let chunked = |size: usize| {
        let bytes = Bytes::from(body_of_size(size));
        let chunks: Vec<_> = bytes
            .chunks(70_000)
            .map(|chunk| Ok::<_, std::io::Error>(Bytes::copy_from_slice(chunk)))
            .collect();
        Body::from_stream(stream::iter(chunks))
    };
    assert_eq!(gateway.post(path, chunked(3 << 20)).await.status, 200);

    let calls = cluster.calls().len();
    for body in [
        Body::from(body_of_size((3 << 20) + 1)),
        chunked((3 << 20) + 1),
    ] {
        let response = gateway.post(path, body).await;
        assert_eq!(response.status, 413);
        assert_eq!(response.json()["error"]["code"], "request_too_large");
    }
    assert_eq!(cluster.calls().len(), calls, "no request reached a worker");
}

#[tokio::test]
async fn client_receives_413_after_sending_an_oversize_body() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let server = TestServer::new(
        &cluster,
        GatewayConfig {
            limits: Limits {
                max_body_size: 1 << 20,
                ..Limits::default()
            },
            ..Default::default()
        },
    )
    .await;
    let mut stream = server
        .send_post("/v1/chat/completions", &body_of_size(3 << 20))
        .await;
    assert!(
        read_until(&mut stream, "request_too_large")
            .await
            .starts_with("HTTP/1.1 413")
    );
}

#[tokio::test]
async fn only_uncompressed_json_is_accepted() {
    let gateway = TestGateway::new(&MockCluster::new(|_| {
        MockResponse::text("x", FinishReason::Stop)
    }));

    let send = async |name: &str, value: &str| {
        let request = Request::post("/v1/chat/completions").header(name, value);
        gateway
            .send(
                request
                    .body(Body::from(chat_body(json!({}))))
                    .expect("valid"),
            )
            .await
    };

    assert_eq!(
        send("content-type", "application/json; charset=utf-8")
            .await
            .status,
        200
    );
    assert_eq!(send("x-no-type", "1").await.status, 200);
    assert_eq!(send("content-encoding", "Identity").await.status, 200);

    for (name, value) in [("content-type", "text/plain"), ("content-encoding", "gzip")] {
        let response = send(name, value).await;
        assert_eq!(response.status, 415);
        response.error_param();
    }
}
