//! Tests that an engine gets only what was validated, whether or not a request passes through.

mod control_tokens;

use serde_json::{Map, Value, json};
use starling_protocol::codec::{CodecDifference, CodecReport};
use starling_protocol::generate::{GenerateError, GenerateFrame, STRUCTURED_OUTPUT_PARAM};
use starling_protocol::model::ModelCard;
use starling_protocol::pass_through::{ParsedOutput, ProcessingMode, UNCHECKED_TOKEN_IDS};
use starling_protocol::sampling::FinishReason;
use starling_protocol::structured_output::schema::unsupported_keyword;

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse, card};
use crate::fixtures::{VOCAB_SIZE, frame};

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
        (json!({"stop_token_ids": [VOCAB_SIZE]}), "vocabulary"),
        (
            json!({"logit_bias": {VOCAB_SIZE.to_string(): 1}}),
            "vocabulary",
        ),
        (json!({"allowed_token_ids": [1, VOCAB_SIZE]}), "vocabulary"),
        (json!({"allowed_token_ids": [-1]}), "vocabulary"),
        (
            json!({"logprobs": true, "logprob_token_ids": [VOCAB_SIZE]}),
            "vocabulary",
        ),
        (
            json!({"guided_grammar": "start: %lark { ".repeat(65)}),
            "levels",
        ),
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

#[tokio::test]
async fn engine_gets_the_pattern_that_spells_out_a_format() {
    let schema = json!({"type": "string", "format": "ipv4", "pattern": format!("^{MARKER}$")});
    for fields in [
        response_format(&schema, true),
        forced_tool(&schema, true),
        json!({"guided_json": schema}),
    ] {
        for passes_through in [false, true] {
            let outcome = send(&fields, passes_through).await;
            assert_eq!(outcome.status, 200, "{}", outcome.response);
            assert!(outcome.forwarded.contains(MARKER), "{fields}");
            assert!(!outcome.forwarded.contains("ipv4"), "{fields}");
        }
    }
}

#[tokio::test]
async fn strict_keyword_that_the_engine_would_ignore_does_not_pass_through() {
    for (keyword, schema) in [
        ("multipleOf", json!({"type": "number", "multipleOf": 0.5})),
        (
            "oneOf",
            json!({"oneOf": [{"type": "number"}, {"const": 1}]}),
        ),
    ] {
        for fields in [
            response_format(&schema, true),
            forced_tool(&schema, true),
            json!({"guided_json": schema}),
            json!({"guided_grammar": format!("start: %json {schema}")}),
        ] {
            let outcome = send(&fields, true).await;
            assert_eq!(outcome.status, 400, "{fields}");
            assert!(outcome.response.contains(keyword), "{}", outcome.response);
        }

        for fields in [response_format(&schema, false), forced_tool(&schema, false)] {
            assert!(send(&fields, true).await.forwarded.contains(keyword));
        }
    }
}

#[tokio::test]
async fn keyword_that_a_worker_refuses_is_not_left_to_the_chat_api() {
    let cluster = MockCluster::new(|_| MockResponse {
        accept: AcceptBehavior::Reject(GenerateError::Invalid {
            message: unsupported_keyword("minProperties").to_string(),
            param: Some(STRUCTURED_OUTPUT_PARAM.to_owned()),
        }),
        ..MockResponse::frames(Vec::new())
    })
    .with_pass_through();

    let fields = response_format(&json!({"type": "object", "minProperties": 1}), true);
    let response = TestGateway::new(&cluster).chat(fields).await;
    assert!(response.text().contains("minProperties"));
    assert_eq!(cluster.calls().len(), 1);
}

/// Responds to every request with one JSON document.
fn respond_with(document: &Value) -> MockResponse {
    let output = ParsedOutput {
        document: document.to_string().into(),
        ..ParsedOutput::default()
    };
    MockResponse::frames(vec![GenerateFrame {
        parsed: Some(Box::new(output)),
        ..frame(0, &[], Some(FinishReason::Stop))
    }])
}

