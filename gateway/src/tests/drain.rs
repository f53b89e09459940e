//! Tests for graceful shutdown.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::harness::{FrozenClock, TestGateway, TestServer, chat_body, read_to_end, read_until};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame};
use crate::{DrainReport, GatewayConfig};

/// A drain delay that outlasts any test.
const FOREVER: Duration = Duration::from_secs(3_600);
const END_OF_CHUNKED_BODY: &str = "\r\n0\r\n\r\n";

/// Returns a cluster whose responses wait, and a function that completes those begun so far.
fn held_cluster() -> (Arc<MockCluster>, impl Fn()) {
    let senders = Arc::new(Mutex::new(Vec::new()));
    let shared_senders = senders.clone();
    let cluster = MockCluster::new(move |_| {
        let (sender, receiver) = mpsc::unbounded_channel();
        shared_senders.lock().push(sender);
        MockResponse {
            accept: AcceptBehavior::Immediately,
            frames: MockFrames::Channel(receiver),
        }
    });

    let release = move || {
        for sender in senders.lock().drain(..) {
            let last = frame(0, &[byte_token(b'a'), IM_END], Some(FinishReason::Stop));
            sender.send(last).expect("the stream is open");
        }
    };
    (cluster, release)
}

async fn send_keep_alive_chat(connection: &mut TcpStream, version: &str, is_streaming: bool) {
    let body = chat_body(json!({"stream": is_streaming}));
    let request = format!(
        "POST /v1/chat/completions {version}\r\nhost: localhost\r\nconnection: keep-alive\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    connection.write_all(request.as_bytes()).await.unwrap();
}

async fn server_without_drain_time(cluster: &Arc<MockCluster>) -> TestServer {
    let config = GatewayConfig {
        drain_timeout: Duration::ZERO,
        ..Default::default()
    };
    TestServer::new(cluster, config).await
}

#[tokio::test]
async fn draining_gateway_serves_one_last_request_on_kept_and_new_connections() {
    for version in ["HTTP/1.0", "HTTP/1.1"] {
        let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
        let mut server = TestServer::new(&cluster, GatewayConfig::default()).await;
        let mut kept = TcpStream::connect(server.address).await.unwrap();
        send_keep_alive_chat(&mut kept, version, false).await;
        read_until(&mut kept, "usage").await;

        server.stop(FOREVER);
        while !server.get("/ready").await.starts_with("HTTP/1.1 503") {}
        assert!(server.get("/health").await.starts_with("HTTP/1.1 503"));
        assert!(server.get("/live").await.starts_with("HTTP/1.1 200"));

        for mut connection in [kept, TcpStream::connect(server.address).await.unwrap()] {
            send_keep_alive_chat(&mut connection, version, false).await;
            let response = read_until(&mut connection, "usage").await;
            assert!(response.contains(" 200 OK"), "{response}");
            assert!(response.contains("connection: close"), "{response}");
            assert!(!response.contains("keep-alive"), "{response}");
            read_to_end(connection).await;
        }
    }
}

#[tokio::test]
async fn connection_whose_stream_began_before_the_drain_can_be_reused_once() {
    let (cluster, release) = held_cluster();
    let mut server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    send_keep_alive_chat(&mut connection, "HTTP/1.1", true).await;
    read_until(&mut connection, "HTTP/1.1 200").await;

    let delay = Duration::from_millis(200);
    server.stop(delay);
    server.wait_until_not_listening().await;
    let _clock = FrozenClock::new();
    release();
    let first = read_until(&mut connection, END_OF_CHUNKED_BODY).await;
    assert!(first.contains("data: [DONE]"), "{first}");

    tokio::time::advance(delay / 2).await;
    send_keep_alive_chat(&mut connection, "HTTP/1.1", true).await;
    read_until(&mut connection, "connection: close").await;
    release();
    assert!(read_to_end(connection).await.contains("data: [DONE]"));
    assert_eq!(server.join().await, DrainReport { aborted: 0 });
}

#[tokio::test]
async fn busy_http2_connection_gets_goaway_and_finishes_its_streams() {
    let (cluster, release) = held_cluster();
    let mut server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let socket = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), socket)
        .await
        .unwrap();
    let _connection = JoinSet::from_iter([connection]);
    let chat = Request::post("http://localhost/v1/chat/completions");
    let chat = chat.body(chat_body(json!({"stream": true}))).unwrap();
    let stream = client.send_request(chat).await.unwrap();

    server.stop(Duration::from_millis(100));
    server.wait_until_not_listening().await;
    let list = Request::get("http://localhost/v1/models")
        .body(String::new())
        .unwrap();
    let first = client.send_request(list.clone()).await;
    drop(first.expect("only a new request brings GOAWAY"));
    while let Ok(response) = client.send_request(list.clone()).await {
        assert_eq!(response.status(), 200);
        response.collect().await.unwrap();
    }

    release();
    let events = stream.collect().await.unwrap().to_bytes();
    assert!(events.ends_with(b"data: [DONE]\n\n"));
    assert_eq!(server.join().await, DrainReport { aborted: 0 });
}

