//! Tests that an imperfect turn, limit or option does not end an agent's loop.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};
use starling_protocol::codec::{CodecDifference, CodecReport};
use starling_protocol::generate::GenerateError;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, chat_body};
use super::tool_calling::{chat_in_both_modes, weather_tools};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::tool_output::{TOOL, damaged_output, schema};
use crate::fixtures::{byte_token, frame};
use crate::{GatewayConfig, ParserChoice};

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

/// Combines the restrictions of Qwen's, Llama's and Mistral's templates.
const STRICT_TEMPLATE: &str = "\
{% if reasoning_effort is defined and reasoning_effort not in ['low', 'medium', 'xhigh'] %}\
{{ raise_exception('effort') }}{% endif %}effort={{ reasoning_effort }};{{ tools | tojson }}\
{% for m in messages %}[{{ m.role }}]{{ m.reasoning_content }}{{ m.content or '' }}\
{% if m.role == 'system' and not loop.first %}{{ raise_exception('late system') }}{% endif %}\
{% if m.role == 'user' and loop.previtem and (loop.previtem.tool_calls or loop.previtem.role == 'tool') %}\
{{ raise_exception('order') }}{% endif %}\
{% if m.role == 'assistant' and not m.content and not m.tool_calls %}{{ raise_exception('empty') }}{% endif %}\
{% if m.role == 'tool' %}{{ raise_exception('id') if m.tool_call_id | length != 9 }}#{{ m.tool_call_id }}{% endif %}\
{% for call in m.tool_calls or [] %}\
{% if not loop.first or call.id | length != 9 %}{{ raise_exception('call') }}{% endif %}\
#{{ call.id }}<tool_call><function={{ call.function.name }}>\
{% for key, value in call.function.arguments | items %}<parameter={{ key }}>{{ value }}</parameter>{% endfor %}\
</function></tool_call>{% endfor %}{% endfor %}\
{{ '<think></think>' if enable_thinking is false }}";

fn cluster(template: &str, output: &str, finish: FinishReason) -> Arc<MockCluster> {
    let output = output.to_owned();
    MockCluster::with_template(template, move |call| match call.spec.codec.pass_through() {
        Some(_) => MockResponse::frames(vec![frame(0, &[], Some(FinishReason::Stop))]),
        None => MockResponse::text(&output, finish),
    })
}

fn strict_cluster() -> Arc<MockCluster> {
    cluster(STRICT_TEMPLATE, "ok", FinishReason::Stop)
}

async fn post(gateway: &TestGateway, path: &str, fields: Value) -> Value {
    let response = gateway.post(path, chat_body(fields.clone())).await;
    assert_eq!(response.status, 200, "{}: {fields}", response.text());
    response.json()
}

/// Returns the prompt that a request gets under [`STRICT_TEMPLATE`].
async fn prompt(path: &str, fields: Value) -> String {
    let cluster = strict_cluster();
    post(&TestGateway::new(&cluster), path, fields).await;
    let ids = cluster.calls().remove(0).spec.prompt;
    String::from_utf8(ids.iter().map(|id| (id - byte_token(0)) as u8).collect()).unwrap()
}

fn forwarded_body(cluster: &MockCluster) -> Value {
    let request = cluster
        .calls()
        .pop()
        .unwrap()
        .spec
        .codec
        .pass_through()
        .cloned();
    serde_json::from_slice(&request.expect("a pass-through request").body).unwrap()
}

fn user(content: impl Into<Value>) -> Value {
    json!({"role": "user", "content": content.into()})
}

fn assistant_calls(ids: &[&str], arguments: &str) -> Value {
    let function = json!({"name": "f", "arguments": arguments});
    let calls = ids.iter().map(|id| json!({"id": id, "function": function}));
    json!({"role": "assistant", "tool_calls": calls.collect::<Value>()})
}

