//! End-to-end tests for the Messages API.

use axum::body::Body;
use hyper::Request;
use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::api::anthropic;
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::{byte_token, frame};
use crate::{GatewayConfig, RequestLimits};

fn gateway(output: &'static str) -> TestGateway {
    TestGateway::new(&MockCluster::new(move |_| {
        MockResponse::text(output, FinishReason::Stop)
    }))
}

async fn create(gateway: &TestGateway, fields: Value) -> TestResponse {
    gateway.post("/v1/messages", chat_body(fields)).await
}

fn translate(fields: Value) -> Value {
    let body = chat_body(fields);
    let request = anthropic::request::translate(body.as_bytes(), &RequestLimits::default());
    let chat = request.unwrap().chat;
    json!({"messages": chat.messages, "tools": chat.tools.definitions})
}

#[test]
fn an_agent_conversation_becomes_chat_messages() {
    let source = json!({"type": "base64", "media_type": "image/png", "data": "AA"});
    let chat = translate(json!({
        "system": [
            {"type": "text", "text": "x-anthropic-billing-header: cch=1;"},
            {"type": "text", "text": "rules", "cache_control": {"type": "ephemeral"}},
        ],
        "messages": [
            {"role": "user", "content": "a"},
            {"role": "system", "content": "reminder"},
            {"role": "assistant", "content": [
                {"type": "thinking", "thinking": "hm", "signature": "s"},
                {"type": "tool_use", "id": "1", "name": "f", "input": {"a": null}},
            ]},
            {"role": "user", "content": [
                {"type": "tool_result", "tool_use_id": "1", "content": [{"type": "image", "source": source}]},
                {"type": "tool_result", "tool_use_id": "2", "content": "no", "is_error": true},
            ]},
        ],
    }));

    let expected = json!([
        {"role": "system", "content": "rules"},
        {"role": "user", "content": "a\nreminder"},
        {"role": "assistant", "content": "", "reasoning_content": "hm", "tool_calls": [
            {"id": "1", "type": "function", "function": {"name": "f", "arguments": {"a": null}}},
        ]},
        {"role": "tool", "content": "", "tool_call_id": "1"},
        {"role": "tool", "content": "Error:\nno", "tool_call_id": "2"},
        {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:image/png;base64,AA"}}]},
    ]);
    assert_eq!(chat["messages"], expected);
}

#[test]
fn context_edit_keeps_the_thinking_of_the_last_turns() {
    let user = json!({"role": "user", "content": "a"});
    let thinking =
        json!({"role": "assistant", "content": [{"type": "thinking", "thinking": "hm"}]});
    let messages = json!([user, thinking, user, thinking, user, thinking, user]);

    for (keep, expected) in [
        (json!("all"), [true, true, true]),
        (
            json!({"type": "thinking_turns", "value": 2}),
            [false, true, true],
        ),
        (Value::Null, [false, false, true]),
    ] {
        let edits = json!([{"type": "clear_thinking_20251015", "keep": keep}]);
        let chat = translate(json!({"messages": messages, "context_management": {"edits": edits}}));
        let is_kept = |index: usize| chat["messages"][index]["reasoning_content"] == "hm";
        assert_eq!([1, 3, 5].map(is_kept), expected);
    }
}

#[test]
fn input_examples_join_the_description() {
    let tool = json!({"name": "f", "description": "Does.", "input_examples": [{"a": 1}]});
    let description = &translate(json!({"tools": [tool]}))["tools"][0]["function"]["description"];
    assert_eq!(description, "Does.\nExample input: {\"a\":1}");
}

#[tokio::test]
async fn thinking_text_and_tool_use_are_consecutive_blocks() {
    let gateway =
        gateway(r#"hm</think>ok<tool_call>{"name": "f", "arguments": {"a": 1}}</tool_call>"#);
    let mut fields = json!({"thinking": {"type": "adaptive"}, "tools": [{"name": "f"}]});
    let message = create(&gateway, fields.clone()).await.json();
    assert_eq!(message["content"][0]["thinking"], "hm", "{message}");
    assert_eq!(message["content"][1]["text"], "ok");
    assert_eq!(message["content"][2]["input"], json!({"a": 1}));
    assert_eq!(message["stop_reason"], "tool_use");

    fields["stream"] = true.into();
    let events = create(&gateway, fields).await.named_events();
    let names = events
        .iter()
        .filter_map(|event| event["delta"]["type"].as_str().or(event["type"].as_str()));
    assert_eq!(
        names.dedup().join(" ").replace("content_block_", ""),
        "message_start start thinking_delta signature_delta stop start text_delta stop \
         start input_json_delta stop message_delta message_stop"
    );
}

#[tokio::test]
async fn the_matched_stop_sequence_is_reported() {
    let fields = json!({"stop_sequences": ["x", "END"]});
    let message = create(&gateway("aENDb"), fields).await.json();
    assert_eq!(message["content"][0]["text"], "a");
    assert_eq!(message["stop_reason"], "stop_sequence");
    assert_eq!(message["stop_sequence"], "END");
}

#[tokio::test]
async fn only_a_full_context_is_reported_as_one() {
    // A rate limit or an engine's own limit ends the output after `cap` tokens.
    for (max_tokens, cap, reason) in [
        (32_000_u32, u32::MAX, "model_context_window_exceeded"),
        (2, u32::MAX, "max_tokens"),
        (32_000, 2, "max_tokens"),
    ] {
        let cluster = MockCluster::with_models(vec![card("m", 64)], move |call| {
            let length = call.spec.stop.max_tokens.min(cap) as usize;
            MockResponse::text(&"a".repeat(length), FinishReason::Length)
        });
        let fields = json!({"max_tokens": max_tokens});
        let message = create(&TestGateway::new(&cluster), fields).await.json();

        assert_eq!(message["stop_reason"], reason);
        let spec = &cluster.calls()[0].spec;
        assert_eq!(
            spec.stop.max_tokens,
            max_tokens.min(64 - spec.prompt.len() as u32)
        );
    }
}

async fn count_tokens(gateway: &TestGateway, fields: Value) -> u64 {
    let response = gateway
        .post("/v1/messages/count_tokens", chat_body(fields))
        .await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["input_tokens"].as_u64().unwrap()
}

#[tokio::test]
async fn cached_and_uncached_input_tokens_add_up_to_the_count() {
    let gateway = TestGateway::new(&MockCluster::new(|_| {
        let mut only = frame(0, &[byte_token(b'a')], Some(FinishReason::Length));
        only.cached_tokens = Some(16);
        MockResponse::frames(vec![only])
    }));
    let fields = json!({"system": "rules", "tools": [{"name": "f"}]});
    let count = count_tokens(&gateway, fields.clone()).await;
    let usage = &create(&gateway, fields).await.json()["usage"];
    assert_eq!(usage["cache_read_input_tokens"], 16);
    assert_eq!(usage["input_tokens"], count - 16);
}

#[tokio::test]
async fn a_final_assistant_message_is_continued() {
    let gateway = gateway("a");
    let messages =
        json!([{"role": "user", "content": "hi"}, {"role": "assistant", "content": "abc"}]);
    let prefilled = count_tokens(&gateway, json!({"messages": messages})).await;
    assert_eq!(prefilled, count_tokens(&gateway, json!({})).await + 3);
}

#[tokio::test]
async fn errors_name_the_fields_of_the_messages_api() {
    let gateway = gateway("a");
    for (fields, param) in [
        (json!({"stop_sequences": [1]}), "`stop_sequences[0]`"),
        (
            json!({"tools": [{"name": "f", "input_schema": 1}]}),
            "`tools[0].input_schema`",
        ),
        (
            json!({"tools": [{"type": "web_search_20250305"}]}),
            "`tools[0].type`",
        ),
        (
            json!({"output_config": {"format": {"type": "json_schema"}}}),
            "`output_config.format.schema`",
        ),
        (json!({"n": 2}), "`n`"),
        (json!({"compaction": {}}), "`compaction`"),
        (json!({"resumption": {"type": "enabled"}}), "`resumption`"),
        (
            json!({"context_management": {"edits": [{"type": "clear_tool_uses_20250919"}]}}),
            "`context_management.edits[0].type`",
        ),
    ] {
        let error = &create(&gateway, fields).await.json()["error"];
        assert_eq!(error["type"], "invalid_request_error");
        assert!(error["message"].to_string().contains(param), "{error}");
    }
}

#[tokio::test]
async fn a_failed_stream_ends_with_an_error_event() {
    let cluster = MockCluster::new(|_| MockResponse::text("ab", FinishReason::Error));
    let response = create(&TestGateway::new(&cluster), json!({"stream": true})).await;
    let last = response.named_events().pop().unwrap();
    assert_eq!(last["error"]["type"], "api_error");
}

#[tokio::test]
async fn anthropic_clients_get_their_authentication_errors_and_model_list() {
    let cluster = MockCluster::new(|_| MockResponse::text("a", FinishReason::Stop));
    let config = GatewayConfig {
        api_keys: vec!["secret-key".into()].into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cluster, config);

    let get = async |path, key| {
        let request = Request::get(path)
            .header("anthropic-version", "2023-06-01")
            .header("x-api-key", key);
        gateway
            .send(request.body(Body::empty()).unwrap())
            .await
            .json()
    };

    let models = get("/v1/models", "secret-key").await;
    assert_eq!(models["data"][0]["display_name"], "m");

    for (path, kind) in [
        ("/v1/models", "authentication_error"),
        ("/v1/messages", "invalid_request_error"),
        ("/v1/messages/batches", "not_found_error"),
    ] {
        let body = get(path, "wrong-key").await;
        assert_eq!(body["type"], "error");
        assert_eq!(body["error"]["type"], kind);
    }
}

#[tokio::test]
async fn search_results_cannot_be_nested() {
    let wrap = |block| json!({"type": "search_result", "content": [block]});
    let result = wrap(json!({"type": "text", "text": "a"}));
    for (block, status) in [(result.clone(), 200), (wrap(result), 400)] {
        let messages = json!([{"role": "user", "content": [block]}]);
        let response = create(&gateway("a"), json!({"messages": messages})).await;
        assert_eq!(response.status, status);
    }
}
