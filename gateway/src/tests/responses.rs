//! End-to-end tests for the Responses API.

use std::sync::Arc;

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, with_fields};
use crate::GatewayConfig;
use crate::fixtures::cluster::{MockCluster, MockResponse};

fn start(output: &'static str, finish: FinishReason) -> (Arc<MockCluster>, TestGateway) {
    let cluster = MockCluster::new(move |_| MockResponse::text(output, finish));
    let gateway = TestGateway::new(&cluster);
    (cluster, gateway)
}

async fn create(gateway: &TestGateway, fields: Value) -> TestResponse {
    let body = with_fields(json!({"model": "m", "input": "hi"}), fields);
    gateway.post("/v1/responses", body).await
}

async fn stream(gateway: &TestGateway, mut fields: Value) -> Vec<Value> {
    fields["stream"] = true.into();
    let events = create(gateway, fields).await.named_events();
    for (number, event) in events.iter().enumerate() {
        assert_eq!(event["sequence_number"], number);
    }
    events
}

fn event_names(events: &[Value]) -> String {
    let names = events.iter().filter_map(|event| event["type"].as_str());
    names.dedup().join(" ").replace("response.", "")
}

fn path(response: &Value) -> String {
    format!("/v1/responses/{}", response["id"].as_str().unwrap())
}

#[tokio::test]
async fn a_stream_opens_and_closes_each_item_and_stores_the_response() {
    let output = r#"<think>hm</think>ok<tool_call>{"name": "f", "arguments": {}}</tool_call>"#;
    let (_, gateway) = start(output, FinishReason::Stop);
    let tools = json!([{"type": "web_search"}, {"type": "function", "name": "f"}]);
    let events = stream(&gateway, json!({"tools": tools})).await;
    assert_eq!(
        event_names(&events),
        "created in_progress \
         output_item.added content_part.added reasoning_text.delta reasoning_text.done \
         content_part.done output_item.done \
         output_item.added content_part.added output_text.delta output_text.done \
         content_part.done output_item.done \
         output_item.added function_call_arguments.delta function_call_arguments.done \
         output_item.done completed"
    );
    let response = &events.last().unwrap()["response"];
    assert_eq!(response["output"][0]["content"][0]["text"], "hm");
    assert_eq!(response["output"][1]["content"][0]["text"], "ok");
    assert_eq!(response["output"][2]["arguments"], "{}");
    assert_eq!(gateway.get(&path(response)).await.json(), *response);
}

#[tokio::test]
async fn reasoning_is_a_summary_if_one_is_requested() {
    let (_, gateway) = start("<think>hm</think>ok", FinishReason::Stop);
    let response = create(&gateway, json!({"reasoning": {"summary": "auto"}})).await;
    assert_eq!(response.json()["output"][0]["summary"][0]["text"], "hm");
}

#[tokio::test]
async fn replayed_referenced_and_chained_items_give_the_same_prompt() {
    let output =
        r#"ok<tool_call>{"name": "fs__patch", "arguments": {"input": "a\nb"}}</tool_call>"#;
    let (cluster, gateway) = start(output, FinishReason::Stop);

    let tools = json!([
        {"type": "namespace", "name": "fs", "tools": [{"type": "custom", "name": "patch"}]},
    ]);
    let fields = json!({"tools": tools, "instructions": "not inherited"});
    let first = create(&gateway, fields).await.json();
    let message = &first["output"][0];
    let call = &first["output"][1];
    assert_eq!(
        ["type", "namespace", "name", "input"].map(|field| &call[field]),
        ["custom_tool_call", "fs", "patch", "a\nb"]
    );

    let user = json!({"role": "user", "content": "hi"});
    let result =
        json!({"type": "custom_tool_call_output", "call_id": call["call_id"], "output": "1"});
    let reference = json!({"type": "item_reference", "id": message["id"]});
    for fields in [
        json!({"input": [user, message, call, result]}),
        json!({"input": [user, reference, {"id": call["id"]}, result]}),
        json!({"input": [result], "previous_response_id": first["id"]}),
    ] {
        assert_eq!(create(&gateway, fields).await.status, 200);
    }

    let turns = [
        user,
        json!({"role": "assistant", "content": output}),
        json!({"role": "tool", "content": "1"}),
    ];
    assert_eq!(gateway.chat(json!({"messages": turns})).await.status, 200);

    let calls = cluster.calls();
    assert!(calls[1..].iter().map(|call| &call.spec.prompt).all_equal());
}