fn tool_result(id: &str, text: &str) -> Value {
    json!({"role": "tool", "tool_call_id": id, "content": text})
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Sends each API's response back to it, with or without a result for each call.
async fn continue_conversations(gateway: &TestGateway, runs_tools: bool) {
    let tools = json!([{"type": "function", "function": {"name": TOOL, "parameters": schema()}}]);
    let choice = post(gateway, CHAT, json!({"tools": tools})).await["choices"][0].take();
    let mut messages = vec![user("hi"), choice["message"].clone()];
    for call in items(&choice["message"]["tool_calls"]) {
        let arguments = call["function"]["arguments"].as_str().unwrap();
        let is_valid = arguments.parse::<Value>().is_ok();
        assert!(
            is_valid || choice["finish_reason"] != "tool_calls",
            "{choice}"
        );
        messages.extend(runs_tools.then(|| tool_result(call["id"].as_str().unwrap(), "done")));
    }
    messages.push(user("go on"));
    post(gateway, CHAT, json!({"tools": tools, "messages": messages})).await;

    let tools = json!([{"name": TOOL, "input_schema": schema()}]);
    let content = post(gateway, MESSAGES, json!({"tools": tools})).await["content"].take();
    let results = items(&content)
        .filter(|block| runs_tools && block["type"] == "tool_use")
        .map(|block| json!({"type": "tool_result", "tool_use_id": block["id"]}));
    let reply: Value = results
        .chain([json!({"type": "text", "text": "go on"})])
        .collect();
    let messages = [
        user("hi"),
        json!({"role": "assistant", "content": content}),
        user(reply),
    ];
    post(
        gateway,
        MESSAGES,
        json!({"tools": tools, "messages": messages}),
    )
    .await;

    let tools = json!([{"type": "function", "name": TOOL, "parameters": schema()}]);
    let request = |input: &[Value]| json!({"tools": tools, "input": input, "messages": null});
    let mut input = vec![user("hi")];
    let output = post(gateway, RESPONSES, request(&input)).await["output"].take();
    input.extend(items(&output).cloned());
    for call in items(&output).filter(|item| runs_tools && item["type"] == "function_call") {
        input.push(
            json!({"type": "function_call_output", "call_id": call["call_id"], "output": ""}),
        );
    }
    input.push(user("go on"));
    post(gateway, RESPONSES, request(&input)).await;
}

proptest! {
    #[test]
    #[ignore = "slow; `make test-all` runs it"]
    fn every_response_is_accepted_as_history(
        (format, output) in damaged_output(),
        (is_truncated, runs_tools) in any::<(bool, bool)>(),
    ) {
        let finish = if is_truncated { FinishReason::Length } else { FinishReason::Stop };
        let config = GatewayConfig {
            tool_parser: ParserChoice::Fixed(format),
            ..GatewayConfig::default()
        };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let cluster = cluster(STRICT_TEMPLATE, &output, finish);
            continue_conversations(&TestGateway::with_config(&cluster, config), runs_tools).await;
        });
    }
}

#[tokio::test]
async fn response_with_only_reasoning_is_accepted_as_history() {
    let cluster = cluster(STRICT_TEMPLATE, "<think>hm", FinishReason::Length);
    continue_conversations(&TestGateway::new(&cluster), false).await;
}

#[tokio::test]
async fn truncated_arguments_in_the_history_are_rendered_as_empty() {
    let messages = [
        user("hi"),
        assistant_calls(&["a"], "{\"path\": \"a"),
        tool_result("a", ""),
    ];
    let prompt = prompt(CHAT, json!({"messages": messages})).await;
    assert!(prompt.contains("<function=f></function>"), "{prompt}");
}

#[tokio::test]
async fn parallel_calls_with_foreign_ids_keep_their_results() {
    let calls = assistant_calls(&["call_1", "call_2"], "{}");
    let messages = [
        user("hi"),
        calls,
        tool_result("call_2", "B"),
        tool_result("call_1", "A"),
    ];
    let prompt = prompt(CHAT, json!({"messages": messages})).await;

    let ids: Vec<_> = prompt.split('#').skip(1).map(|rest| &rest[..9]).collect();
    assert!(
        ids[0] == ids[1] && ids[2] == ids[3] && ids[0] != ids[2],
        "{prompt}"
    );
    assert!(prompt.contains(&format!("[tool]A#{}", ids[0])), "{prompt}");
}

#[tokio::test]
async fn instruction_after_a_tool_result_joins_the_result() {
    let call = json!({"type": "tool_use", "id": "a", "name": "f", "input": {}});
    let result = json!({"type": "tool_result", "tool_use_id": "a", "content": "done"});
    let system = json!({"role": "system", "content": "Hurry."});
    let reminder = "<system-reminder>Hurry.</system-reminder>";

    for (last, expected) in [(system.clone(), "Hurry."), (user(reminder), reminder)] {
        let assistant = json!({"role": "assistant", "content": [call]});
        let messages = [user("hi"), assistant, user(json!([result])), last];
        let prompt = prompt(MESSAGES, json!({"messages": messages})).await;
        assert!(
            prompt.contains(&format!("[tool]done\n{expected}#")),
            "{prompt}"
        );
    }

    let messages = [
        user("hi"),
        assistant_calls(&["a"], "{}"),
        tool_result("a", "done"),
        system,
    ];
    let prompt = prompt(CHAT, json!({"messages": messages})).await;
    assert!(prompt.contains("[tool]done\n\nHurry.#"), "{prompt}");
}

