//! Tests of field forwarding and routing keys.

use serde_json::{Value, json};
use starling_protocol::pass_through::EngineApi;

use super::fields::ForwardedFields;
use super::routing_key::RoutingKey;
use crate::openai::field_reader::FieldReader;
use crate::openai::validate::ValidationError;

fn forward(api: EngineApi, body: Value) -> Result<ForwardedFields, ValidationError> {
    ForwardedFields::take(api, &mut FieldReader::new("", body)?)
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
    let tool = |name| json!({"type": "function", "function": {"name": name}});
    let allowed = json!({"mode": "required", "tools": [tool("b")]});
    let body = json!({
        "tools": [tool("a"), tool("b")],
        "tool_choice": {"type": "allowed_tools", "allowed_tools": allowed},
        "guided_regex": "a+",
        "ignore_eos": false,
    });
    let fields = forward(EngineApi::Chat, body).unwrap();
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
        (EngineApi::Chat, json!({"messages": [{"content": [audio]}]})),
        (EngineApi::Tokenize, json!({"messages": [message]})),
        (EngineApi::Embeddings, json!({"messages": [message]})),
        (EngineApi::Embeddings, json!({"messages": [[message]]})),
        (EngineApi::Embeddings, json!({"input": [message]})),
        (
            EngineApi::Rerank,
            json!({"query": "a", "documents": [message]}),
        ),
    ] {
        assert!(forward(api, body.clone()).is_err(), "{body}");
    }
}

#[test]
fn nested_fields_cannot_steer_the_engine() {
    let message = json!({"role": "user", "content": "a", "images": ["/etc/passwd"]});
    let fields = forward(EngineApi::Chat, json!({"messages": [message]})).unwrap();
    assert_eq!(
        fields.get("messages")[0],
        json!({"role": "user", "content": "a"})
    );
    let body = json!({"messages": [message], "mm_processor_kwargs": {"trust_remote_code": true}});
    assert!(forward(EngineApi::Chat, body).is_err());
}
