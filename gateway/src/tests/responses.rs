//! End-to-end tests for the Responses API.

use std::sync::Arc;

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::generate::GenerateError;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, with_fields};
use crate::GatewayConfig;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse};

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
        (json!({"truncation": "left"}), "truncation"),
        (
            json!({"context_management": [{"type": "compaction"}]}),
            "context_management",
        ),
        (json!({"tools": [{"type": "file_search"}]}), "tools[0].type"),
        (
            json!({"prompt_cache_options": {"prewarm": true}}),
            "prompt_cache_options.prewarm",
        ),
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

fn last_prompt(cluster: &MockCluster) -> String {
    let ids = cluster.calls().pop().unwrap().spec.prompt;
    crate::fixtures::decode(&ids)
}

fn function(name: &str, value: Value) -> Value {
    let parameters = json!({"type": "object", "properties": {"v": value}});
    json!({"type": "function", "name": name, "parameters": parameters})
}

#[tokio::test]
async fn function_is_strict_by_default_if_its_schema_can_be_enforced() {
    let (cluster, gateway) = start("a", FinishReason::Stop);
    let plain = function("f", json!({"type": "string"}));
    let unique = function("f", json!({"type": "array", "uniqueItems": true}));
    let opted_out = json!({"type": "function", "name": "f", "strict": false});

    for (tool, is_strict) in [(plain, true), (unique, false), (opted_out, false)] {
        let response = create(&gateway, json!({"tools": [tool]})).await.json();
        assert_eq!(response["tools"][0]["strict"], is_strict, "{response}");
        let spec = cluster.calls().pop().unwrap().spec;
        assert_eq!(spec.structured_output.is_some(), is_strict);
    }
}

#[tokio::test]
async fn only_the_default_of_strict_yields_to_an_engine_without_constraints() {
    let cluster = MockCluster::new(|call| {
        let mut response = MockResponse::text("a", FinishReason::Stop);
        if call.spec.structured_output.is_some() {
            response.accept = AcceptBehavior::Reject(GenerateError::Invalid {
                message: "not supported".into(),
                param: Some("structured_output".into()),
            });
        }
        response
    });
    let gateway = TestGateway::new(&cluster);
    let mut tool = function("f", json!({"type": "string"}));

    let events = stream(&gateway, json!({"tools": [tool]})).await;
    let response = &events.last().unwrap()["response"];
    assert_eq!(response["status"], "completed");
    assert_eq!(response["tools"][0]["strict"], false);

    tool["strict"] = true.into();
    assert_eq!(create(&gateway, json!({"tools": [tool]})).await.status, 400);
}

#[tokio::test]
async fn second_attempt_has_the_stored_conversation() {
    let cluster = MockCluster::new(|call| {
        let mut response = MockResponse::text("a", FinishReason::Stop);
        if call.spec.structured_output.is_some() {
            response.accept = AcceptBehavior::Reject(GenerateError::Invalid {
                message: "not supported".into(),
                param: Some("structured_output".into()),
            });
        }
        response
    });
    let gateway = TestGateway::new(&cluster);
    let first = create(&gateway, json!({"input": "earlier"})).await.json();

    let tools = [function("f", json!({"type": "string"}))];
    let fields = json!({"previous_response_id": first["id"], "tools": tools});
    assert_eq!(create(&gateway, fields).await.status, 200);

    let calls = cluster.calls();
    assert_eq!(calls.len(), 3);
    assert_eq!(calls[1].spec.prompt, calls[2].spec.prompt);
    assert!(last_prompt(&cluster).contains("earlier"));
}

#[tokio::test]
async fn automatic_truncation_drops_old_turns_until_the_output_fits() {
    let (cluster, gateway) = start("a", FinishReason::Stop);
    let conversation = |num_turns: usize, truncation: &str| {
        let turns = (0..num_turns).flat_map(|turn| {
            let text = format!("turn {turn}.{}", " a".repeat(220));
            ["user", "assistant"].map(|role| json!({"role": role, "content": text}))
        });
        let input: Value = turns
            .chain([json!({"role": "user", "content": "last"})])
            .collect();
        json!({"input": input, "instructions": "rules", "truncation": truncation})
    };
    assert_eq!(
        create(&gateway, conversation(5, "disabled")).await.status,
        400
    );

    // Four turns fit the context, but leave less than an eighth of it.
    for (num_turns, keeps_all) in [(3, true), (4, false), (5, false), (40, false)] {
        let response = create(&gateway, conversation(num_turns, "auto"))
            .await
            .json();
        assert_eq!(response["truncation"], "auto", "{response}");

        let prompt = last_prompt(&cluster);
        assert_eq!(prompt.contains("turn 0."), keeps_all);
        for text in ["rules", &format!("turn {}.", num_turns - 2), "last"] {
            assert!(prompt.contains(text), "{text} of {num_turns} turns");
        }
    }

    let oversized = json!({"input": "a ".repeat(3_000), "truncation": "auto"});
    let error = create(&gateway, oversized).await.json();
    assert_eq!(error["error"]["code"], "context_length_exceeded");
}

#[tokio::test]
async fn agent_message_and_unrequested_output_are_user_text() {
    let (cluster, gateway) = start("a", FinishReason::Stop);
    let content = json!([
        {"type": "input_text", "text": "Task: "},
        {"type": "encrypted_content", "encrypted_content": "count"},
    ]);

    for item in [
        json!({"type": "agent_message", "author": "/a", "recipient": "/a/b", "content": content}),
        json!({"type": "function_call_output", "name": "notify", "output": "Task: count"}),
    ] {
        assert_eq!(create(&gateway, json!({"input": [item]})).await.status, 200);
        assert!(last_prompt(&cluster).contains("user\nTask: count<|im_end|>"));
    }
}

#[tokio::test]
async fn configuration_update_overrides_the_request() {
    let (cluster, gateway) = start("a", FinishReason::Stop);
    let update = json!({"type": "configuration_update", "reasoning": {"effort": "high"}});
    let input = json!([update, {"role": "user", "content": "hi"}]);

    create(
        &gateway,
        json!({"input": input, "reasoning": {"effort": "none"}}),
    )
    .await;
    assert!(last_prompt(&cluster).ends_with("<think>\n"));
}

#[tokio::test]
async fn model_calls_the_clients_tool_search_and_sees_what_it_found() {
    let output = r#"<tool_call>{"name": "tool_search", "arguments": {"q": "x"}}</tool_call>"#;
    let (cluster, gateway) = start(output, FinishReason::Stop);
    let tools = json!([{"type": "tool_search", "execution": "client"}]);

    let events = stream(&gateway, json!({"tools": tools})).await;
    assert!(event_names(&events).ends_with("output_item.added output_item.done completed"));
    let first = &events.last().unwrap()["response"];
    let call = &first["output"][0];
    assert_eq!(call["type"], "tool_search_call");
    assert_eq!(call["arguments"], json!({"q": "x"}));

    let found = [function("found", json!({}))];
    let result = json!({"type": "tool_search_output", "call_id": call["call_id"], "tools": found});
    let next = json!({"tools": tools, "input": [result], "previous_response_id": first["id"]});
    create(&gateway, next).await;

    let prompt = last_prompt(&cluster);
    for text in [
        output,
        r#""name": "found""#,
        r#"{"loaded_tools":["found"]}"#,
    ] {
        assert!(prompt.contains(text), "{prompt}");
    }
}
