//! Tests that a field which changes the response is honored, or else refused by name.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_protocol::generate::GenerateError;
use starling_protocol::sampling::FinishReason;
use starling_protocol::structured_output::{StructuredOutput, xgrammar};

use super::harness::{TestGateway, TestResponse, chat_body, with_fields};
use crate::fixtures::cluster::{MockCluster, MockFrames, MockResponse};

/// Shows all that these tests look for in a prompt.
const TEMPLATE: &str = "\
effort={{ reasoning_effort }};{% for tool in tools or [] %}<tool {{ tool.function.name }}: \
{{ tool.function.description }}>{% endfor %}\
{% for m in messages %}[{{ m.role }}]<think>{{ m.reasoning_content }}</think>{{ m.content }}\
{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}\
{% endfor %}[assistant]";

struct Api {
    cluster: Arc<MockCluster>,
    gateway: TestGateway,
}

impl Api {
    /// The model always writes `output`.
    fn new(output: &str) -> Self {
        let output = output.to_owned();
        let respond = move |_: &_| MockResponse::text(&output, FinishReason::Stop);
        Self::of(MockCluster::with_template(TEMPLATE, respond))
    }

    fn of(cluster: Arc<MockCluster>) -> Self {
        let gateway = TestGateway::new(&cluster);
        Self { cluster, gateway }
    }

    async fn messages(&self, fields: Value) -> TestResponse {
        self.gateway.post("/v1/messages", chat_body(fields)).await
    }

    async fn responses(&self, fields: Value) -> TestResponse {
        let body = with_fields(json!({"model": "m", "input": "hi"}), fields);
        self.gateway.post("/v1/responses", body).await
    }

    fn last_prompt(&self) -> String {
        let ids = self.cluster.calls().pop().unwrap().spec.prompt;
        crate::fixtures::decode(&ids)
    }
}