#[tokio::test]
async fn unused_gateway_skips_the_drain_delay() {
    let mut server = TestServer::new(&held_cluster().0, GatewayConfig::default()).await;
    server.stop(FOREVER);

    let report = tokio::time::timeout(Duration::from_secs(20), server.join()).await;
    assert_eq!(report, Ok(DrainReport { aborted: 0 }));
}

#[tokio::test]
async fn idle_connection_does_not_hold_up_the_drain() {
    let mut server = TestServer::new(&held_cluster().0, GatewayConfig::default()).await;
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    let probe = b"GET /live HTTP/1.1\r\nhost: localhost\r\n\r\n";
    idle.write_all(probe).await.unwrap();
    read_until(&mut idle, "ok\n").await;

    server.stop(Duration::from_millis(50));

    let report = tokio::time::timeout(Duration::from_secs(20), server.join()).await;
    assert_eq!(report, Ok(DrainReport { aborted: 0 }));
}

#[tokio::test]
async fn drain_timeout_ends_each_api_with_its_retryable_error() {
    let messages = json!([{"role": "user", "content": "hi"}]);
    for (path, mut body, error) in [
        ("/v1/completions", json!({"prompt": "hi"}), "shutting_down"),
        (
            "/v1/chat/completions",
            json!({"messages": messages}),
            "shutting_down",
        ),
        ("/v1/responses", json!({"input": "hi"}), "shutting_down"),
        (
            "/v1/messages",
            json!({"messages": messages, "max_tokens": 9}),
            "overloaded_error",
        ),
    ] {
        let cluster = MockCluster::new(|_| MockResponse::hang(Vec::new()));
        let mut server = server_without_drain_time(&cluster).await;
        body["model"] = "m".into();
        let unary = server.send_post(path, &body.to_string()).await;
        body["stream"] = true.into();
        let mut stream = server.send_post(path, &body.to_string()).await;
        read_until(&mut stream, "HTTP/1.1 200").await;
        cluster.wait_for_running(2).await;

        server.stop(FOREVER);

        let events = read_to_end(stream).await;
        assert!(events.contains(error), "{events}");
        assert!(events.ends_with(END_OF_CHUNKED_BODY), "{events}");
        let response = read_to_end(unary).await;
        for expected in ["HTTP/1.1 503", "retry-after: 1", error] {
            assert!(response.contains(expected), "{response}");
        }
        assert_eq!(server.join().await, DrainReport { aborted: 2 });
        cluster.wait_for_running(0).await;
    }
}

#[tokio::test]
async fn drain_timeout_ends_the_stream_of_a_background_response_but_not_the_response() {
    let cluster =
        MockCluster::new(|_| MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]));
    let mut server = server_without_drain_time(&cluster).await;
    let body = json!({"model": "m", "input": "hi", "background": true, "stream": true});
    let mut stream = server.send_post("/v1/responses", &body.to_string()).await;
    let start = read_until(&mut stream, "output_text.delta").await;
    let id = start
        .split('"')
        .find(|word| word.starts_with("resp_"))
        .unwrap();

    server.stop(Duration::ZERO);
    assert!(read_to_end(stream).await.contains("shutting_down"));
    server.join().await;

    let stored = TestGateway::new(&cluster)
        .get(&format!("/v1/responses/{id}"))
        .await;
    assert_eq!(stored.json()["status"], "in_progress");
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
