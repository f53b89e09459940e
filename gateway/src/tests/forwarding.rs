//! Tests that an engine gets only what was validated, whether or not a request passes through.

use serde_json::{Map, Value, json};

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::frame;
use starling_protocol::sampling::FinishReason;

/// Stands for content that must not reach an engine.
const MARKER: &str = "marker";
const TEMPLATE: &str = "{# <tool_call> #}{{ persona }}{{ tools[0].function.name if tools }}\
    {% for m in messages %}{{ m.content }}{% endfor %}";

/// The status of a chat, its error, and the constraint or the body that the engine got.
struct Outcome {
    status: u16,
    response: String,
    forwarded: String,
}

async fn send(fields: &Value, passes_through: bool) -> Outcome {
    let finish = |_: &_| MockResponse::frames(vec![frame(0, &[], Some(FinishReason::Stop))]);
    let cluster = MockCluster::with_template(TEMPLATE, finish).with_pass_through();
    let mut fields = fields.clone();
    if passes_through {
        let source = json!({"url": "data:,1", "max_dynamic_patch": 1, "unknown": MARKER});
        let image = json!({"type": "image_url", "image_url": source, "uuid": MARKER});
        fields["messages"] = json!([{"role": "user", "content": [image]}]);
    }

    let gateway = TestGateway::new(&cluster);
    let response = gateway
        .post("/v1/chat/completions", chat_body(fields))
        .await;
    let forwarded = cluster.calls().pop().map(|call| {
        assert_eq!(call.spec.codec.is_pass_through(), passes_through);
        match call.spec.codec.pass_through() {
            Some(request) => String::from_utf8_lossy(&request.body).into_owned(),
            None => format!("{:?}", call.spec.structured_output),
        }
    });
    Outcome {
        status: response.status.as_u16(),
        response: response.text(),
        forwarded: forwarded.unwrap_or_default(),
    }
}

fn response_format(schema: &Value, is_strict: bool) -> Value {
    let json_schema = json!({"name": "a", "schema": schema, "strict": is_strict});
    json!({"response_format": {"type": "json_schema", "json_schema": json_schema}})
}

fn forced_tool(schema: &Value, is_strict: bool) -> Value {
    let parameters = json!({"properties": {"a": schema}});
    let function = json!({"name": "f", "parameters": parameters, "strict": is_strict});
    json!({"tools": [{"type": "function", "function": function}], "tool_choice": "required"})
}

fn expensive_schemas() -> [Value; 4] {
    let optional = (0..100).map(|index| (format!("p{index}"), json!({})));
    [
        json!({"pattern": MARKER.repeat(11_000)}),
        json!({"pattern": MARKER.to_owned() + &"()".repeat(1_025)}),
        json!({"pattern": format!("(({MARKER}){{999}}){{999}}")}),
        json!({"properties": Map::from_iter(optional), "maxProperties": 50, "pattern": MARKER}),
    ]
}

#[tokio::test]
async fn both_paths_reject_the_same_requests() {
    let mut cases = vec![
        (json!({"guided_regex": "(a{999}){999}"}), "limit"),
        (
            json!({"guided_grammar": "start: (\"a\"{999}){999}"}),
            "limit",
        ),
        (json!({"guided_choice": vec![MARKER; 11_000]}), "limit"),
        (
            json!({"structured_outputs": {"structural_tag": "{}"}}),
            "structural_tag",
        ),
        (
            json!({"response_format": {"type": "structural_tag"}}),
            "response_format",
        ),
        (json!({"stop": vec!["a"; 17]}), "stop"),
        (json!({"stop_token_ids": vec![1; 65]}), "stop_token_ids"),
        (json!({"temperature": 3}), "temperature"),
        (json!({"media_io_kwargs": {"video": {}}}), "media_io_kwargs"),
        (
            json!({"mm_processor_kwargs": {"revision": "a"}}),
            "revision",
        ),
        (json!({"mm_processor_kwargs": {"size": "a"}}), "size"),
    ];
    for schema in expensive_schemas() {
        cases.push((response_format(&schema, true), "limit"));
        cases.push((forced_tool(&schema, true), "limit"));
        cases.push((json!({"guided_json": schema.to_string()}), "limit"));
        cases.push((json!({"structured_outputs": {"json": schema}}), "limit"));
    }
    let arguments = "chat_template tokenize tools documents padding truncation max_length \
        return_dict tokenizer_kwargs continue_final_message conversation pad_token";
    for name in arguments.split(' ') {
        cases.push((json!({"chat_template_kwargs": {name: 1}}), name));
    }

    for (fields, expected) in cases {
        for passes_through in [false, true] {
            let outcome = send(&fields, passes_through).await;
            assert_eq!(outcome.status, 400, "{:.200}", fields.to_string());
            assert!(outcome.response.contains(expected), "{}", outcome.response);
        }
    }
}

#[tokio::test]
async fn what_validation_drops_reaches_no_engine() {
    let mut cases = vec![
        json!({"chat_template_kwargs": {"future_argument": MARKER}}),
        json!({"response_format": {"type": "json_object", "schema": MARKER}}),
        json!({"structured_outputs": {"regex": "a", "unknown": MARKER}}),
        json!({"tools": [{"type": "function", "function": {"name": "f", "unknown": MARKER}}]}),
        response_format(&json!({"not": {"pattern": MARKER}}), false),
    ];
    for schema in expensive_schemas() {
        cases.push(response_format(&schema, false));
        cases.push(forced_tool(&schema, false));
    }

    for fields in cases {
        for passes_through in [false, true] {
            let outcome = send(&fields, passes_through).await;
            assert_eq!(outcome.status, 200, "{}", outcome.response);
            assert!(
                !outcome.forwarded.contains(MARKER),
                "{:.200}",
                outcome.forwarded
            );
        }
    }
}

#[tokio::test]
async fn variables_that_the_template_reads_pass_through() {
    let kwargs = json!({"persona": "pirate", "enable_thinking": false});
    let outcome = send(&json!({"chat_template_kwargs": kwargs}), true).await;
    assert!(
        outcome.forwarded.contains(&kwargs.to_string()),
        "{}",
        outcome.forwarded
    );
}

#[tokio::test]
async fn unreachable_upper_bounds_are_dropped() {
    let bound = i32::MAX;
    let schema = json!({"maxLength": bound, "maxItems": bound, "maxProperties": bound});
    for fields in [
        response_format(&schema, true),
        forced_tool(&schema, true),
        json!({"guided_json": schema}),
    ] {
        for passes_through in [false, true] {
            let outcome = send(&fields, passes_through).await;
            assert_eq!(outcome.status, 200, "{}", outcome.response);
            assert!(!outcome.forwarded.contains(&bound.to_string()));
        }
    }
}