#[tokio::test]
async fn truncated_output_is_incomplete() {
    let (_, gateway) = start("ab", FinishReason::Length);
    let response = create(&gateway, json!({})).await.json();
    assert_eq!(response["status"], "incomplete");
    assert_eq!(response["output"][0]["status"], "incomplete");
    assert_eq!(response["usage"]["output_tokens"], 2);
}

#[tokio::test]
async fn logprobs_are_included_on_request() {
    let (_, gateway) = start("ab", FinishReason::Stop);
    let fields = json!({"include": ["message.output_text.logprobs"]});
    let message = &create(&gateway, fields).await.json()["output"][0];
    assert_eq!(message["content"][0]["logprobs"][1]["token"], "b");
}

#[tokio::test]
async fn a_failed_stream_completes_no_item_and_is_not_stored() {
    let (_, gateway) = start("abc", FinishReason::Error);
    let events = stream(&gateway, json!({})).await;
    assert!(event_names(&events).ends_with("output_text.delta error failed"));
    assert_eq!(gateway.get(&path(&events[0]["response"])).await.status, 404);
}

#[tokio::test]
async fn responses_that_are_not_stored_say_so() {
    let (_, gateway) = start("a", FinishReason::Stop);
    let oversized = json!({"metadata": {"padding": "x".repeat(1 << 20)}});
    for fields in [json!({"store": false}), oversized] {
        let response = create(&gateway, fields).await.json();
        assert_eq!(response["store"], false);
        let next = create(&gateway, json!({"previous_response_id": response["id"]})).await;
        assert_eq!(next.json()["error"]["code"], "previous_response_not_found");
    }
}

#[tokio::test]
async fn references_cannot_expand_a_request_beyond_the_body_limit() {
    let cluster = MockCluster::new(|_| MockResponse::text(&"a".repeat(400), FinishReason::Stop));
    let mut config = GatewayConfig::default();
    config.limits.max_body_size = 1024;
    let gateway = TestGateway::with_config(&cluster, config);
    let reference = json!({"id": create(&gateway, json!({})).await.json()["output"][0]["id"]});
    let response = create(&gateway, json!({"input": [reference, reference]})).await;
    assert_eq!(response.error_param().as_deref(), Some("input[1]"));
}

#[tokio::test]
async fn streamed_output_is_charged_to_the_memory_budget() {
    let cluster = MockCluster::new(|_| MockResponse::text(&"a".repeat(3000), FinishReason::Stop));
    let mut config = GatewayConfig::default();
    config.limits.request_memory = 1024;
    let gateway = TestGateway::with_config(&cluster, config);
    assert!(event_names(&stream(&gateway, json!({})).await).ends_with("error failed"));
}

#[tokio::test]
async fn input_items_are_paginated_newest_first() {
    let (_, gateway) = start("a", FinishReason::Stop);
    let input = ["1", "2", "3"].map(|text| json!({"role": "user", "content": text}));
    let response = create(&gateway, json!({"input": input})).await.json();
    let url = path(&response) + "/input_items?limit=2";
    let page = gateway.get(&url).await.json();
    assert_eq!(page["data"][0]["content"][0]["text"], "3");
    assert_eq!(page["has_more"], true);
    let after = page["last_id"].as_str().unwrap();
    let page = gateway.get(&format!("{url}&after={after}")).await.json();
    assert_eq!(page["data"][0]["content"][0]["text"], "1");
    assert_eq!(page["has_more"], false);
}

#[tokio::test]
async fn errors_name_the_fields_of_the_responses_api() {
    let (_, gateway) = start("a", FinishReason::Stop);
    let tools = json!([{"type": "web_search"}, {"type": "function", "name": "a b"}]);
    let format = json!({"type": "json_schema", "name": "x"});
    for (fields, param) in [
        (json!({"max_output_tokens": -1}), "max_output_tokens"),
        (json!({"input": []}), "input"),
        (json!({"input": [{"type": "compaction"}]}), "input[0].type"),
        (json!({"input": [{"id": "msg_1"}]}), "input[0]"),
        (json!({"tools": tools}), "tools[1].name"),
        (json!({"tool_choice": {"type": "mcp"}}), "tool_choice.type"),
        (json!({"text": {"format": format}}), "text.format.schema"),
        (json!({"background": true, "store": false}), "background"),
    ] {
        let response = create(&gateway, fields).await;
        assert_eq!(response.error_param().as_deref(), Some(param));
        assert!(response.text().contains(&format!("`{param}`")));
    }
}
