//! Test harnesses: an in-process gateway, and a TCP server for connection-level tests.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http_body_util::BodyExt as _;
use hyper::{HeaderMap, Request, Response, StatusCode};
use serde_json::{Value, json};
use starling_platform::thread::spawn_blocking;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tower::ServiceExt as _;

use crate::api::responses::ResponseStorage;
use crate::fixtures::HANG_TIMEOUT;
use crate::fixtures::cluster::MockCluster;
use crate::state::AppState;
use crate::{DrainReport, Gateway, GatewayConfig, server};

/// A fully buffered response.
pub(super) struct TestResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

impl TestResponse {
    pub(super) async fn read(response: Response<Body>) -> Self {
        let (head, body) = response.into_parts();
        let body = body
            .collect()
            .await
            .expect("failed to read the response body")
            .to_bytes()
            .to_vec();
        Self {
            status: head.status,
            headers: head.headers,
            body,
        }
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8(self.body.clone()).expect("UTF-8")
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// Validates the error envelope and returns its `param`.
    pub(super) fn error_param(&self) -> Option<String> {
        let value = self.json();
        let error = value["error"]
            .as_object()
            .unwrap_or_else(|| panic!("no envelope: {value}"));

        assert!(
            error["message"]
                .as_str()
                .is_some_and(|text| !text.is_empty()),
            "{value}"
        );
        let kinds = [
            "invalid_request_error",
            "authentication_error",
            "permission_error",
            "rate_limit_error",
            "server_error",
        ];
        assert!(
            kinds.contains(&error["type"].as_str().expect("a type")),
            "{value}"
        );
        assert!(
            error["code"].is_string() || error["code"].is_null(),
            "{value}"
        );

        error["param"].as_str().map(str::to_owned)
    }

    /// Parses the SSE events. `[DONE]` becomes a JSON string.
    pub(super) fn events(&self) -> Vec<Value> {
        let text = self.text();
        let lines = text
            .split("\n\n")
            .filter(|event| !event.is_empty() && !event.starts_with(':'));
        lines
            .map(
                |event| match event.strip_prefix("data: ").expect("a data line") {
                    "[DONE]" => json!("[DONE]"),
                    data => {
                        serde_json::from_str(data).unwrap_or_else(|error| panic!("{error}: {data}"))
                    }
                },
            )
            .collect()
    }

    /// Parses SSE events that are named after their `type`.
    pub(super) fn named_events(&self) -> Vec<Value> {
        let parse = |event: &str| {
            let (name, data) = event.split_once("\ndata: ").expect(event);
            let data: Value = serde_json::from_str(data).expect(event);
            assert_eq!(name.strip_prefix("event: "), data["type"].as_str());
            data
        };
        self.text()
            .split_terminator("\n\n")
            .filter(|event| !event.starts_with(':'))
            .map(parse)
            .collect()
    }

    /// The text of each choice of a chat stream, and its finish reasons.
    pub(super) fn streamed_choices(&self, choices: usize) -> Vec<(String, Vec<String>)> {
        let mut outputs = vec![(String::new(), Vec::new()); choices];
        for event in self.events() {
            for choice in event["choices"].as_array().into_iter().flatten() {
                let (text, finishes) =
                    &mut outputs[choice["index"].as_u64().expect("an index") as usize];
                let delta = choice["delta"]["content"]
                    .as_str()
                    .or(choice["text"].as_str());
                text.push_str(delta.unwrap_or(""));
                finishes.extend(choice["finish_reason"].as_str().map(str::to_owned));
            }
        }
        outputs
    }
}

/// A gateway whose axum router is called directly, without a socket.
pub(super) struct TestGateway {
    pub(super) app: Arc<AppState>,
    pub(super) storage: ResponseStorage,
    pub(super) router: Router,
}

impl TestGateway {
    pub(super) fn new(cluster: &Arc<MockCluster>) -> Self {
        Self::with_config(cluster, GatewayConfig::default())
    }

    pub(super) fn with_config(cluster: &Arc<MockCluster>, config: GatewayConfig) -> Self {
        let storage =
            ResponseStorage::new(cluster.store.clone(), Some(cluster.store.table.clone()));
        let app = server::build_state(config, cluster.clone(), Arc::new(|| "metrics\n".into()));
        Self {
            router: server::router(app.clone(), storage.clone()),
            storage,
            app,
        }
    }

    pub(super) async fn send(&self, request: Request<Body>) -> TestResponse {
        let response = self
            .router
            .clone()
            .oneshot(request)
            .await
            .expect("infallible");
        TestResponse::read(response).await
    }

