//! Tests that no API reports a malformed or cut tool call as complete, wherever it is parsed.

use serde_json::{Value, json};
use starling_protocol::codec::{CodecDifference, CodecReport};
use starling_protocol::generate::GenerateFrame;
use starling_protocol::pass_through::{EngineApi, ParsedOutput, ToolCallChunk};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::frame;

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

const WHOLE: &str = r#"{"body": "hi"}"#;
const MALFORMED: &str = r#"{"body": "say "hi" twice"}"#;
const CUT: &str = r#"{"body": "say "#;

/// Returns a gateway that parses the calls itself, one whose engine parses tokens, and one whose
/// requests pass through.
fn gateways(calls: &'static [&'static str], finish: FinishReason) -> [TestGateway; 3] {
    let write = |arguments: &&str| {
        let end = if *arguments == CUT {
            ""
        } else {
            "}</tool_call>"
        };
        format!(r#"<tool_call>{{"name": "save", "arguments": {arguments}{end}"#)
    };
    let text: String = calls.iter().map(write).collect();

    let engine = |has_token_routes| {
        let cluster = MockCluster::new(move |call| {
            let request = call.spec.codec.pass_through();
            let mut output = ParsedOutput::default();
            if request.is_some_and(|request| request.api == EngineApi::Render) {
                output.document = r#"{"token_ids": [5], "sampling_params": {}}"#.into();
            } else {
                let chunks = (0..).zip(calls).map(|(index, arguments)| ToolCallChunk {
                    index,
                    id: None,
                    name: Some("save".to_owned()),
                    arguments: (*arguments).to_owned(),
                });
                output.tool_calls = chunks.collect();
            }
            MockResponse::frames(vec![GenerateFrame {
                parsed: Some(Box::new(output)),
                ..frame(0, &[], Some(finish))
            }])
        });
        cluster.with_pass_through().with_codec(CodecReport {
            has_token_routes,
            chat_difference: Some(CodecDifference::Prompt),
            ..CodecReport::default()
        })
    };

    let own = MockCluster::new(move |_| MockResponse::text(&text, finish));
    [own, engine(true), engine(false)].map(|cluster| TestGateway::new(&cluster))
}

async fn post(gateway: &TestGateway, path: &str, is_streamed: bool) -> TestResponse {
    let mut fields = match path {
        CHAT => json!({"tools": [{"type": "function", "function": {"name": "save"}}]}),
        MESSAGES => json!({"tools": [{"name": "save"}]}),
        _ => {
            let tool = json!({"type": "function", "name": "save", "strict": false});
            json!({"tools": [tool], "input": "hi", "messages": null})
        }
    };
    fields["stream"] = is_streamed.into();

    let response = gateway.post(path, chat_body(fields)).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response
}

/// Returns the last event of a Messages or Responses stream, and the number of calls that it ended.
async fn stream(gateway: &TestGateway, path: &str) -> (Value, usize) {
    let mut events = post(gateway, path, true).await.named_events();
    let is_start = |event: &&Value| event["content_block"]["type"] == "tool_use";
    let blocks: Vec<_> = events
        .iter()
        .filter(is_start)
        .map(|it| &it["index"])
        .collect();

    let ends_call = |event: &&Value| match event["type"].as_str() {
        Some("content_block_stop") => blocks.contains(&&event["index"]),
        Some("response.output_item.done") => event["item"]["type"] == "function_call",
        _ => false,
    };
    let num_ended = events.iter().filter(ends_call).count();
    (events.pop().unwrap(), num_ended)
}

fn call_statuses(response: &Value) -> Vec<&Value> {
    let items = response["output"].as_array().unwrap().iter();
    let calls = items.filter(|item| item["type"] == "function_call");
    calls.map(|call| &call["status"]).collect()
}

#[tokio::test]
async fn whole_calls_are_complete() {
    for gateway in gateways(&[WHOLE, WHOLE], FinishReason::Stop) {
        let chat = post(&gateway, CHAT, true).await;
        assert_eq!(chat.streamed_choices(1)[0].1, ["tool_calls"]);

        for (path, end) in [
            (MESSAGES, "message_stop"),
            (RESPONSES, "response.completed"),
        ] {
            let (last, num_ended) = stream(&gateway, path).await;
            assert_eq!((&last["type"], num_ended), (&json!(end), 2));
        }
    }
}

#[tokio::test]
async fn response_with_a_malformed_call_is_not_complete() {
    for gateway in gateways(&[WHOLE, MALFORMED], FinishReason::Stop) {
        let chat = post(&gateway, CHAT, false).await.json();
        assert_eq!(chat["choices"][0]["finish_reason"], "stop");

        let message = post(&gateway, MESSAGES, false).await.json();
        let call = message["content"].as_array().unwrap().last().unwrap();
        assert!(call["input"]["INVALID_JSON"].is_string(), "{message}");
        assert_eq!(message["stop_reason"], "schema_enforcement_failed");

        let response = post(&gateway, RESPONSES, false).await.json();
        assert_eq!(response["status"], "incomplete");
        assert_eq!(response["incomplete_details"], Value::Null);
        assert_eq!(call_statuses(&response), ["completed", "incomplete"]);
    }
}

#[tokio::test]
async fn stream_with_a_malformed_call_fails_without_ending_it() {
    let last = gateways(&[MALFORMED], FinishReason::Stop);
    let before_a_cut = gateways(&[MALFORMED, CUT], FinishReason::Length);

    for gateway in last.into_iter().chain(before_a_cut) {
        let chat = post(&gateway, CHAT, true).await;
        assert!(chat.streamed_choices(1)[0].1.is_empty());
        assert_eq!(
            chat.events().pop().unwrap()["error"]["code"],
            "malformed_tool_call"
        );

        for (path, end) in [(MESSAGES, "error"), (RESPONSES, "response.failed")] {
            let (last, num_ended) = stream(&gateway, path).await;
            assert_eq!((&last["type"], num_ended), (&json!(end), 0));
        }
    }
}

#[tokio::test]
async fn call_that_the_token_limit_cuts_is_not_ended() {
    let open = gateways(&[WHOLE, CUT], FinishReason::Length);
    let closed_by_parser = gateways(&[WHOLE, WHOLE], FinishReason::Length);

    for gateway in open.into_iter().chain(closed_by_parser) {
        let chat = post(&gateway, CHAT, true).await;
        assert_eq!(chat.streamed_choices(1)[0].1, ["length"]);

        let (last, num_ended) = stream(&gateway, MESSAGES).await;
        assert_eq!((&last["type"], num_ended), (&json!("message_stop"), 1));

        let (last, num_ended) = stream(&gateway, RESPONSES).await;
        let response = &last["response"];
        assert_eq!(
            response["incomplete_details"]["reason"],
            "max_output_tokens"
        );
        assert_eq!(call_statuses(response), ["completed", "incomplete"]);
        assert_eq!(num_ended, 1);
    }
}

#[tokio::test]
async fn call_that_a_stop_string_cuts_is_not_ended() {
    let [gateway, ..] = gateways(&[WHOLE], FinishReason::Stop);
    let fields = json!({"tools": [{"name": "save"}], "stop_sequences": ["hi"], "stream": true});
    let text = gateway.post(MESSAGES, chat_body(fields)).await.text();

    assert!(text.contains(r#""stop_reason":"stop_sequence""#), "{text}");
    assert!(!text.contains("content_block_stop"), "{text}");
}
