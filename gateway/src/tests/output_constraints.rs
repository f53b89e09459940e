//! Tests that constraints and parsers agree, using the embedded engine's grammar compiler.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use rand::prelude::*;
use serde_json::{Value, json};
use starling_engine::structured_output::GrammarCache;
use starling_protocol::sampling::FinishReason;
use starling_protocol::structured_output::StructuredOutput;
use strum::VariantArray;

use super::harness::TestGateway;
use crate::GatewayConfig;
use crate::chat::parse::tool_parsers::ToolFormat;
use crate::chat::render::chat_template::render_tool_calls::render_tool_call;
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::{IM_END, bundle, byte_token};

static GRAMMARS: LazyLock<GrammarCache> =
    LazyLock::new(|| GrammarCache::new(&bundle(), &card("m", 1)));

/// A gateway whose model has the given parsers and a scripted output.
struct Model {
    gateway: TestGateway,
    cluster: Arc<MockCluster>,
    output: Arc<Mutex<String>>,
}

impl Model {
    fn new(tool_parser: &str, reasoning_parser: &str) -> Self {
        let output = Arc::new(Mutex::new(String::new()));
        let script = output.clone();
        let cluster =
            MockCluster::new(move |_| MockResponse::text(&script.lock(), FinishReason::Stop));
        let config = GatewayConfig {
            tool_parser: tool_parser.parse().expect("valid parser name"),
            reasoning_parser: reasoning_parser.parse().expect("valid parser name"),
            ..Default::default()
        };
        Self {
            gateway: TestGateway::with_config(&cluster, config),
            cluster,
            output,
        }
    }

    fn with_format(format: ToolFormat) -> Self {
        let name = format.to_string();
        let reasoning = match format {
            ToolFormat::Harmony => "harmony",
            ToolFormat::Muse | ToolFormat::KimiK3 => &name,
            ToolFormat::Llama3Json => "none",
            _ => "qwen3",
        };
        Self::new(&name, reasoning)
    }

    async fn constraint(&self, request: &Value) -> StructuredOutput {
        let response = self.gateway.chat(request.clone()).await;
        assert_eq!(response.status, 200, "{}", response.text());
        let spec = self.cluster.calls().pop().expect("a request").spec;
        let constraint = spec.structured_output.expect("a constraint");
        assert_eq!(GRAMMARS.precompile(&constraint), Ok(()), "{constraint:?}");
        constraint
    }

    async fn accepts(&self, request: &Value, output: &str) -> bool {
        let tokens: Vec<_> = output.bytes().map(byte_token).collect();
        let constraint = self.constraint(request).await;
        // A matcher ignores tokens after the end of its grammar, so each token is checked.
        let mut matcher = GRAMMARS.create_matcher(&constraint, &[]).expect("compiles");
        tokens.into_iter().chain([IM_END]).all(|token| {
            let is_allowed = matcher.update_mask(&[]).is_ok() && matcher.allows(token);
            matcher.accept(token);
            is_allowed
        })
    }

    /// Asserts that the constraint accepts `output`, and returns the parsed message.
    async fn parse(&self, request: &Value, output: &str) -> Value {
        assert!(self.accepts(request, output).await, "rejected: {output:?}");
        output.clone_into(&mut self.output.lock());
        self.gateway.chat(request.clone()).await.json()["choices"][0]["message"].take()
    }
}

