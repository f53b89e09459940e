//! Streams that wait for a worker for longer than the keep-alive interval.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use itertools::Itertools;
use serde_json::json;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelVersion;
use starling_protocol::origin::WeightsId;
use starling_protocol::sampling::FinishReason;
use starling_protocol::weights::WeightsTag;
use tokio::time::timeout;
use tower::ServiceExt as _;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::GatewayConfig;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse};
use crate::fixtures::{HANG_TIMEOUT, byte_token, frame};

const INTERVAL: Duration = Duration::from_millis(100);
const CHAT: &str = "/v1/chat/completions";
const COMPLETIONS: &str = "/v1/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

fn new_gateway(cluster: &Arc<MockCluster>) -> TestGateway {
    let mut config = GatewayConfig::default();
    config.limits.sse_keep_alive = INTERVAL;
    TestGateway::with_config(cluster, config)
}

fn queueing_cluster() -> Arc<MockCluster> {
    MockCluster::new(|_| MockResponse {
        accept: AcceptBehavior::Never,
        ..MockResponse::hang(Vec::new())
    })
}

fn overloaded_cluster() -> Arc<MockCluster> {
    MockCluster::new(|_| MockResponse {
        accept: AcceptBehavior::Reject(GenerateError::Overloaded {
            reason: "all workers are busy".to_owned(),
            retry_after_ms: 1,
        }),
        ..MockResponse::hang(Vec::new())
    })
}

/// Reads until `count` writes have contained `text`. Returns all that was read.
async fn read_writes(response: &mut Response, text: &str, mut count: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while count > 0 {
        let frame = response.body_mut().frame().await.unwrap().unwrap();
        let data = frame.into_data().unwrap();
        count -= usize::from(String::from_utf8_lossy(&data).contains(text));
        bytes.extend(data);
    }
    bytes
}

fn keep_alive(path: &str) -> &'static str {
    match path {
        MESSAGES => "event: ping\n",
        RESPONSES => "event: response.in_progress\n",
        _ => ": keep-alive\n\n",
    }
}

async fn open_stream(gateway: &TestGateway, path: &str) -> Response {
    let body = match path {
        COMPLETIONS => json!({"model": "m", "prompt": "hi", "stream": true}).to_string(),
        RESPONSES => json!({"model": "m", "input": "hi", "stream": true}).to_string(),
        _ => chat_body(json!({"max_tokens": 8, "stream": true})),
    };
    let request = Request::post(path).body(Body::from(body)).unwrap();
    let response = gateway.router.clone().oneshot(request).await.unwrap();

    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()[CONTENT_TYPE], "text/event-stream");
    assert!(response.headers().contains_key("x-request-id"));
    response
}

async fn stream_after_cold_start(cluster: &Arc<MockCluster>, path: &str) -> TestResponse {
    let gateway = new_gateway(cluster);
    cluster.is_scaled_to_zero.send_replace(true);
    let mut response = open_stream(&gateway, path).await;
    let start = read_writes(&mut response, keep_alive(path), 2).await;

    cluster.is_scaled_to_zero.send_replace(false);
    let mut response = TestResponse::read(response).await;
    response.body.splice(..0, start);
    assert_eq!(gateway.app.admission.in_flight(), 0);
    response
}

#[tokio::test]
async fn waiting_stream_gets_keep_alives_and_then_its_output() {
    for (path, last_event) in [
        (CHAT, "data: [DONE]"),
        (COMPLETIONS, "data: [DONE]"),
        (MESSAGES, "event: message_stop"),
        (RESPONSES, "event: response.completed"),
    ] {
        let cluster = MockCluster::new(|call| {
            call.origin.record_admission(WeightsId {
                version: ModelVersion(7),
                tag: WeightsTag { version: 3, id: 9 },
                adapter_digest: None,
            });
            MockResponse::text("x", FinishReason::Stop)
        });
        let text = stream_after_cold_start(&cluster, path).await.text();

        assert!(text.contains(last_event), "{text}");
        assert!(text.contains(": x-starling-weights-version: 3\n\n"));
        assert!(cluster.calls()[0].timeouts.elapsed >= INTERVAL);
    }
}