#[tokio::test]
async fn refusal_and_thinking_parts_are_accepted() {
    let parts =
        json!([{"type": "thinking", "thinking": "Hm."}, {"type": "refusal", "refusal": "No."}]);
    let messages = [
        user("hi"),
        json!({"role": "assistant", "content": parts}),
        user("hi"),
    ];
    let prompt = prompt(CHAT, json!({"messages": messages})).await;
    assert!(prompt.contains("[assistant]Hm.No."), "{prompt}");
}

#[tokio::test]
async fn billing_line_stays_out_of_a_chat_prompt() {
    let line = "x-anthropic-billing-header: cch=1a2b3;";
    let parts = [line, "Be brief."].map(|text| json!({"type": "text", "text": text}));
    for content in [json!(parts), json!(format!("{line}\nBe brief."))] {
        let messages = [json!({"role": "system", "content": content}), user("hi")];
        let prompt = prompt(CHAT, json!({"messages": messages})).await;
        assert!(prompt.contains("[system]Be brief.[user]"), "{prompt}");
    }
}

#[tokio::test]
async fn effort_is_mapped_to_the_nearest_that_the_template_accepts() {
    for (effort, expected) in [
        ("none", ""),
        ("minimal", "low"),
        ("medium", "medium"),
        ("high", "xhigh"),
        ("max", "xhigh"),
    ] {
        let prompt = prompt(MESSAGES, json!({"output_config": {"effort": effort}})).await;
        assert!(
            prompt.starts_with(&format!("effort={expected};")),
            "{prompt}"
        );
    }
}

#[tokio::test]
async fn pass_through_request_gets_the_same_adaptations() {
    let cluster = strict_cluster().with_pass_through();
    let image = json!({"type": "image_url", "image_url": {"url": "data:image/png;base64,AA"}});
    let messages = json!([
        {"role": "system", "content": "x-anthropic-billing-header: cch=1;\nBe brief."},
        user(json!([image])),
        assistant_calls(&["a"], "{\"path"),
    ]);
    let fields = json!({"messages": messages, "reasoning_effort": "high", "max_tokens": 32_000});
    post(&TestGateway::new(&cluster), CHAT, fields).await;

    let body = forwarded_body(&cluster);
    assert_eq!(body["messages"][0]["content"], "Be brief.");
    assert_eq!(
        body["messages"][2]["tool_calls"][0]["function"]["arguments"],
        "{}"
    );
    assert_eq!(body["reasoning_effort"], "xhigh");
    assert_eq!(body["chat_template_kwargs"]["reasoning_effort"], "xhigh");
    assert_eq!(body["max_tokens"], Value::Null);
}

#[tokio::test]
async fn unknown_reasoning_format_passes_through_unless_a_parser_is_set() {
    for marker in ["<think:v1>", "{{ '<|inner|>' if enable_thinking }}"] {
        let template = "{% for m in messages %}{{ m.content }}{% endfor %}".to_owned() + marker;
        for (reasoning_parser, passes) in [(ParserChoice::Auto, true), (ParserChoice::None, false)]
        {
            let cluster = cluster(&template, "ok", FinishReason::Stop).with_pass_through();
            let config = GatewayConfig {
                reasoning_parser,
                ..GatewayConfig::default()
            };
            let gateway = TestGateway::with_config(&cluster, config);

            post(&gateway, "/v1/messages/count_tokens", json!({})).await;
            post(&gateway, CHAT, json!({})).await;
            assert_eq!(cluster.calls()[0].spec.codec.is_pass_through(), passes);
        }
    }
}

#[tokio::test]
async fn stray_closing_reasoning_tag_is_not_content() {
    for (output, expected) in [
        ("Hm.</think>ok", "Hm.ok"),
        ("Use `</think>`", "Use `</think>`"),
    ] {
        let gateway = TestGateway::new(&cluster(STRICT_TEMPLATE, output, FinishReason::Stop));
        for tools in [json!([]), weather_tools()] {
            let fields = json!({"reasoning_effort": "none", "tools": tools});
            let (message, _) = chat_in_both_modes(&gateway, fields).await;
            assert_eq!(message["content"], expected);
        }
    }
}

#[tokio::test]
async fn output_limit_is_lowered_to_the_remaining_context() {
    let cluster = strict_cluster();
    let gateway = TestGateway::new(&cluster);
    for max_tokens in [4_095, 32_000, u64::from(u32::MAX) + 1] {
        let fields = json!({"max_tokens": max_tokens});
        assert_eq!(gateway.chat(fields.clone()).await.status, 200);
        assert_eq!(gateway.completions(fields).await.status, 200);
    }
    let fields = json!({"max_tokens": 32_000, "truncate_prompt_tokens": -1});
    post(&gateway, CHAT, fields).await;

    for call in cluster.calls() {
        assert!(call.spec.prompt.len() > 1);
        assert_eq!(
            call.spec.prompt.len() + call.spec.stop.max_tokens as usize,
            4_096
        );
    }
}

