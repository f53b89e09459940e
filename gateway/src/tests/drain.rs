//! Tests for graceful shutdown.

use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tokio::sync::mpsc;

use super::harness::{TestGateway, TestServer, read_to_end, read_until};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame};
use crate::{DrainReport, GatewayConfig};

#[tokio::test]
async fn drain_finishes_in_flight_requests_and_rejects_new_ones() {
    let senders = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let shared_senders = senders.clone();
    let cluster = MockCluster::new(move |_| {
        let (sender, receiver) = mpsc::unbounded_channel();
        shared_senders.lock().expect("not poisoned").push(sender);
        MockResponse {
            accept: AcceptBehavior::Immediately,
            frames: MockFrames::Channel(receiver),
        }
    });
    let mut server = TestServer::new(&cluster, GatewayConfig::default()).await;

    let mut streams = Vec::new();
    for _ in 0..10 {
        streams.push(server.send_chat(json!({"stream": true})).await);
    }
    cluster.wait_for_running(10).await;
    for stream in &mut streams {
        read_until(stream, "HTTP/1.1 200").await;
    }

    server.stop();
    // Draining starts asynchronously, so poll the health check.
    while !server.get("/health").await.starts_with("HTTP/1.1 503") {}
    let late = read_to_end(server.send_chat(json!({})).await).await;
    assert!(
        late.starts_with("HTTP/1.1 503") && late.contains("shutting_down"),
        "{late}"
    );

    for sender in senders.lock().expect("not poisoned").drain(..) {
        sender
            .send(frame(
                0,
                &[byte_token(b'a'), IM_END],
                Some(FinishReason::Stop),
            ))
            .expect("the stream is open");
    }

    for stream in streams {
        assert!(read_to_end(stream).await.contains("data: [DONE]"));
    }
    assert_eq!(server.join().await, DrainReport { aborted: 0 });
}

#[tokio::test]
async fn drain_timeout_aborts_remaining_requests() {
    let cluster = MockCluster::new(|_| MockResponse::hang(Vec::new()));
    let mut server = TestServer::new(
        &cluster,
        GatewayConfig {
            drain_timeout_ms: 50,
            ..Default::default()
        },
    )
    .await;
    let stream = server.send_chat(json!({"stream": true})).await;
    cluster.wait_for_running(1).await;
    server.stop();
    assert_eq!(server.join().await, DrainReport { aborted: 1 });
    cluster.wait_for_running(0).await;
    drop(stream);
}

#[tokio::test]
async fn health_check_responds_during_many_slow_streams() {
    let cluster =
        MockCluster::new(|_| MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]));
    let server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let mut streams = Vec::new();
    for _ in 0..200 {
        streams.push(server.send_chat(json!({"stream": true})).await);
    }
    cluster.wait_for_running(200).await;
    assert!(server.get("/health").await.starts_with("HTTP/1.1 200"));
    drop(streams);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn health_check_of_a_draining_gateway_closes_the_connection() {
    let gateway = TestGateway::new(&MockCluster::new(|_| MockResponse::hang(Vec::new())));
    gateway.app.admission.drain();
    let response = gateway.get("/health").await;
    assert_eq!(response.status, 503);
    assert_eq!(response.headers["connection"], "close");
}