fn message(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

#[tokio::test]
async fn omitted_thinking_is_not_shown_and_returns_in_the_next_turn() {
    let api = Api::new("<think>my plan</think>ok");
    for display in ["omitted", "updates"] {
        let mut fields = json!({"thinking": {"type": "adaptive", "display": display}});
        let content = api.messages(fields.clone()).await.json()["content"].take();
        assert_eq!(content[0]["thinking"], "");
        assert_eq!(content[1]["text"], "ok");

        fields["stream"] = true.into();
        let events = api.messages(fields).await.named_events();
        let join = |key: &str| -> String {
            let deltas = events.iter().filter_map(|it| it["delta"][key].as_str());
            deltas.collect()
        };
        assert_eq!(join("thinking"), "");
        assert_eq!(content[0]["signature"], join("signature"));

        let history = [
            message("user", "a"),
            message("assistant", content),
            message("user", "b"),
        ];
        api.messages(json!({"messages": history})).await;
        assert!(api.last_prompt().contains("<think>my plan</think>ok"));
    }
}

#[tokio::test]
async fn model_is_offered_the_tools_in_effect_at_the_end() {
    let api = Api::new("ok");
    let change = |kind: &str, name: &str| json!({"type": kind, "tool": {"type": "tool_reference", "name": name}});
    let changes = json!([
        change("tool_removal", "gone"),
        change("tool_removal", "back"),
        change("tool_addition", "back"),
        {"type": "tool_addition", "tool": {"definition": {"name": "changed", "description": "new"}}},
    ]);
    let tools = ["gone", "changed", "back"].map(|name| json!({"name": name, "description": "old"}));
    let messages = [message("user", "a"), message("system", changes)];

    api.messages(json!({"messages": messages, "tools": tools}))
        .await;
    let prompt = api.last_prompt();
    assert!(
        prompt.contains(";<tool changed: new><tool back: old>[user]"),
        "{prompt}"
    );
}

#[tokio::test]
async fn system_message_can_expire_and_change_the_effort() {
    let api = Api::new("ok");
    let note =
        |text: &str| json!({"role": "system", "content": text, "clear_at": "next_user_message"});
    let messages = json!([
        message("user", "a"),
        note("expired"),
        message("assistant", "b"),
        {"role": "system", "output_config": {"effort": "low"}},
        message("user", "c"),
        note("current"),
    ]);

    api.messages(json!({"messages": messages, "output_config": {"effort": "high"}}))
        .await;
    let prompt = api.last_prompt();
    assert!(prompt.starts_with("effort=low;"), "{prompt}");
    assert!(
        prompt.contains("current") && !prompt.contains("expired"),
        "{prompt}"
    );
}

#[tokio::test]
async fn fields_that_cannot_be_honored_are_refused_by_name() {
    let api = Api::new("ok");
    let cited = |is_enabled: bool| {
        let source = json!({"type": "text", "data": "a"});
        let document =
            json!({"type": "document", "source": source, "citations": {"enabled": is_enabled}});
        json!({"messages": [message("user", json!([document]))]})
    };
    assert_eq!(api.messages(cited(false)).await.status, 200);

    let callers = json!([{"name": "f", "allowed_callers": ["code_execution_20260120"]}]);
    for (fields, param) in [
        (cited(true), "messages[0].content[0].citations.enabled"),
        (
            json!({"thinking": {"type": "adaptive", "display": "x"}}),
            "thinking.display",
        ),
        (
            json!({"output_config": {"task_budget": {"total": 9}}}),
            "output_config.task_budget",
        ),
        (json!({"tools": callers}), "tools[0].allowed_callers"),
    ] {
        let response = api.messages(fields).await;
        assert_eq!(response.status, 400);
        assert!(
            response.text().contains(&format!("`{param}`")),
            "{}",
            response.text()
        );
    }

    for (fields, param) in [
        (
            json!({"include": ["web_search_call.results", "x"]}),
            "include[1]",
        ),
        (json!({"reasoning": {"mode": "pro"}}), "reasoning.mode"),
        (custom_tool("peg", "a"), "tools[0].format.syntax"),
        (
            custom_tool("lark", "start: missing"),
            "tools[0].format.definition",
        ),
        (custom_tool("regex", "(?=a)"), "tools[0].format.definition"),
    ] {
        assert_eq!(
            api.responses(fields).await.error_param().as_deref(),
            Some(param)
        );
    }
}

#[tokio::test]
async fn chat_honors_the_members_of_reasoning() {
    let api = Api::new("<think>my plan</think>ok");
    for (is_excluded, expected) in [(true, Value::Null), (false, json!("my plan"))] {
        let response = api
            .gateway
            .chat(json!({"reasoning": {"exclude": is_excluded}}))
            .await;
        assert_eq!(
            response.json()["choices"][0]["message"]["reasoning"],
            expected
        );
    }

    let mut budgets = Vec::new();
    for fields in [
        json!({"thinking_token_budget": 7}),
        json!({"reasoning": {"max_tokens": 7}}),
        json!({"thinking": {"type": "enabled", "budget_tokens": 7}}),
    ] {
        assert_eq!(api.gateway.chat(fields).await.status, 200);
        budgets.push(api.cluster.calls().pop().unwrap().spec.sampling.extra);
    }
    assert!(
        budgets
            .iter()
            .all(|it| *it == budgets[0] && it.contains("thinking_token_budget"))
    );
}

#[tokio::test]
async fn encrypted_content_alone_restores_the_reasoning() {
    let api = Api::new("<think>my plan</think>ok");
    let plain = api.responses(json!({})).await.json();
    assert_eq!(plain["output"][0]["encrypted_content"], Value::Null);

    let fields = json!({"include": ["reasoning.encrypted_content"]});
    let output = api.responses(fields).await.json()["output"].take();
    let item = json!({"type": "reasoning", "summary": [], "encrypted_content": output[0]["encrypted_content"]});
    let input = json!([message("user", "a"), item, output[1], message("user", "b")]);

    for (context, is_kept) in [("auto", true), ("current_turn", false)] {
        api.responses(json!({"input": input, "reasoning": {"context": context}}))
            .await;
        assert_eq!(api.last_prompt().contains("my plan"), is_kept);
    }
}

#[tokio::test]
async fn response_lists_only_the_tools_that_the_model_was_offered() {
    let tools = json!([
        {"type": "web_search"},
        {"type": "custom", "name": "f"},
        {"type": "image_generation"},
    ]);
    let response = Api::new("ok").responses(json!({"tools": tools})).await;
    assert_eq!(response.json()["tools"], json!([tools[1]]));
}

fn custom_tool(syntax: &str, definition: &str) -> Value {
    let format = json!({"type": "grammar", "syntax": syntax, "definition": definition});
    json!({"tools": [{"type": "custom", "name": "f", "format": format}]})
}

#[tokio::test]
async fn custom_call_is_complete_only_if_it_matches_its_grammar() {
    let grammars = [
        ("regex", r#"say "\d+""#),
        ("lark", r#"start: "say \"" /\d+/ "\"""#),
    ];
    for (input, is_valid) in [(r#"say "12""#, true), (r#"say "12"#, false)] {
        let call = json!({"name": "f", "arguments": {"input": input}});
        let api = Api::new(&format!("<tool_call>{call}</tool_call>").repeat(2));

        for (syntax, definition) in grammars {
            let mut fields = custom_tool(syntax, definition);
            let response = api.responses(fields.clone()).await.json();
            let status = if is_valid { "completed" } else { "incomplete" };
            assert_eq!(response["status"], status, "{response}");
            for item in [&response["output"][0], &response["output"][1]] {
                assert_eq!([&item["status"], &item["input"]], [status, input]);
            }

            fields["stream"] = true.into();
            let stream = api.responses(fields).await.text();
            assert_eq!(stream.contains("output_item.done"), is_valid);
            assert_eq!(stream.contains("malformed_tool_call"), !is_valid);
        }
    }
}

#[tokio::test]
async fn stream_drops_the_default_of_strict_if_the_engine_rejects_it_after_admission() {
    let api = Api::of(MockCluster::new(|call| {
        let mut response = MockResponse::text("ok", FinishReason::Stop);
        if call.spec.structured_output.is_some() {
            let message = "`structured_output` cannot be enforced".into();
            response.frames = MockFrames::List(vec![Err(GenerateError::Invalid {
                message,
                param: None,
            })]);
        }
        response
    }));

    let fields = json!({"tools": [{"type": "function", "name": "f"}], "stream": true});
    let events = api.responses(fields).await.named_events();
    let response = &events.last().unwrap()["response"];
    assert_eq!(response["status"], "completed", "{response}");
    assert_eq!(response["output"][0]["content"][0]["text"], "ok");
    assert_eq!(response["tools"][0]["strict"], false);
}

#[tokio::test]
async fn engine_gets_a_discriminated_union_with_its_tag_required() {
    let member = |kind: &str| json!({"type": "object", "properties": {"kind": {"const": kind, "default": kind}}});
    let schema = json!({"oneOf": [member("cat"), member("dog")]});
    let json_schema = json!({"name": "pet", "schema": schema, "strict": true});
    let api = Api::of(MockCluster::new(|_| {
        MockResponse::text("{}", FinishReason::Stop)
    }));

    for fields in [
        json!({"guided_json": schema}),
        json!({"response_format": {"type": "json_schema", "json_schema": json_schema}}),
    ] {
        assert_eq!(api.gateway.completions(fields).await.status, 200);
        let constraint = api.cluster.calls().pop().unwrap().spec.structured_output;
        let Some(StructuredOutput::Schema(text)) = constraint else {
            panic!("{constraint:?}");
        };
        assert_eq!(xgrammar::check_strict(&text.parse().unwrap()), Ok(()));
    }
}