#[tokio::test]
async fn keyword_of_llguidance_is_served_unless_the_engine_builds_a_structural_tag() {
    let report = CodecReport {
        has_token_routes: true,
        chat_difference: Some(CodecDifference::Prompt),
        ..CodecReport::default()
    };
    let fields = response_format(&json!({"type": "number", "multipleOf": 0.5}), true);

    for (form, status) in [("json", 200), ("structural_tag", 400)] {
        let params = json!({"structured_outputs": {form: "{}"}});
        let rendering = json!({"token_ids": [5], "sampling_params": params});
        let cluster = MockCluster::new(move |_| respond_with(&rendering));
        let gateway = TestGateway::new(&cluster.with_pass_through().with_codec(report));
        assert_eq!(gateway.chat(fields.clone()).await.status, status);
    }
}

#[tokio::test]
async fn token_inputs_of_a_model_that_only_the_engine_processes_are_checked() {
    let send = async |path: &str, field: &str, ids: &Value, vocab_size| {
        let card = ModelCard {
            processing: ProcessingMode::Engine,
            vocab_size,
            ..card("m", 4096)
        };
        let cluster = MockCluster::with_models(vec![card], |_| respond_with(&json!({})));
        let body = json!({"model": "m", field: ids}).to_string();
        let response = TestGateway::new(&cluster).post(path, body).await;
        let forwarded = cluster.calls().pop().map(|call| call.spec.codec);
        let extensions = forwarded.map(|codec| codec.pass_through().unwrap().extensions.clone());
        (response, extensions)
    };

    for (path, field, ids) in [
        ("/v1/completions", "prompt", json!([1, 100])),
        ("/v1/completions", "prompt", json!([[1], [100]])),
        ("/v1/embeddings", "input", json!([1, 100])),
        ("/v1/embeddings", "input", json!(["a", [100]])),
        ("/detokenize", "tokens", json!([100])),
    ] {
        let (response, extensions) = send(path, field, &ids, 100).await;
        assert_eq!(response.error_param().as_deref(), Some(field));
        assert_eq!(extensions, None);

        assert_eq!(send(path, field, &ids, 101).await.1, Some(Vec::new()));
        let unchecked = vec![UNCHECKED_TOKEN_IDS.to_owned()];
        assert_eq!(send(path, field, &ids, 0).await.1, Some(unchecked));
    }
}

#[tokio::test]
async fn pooling_inputs_of_token_ids_reach_the_engine_as_sent() {
    for (input, num_tokens) in [
        (json!([1, 2]), 2),
        (json!(["a", [1, 2]]), 3),
        // More IDs than `--max-json-values`.
        (json!(vec![vec![7; 256]; 1_000]), 256_000),
    ] {
        let card = ModelCard {
            processing: ProcessingMode::Engine,
            ..card("m", 4096)
        };
        let cluster = MockCluster::with_models(vec![card], |_| respond_with(&json!({})));
        let body = json!({"model": "m", "input": input, "encoding_format": "float"});
        let gateway = TestGateway::new(&cluster);
        gateway.post("/v1/embeddings", body.to_string()).await;

        let codec = cluster.calls().pop().expect("is forwarded").spec.codec;
        let request = codec.pass_through().unwrap();
        let forwarded: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
        assert!(forwarded == json!({"input": input, "encoding_format": "float"}));
        assert_eq!(request.estimated_prompt_tokens, num_tokens);
    }
}

#[tokio::test]
async fn worker_learns_which_sampling_params_the_client_omitted() {
    let cluster = MockCluster::new(|_| MockResponse::text("a", FinishReason::Stop));
    let gateway = TestGateway::new(&cluster);
    let fields = json!({"top_p": 1, "top_k": 3});
    gateway.chat(fields.clone()).await;
    gateway.completions(fields).await;

    let calls = cluster.calls().into_iter();
    let omitted = calls.map(|call| Vec::from_iter(call.spec.sampling.omitted.names()));
    let expected = ["temperature", "min_p", "repetition_penalty"];
    assert_eq!(Vec::from_iter(omitted), [expected, expected]);
}