#[tokio::test]
async fn tokens_are_counted_beyond_the_context() {
    let gateway = TestGateway::new(&strict_cluster());
    let fields = json!({"messages": [user("a ".repeat(20_000))]});
    let count = post(&gateway, "/v1/messages/count_tokens", fields).await;
    assert!(count["input_tokens"].as_u64() > Some(40_000), "{count}");
}

#[tokio::test]
async fn thinking_budget_is_dropped_only_if_the_engine_rejects_it() {
    const FIELD: &str = "thinking_token_budget";
    let cluster = MockCluster::new(|call| {
        if !call.spec.sampling.extra.contains(FIELD) {
            return MockResponse::text("ok", FinishReason::Stop);
        }
        MockResponse {
            accept: AcceptBehavior::Reject(GenerateError::Invalid {
                message: "not supported".into(),
                param: Some(FIELD.into()),
            }),
            frames: MockFrames::List(Vec::new()),
        }
    });
    let gateway = TestGateway::new(&cluster);

    let thinking = json!({"type": "enabled", "budget_tokens": 1_024});
    post(
        &gateway,
        MESSAGES,
        json!({"thinking": thinking, "max_tokens": 2_000}),
    )
    .await;
    assert_eq!(cluster.calls().len(), 2);
    assert_eq!(gateway.chat(json!({FIELD: 1_024})).await.status, 400);

    for fields in [
        json!({"thinking": thinking}),
        json!({"reasoning": {"max_tokens": 1_024}}),
    ] {
        assert_eq!(gateway.chat(fields).await.status, 200);
    }
}

#[tokio::test]
async fn message_that_the_template_would_omit_is_refused() {
    let template = "{% for m in messages %}{% if m.role == 'control' %}!\
        {% elif m.role in ['system', 'user', 'assistant'] or m.role.startswith('doc') %}\
        {{ m.content }}{% endif %}{% endfor %}";
    let respond = |_: &_| MockResponse::text("ok", FinishReason::Stop);
    let gateway = TestGateway::new(&MockCluster::with_template(template, respond));

    for (role, status) in [("control", 200), ("document 1", 200), ("User", 400)] {
        let messages = [user("hi"), json!({"role": role, "content": "a"})];
        let response = gateway.chat(json!({"messages": messages})).await;
        assert_eq!(response.status, status, "{}", response.text());
    }
}

#[tokio::test]
async fn thinking_between_tools_starts_without_reasoning() {
    let prompt = prompt(MESSAGES, json!({"thinking": {"type": "between_tools"}})).await;
    assert!(prompt.ends_with("<think></think>"), "{prompt}");
}

#[tokio::test]
async fn added_tools_are_in_the_prompt() {
    let blocks = json!([
        {"type": "tool_addition", "tool": {"type": "tool_reference", "name": "deferred"}},
        {"type": "tool_addition", "tool": {"definition": {"name": "inline"}}},
    ]);
    let messages = [user("hi"), json!({"role": "system", "content": blocks})];
    let tools = json!([{"name": "deferred", "defer_loading": true}]);
    let prompt = prompt(MESSAGES, json!({"messages": messages, "tools": tools})).await;
    assert!(
        prompt.contains("deferred") && prompt.contains("inline"),
        "{prompt}"
    );
}

#[tokio::test]
async fn added_template_variables_are_withdrawn_from_an_engine_that_takes_none() {
    let cluster = MockCluster::new(|call| {
        let body: Value =
            serde_json::from_slice(&call.spec.codec.pass_through().unwrap().body).unwrap();
        let mut response = MockResponse::frames(vec![frame(0, &[], Some(FinishReason::Stop))]);
        if !body["chat_template_kwargs"].is_null() {
            response.accept = AcceptBehavior::Reject(GenerateError::Invalid {
                message: "chat_template is not supported for Mistral tokenizers.".into(),
                param: None,
            });
        }
        response
    });
    let cluster = cluster.with_pass_through().with_codec(CodecReport {
        chat_difference: Some(CodecDifference::Prompt),
        ..CodecReport::default()
    });
    let gateway = TestGateway::new(&cluster);

    post(
        &gateway,
        MESSAGES,
        json!({"thinking": {"type": "adaptive"}}),
    )
    .await;
    post(&gateway, CHAT, json!({"reasoning_effort": "high"})).await;
    assert_eq!(forwarded_body(&cluster)["reasoning_effort"], "high");

    let own = json!({"chat_template_kwargs": {"style": "brief"}});
    assert_eq!(gateway.chat(own).await.status, 400);
}
