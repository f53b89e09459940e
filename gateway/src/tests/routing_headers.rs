//! Tests for routing headers and their required scopes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::Request;
use serde_json::json;
use starling_ids::{Incarnation, NodeId, RequestId, WorkerId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::decision::{CandidateScore, DecisionRecord, RequestOutcome};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{ApiKey, Caller, GatewayConfig, Scope};

fn hello_cluster() -> Arc<MockCluster> {
    MockCluster::new(|_| MockResponse::text("hello", FinishReason::Stop))
}

async fn send_with_headers(gateway: &TestGateway, headers: &[(&str, &str)]) -> TestResponse {
    let request = Request::post("/v1/chat/completions");
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    gateway
        .send(
            request
                .body(Body::from(chat_body(json!({}))))
                .expect("valid"),
        )
        .await
}

#[tokio::test]
async fn session_is_read_from_the_configured_header() {
    let cluster = hello_cluster();
    let gateway = TestGateway::new(&cluster);

    assert_eq!(
        send_with_headers(&gateway, &[("x-session-id", "chat 7")])
            .await
            .status,
        200
    );
    assert_eq!(send_with_headers(&gateway, &[]).await.status, 200);
    let calls = cluster.calls();
    assert_eq!(
        (calls[0].session.as_deref(), calls[1].session.as_deref()),
        (Some("chat 7"), None)
    );
    assert_eq!(calls[0].constraints, RoutingConstraints::default());

    let custom = TestGateway::with_config(
        &cluster,
        GatewayConfig {
            session_header: "x-thread".to_owned(),
            ..Default::default()
        },
    );
    assert_eq!(
        send_with_headers(&custom, &[("X-Thread", "t"), ("x-session-id", "s")])
            .await
            .status,
        200
    );
    assert_eq!(cluster.calls()[2].session.as_deref(), Some("t"));
}

#[tokio::test]
async fn routing_constraints_require_a_scope() {
    let cluster = hello_cluster();
    let key = |key: &str, scopes: &[Scope]| ApiKey {
        key: key.to_owned(),
        caller: Caller {
            scopes: scopes.to_vec(),
            ..Caller::default()
        },
    };

    let keys = vec![
        key("key-without", &[]),
        key("key-that-pins", &[Scope::Pin]),
        key("key-for-all", &[Scope::Pin, Scope::Select, Scope::View]),
    ];
    let gateway = TestGateway::with_config(
        &cluster,
        GatewayConfig {
            api_keys: keys.into(),
            ..Default::default()
        },
    );

    for (key, header, value, status) in [
        ("key-without", "x-starling-worker", "box/0", 403),
        ("key-without", "x-starling-select", "zone=north", 403),
        ("key-that-pins", "x-starling-tolerate", "batch", 403),
        ("key-that-pins", "x-starling-worker", "box/1", 200),
        ("key-that-pins", "x-starling-worker", "box", 400),
        ("key-for-all", "x-starling-select", "zone=north,!spot", 200),
        ("key-for-all", "x-starling-select", "a b", 400),
        ("key-for-all", "x-starling-tolerate", "batch, gpu", 200),
        ("key-for-all", "x-starling-tolerate", "batch,", 400),
        ("key-unknown", "x-starling-worker", "box/0", 401),
        ("key-without", "x-starling-receipt", "1", 403),
        ("key-for-all", "x-starling-receipt", "1", 200),
        ("key-without", "x-starling-receipt", "yes", 400),
        ("key-without", "x-starling-revision", "", 400),
        ("key-without", "x-starling-revision", "2026-11", 200),
        ("key-without", "x-starling-adapter", "", 400),
        ("key-without", "x-starling-adapter", "law", 200),
    ] {
        let bearer = format!("Bearer {key}");
        let response =
            send_with_headers(&gateway, &[("authorization", &bearer), (header, value)]).await;
        assert_eq!(response.status, status, "{key} {header}: {value}");
        if status == 403 {
            let error = &response.json()["error"];
            assert_eq!(
                (&error["code"], &error["type"]),
                (&json!("missing_scope"), &json!("permission_error"))
            );
            let message = error["message"].as_str().expect("text");
            assert!(
                message.contains(header) && message.contains("scope"),
                "{message}"
            );
        }
    }

    let calls = cluster.calls();
    assert_eq!(calls[5].spec.adapter.as_deref(), Some("law"));
    let constraints: Vec<RoutingConstraints> =
        calls.into_iter().map(|call| call.constraints).collect();
    assert_eq!(
        constraints[0]
            .worker
            .as_ref()
            .map(ToString::to_string)
            .as_deref(),
        Some("box/1")
    );
    assert_eq!(constraints[1].selector, "zone=north,!spot");
    assert_eq!(constraints[2].tolerations, ["batch", "gpu"]);
    assert!(constraints[3].explain);
    assert_eq!(constraints[4].revision.as_deref(), Some("2026-11"));

    // Anonymous callers have no scopes.
    let unauthenticated = TestGateway::new(&cluster);
    assert_eq!(
        send_with_headers(&unauthenticated, &[("x-starling-worker", "box/0")])
            .await
            .status,
        403
    );
}

fn decision_record(worker: &str) -> DecisionRecord {
    let candidate = |index: u16| CandidateScore {
        worker: WorkerId {
            node: NodeId::new(worker).expect("valid node name"),
            index,
        },
        incarnation: Incarnation(1),
        hit_blocks: 2,
        in_flight: 0,
        queued_tokens: 0,
        cost: f64::from(index),
        terms: vec![("prefill".to_owned(), 1.0)],
        ttft_ms: 1.0,
        offloaded: None,
    };

    DecisionRecord {
        request: RequestId(7),
        policy: "starling".to_owned(),
        at: Duration::ZERO,
        workers: 9,
        prompt_tokens: 40,
        candidates: (0..8).map(candidate).collect(),
        chosen: 5,
        num_ties: 1,
        outcome: None,
        ejections: Vec::new(),
        tenant: String::new(),
        status: Default::default(),
        waited_ms: 0.0,
        source: None,
        migration: None,
        queue_reason: String::new(),
        gateway_ms: 0.0,
        waits: Vec::new(),
        observed: Vec::new(),
        kind: Default::default(),
        cache_misses: Vec::new(),
        session: None,
    }
}

#[tokio::test]
async fn decision_records_are_returned_on_request() {
    let cluster = MockCluster::new(|call: &GenerateCall| {
        if let Some(trace) = &call.trace {
            trace.push(decision_record("box"));
            trace.set_outcome(RequestOutcome {
                output_tokens: 5,
                ..RequestOutcome::default()
            });
        }
        MockResponse::text("hello", FinishReason::Stop)
    });
    let gateway = TestGateway::new(&cluster);
    assert!(
        !send_with_headers(&gateway, &[])
            .await
            .headers
            .contains_key("x-starling-receipt")
    );
    let response = send_with_headers(&gateway, &[("x-starling-receipt", "1")]).await;
    let records: Vec<DecisionRecord> =
        serde_json::from_slice(response.headers["x-starling-receipt"].as_bytes()).expect("JSON");
    assert_eq!(
        (
            records.len(),
            records[0].candidates.len(),
            records[0].workers
        ),
        (1, 3, 9)
    );
    let header = response.headers["x-starling-receipt"]
        .to_str()
        .expect("ASCII");
    let id = format!(r#""request":"{}""#, records[0].request);
    assert!(header.contains(&id), "the ID is a string: {header}");
    let chosen = &records[0].candidates[records[0].chosen];
    assert_eq!(
        chosen.worker.to_string(),
        "box/5",
        "truncation keeps the selected worker"
    );
    assert_eq!(
        records[0].outcome.map(|outcome| outcome.output_tokens),
        Some(5)
    );

    let body = Body::from(chat_body(json!({"stream": true})));
    let request = Request::post("/v1/chat/completions")
        .header("x-starling-receipt", "1")
        .body(body)
        .expect("valid");
    let text = gateway.send(request).await.text();
    let (before, after) = text.split_once(": x-starling-receipt ").expect("a comment");
    assert!(
        before.ends_with("\n\n") && after.ends_with("\n\ndata: [DONE]\n\n"),
        "{text}"
    );
    let records: Vec<DecisionRecord> =
        serde_json::from_str(after.lines().next().expect("a line")).expect("JSON");
    assert_eq!(records[0].candidates.len(), 8);
}