    pub(super) async fn get(&self, path: &str) -> TestResponse {
        self.send(
            Request::get(path)
                .body(Body::empty())
                .expect("a valid request"),
        )
        .await
    }

    pub(super) async fn post(&self, path: &str, body: impl Into<Body>) -> TestResponse {
        let request = Request::post(path).header("content-type", "application/json");
        self.send(request.body(body.into()).expect("a valid request"))
            .await
    }

    pub(super) async fn chat(&self, extra: Value) -> TestResponse {
        self.post("/v1/chat/completions", chat_body(extra)).await
    }

    pub(super) async fn completions(&self, extra: Value) -> TestResponse {
        self.post(
            "/v1/completions",
            with_fields(json!({"model": "m", "prompt": "hi"}), extra),
        )
        .await
    }
}

pub(super) fn with_fields(mut body: Value, extra: Value) -> String {
    for (key, value) in extra.as_object().expect("an object") {
        body[key] = value.clone();
    }
    body.to_string()
}

/// A small chat request with these fields added.
pub(super) fn chat_body(extra: Value) -> String {
    with_fields(
        json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]}),
        extra,
    )
}

/// A gateway on a loopback TCP port.
pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    stop: Option<oneshot::Sender<Duration>>,
    task: JoinSet<DrainReport>,
}

impl TestServer {
    pub(super) async fn new(cluster: &Arc<MockCluster>, config: GatewayConfig) -> Self {
        let config = GatewayConfig {
            http: SocketAddr::from(([127, 0, 0, 1], 0)),
            ..config
        };
        let gateway = Gateway::bind(config, cluster.clone(), Arc::new(|| "metrics\n".into()))
            .await
            .expect("failed to bind the gateway");
        let storage =
            ResponseStorage::new(cluster.store.clone(), Some(cluster.store.table.clone()));
        let gateway = gateway.with_response_storage(storage);
        let address = gateway.local_addr();
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(gateway.serve(async move { stopped.await.unwrap_or_default() }));
        Self {
            address,
            stop: Some(stop),
            task,
        }
    }

    /// Sends a chat request on a new connection.
    pub(super) async fn send_chat(&self, extra: Value) -> TcpStream {
        self.send_post("/v1/chat/completions", &chat_body(extra))
            .await
    }

    pub(super) async fn send_post(&self, path: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address)
            .await
            .expect("failed to connect");
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .expect("failed to write the request");
        stream
    }

    pub(super) async fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.address)
            .await
            .expect("failed to connect");
        let head = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        stream
            .write_all(head.as_bytes())
            .await
            .expect("failed to write the request");
        read_to_end(stream).await
    }

    /// Starts the drain.
    pub(super) fn stop(&mut self, delay: Duration) {
        if let Some(stop) = self.stop.take() {
            stop.send(delay).expect("still serving");
        }
    }

    pub(super) async fn wait_until_not_listening(&self) {
        while TcpStream::connect(self.address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(super) async fn join(&mut self) -> DrainReport {
        self.task
            .join_next()
            .await
            .expect("server task should exist")
            .expect("server task panicked")
    }
}

/// Keeps timeouts from firing while a test waits for sockets.
pub(super) struct FrozenClock {
    _release: mpsc::Sender<()>,
}

impl FrozenClock {
    pub(super) fn new() -> Self {
        tokio::time::pause();

        // A paused clock skips to its next timer unless a blocking task is running.
        let (_release, released) = mpsc::channel();
        spawn_blocking(move || released.recv_timeout(HANG_TIMEOUT));
        Self { _release }
    }
}

impl Drop for FrozenClock {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}

pub(super) async fn read_to_end(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    stream
        .read_to_end(&mut bytes)
        .await
        .expect("failed to read the response");
    String::from_utf8(bytes).expect("UTF-8")
}

/// Reads until `needle` was seen.
pub(super) async fn read_until(stream: &mut TcpStream, needle: &str) -> String {
    let mut received = Vec::new();
    let mut chunk = [0; 4096];
    while !String::from_utf8_lossy(&received).contains(needle) {
        let count = stream
            .read(&mut chunk)
            .await
            .expect("failed to read the response");
        assert!(
            count > 0,
            "closed before {needle:?}: {}",
            String::from_utf8_lossy(&received)
        );
        received.extend_from_slice(&chunk[..count]);
    }
    String::from_utf8_lossy(&received).into_owned()
}
