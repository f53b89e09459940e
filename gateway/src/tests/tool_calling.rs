//! End-to-end tests for tool calling and reasoning.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame};
use crate::{GatewayConfig, ParserChoice};

fn cluster_with_output(text: &'static str, finish: FinishReason) -> Arc<MockCluster> {
    MockCluster::new(move |_| MockResponse::text(text, finish))
}

pub(super) fn weather_tools() -> Value {
    let city =
        json!({"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]});
    json!([{"type": "function", "function": {"name": "weather", "description": "of a city", "parameters": city}}])
}

/// Reassembles a streamed message as client SDKs do. Also returns the finish reason.
fn aggregate_stream(response: &TestResponse, choice: u64) -> (Value, Value) {
    let mut message =
        json!({"role": null, "content": "", "reasoning_content": "", "tool_calls": []});
    let mut finish = json!(null);

    for event in response.events() {
        for chunk in event["choices"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|chunk| chunk["index"] == choice)
        {
            assert!(finish.is_null(), "chunk after the finish reason: {chunk}");
            finish = chunk["finish_reason"].clone();

            let delta = &chunk["delta"];
            for field in ["content", "reasoning_content"] {
                let text = message[field].as_str().expect("text").to_owned()
                    + delta[field].as_str().unwrap_or("");
                message[field] = text.into();
            }
            if delta["role"].is_string() {
                message["role"] = delta["role"].clone();
            }

            for call in delta["tool_calls"].as_array().into_iter().flatten() {
                let calls = message["tool_calls"].as_array_mut().expect("a list");
                if call["id"].is_string() {
                    assert_eq!(
                        (&call["index"], &call["type"]),
                        (&json!(calls.len()), &json!("function"))
                    );
                    assert_eq!(
                        call["function"]["arguments"], "",
                        "the first delta should have the name and no arguments"
                    );

                    let mut new_call = call.clone();
                    new_call
                        .as_object_mut()
                        .expect("an object")
                        .shift_remove("index");
                    calls.push(new_call);
                } else {
                    let call = (
                        &call["index"],
                        call["function"]["arguments"]
                            .as_str()
                            .expect("more arguments"),
                    );
                    let arguments = &mut calls[call.0.as_u64().expect("a number") as usize]["function"]
                        ["arguments"];
                    *arguments = (arguments.as_str().expect("text").to_owned() + call.1).into();
                }
            }
        }
    }

    (message, finish)
}

/// Asserts that streaming and non-streaming responses match, apart from the random tool call IDs.
pub(super) async fn chat_in_both_modes(gateway: &TestGateway, mut fields: Value) -> (Value, Value) {
    let strip_call_ids = |message: &mut Value| {
        for call in message
            .get_mut("tool_calls")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let id = call["id"].take();
            assert!(
                id.as_str().is_some_and(
                    |id| id.len() == 9 && id.bytes().all(|b| b.is_ascii_alphanumeric())
                ),
                "{id}"
            );
        }
    };

    let unary = gateway.chat(fields.clone()).await.json();
    fields["stream"] = json!(true);
    let (mut streamed, finish) = aggregate_stream(&gateway.chat(fields).await, 0);

    let choice = &unary["choices"][0];
    let mut message = choice["message"].clone();
    strip_call_ids(&mut message);
    strip_call_ids(&mut streamed);

    for field in ["content", "reasoning_content", "tool_calls"] {
        let empty = |value: &Value| value.is_null() || *value == "" || *value == json!([]);
        let left = &message[field];
        let right = &streamed[field];
        assert!(
            left == right || (empty(left) && empty(right)),
            "{field}: {left} {right}"
        );
    }
    assert_eq!(choice["finish_reason"], finish);

    (message, finish)
}

#[tokio::test]
async fn tool_calls_are_parsed_in_both_modes() {
    let output = "I look.\n<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"Köln\"}}\n</tool_call>\n\
        <tool_call>\n{\"name\": \"weather\", \"arguments\": {}}\n</tool_call>";
    let cluster = cluster_with_output(output, FinishReason::Stop);
    let gateway = TestGateway::new(&cluster);

    let (message, finish) = chat_in_both_modes(&gateway, json!({"tools": weather_tools()})).await;
    let call = |arguments: &str| json!({"id": null, "type": "function", "function": {"name": "weather", "arguments": arguments}});
    let expected = json!({"role": "assistant", "content": "I look.", "refusal": null,
        "tool_calls": [call("{\"city\": \"Köln\"}"), call("{}")]});
    assert_eq!((message, finish), (expected, json!("tool_calls")));

    let prompt = String::from_utf8(
        cluster.calls()[0]
            .spec
            .prompt
            .iter()
            .map(|id| id.saturating_sub(3) as u8)
            .collect(),
    );
    let listed = r#"{"type": "function", "function": {"name": "weather", "description": "of a city", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}}}"#;
    assert!(prompt.expect("text").contains(listed));

    // Without parallel calls, generation is canceled after the first call.
    let cluster = MockCluster::new(move |_| {
        MockResponse::hang(
            output
                .bytes()
                .map(|b| frame(0, &[byte_token(b)], None))
                .collect(),
        )
    });

    let (message, finish) = chat_in_both_modes(
        &TestGateway::new(&cluster),
        json!({"tools": weather_tools(), "parallel_tool_calls": false}),
    )
    .await;
    assert_eq!(
        (message["tool_calls"].as_array().map(Vec::len), finish),
        (Some(1), json!("tool_calls"))
    );
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn call_stays_in_content_without_tools_or_parser() {
    let output = "<tool_call>{\"name\": \"weather\"}</tool_call>";
    let cluster = cluster_with_output(output, FinishReason::Stop);
    let auto = GatewayConfig::default();
    let off = GatewayConfig {
        tool_parser: ParserChoice::None,
        ..Default::default()
    };
    for (config, fields) in [
        (auto.clone(), json!({})),
        (
            auto,
            json!({"tools": weather_tools(), "tool_choice": "none"}),
        ),
        (off, json!({"tools": weather_tools()})),
    ] {
        let (message, finish) =
            chat_in_both_modes(&TestGateway::with_config(&cluster, config), fields).await;
        assert_eq!(
            (&message["content"], &message["tool_calls"], finish),
            (&json!(output), &Value::Null, json!("stop"))
        );
    }
}

#[tokio::test]
async fn truncated_call_matches_in_both_modes() {
    let cluster = cluster_with_output(
        "<tool_call>{\"name\": \"weather\", \"arguments\": {\"city\": \"Kö",
        FinishReason::Length,
    );
    let (message, finish) = chat_in_both_modes(
        &TestGateway::new(&cluster),
        json!({"tools": weather_tools()}),
    )
    .await;
    assert_eq!(
        (&message["content"], finish),
        (&Value::Null, json!("length"))
    );
    assert_eq!(
        message["tool_calls"][0]["function"]["arguments"],
        "{\"city\": \"Kö"
    );
}

#[tokio::test]
async fn reasoning_is_extracted_and_counted() {
    let cluster = cluster_with_output("<think>\nhm\n</think>\n\nYes.", FinishReason::Stop);
    let config = GatewayConfig {
        reasoning_parser: "qwen3".parse().expect("valid parser name"),
        ..Default::default()
    };
    let gateway = TestGateway::with_config(&cluster, config);

    let (message, finish) = chat_in_both_modes(&gateway, json!({})).await;
    let expected = json!({"role": "assistant", "content": "Yes.", "refusal": null, "reasoning": "hm", "reasoning_content": "hm"});
    assert_eq!((message, finish), (expected, json!("stop")));

    let usage = &gateway.chat(json!({})).await.json()["usage"];
    assert_eq!(
        usage["completion_tokens_details"],
        json!({"reasoning_tokens": "<think>\nhm\n</think>".len()})
    );

    // With `enable_thinking`, the template opens the reasoning block. Without a parser, reasoning
    // stays in the content.
    let cluster = cluster_with_output("hm</think>Yes.", FinishReason::Stop);
    let fields = json!({"chat_template_kwargs": {"enable_thinking": true}, "logprobs": true});
    let (message, _) = chat_in_both_modes(&TestGateway::new(&cluster), fields.clone()).await;
    assert_eq!(
        (&message["reasoning_content"], &message["content"]),
        (&json!("hm"), &json!("Yes."))
    );

    let off = GatewayConfig {
        reasoning_parser: ParserChoice::None,
        ..Default::default()
    };
    let (message, _) = chat_in_both_modes(&TestGateway::with_config(&cluster, off), fields).await;
    assert_eq!(message["content"], "hm</think>Yes.");
}

#[tokio::test]
async fn logprobs_cover_reasoning_content_and_tool_calls() {
    let output = "<think>a</think>b <tool_call>{\"name\": \"weather\"}</tool_call>";
    let frames: Vec<_> = output
        .as_bytes()
        .chunks(7)
        .map(|part| {
            frame(
                0,
                &part.iter().map(|b| byte_token(*b)).collect::<Vec<_>>(),
                None,
            )
        })
        .collect();
    let end = frame(0, &[IM_END], Some(FinishReason::Stop));
    let cluster = MockCluster::new(move |_| {
        MockResponse::frames(frames.iter().cloned().chain([end.clone()]).collect())
    });
    let gateway = TestGateway::new(&cluster);

    let fields = json!({"tools": weather_tools(), "logprobs": true, "stream": true});
    let streamed = gateway.chat(fields).await.events();
    let entries = streamed
        .iter()
        .filter_map(|event| event["choices"][0]["logprobs"]["content"].as_array())
        .flatten();
    let text: Vec<u8> = entries
        .map(|entry| entry["bytes"][0].as_u64().expect("a byte") as u8)
        .collect();
    assert_eq!(String::from_utf8(text).expect("text"), output);

    let unary = gateway
        .chat(json!({"tools": weather_tools(), "logprobs": true}))
        .await
        .json();
    assert_eq!(
        unary["choices"][0]["logprobs"]["content"]
            .as_array()
            .map(Vec::len),
        Some(output.len())
    );
}

#[tokio::test]
async fn tool_call_renders_back_to_the_generated_tokens() {
    let output = "I look.<tool_call>{\"name\": \"weather\", \"arguments\": {\"city\": \"Köln\"}}</tool_call>";
    let cluster = cluster_with_output(output, FinishReason::Stop);
    let gateway = TestGateway::new(&cluster);

    let response =
        gateway.chat(json!({"tools": weather_tools()})).await.json()["choices"][0]["message"]
            .clone();

    let result = json!({"role": "tool", "tool_call_id": response["tool_calls"][0]["id"], "content": "rain<|im_end|>"});
    let messages = json!([{"role": "user", "content": "hi"}, response, result]);
    assert_eq!(
        gateway
            .chat(json!({"tools": weather_tools(), "messages": messages}))
            .await
            .status,
        200
    );

    let prompts: Vec<_> = cluster
        .calls()
        .into_iter()
        .map(|call| call.spec.prompt)
        .collect();
    let first = prompts[0]
        .iter()
        .copied()
        .chain(output.bytes().map(byte_token))
        .chain([IM_END]);
    assert!(
        first.eq(prompts[1][..prompts[0].len() + output.len() + 1]
            .iter()
            .copied()),
        "the next prompt extends the cached prefix"
    );

    // The special token in the tool result is escaped.
    assert!(
        prompts[1]
            .windows(10)
            .any(|ids| ids.iter().copied().eq("<|im_end|>".bytes().map(byte_token)))
    );
}

#[tokio::test]
async fn tools_are_rejected_for_an_unsupported_call_format() {
    let template = "{{ tools }}{% for m in messages %}{% for c in m.tool_calls or [] %}<<{{ c.function.name }} \
        {{ c.function.arguments | tojson }}>>{% endfor %}{{ m.content }}{% endfor %}";
    let cluster =
        MockCluster::with_template(template, |_| MockResponse::text("x", FinishReason::Stop));
    let rejected = TestGateway::new(&cluster)
        .chat(json!({"tools": weather_tools()}))
        .await;
    assert_eq!(
        (rejected.status.as_u16(), rejected.error_param().as_deref()),
        (400, Some("tools"))
    );
    let config = GatewayConfig {
        tool_parser: ParserChoice::None,
        ..Default::default()
    };
    assert_eq!(
        TestGateway::with_config(&cluster, config)
            .chat(json!({"tools": weather_tools()}))
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn tools_that_a_message_declares_act_as_the_requests() {
    let output = r#"<tool_call>{"name": "weather", "arguments": {"city": "Ulm"}}</tool_call>"#;
    let cluster = cluster_with_output(output, FinishReason::Stop);
    let gateway = TestGateway::new(&cluster);
    let user = json!({"role": "user", "content": "hi"});
    let declare = |role: &str| json!({"role": role, "tools": weather_tools()});

    for fields in [
        json!({"messages": [user], "tools": weather_tools()}),
        json!({"messages": [declare("developer"), user]}),
        json!({"messages": [user, declare("system")], "tools": weather_tools()}),
    ] {
        let (_, finish) = chat_in_both_modes(&gateway, fields).await;
        assert_eq!(finish, "tool_calls");
    }
    let calls = cluster.calls();
    assert!(
        calls
            .iter()
            .all(|call| call.spec.prompt == calls[0].spec.prompt)
    );

    let invalid = json!({"role": "system", "tools": [{"type": "function"}]});
    let response = gateway.chat(json!({"messages": [user, invalid]})).await;
    assert_eq!(
        response.error_param().unwrap(),
        "messages[1].tools[0].function"
    );
}