#[tokio::test]
async fn late_refusal_is_the_error_event_of_the_api() {
    let cluster = overloaded_cluster();

    for path in [CHAT, COMPLETIONS] {
        let events = stream_after_cold_start(&cluster, path).await.events();
        assert_eq!(events.len(), 1);
        assert_eq!(events[0]["error"]["code"], "overloaded");
    }

    let response = stream_after_cold_start(&cluster, MESSAGES).await;
    assert_eq!(
        response.named_events().pop().unwrap()["error"]["type"],
        "overloaded_error"
    );

    let response = stream_after_cold_start(&cluster, RESPONSES).await;
    assert_eq!(
        numbered_events(&response),
        "created in_progress error failed"
    );
    let failed = response.named_events().pop().unwrap();
    assert_eq!(failed["response"]["error"]["code"], "server_error");
}

/// Checks the sequence numbers of a Responses stream, and returns its events without repeats.
fn numbered_events(response: &TestResponse) -> String {
    let events = response.named_events();
    for (number, event) in events.iter().enumerate() {
        assert_eq!(event["sequence_number"], number);
    }
    assert_eq!(
        response.text().matches("event: response.created").count(),
        1
    );

    let names = events.iter().filter_map(|event| event["type"].as_str());
    names.dedup().join(" ").replace("response.", "")
}

#[tokio::test]
async fn response_that_has_waited_goes_on_with_its_sequence() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let names = numbered_events(&stream_after_cold_start(&cluster, RESPONSES).await);
    assert!(
        names.starts_with("created in_progress output_item.added"),
        "{names}"
    );
}

#[tokio::test]
async fn accepted_stream_gets_the_keep_alives_of_its_api() {
    for (path, num_tokens, expected) in [
        (CHAT, 1, keep_alive(CHAT)),
        (MESSAGES, 1, keep_alive(MESSAGES)),
        (RESPONSES, 0, keep_alive(RESPONSES)),
        (RESPONSES, 1, "event: keepalive\n"),
    ] {
        let frames = vec![frame(0, &[byte_token(b'a')], None); num_tokens];
        let gateway = new_gateway(&MockCluster::new(move |_| {
            MockResponse::hang(frames.clone())
        }));
        let mut response = open_stream(&gateway, path).await;

        let reading = read_writes(&mut response, expected, 3);
        assert!(timeout(HANG_TIMEOUT, reading).await.is_ok(), "{expected}");
    }
}

#[tokio::test]
async fn early_refusal_keeps_its_status() {
    let gateway = TestGateway::new(&overloaded_cluster());
    let response = gateway.chat(json!({"stream": true})).await;

    assert_eq!(response.status, 503);
    assert!(response.headers.contains_key(RETRY_AFTER));
}

#[tokio::test]
async fn waiting_request_keeps_its_status_unless_it_streams() {
    let gateway = new_gateway(&queueing_cluster());
    let request = Request::post(CHAT).header("x-starling-timeout-ms", "300");
    let request = request.body(Body::from(chat_body(json!({})))).unwrap();

    assert_eq!(gateway.send(request).await.status, 504);
}

#[tokio::test]
async fn disconnect_cancels_a_queued_stream() {
    let cluster = queueing_cluster();
    let gateway = new_gateway(&cluster);
    let mut response = open_stream(&gateway, CHAT).await;
    while cluster.calls().is_empty() {
        read_writes(&mut response, keep_alive(CHAT), 1).await;
    }
    assert_eq!(gateway.app.admission.in_flight(), 1);

    drop(response);

    cluster.wait_for_running(0).await;
    assert_eq!(gateway.app.admission.in_flight(), 0);
}

#[tokio::test]
async fn drain_timeout_ends_a_queued_stream_with_an_error_event() {
    let gateway = new_gateway(&queueing_cluster());
    let response = open_stream(&gateway, CHAT).await;

    gateway.app.admission.close();

    let events = TestResponse::read(response).await.events();
    assert_eq!(events[0]["error"]["code"], "shutting_down");
}
