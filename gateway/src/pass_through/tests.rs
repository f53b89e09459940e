//! Tests of field forwarding and routing keys.

use serde_json::{Value, json};
use starling_protocol::pass_through::EngineApi;

use super::fields::{ForwardedFields, ForwardedRequest};
use super::request::UnaryRequest;
use super::routing_key::RoutingKey;
use crate::openai::request::{ChatRequest, ParsedRequest};
use crate::openai::validate::ValidationError;
use crate::{Limits, RequestLimits};

fn forward_chat(mut body: Value) -> Result<ForwardedFields, ValidationError> {
    body["model"] = "m".into();
    let request = ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default())?;
    Ok(ForwardedRequest::try_from(request)?.fields)
}

fn accepts(api: EngineApi, mut body: Value) -> bool {
    if api == EngineApi::Chat {
        return forward_chat(body).is_ok();
    }
    body["model"] = "m".into();
    UnaryRequest::parse(api, body.to_string().as_bytes(), None, &Limits::default()).is_ok()
}

#[test]
fn later_turns_extend_the_routing_key() {
    let key = |messages: Value| {
        let mut key = RoutingKey::new(100);
        key.push_value(&messages);
        key.elements
    };
    let first = json!({"role": "user", "content": "Name a bird."});
    let second = json!({"role": "assistant", "content": "x".repeat(1_000)});
    let longer = key(json!([first, second]));
    assert!(longer.starts_with(&key(json!([first]))));
    assert_eq!(longer.len(), 100);
}

#[test]
fn fields_that_engines_lack_are_rewritten() {
    let tool = |name| json!({"type": "function", "function": {"name": name, "parameters": {}}});
    let allowed = json!({"mode": "required", "tools": [tool("b")]});
    let body = json!({
        "messages": [{"role": "user", "content": "a"}],
        "tools": [tool("a"), tool("b")],
        "tool_choice": {"type": "allowed_tools", "allowed_tools": allowed},
        "guided_regex": "a+",
        "ignore_eos": false,
    });
    let fields = forward_chat(body).unwrap();
    assert_eq!(*fields.get("tools"), json!([tool("b")]));
    assert_eq!(fields.get("tool_choice"), "required");
    assert_eq!(*fields.get("structured_outputs"), json!({"regex": "a+"}));
    assert_eq!(fields.extensions, ["guided_regex"]);
}

#[test]
fn no_endpoint_forwards_a_file_url() {
    let image = json!({"type": "image_url", "image_url": {"url": "file:///a"}});
    let audio = json!({"type": "input_audio", "input_audio": {"data": "file:///a"}});
    let message = json!({"role": "user", "content": [image]});
    for (api, body) in [
        (
            EngineApi::Chat,
            json!({"messages": [{"role": "user", "content": [audio]}]}),
        ),
        (EngineApi::Tokenize, json!({"messages": [message]})),
        (EngineApi::Embeddings, json!({"messages": [message]})),
        (EngineApi::Embeddings, json!({"messages": [[message]]})),
        (EngineApi::Embeddings, json!({"input": [message]})),
        (
            EngineApi::Rerank,
            json!({"query": "a", "documents": [message]}),
        ),
    ] {
        assert!(!accepts(api, body.clone()), "{body}");
    }
}

#[test]
fn nested_fields_cannot_steer_the_engine() {
    let message = json!({"role": "user", "content": "a", "images": ["/etc/passwd"]});
    let fields = forward_chat(json!({"messages": [message]})).unwrap();
    assert_eq!(
        fields.get("messages")[0],
        json!({"role": "user", "content": "a"})
    );
    let body = json!({"messages": [message], "mm_processor_kwargs": {"trust_remote_code": true}});
    assert!(forward_chat(body).is_err());
}

#[test]
fn validated_fields_keep_their_values() {
    let call =
        json!({"id": "c", "type": "function", "function": {"name": "f", "arguments": "{\"a\":1}"}});
    let function =
        json!({"name": "f", "description": "d", "parameters": {"title": "F"}, "strict": true});
    let schema = json!({"name": "response", "schema": {"type": "string"}, "strict": true});
    let body = json!({
        "messages": [{"role": "assistant", "content": null, "tool_calls": [call], "reasoning_content": "r"}],
        "tools": [{"type": "function", "function": function}],
        "tool_choice": {"type": "function", "function": {"name": "f"}},
        "parallel_tool_calls": false,
        "response_format": {"type": "json_schema", "json_schema": schema},
        "temperature": 0.7,
        "top_k": -1,
        "repeat_penalty": 1.1,
        "logprobs": true,
        "top_logprobs": 2,
        "logit_bias": {"5": -0.5},
        "stop": ["x"],
        "stop_token_ids": [7],
        "bad_words": ["y"],
        "truncate_prompt_tokens": -1,
        "truncation_side": "left",
        "add_generation_prompt": false,
        "continue_final_message": true,
        "chat_template_kwargs": {"enable_thinking": false},
        "mm_processor_kwargs": {"size": {"longest_edge": 512}},
    });

    assert_eq!(
        Value::from(forward_chat(body.clone()).unwrap().members),
        body
    );
}
