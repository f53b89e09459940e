//! End-to-end tests for the output formats of individual model families.

use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::harness::TestGateway;
use super::tool_calling::{chat_in_both_modes, weather_tools};
use crate::GatewayConfig;
use crate::fixtures::cluster::{MockCluster, MockResponse};

/// A gateway whose model generates `output` and has a template that shows no formats.
fn gateway(tool_parser: &str, reasoning_parser: &str, output: &str) -> TestGateway {
    let output = output.to_owned();
    let template = "{% for m in messages %}{{ m.content }}{% endfor %}";
    let cluster = MockCluster::with_template(template, move |_| {
        MockResponse::text(&output, FinishReason::Stop)
    });
    let config = GatewayConfig {
        tool_parser: tool_parser.parse().unwrap(),
        reasoning_parser: reasoning_parser.parse().unwrap(),
        ..Default::default()
    };
    TestGateway::with_config(&cluster, config)
}

/// Returns the reasoning, the content and the first call's name.
async fn summarize(gateway: &TestGateway, mut fields: Value) -> Value {
    fields["tools"] = weather_tools();
    let (message, _) = chat_in_both_modes(gateway, fields).await;
    let name = &message["tool_calls"][0]["function"]["name"];
    json!([message["reasoning_content"], message["content"], name])
}

#[tokio::test]
async fn reasoning_is_extracted_although_the_template_shows_none() {
    let gateway = gateway("auto", "auto", "<think>hm</think>Yes");
    assert_eq!(
        summarize(&gateway, json!({})).await,
        json!(["hm", "Yes", null])
    );
}

#[tokio::test]
async fn stop_strings_do_not_match_inside_reasoning() {
    let gateway = gateway("auto", "qwen3", "<think>a\nb</think>\n\nYes\nNo");
    assert_eq!(
        summarize(&gateway, json!({"stop": "\n"})).await,
        json!(["a\nb", "Yes", null])
    );
}

#[tokio::test]
async fn call_inside_reasoning_ends_the_reasoning() {
    let output = "<think>Use <tool_call>.\n\
        <tool_call>\n<function=weather>\n</function>\n</tool_call>\n</think>";
    let gateway = gateway("qwen3_coder", "qwen3", output);
    assert_eq!(
        summarize(&gateway, json!({})).await,
        json!(["Use <tool_call>.", null, "weather"])
    );
}

#[tokio::test]
async fn harmony_recipient_may_precede_or_follow_the_channel() {
    for header in [
        " to=functions.weather<|channel|>commentary json",
        "<|channel|>commentary to=functions.weather <|constrain|>json",
        "<|channel|>analysis to=functions.weather",
    ] {
        let output = format!(
            "<|channel|>analysis<|message|>hm<|end|>\
             <|start|>assistant<|channel|>commentary<|message|>I look.<|end|>\
             <|start|>assistant{header}<|message|>{{}}<|call|>"
        );
        let gateway = gateway("openai", "openai_gptoss", &output);
        assert_eq!(
            summarize(&gateway, json!({})).await,
            json!(["hm", "I look.", "weather"])
        );
    }
}

#[tokio::test]
async fn parser_failure_fails_the_request() {
    let call = "]<]minimax[>[<tool_call>]<]minimax[>[<invoke name=\"weather\">";
    let output = call.to_owned() + &"]<]minimax[>[<a>".repeat(130);
    let gateway = gateway("minimax_m3", "auto", &output);
    let response = gateway.chat(json!({"tools": weather_tools()})).await;
    assert!(response.status.is_server_error());
}

#[tokio::test]
async fn kimi_call_ids_continue_the_numbering_of_the_conversation() {
    let output = "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0\
        <|tool_call_argument_begin|>{}<|tool_call_end|><|tool_calls_section_end|>";
    let gateway = gateway("kimi_k2", "auto", output);
    let mut messages = vec![json!({"role": "user", "content": "hi"})];
    for id in ["functions.weather:0", "functions.weather:1"] {
        let fields = json!({"tools": weather_tools(), "messages": messages});
        let message = gateway.chat(fields).await.json()["choices"][0]["message"].take();
        assert_eq!(message["tool_calls"][0]["id"], id);
        messages.extend([
            message,
            json!({"role": "tool", "tool_call_id": id, "content": "rain"}),
        ]);
    }
}

#[tokio::test]
async fn glm_may_quote_its_call_tag_while_reasoning() {
    for (output, expected) in [
        (
            "<think>No <tool_call> here.</think>Yes",
            json!(["No <tool_call> here.", "Yes", null]),
        ),
        (
            "<think>hm<tool_call>weather</tool_call>",
            json!(["hm", null, "weather"]),
        ),
    ] {
        let gateway = gateway("glm47", "qwen3", output);
        assert_eq!(summarize(&gateway, json!({})).await, expected);
    }
}

#[tokio::test]
async fn call_cut_by_a_stop_string_is_not_reported_as_complete() {
    let output =
        r#"<tool_call>{"name": "weather", "arguments": {"city": "New York"}}</tool_call>."#;
    let gateway = gateway("hermes", "auto", output);
    for (stop, expected) in [("York", "stop"), (".", "tool_calls")] {
        let fields = json!({"tools": weather_tools(), "stop": stop});
        let response = gateway.chat(fields).await.json();
        assert_eq!(response["choices"][0]["finish_reason"], expected);
    }
}
