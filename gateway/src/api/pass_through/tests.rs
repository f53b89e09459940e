//! Tests of field forwarding and routing keys.

use serde_json::{Map, Value, json};
use starling_protocol::pass_through::EngineApi;

use super::fields::{ForwardedFields, ForwardedRequest};
use super::request::UnaryRequest;
use super::routing_key::RoutingKey;
use crate::RequestLimits;
use crate::chat::request::ChatRequest;
use crate::chat::request::tokenize::TokenizerRequest;
use crate::chat::validate::ValidationError;
use crate::limits::MAX_TEXT_BYTES;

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
    let body = body.to_string().into_bytes();
    let limits = RequestLimits::default();
    if !api.is_tokenization() {
        return UnaryRequest::parse_pooling(api, &body, &limits).is_ok();
    }
    TokenizerRequest::parse(api, &body, &limits)
        .and_then(|request| UnaryRequest::from_tokenizer_request(api, request, body.len(), &limits))
        .is_ok()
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
fn malformed_pooling_inputs_are_refused() {
    for input in [
        json!([]),
        json!([[]]),
        json!(1),
        json!([1, "a"]),
        json!(["a", 1]),
        json!([[1, -1]]),
        json!([[[1]]]),
        json!([1_u64 << 32]),
        json!(vec![[1]; 2_049]),
    ] {
        let body = json!({"input": input});
        assert!(!accepts(EngineApi::Embeddings, body), "{input}");
    }
}

#[test]
fn token_ids_count_as_one_byte_of_text_each() {
    let accepts_ids = |id: &str, count: usize| {
        let body = format!(r#"{{"model":"m","input":[[{}1]]}}"#, id.repeat(count - 1));
        let limits = RequestLimits::default();
        UnaryRequest::parse_pooling(EngineApi::Embeddings, body.as_bytes(), &limits).is_ok()
    };
    assert!(accepts_ids("100000,", MAX_TEXT_BYTES / 4));
    assert!(!accepts_ids("1,", MAX_TEXT_BYTES + 1));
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

fn tool(name: &str, parameters: &Value) -> Value {
    json!({"type": "function", "function": {"name": name, "parameters": parameters}})
}

fn forward_tools(tools: &[Value], choice: &str) -> ForwardedFields {
    let messages = json!([{"role": "user", "content": "a"}]);
    forward_chat(json!({"messages": messages, "tools": tools, "tool_choice": choice})).unwrap()
}

#[test]
fn forced_tools_are_relaxed_to_fit_together() {
    let bounded = |index: usize| tool(&format!("t{index}"), &json!({"maxLength": 200 + index}));
    let tools: Vec<_> = (0..17).map(bounded).collect();
    let fields = forward_tools(&tools, "required");
    assert_eq!(fields.get("tools")[16], tool("t16", &json!({})));
}

#[test]
fn unenforced_tools_lose_only_what_could_crash_an_engine() {
    let optional = (0..260).map(|index| (format!("p{index}"), json!({"maxLength": 9})));
    let large = [
        tool("a", &json!({"properties": Map::from_iter(optional)})),
        tool("b", &json!({"enum": vec!["(a)".repeat(10); 3_000]})),
    ];
    let nested = "(".repeat(100_000) + &")".repeat(100_000);
    let hostile = [tool("c", &json!({"pattern": nested, "$ref": "#//default"}))];

    for choice in ["auto", "none"] {
        let fields = forward_tools(&large, choice);
        assert_eq!(*fields.get("tools"), json!(large));
        assert_eq!(fields.get("tool_choice"), choice);

        let fields = forward_tools(&hostile, choice);
        assert_eq!(fields.get("tools")[0], tool("c", &json!({})));
    }
}

#[test]
fn past_arguments_keep_their_text() {
    let texts = ["{broken", r#"{"a": 1.10, "b": 12345678901234567890123}"#];
    let calls = texts.map(|text| json!({"function": {"name": "f", "arguments": text}}));
    let body = json!({"messages": [{"role": "assistant", "tool_calls": calls}]});

    let fields = forward_chat(body).unwrap();
    let calls = &fields.get("messages")[0]["tool_calls"];
    assert_eq!(calls[0]["function"]["arguments"], "{}");
    assert_eq!(calls[1]["function"]["arguments"], texts[1]);
}