/// Samples a random text from a constraint, after a fixed reasoning.
fn sample(mut constraint: StructuredOutput, seed: u64) -> String {
    let mut text = Vec::new();
    if let StructuredOutput::Tag(tag) = &mut constraint
        && let Some(block) = tag.reasoning.take()
    {
        text = format!("{}hm{}", block.begin, block.end).into_bytes();
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let mut matcher = GRAMMARS.create_matcher(&constraint, &[]).expect("compiles");
    loop {
        let bytes = (0..=u8::MAX).filter(|byte| matcher.allows(byte_token(*byte)));
        let candidates = bytes
            .map(Some)
            .chain(matcher.allows(IM_END).then_some(None));
        let Some(byte) = candidates.choose(&mut rng).expect("an allowed token") else {
            return String::from_utf8(text).expect("UTF-8");
        };
        text.push(byte);
        matcher.accept(byte_token(byte));
        matcher.update_mask(&[]).expect("mask computes");
    }
}

fn object(properties: Value) -> Value {
    let required: Vec<_> = properties.as_object().expect("an object").keys().collect();
    json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
}

fn tool(name: &str, strict: bool, parameters: Value) -> Value {
    json!({"type": "function", "function": {"name": name, "strict": strict, "parameters": parameters}})
}

fn counter(name: &str, strict: bool) -> Value {
    tool(name, strict, object(json!({"n": {"type": "integer"}})))
}

fn response_format(schema: Value) -> Value {
    json!({"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}})
}

/// Returns the arguments of each call in a message that has nothing but calls of `f`.
fn arguments(message: &Value) -> Vec<Value> {
    assert!(message["content"].is_null(), "{message}");
    let parse = |call: &Value| {
        assert_eq!(call["function"]["name"], "f");
        serde_json::from_str(call["function"]["arguments"].as_str().expect("text")).expect("JSON")
    };
    message["tool_calls"]
        .as_array()
        .expect("calls")
        .iter()
        .map(parse)
        .collect()
}

#[tokio::test]
async fn any_output_of_a_forced_choice_parses_to_valid_calls() {
    let mut schema = object(json!({
        "a": {"type": "string", "pattern": "^[0-9]{2}$"},
        "b": {"$ref": "#/$defs/point"},
        "c": {"anyOf": [{"enum": ["no", "é x"]}, {"type": "null"}]},
        "d": {"type": "array", "items": {"type": "boolean"}},
        "e": {"type": "boolean"},
    }));
    schema["required"] = json!(["a", "b", "c", "d"]);
    schema["$defs"] =
        json!({"point": object(json!({"x": {"type": "integer", "minimum": -3, "maximum": 12}}))});
    let request = json!({"tools": [tool("f", true, schema)], "tool_choice": "required"});

    for format in ToolFormat::VARIANTS {
        let model = Model::with_format(*format);
        for seed in 0..4 {
            let output = sample(model.constraint(&request).await, seed);
            for call in arguments(&model.parse(&request, &output).await) {
                let is_valid = call["a"].as_str().is_some_and(|text| text.len() == 2)
                    && call["b"]["x"]
                        .as_f64()
                        .is_some_and(|x| (-3.0..=12.0).contains(&x))
                    && [json!("no"), json!("é x"), Value::Null].contains(&call["c"])
                    && call["d"]
                        .as_array()
                        .is_some_and(|items| items.iter().all(Value::is_boolean))
                    && call.get("e").is_none_or(Value::is_boolean);
                assert!(is_valid, "{format}: {output:?} parsed to {call}");
            }
        }
    }
}

#[tokio::test]
async fn strict_tool_is_enforced_with_automatic_choice() {
    let schema = object(json!({"n": {"type": "integer"}, "text": {"type": "string"}}));
    let request = json!({"tools": [tool("f", true, schema)]});
    let valid = json!({"n": 2, "text": " <b>\"é\"</b>\n"});

    for format in ToolFormat::VARIANTS {
        let model = Model::with_format(*format);
        let header = if *format == ToolFormat::Muse {
            " to=f<|message|>"
        } else {
            ""
        };
        let output = format!("{header}{}", render_tool_call(*format, "f", &valid));
        let message = model.parse(&request, &output).await;
        assert_eq!(
            arguments(&message),
            std::slice::from_ref(&valid),
            "{format}"
        );

        assert!(
            model
                .accepts(&request, r#"a < b, [c] {"name": "Ann"}"#)
                .await,
            "{format}"
        );
        for invalid in [json!({"n": 2}), json!({"n": "two", "text": ""})] {
            let output = format!("So: {}", render_tool_call(*format, "f", &invalid));
            assert!(!model.accepts(&request, &output).await, "{output}");
        }
    }
}

#[tokio::test]
async fn only_allowed_tools_can_be_called() {
    for (mode, format) in [
        ("auto", ToolFormat::Hermes),
        ("auto", ToolFormat::Llama3Json),
        ("auto", ToolFormat::Pythonic),
        ("required", ToolFormat::Glm47),
    ] {
        let allowed =
            json!({"mode": mode, "tools": [{"type": "function", "function": {"name": "f"}}]});
        let request = json!({"tools": [counter("f", false), counter("f2", false)],
            "tool_choice": {"type": "allowed_tools", "allowed_tools": allowed}});
        let model = Model::with_format(format);
        let call = |name| render_tool_call(format, name, &json!({"n": 1}));
        assert!(model.accepts(&request, &call("f")).await, "{format}");
        assert!(!model.accepts(&request, &call("f2")).await, "{format}");
        assert_eq!(model.accepts(&request, "No.").await, mode == "auto");
    }
}

#[tokio::test]
async fn tools_with_a_response_format_yield_a_call_or_formatted_content() {
    let request =
        json!({"tools": [counter("f", false)], "response_format": {"type": "json_object"}});
    for format in [
        ToolFormat::Hermes,
        ToolFormat::Llama3Json,
        ToolFormat::Pythonic,
    ] {
        let model = Model::with_format(format);
        let call = render_tool_call(format, "f", &json!({"n": 1}));
        assert_eq!(
            arguments(&model.parse(&request, &call).await),
            [json!({"n": 1})]
        );
        for content in [r#"{"a": 1}"#, r#"{"name": "fay"}"#] {
            assert_eq!(model.parse(&request, content).await["content"], content);
        }
        assert!(!model.accepts(&request, "Sure.").await);
    }
}

#[tokio::test]
async fn constraint_begins_after_the_reasoning() {
    for (parser, template) in [
        ("qwen3", "<think>\nWHY\n</think>\n\nWHAT"),
        ("deepseek_r1", "WHY</think>WHAT"),
        ("mistral", "[THINK]WHY[/THINK]WHAT"),
        ("gemma4", "<|channel>thought\nWHY<channel|>WHAT"),
        (
            "harmony",
            "<|channel|>analysis<|message|>WHY<|end|><|start|>assistant<|channel|>final<|message|>WHAT",
        ),
        (
            "muse_glimmer",
            " to=self<|message|>WHY<|eom|><|start|>assistant to=user<|message|>WHAT",
        ),
        (
            "inkling",
            "<|content_thinking|>WHY<|end_message|><|message_model|><|content_text|>WHAT<|end_message|>",
        ),
        (
            "kimi_k3",
            "<|open|>think<|sep|>WHY<|close|>think<|sep|><|open|>response<|sep|>WHAT<|close|>response<|sep|><|close|>message<|sep|>",
        ),
    ] {
        let model = Model::new("hermes", parser);
        let output = |content| {
            template
                .replace("WHY", "1 < 2</div>")
                .replace("WHAT", content)
        };

        for request in [
            json!({"response_format": response_format(json!({"type": "integer"}))}),
            json!({"guided_regex": "[0-9]+"}),
            json!({"guided_choice": ["42", "43"]}),
            json!({"guided_grammar": "start: \"42\""}),
        ] {
            let message = model.parse(&request, &output("42")).await;
            assert_eq!(
                [&message["reasoning_content"], &message["content"]],
                ["1 < 2</div>", "42"],
                "{parser}"
            );
            assert!(!model.accepts(&request, &output("x")).await, "{parser}");
        }
    }
}

#[tokio::test]
async fn open_reasoning_must_end_before_a_forced_call() {
    let model = Model::new("qwen3_coder", "qwen3");
    let request = json!({"tools": [counter("f", false)], "tool_choice": "required",
        "chat_template_kwargs": {"enable_thinking": true}});
    let call = render_tool_call(ToolFormat::Qwen3Coder, "f", &json!({"n": 1}));
    assert!(
        model
            .accepts(&request, &format!("hm</think>\n\n{call}\n{call}"))
            .await
    );
    assert!(
        !model
            .accepts(&request, &format!("{call}</think>{call}"))
            .await
    );
    assert!(!model.accepts(&request, &call).await);
}

#[tokio::test]
async fn named_choice_yields_one_call_with_bounded_whitespace_even_without_a_parser() {
    let model = Model::new("none", "none");
    let request = json!({"tools": [counter("f", false)], "tool_choice": {"type": "function", "function": {"name": "f"}}});
    let call = render_tool_call(ToolFormat::Hermes, "f", &json!({"n": 1}));
    assert_eq!(
        arguments(&model.parse(&request, &call).await),
        [json!({"n": 1})]
    );
    assert!(!model.accepts(&request, &format!("{call}\n{call}")).await);
    assert!(
        !model
            .accepts(&request, &call.replace('1', "\n\n\n\n1"))
            .await
    );
}

#[tokio::test]
async fn non_strict_schema_is_never_refused() {
    let model = Model::new("hermes", "none");

    for property in [
        json!({"type": "array", "uniqueItems": true}),
        json!({"type": "object", "propertyNames": {"pattern": "^a"}}),
        json!({"type": "string", "pattern": "^(?!a)"}),
        json!({"type": "string", "pattern": "(["}),
        json!({"type": "integer", "minimum": 2, "maximum": 1}),
        json!({"$ref": "#/missing"}),
    ] {
        let schema = object(json!({"a": property}));
        let request = json!({"response_format": response_format(schema.clone())});
        assert!(!model.accepts(&request, "{}").await, "{schema}");

        let request = json!({"tools": [tool("f", false, schema)], "tool_choice": "required"});
        for format in [
            ToolFormat::Hermes,
            ToolFormat::Qwen3Coder,
            ToolFormat::Gemma4,
        ] {
            let call = render_tool_call(format, "f", &json!({}));
            assert!(
                !Model::with_format(format).accepts(&request, &call).await,
                "{request}"
            );
        }
    }

    let huge = object(json!({"a": {"const": "a".repeat(100_000)}}));
    assert!(
        model
            .accepts(&json!({"response_format": response_format(huge)}), "{}")
            .await
    );
}

#[tokio::test]
async fn unenforceable_strict_tool_is_rejected_by_name() {
    let model = Model::with_format(ToolFormat::MinimaxM3);
    for property in [
        json!({"uniqueItems": true}),
        json!({"anyOf": vec![json!({"$ref": "#"}); 9]}),
    ] {
        let tools = [
            counter("f", true),
            tool("g", true, object(json!({"a": property}))),
        ];
        let response = model.gateway.chat(json!({"tools": tools})).await;
        assert_eq!(
            response.error_param().as_deref(),
            Some("tools[1].function.parameters")
        );
    }
}

#[tokio::test]
async fn forced_call_of_a_tool_without_parameters_has_no_arguments() {
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    let request = json!({"tools": tools, "tool_choice": "required"});
    for format in ToolFormat::VARIANTS {
        let model = Model::with_format(*format);
        for seed in 0..2 {
            let output = sample(model.constraint(&request).await, seed);
            for call in arguments(&model.parse(&request, &output).await) {
                assert_eq!(call, json!({}), "{format}: {output:?}");
            }
        }
    }
}
