//! Tests for session names, turn endings and Dynamo's agent hints.

use std::sync::Arc;

use axum::body::Body;
use hyper::Request;
use serde_json::{Value, json};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::sampling::FinishReason;
use starling_protocol::session::TurnEnding;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{ApiKey, Caller, GatewayConfig};

fn cluster_that_says(text: &'static str) -> Arc<MockCluster> {
    MockCluster::new(move |_| MockResponse::text(text, FinishReason::Stop))
}

async fn chat(gateway: &TestGateway, headers: &[(&str, &str)], fields: Value) -> TestResponse {
    let mut request = Request::post("/v1/chat/completions");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::from(chat_body(fields)));
    gateway.send(request.expect("a valid request")).await
}

/// Sends a chat that must succeed, and returns what the backend received.
async fn routed(headers: &[(&str, &str)], fields: Value) -> GenerateCall {
    let cluster = cluster_that_says("hi");
    let response = chat(&TestGateway::new(&cluster), headers, fields).await;
    assert_eq!(response.status, 200, "{}", response.text());
    cluster.calls().remove(0)
}

#[tokio::test]
async fn session_name_comes_from_the_first_source_that_has_one() {
    let headers = [
        ("x-session-id", "configured"),
        ("x-dynamo-session-id", "dynamo"),
        ("x-claude-code-session-id", "claude"),
        ("thread-id", "codex"),
        ("x-opencode-session-id", "opencode"),
    ];
    for first in 0..=headers.len() {
        let call = routed(&headers[first..], json!({"prompt_cache_key": "body"})).await;
        let expected = headers.get(first).map_or("body", |(_, name)| *name);
        assert_eq!(call.session.as_deref(), Some(expected));
    }
}

#[tokio::test]
async fn claude_code_subagent_has_its_own_session() {
    let headers = [
        ("x-claude-code-session-id", "s"),
        ("x-claude-code-agent-id", "a"),
    ];
    assert_eq!(routed(&headers, json!({})).await.session.unwrap(), "s/a");
}

#[tokio::test]
async fn prompt_cache_key_names_the_session_of_completions_and_responses() {
    let cluster = cluster_that_says("hi");
    let gateway = TestGateway::new(&cluster);
    gateway.completions(json!({"prompt_cache_key": "k"})).await;
    let body = json!({"model": "m", "input": "hi", "prompt_cache_key": "k"});
    gateway.post("/v1/responses", body.to_string()).await;

    let sessions: Vec<_> = cluster
        .calls()
        .into_iter()
        .filter_map(|call| call.session)
        .collect();
    assert_eq!(sessions, ["k", "k"]);
}

#[tokio::test]
async fn odd_session_names_are_hashed_or_ignored() {
    let long = "s".repeat(257);
    let from_header = routed(&[("x-session-id", &long)], json!({})).await.session;
    let from_body = routed(&[], json!({"prompt_cache_key": long})).await.session;
    assert_eq!(from_header, from_body);
    assert_eq!(from_header.unwrap().len(), 32);

    let escape = routed(&[], json!({"prompt_cache_key": "\u{1b}[2J"})).await;
    assert_eq!(escape.session.unwrap().len(), 32);

    for key in [json!(""), json!(7), json!({})] {
        let call = routed(&[("x-session-id", "")], json!({"prompt_cache_key": key})).await;
        assert_eq!(call.session, None);
    }
}

#[tokio::test]
async fn turn_ends_with_an_answer_a_tool_call_or_the_final_header() {
    const CALL: &str = "<tool_call>\n{\"name\": \"f\", \"arguments\": {}}\n</tool_call>";
    let tools = json!({"tools": [{"type": "function", "function": {"name": "f"}}]});

    for (output, is_final, ending) in [
        ("hi", "false", TurnEnding::Answer),
        (CALL, "false", TurnEnding::ToolCall),
        (CALL, "true", TurnEnding::SessionEnd),
    ] {
        let cluster = cluster_that_says(output);
        let headers = [("x-dynamo-session-final", is_final)];
        chat(&TestGateway::new(&cluster), &headers, tools.clone()).await;
        assert_eq!(cluster.calls()[0].ending.get(), ending);
    }
}

#[tokio::test]
async fn text_completion_ends_as_raw_text() {
    let cluster = cluster_that_says("hi");
    TestGateway::new(&cluster).completions(json!({})).await;
    assert_eq!(cluster.calls()[0].ending.get(), TurnEnding::RawText);
}

#[tokio::test]
async fn router_is_told_the_stream_idle_timeout() {
    let expected = GatewayConfig::default().stream_idle_timeout;
    assert_eq!(routed(&[], json!({})).await.timeouts.idle, Some(expected));
}

#[tokio::test]
async fn priority_hint_is_negated_and_yields_to_the_priority_field() {
    for (hint, field, expected) in [(5, None, -5), (-1_000, None, 100), (5, Some(2), 2)] {
        let hints = json!({"priority": hint, "osl": 9, "speculative_prefill": true});
        let fields = json!({"nvext": {"agent_hints": hints}, "priority": field});
        let call = routed(&[("x-starling-priority", "7")], fields).await;
        assert_eq!(call.priority, expected);
    }
}

#[tokio::test]
async fn priority_hint_obeys_the_limit_of_the_api_key() {
    let key = ApiKey {
        key: "limited-key".to_owned(),
        caller: Caller {
            min_priority: -3,
            ..Caller::default()
        },
    };
    let config = GatewayConfig {
        api_keys: vec![key].into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cluster_that_says("hi"), config);
    let headers = [("x-api-key", "limited-key")];
    let hinted = |priority: i32| json!({"nvext": {"agent_hints": {"priority": priority}}});

    assert_eq!(chat(&gateway, &headers, hinted(3)).await.status, 200);
    let refused = chat(&gateway, &headers, hinted(4)).await;
    assert_eq!(refused.error_param().unwrap(), "nvext.agent_hints.priority");
    assert!(refused.text().contains("3 or less"));
}
