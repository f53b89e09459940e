//! Tests request encoding and response parsing against each server's documented format.

use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use starling_engine::{LoadedModel, SequenceError, SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::{
    OmittedParams, SamplingDefaults, SamplingParams, StopParams, TokenLogprob,
};
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutput, ValueSyntax};

use crate::shared::api::requests::{self, build_request, strip_model_defaults, unsupported_param};
use crate::shared::api::{ServerKind, constraint};
use crate::shared::protocol::json_fields::{
    cache_salt, error_message, parse_event_or_error, seed_from_salt,
};
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{RequestContext, ResponseChunk, ResponseParser, StreamEnd};
use crate::tests::{request, simulated};

mod alignment;
mod extensions;
mod launch;
mod media;
mod support_matrix;

pub(crate) const VLLM: ServerKind = crate::vllm::SERVER;
pub(crate) const SGLANG: ServerKind = crate::sglang::SERVER;
pub(crate) const TRTLLM: ServerKind = crate::trtllm::SERVER;
pub(crate) const LLAMA_CPP: ServerKind = crate::llama_cpp::SERVER;
pub(crate) const OPENAI: ServerKind = crate::generic::SERVER;

const SEED: HashSeed = HashSeed(5);

pub(crate) fn codec() -> Arc<TextCodec> {
    Arc::new(TextCodec::new(simulated().bundle(), &[257], 258).expect("tokenizer should load"))
}

fn body(kind: ServerKind, request: &SequenceRequest) -> Value {
    let codec = codec();
    let context = RequestContext {
        model: Some("server-model"),
        codec: &codec,
        seed: SEED,
        has_salted_prompts: false,
    };
    let lower = |output| constraint::request_field(kind, output).expect("constraint is supported");
    let constraint = request.structured_output.as_ref().map(lower);
    json!(build_request(kind, request, constraint, &context).expect("request is encodable"))
}

fn ids(chunk: &ResponseChunk) -> Vec<TokenId> {
    chunk.tokens.iter().map(|token| token.id).collect()
}

fn full_request() -> SequenceRequest {
    let sampling = SamplingParams {
        temperature: 0.5,
        top_p: 0.25,
        top_k: 7,
        min_p: 0.125,
        seed: u64::MAX,
        repetition_penalty: 1.5,
        presence_penalty: 0.5,
        frequency_penalty: -0.5,
        logit_bias: vec![(9, -2.0)],
        ..SamplingParams::greedy()
    };
    let stop = StopParams {
        max_tokens: 20,
        min_tokens: 6,
        token_ids: vec![11],
        ignore_eos: true,
    };

    SequenceRequest {
        sampling,
        stop,
        resumed_tokens: 2,
        hash_seed: HashSeed(6),
        logprobs: Some(2),
        ..request(1, &[3, 4, 5])
    }
}

#[test]
fn text_prompt_spells_only_the_control_tokens_that_it_has() {
    let spelled = ["<|im_", "end|>"].map(|half| codec().encode(half).unwrap());
    let prompt = [vec![256], spelled.concat(), vec![257]].concat();
    assert_eq!(
        body(OPENAI, &request(1, &prompt))["prompt"],
        "<|im_start|><\u{2060}|im_end|><|im_end|>"
    );
}

#[test]
fn vllm_applies_its_own_defaults_to_omitted_params() {
    let mut request = full_request();
    request.sampling.omitted = OmittedParams::of(SamplingDefaults {
        top_p: Some(0.25),
        min_p: Some(0.125),
        ..SamplingDefaults::default()
    });

    let body = body(VLLM, &request);
    let names = [
        "temperature",
        "top_p",
        "top_k",
        "min_p",
        "repetition_penalty",
    ];
    let sent = names.map(|name| body.get(name).and_then(Value::as_f64));
    assert_eq!(sent, [None, Some(0.25), None, Some(0.125), None]);
}

#[test]
fn model_that_only_the_server_processes_keeps_its_vocabulary() {
    let tokenizer = simulated().bundle().tokenizer_json.clone();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("tokenizer.json"), &tokenizer).unwrap();
    std::fs::write(folder.path().join("config.json"), r#"{"vocab_size": 300}"#).unwrap();
    let read = |path: &Path| crate::read_vocabulary(path, &Default::default(), 100);

    let files = read(folder.path()).unwrap();
    assert_eq!(files.vocab_size, 300);
    assert!(files.bundle.tokenizer_json.contains("<|im_end|>"));
    assert!(read(&folder.path().join("missing")).is_none());
}

#[test]
fn vllm_request_includes_all_params() {
    let body = body(VLLM, &full_request());
    for (key, value) in [
        ("prompt", json!([3, 4, 5])),
        ("model", json!("server-model")),
        ("max_tokens", json!(20)),
        // The request resumes after 2 output tokens, which count toward its `min_tokens` of 6.
        ("min_tokens", json!(4)),
        ("stop_token_ids", json!([11])),
        ("ignore_eos", json!(true)),
        ("temperature", json!(0.5)),
        ("top_p", json!(0.25)),
        ("top_k", json!(7)),
        ("min_p", json!(0.125)),
        ("repetition_penalty", json!(1.5)),
        ("presence_penalty", json!(0.5)),
        ("frequency_penalty", json!(-0.5)),
        ("logit_bias", json!({"9": -2.0})),
        ("logprobs", json!(2)),
        ("return_tokens_as_token_ids", json!(true)),
        ("return_token_ids", json!(true)),
        ("stream", json!(true)),
        (
            "cache_salt",
            json!("starling-00000000000000000000000000000006"),
        ),
    ] {
        assert_eq!(body[key], value, "{key}");
    }
    assert!(
        body["seed"]
            .as_u64()
            .is_some_and(|seed| i64::try_from(seed).is_ok())
    );

    let minimal = self::body(VLLM, &request(1, &[3]));
    assert!(
        ["seed", "logprobs", "logit_bias", "cache_salt", "priority"]
            .iter()
            .all(|key| minimal[key].is_null())
    );
}

#[test]
fn sglang_request_includes_all_params() {
    let body = body(SGLANG, &full_request());
    let params = &body["sampling_params"];
    assert_eq!(
        (&body["input_ids"], &body["stream"]),
        (&json!([3, 4, 5]), &json!(true))
    );
    assert_eq!(
        (&params["max_new_tokens"], &params["min_new_tokens"]),
        (&json!(20), &json!(4))
    );
    assert_eq!(
        (&params["stop_token_ids"], &params["logit_bias"]),
        (&json!([11]), &json!({"9": -2.0}))
    );
    assert_eq!(
        (&body["top_logprobs_num"], &body["return_logprob"]),
        (&json!(2), &json!(true))
    );
    assert_eq!(
        body["extra_key"],
        "starling-00000000000000000000000000000006"
    );
    assert_eq!(
        body["cache_salt"], body["extra_key"],
        "KV events carry only cache_salt"
    );

    let minimal = self::body(SGLANG, &request(1, &[3]));
    assert_eq!(minimal["sampling_params"]["top_k"], -1);
    assert!(minimal["extra_key"].is_null() && minimal["return_logprob"].is_null());
}

#[test]
fn llama_cpp_and_openai_accept_only_supported_params() {
    let full_request = full_request();
    let llama_body = body(LLAMA_CPP, &full_request);
    assert_eq!(
        (&llama_body["n_predict"], &llama_body["repeat_penalty"]),
        (&json!(20), &json!(1.5))
    );
    assert_eq!(
        (&llama_body["logit_bias"], &llama_body["repeat_last_n"]),
        (&json!([[9, -2.0]]), &json!(23))
    );
    assert!(
        llama_body["seed"]
            .as_u64()
            .is_some_and(|seed| seed < u64::from(u32::MAX))
    );

    assert_eq!(unsupported_param(VLLM, &full_request, SEED), None);
    assert_eq!(unsupported_param(SGLANG, &full_request, SEED), None);
    assert_eq!(
        unsupported_param(OPENAI, &full_request, SEED),
        Some("cache_salt")
    );

    let unsalted = SequenceRequest {
        hash_seed: SEED,
        ..full_request
    };
    assert_eq!(
        unsupported_param(LLAMA_CPP, &unsalted, SEED),
        Some("min_tokens")
    );

    let mut text = SequenceRequest {
        hash_seed: SEED,
        logprobs: None,
        ..request(1, &[3])
    };
    assert_eq!(unsupported_param(OPENAI, &text, SEED), None);
    text.stop.token_ids = vec![1];
    assert_eq!(
        unsupported_param(OPENAI, &text, SEED),
        Some("stop_token_ids")
    );

    let codec = codec();
    let prompt = codec
        .encode("Hello, <|im_start|>é")
        .expect("text should encode");
    assert_eq!(
        body(OPENAI, &request(1, &prompt))["prompt"],
        "Hello, <|im_start|>é"
    );
}

/// Regression test: Qwen's default `top_k` of 20 caused every request to a text-only server to be
/// rejected.
#[test]
fn model_sampling_defaults_do_not_cause_rejection() {
    let defaults = SamplingDefaults {
        top_k: Some(20),
        repetition_penalty: Some(1.05),
        ..SamplingDefaults::default()
    };
    let check_top_k = |top_k| {
        let mut sequence = SequenceRequest {
            hash_seed: SEED,
            logprobs: None,
            ..request(1, &[3])
        };
        sequence.sampling.top_k = top_k;
        sequence.sampling.repetition_penalty = 1.05;
        strip_model_defaults(OPENAI, &mut sequence, defaults);
        unsupported_param(OPENAI, &sequence, SEED)
    };
    assert_eq!(
        (check_top_k(20), check_top_k(7)),
        (None, Some("top_k")),
        "a client-specified top_k must be rejected"
    );
}

#[test]
fn adapter_is_selected_by_name() {
    let request = SequenceRequest {
        adapter: Some("law".to_owned()),
        ..full_request()
    };
    assert_eq!(body(VLLM, &request)["model"], "law");
    assert_eq!(body(SGLANG, &request)["lora_path"], "law");
}

#[test]
fn only_a_seed_from_the_client_is_sent() {
    for (kind, field) in [
        (VLLM, "/seed"),
        (SGLANG, "/sampling_params/sampling_seed"),
        (TRTLLM, "/seed"),
        (LLAMA_CPP, "/seed"),
        (OPENAI, "/seed"),
    ] {
        let mut request = full_request();
        let seeded = body(kind, &request);
        assert!(seeded.pointer(field).is_some(), "{kind}");

        request.sampling.is_seed_generated = true;
        assert_eq!(body(kind, &request).pointer(field), None, "{kind}");
    }
}

#[test]
fn resumed_request_does_not_repeat_the_random_stream() {
    for (kind, field) in [
        (VLLM, "/seed"),
        (SGLANG, "/sampling_params/sampling_seed"),
        (LLAMA_CPP, "/seed"),
        (OPENAI, "/seed"),
    ] {
        let seed = |resumed_tokens| {
            let request = SequenceRequest {
                resumed_tokens,
                ..full_request()
            };
            body(kind, &request).pointer(field).cloned()
        };
        assert_ne!(seed(0), seed(1), "{kind}");
        assert_ne!(seed(1), seed(2), "{kind}");
    }
}

#[test]
fn cache_salt_round_trips_hash_seed() {
    let salt = cache_salt(&full_request(), SEED).expect("request should have a cache salt");
    assert_eq!(seed_from_salt(&salt), Some(HashSeed(6)));
    assert!(
        [None, seed_from_salt("tenant"), seed_from_salt("starling-6")]
            .iter()
            .all(Option::is_none)
    );
}

#[test]
fn vllm_final_chunk_waits_for_usage() {
    let mut parser = VLLM.response_parser(&request(1, &[3]), &codec());
    let event = |ids: Value, logprobs: Value, reason: Value| {
        json!({"id": "cmpl-1", "choices": [{
            "index": 0, "text": "x", "logprobs": logprobs, "finish_reason": reason, "stop_reason": null, "token_ids": ids,
            "prompt_token_ids": [3],
        }]})
    };

    let logprobs = json!({
        "tokens": ["token_id:7", "token_id:8"], "token_logprobs": [-0.5, -1.5],
        "top_logprobs": [{"token_id:7": -0.5}, {"token_id:9": -1.0, "token_id:8": -1.5, "token_id:1": -0.25}],
    });
    let chunk = parser
        .parse_event(&event(json!([7, 8]), logprobs, Value::Null))
        .expect("event should parse");
    assert_eq!(ids(&chunk), [7, 8]);
    assert_eq!(
        (chunk.tokens[1].logprob, chunk.tokens[1].top[0]),
        (
            Some(-1.5),
            TokenLogprob {
                id: 1,
                logprob: -0.25
            }
        )
    );

    let last = parser
        .parse_event(&event(json!([257]), Value::Null, json!("stop")))
        .expect("event should parse");
    assert_eq!(last, ResponseChunk::default());

    let usage = json!({"choices": [], "usage": {"prompt_tokens": 1, "prompt_tokens_details": {"cached_tokens": 48}}});
    assert_eq!(
        parser.parse_event(&usage).unwrap(),
        ResponseChunk::default()
    );
    let end = parser.finish();
    assert_eq!(
        (ids(&end), end.cached_tokens, end.end),
        (
            vec![257],
            Some(48),
            Some(StreamEnd::Stop {
                has_stop_token: true
            })
        )
    );
}

#[test]
fn vllm_invalid_events_are_reported() {
    let mut parser = VLLM.response_parser(&request(1, &[3]), &codec());
    let old = json!({"choices": [{"text": "Hi", "finish_reason": null}]});
    assert!(
        parser
            .parse_event(&old)
            .unwrap_err()
            .to_string()
            .contains("0.10.2")
    );

    let invalid = json!({"choices": [{"text": "Hi", "finish_reason": null, "token_ids": [1, -5]}]});
    assert!(
        parser
            .parse_event(&invalid)
            .unwrap_err()
            .to_string()
            .contains("invalid token id -5")
    );

    let aborted = json!({"choices": [{"text": "", "finish_reason": "abort", "token_ids": []}]});
    assert!(
        parser
            .parse_event(&aborted)
            .unwrap_err()
            .to_string()
            .contains("abort")
    );

    let error =
        json!({"error": {"message": "out of memory", "type": "InternalServerError", "code": 500}});
    let end = parse_event_or_error(&mut *parser, &error)
        .expect("event should parse")
        .end;
    assert_eq!(
        end,
        Some(StreamEnd::Error(SequenceError::Unavailable(
            "error event: out of memory".to_owned()
        )))
    );
    assert_eq!(parser.finish().end, None);
}

#[test]
fn sglang_parses_cumulative_and_incremental_streams() {
    for cumulative in [true, false] {
        let mut parser = SGLANG.response_parser(&request(1, &[3]), &codec());
        let event = |ids: &[u32], total: usize, reason: Value| {
            let meta = json!({"finish_reason": reason, "prompt_tokens": 1, "completion_tokens": total, "cached_tokens": 16});
            json!({"text": "", "output_ids": ids, "meta_info": meta})
        };

        let first = parser
            .parse_event(&event(&[7], 1, Value::Null))
            .expect("event should parse");
        assert_eq!((ids(&first), first.cached_tokens), (vec![7], Some(16)));

        let more: &[u32] = if cumulative { &[7, 8, 9] } else { &[8, 9] };
        let second = parser
            .parse_event(&event(more, 3, Value::Null))
            .expect("event should parse");
        assert_eq!((ids(&second), second.cached_tokens), (vec![8, 9], None));

        let stop = json!({"type": "stop", "matched": 257});
        let last: &[u32] = if cumulative { &[7, 8, 9] } else { &[] };
        let end = parser
            .parse_event(&event(last, 3, stop))
            .expect("event should parse");
        assert_eq!(
            (ids(&end), end.end),
            (
                vec![257],
                Some(StreamEnd::Stop {
                    has_stop_token: true
                })
            )
        );
    }

    let mut parser = SGLANG.response_parser(&request(1, &[3]), &codec());
    let abort = json!({"type": "abort", "message": "too long", "status_code": 400});
    let event = json!({"text": "", "output_ids": [], "meta_info": {"finish_reason": abort, "completion_tokens": 0}});
    let end = parser.parse_event(&event).expect("event should parse").end;
    assert_eq!(
        end,
        Some(StreamEnd::Error(SequenceError::Rejected(
            "too long".to_owned()
        )))
    );

    let lost = json!({"text": "", "output_ids": [1], "meta_info": {"finish_reason": null, "completion_tokens": 5}});
    assert!(
        parser
            .parse_event(&lost)
            .unwrap_err()
            .to_string()
            .contains("5")
    );
}

#[test]
fn llama_cpp_recovers_tokens_of_multi_token_characters() {
    let codec = codec();
    let mut parser = LLAMA_CPP.response_parser(&request(1, &[3]), &codec);
    let event = |text: &str, ids: &[u32], total: usize| json!({"content": text, "tokens": ids, "stop": false, "tokens_predicted": total, "timings": {"cache_n": 3}});
    let emoji_tokens = codec.encode("🌟").expect("text should encode");
    assert_eq!(emoji_tokens.len(), 4);

    let star = parser
        .parse_event(&event("🌟", &emoji_tokens[3..], 4))
        .expect("event should parse");
    assert_eq!((ids(&star), star.cached_tokens), (emoji_tokens, Some(3)));

    let ascii = parser
        .parse_event(&event("x", &[88], 5))
        .expect("event should parse");
    assert_eq!((ids(&ascii), ascii.cached_tokens), (vec![88], None));

    // The EOS token is buffered until the stop event.
    assert_eq!(
        ids(&parser
            .parse_event(&event("", &[257], 6))
            .expect("event should parse")),
        Vec::<u32>::new()
    );

    let last = json!({"content": "", "tokens": [], "stop": true, "stop_type": "eos", "tokens_predicted": 6});
    let end = parser.parse_event(&last).expect("event should parse");
    assert_eq!(
        (ids(&end), end.end),
        (
            vec![257],
            Some(StreamEnd::Stop {
                has_stop_token: true
            })
        )
    );
}

#[test]
fn llama_cpp_emits_buffered_token_with_next_chunk() {
    let codec = codec();
    let mut parser = LLAMA_CPP.response_parser(&request(1, &[3]), &codec);
    let event = |text: &str, id: u32, total: usize| json!({"content": text, "tokens": [id], "stop": false, "tokens_predicted": total});
    assert!(
        parser
            .parse_event(&event("", 256, 1))
            .expect("event should parse")
            .tokens
            .is_empty()
    );
    assert_eq!(
        ids(&parser
            .parse_event(&event("x", 88, 2))
            .expect("event should parse")),
        [256, 88]
    );
    let last = json!({"content": "", "tokens": [], "stop": true, "stop_type": "limit", "tokens_predicted": 2});
    assert_eq!(
        parser.parse_event(&last).expect("event should parse").end,
        Some(StreamEnd::Length)
    );
}

#[test]
fn openai_text_is_retokenized_locally() {
    let codec = codec();
    let mut parser = OPENAI.response_parser(&request(1, &[3]), &codec);
    let event = |text: &str, reason: Value| json!({"choices": [{"index": 0, "text": text, "finish_reason": reason}]});
    let chunk = parser
        .parse_event(&event(" naïve", Value::Null))
        .expect("event should parse");
    assert_eq!(
        ids(&chunk),
        codec.encode(" naïve").expect("text should encode")
    );
    let end = parser
        .parse_event(&event("", json!("stop")))
        .expect("event should parse");
    assert_eq!(
        end.end,
        Some(StreamEnd::Stop {
            has_stop_token: false
        })
    );
    assert!(codec.supports_chunked_encoding());
}

#[test]
fn error_message_is_extracted_from_any_envelope() {
    for (value, text) in [
        (json!({"error": {"message": "a", "code": 400}}), Some("a")),
        (json!({"error": "b"}), Some("b")),
        (json!({"message": "c", "object": "error"}), Some("c")),
        (json!({"detail": "d"}), Some("d")),
        (json!({"detail": [{"msg": "e"}]}), Some("[{\"msg\":\"e\"}]")),
        (json!({"ok": true}), None),
    ] {
        assert_eq!(error_message(&value).as_deref(), text);
    }
    assert_eq!(request(1, &[3]).id, SequenceId(1));
}

#[test]
fn strict_schema_is_refused_where_the_backend_would_ignore_a_keyword() {
    let multiple = json!({"type": "number", "multipleOf": 0.5});
    let overlapping = json!({"oneOf": [{"type": "integer"}, {"type": "number"}]});
    let plain = |schema: &Value| StructuredOutput::Schema(schema.to_string());
    let tagged = |schema: &Value, enforcement| {
        let value = Format::Value(JsonSchema::new(schema, enforcement), ValueSyntax::Json);
        StructuredOutput::from(Format::sequence([Format::literal("<call>"), value]))
    };
    let refuses = |kind, constraint: StructuredOutput, keyword: &str| {
        let result = constraint::request_field(kind, &constraint);
        result.is_err_and(|error| error.to_string().contains(keyword))
    };

    for kind in [VLLM, SGLANG, LLAMA_CPP] {
        assert_eq!(refuses(kind, plain(&multiple), "multipleOf"), kind != VLLM);
        assert!(refuses(kind, plain(&overlapping), "oneOf"), "{kind}");
        assert!(refuses(kind, plain(&json!({"not": {}})), "`not`"), "{kind}");

        for (schema, keyword) in [(&multiple, "multipleOf"), (&overlapping, "oneOf")] {
            assert!(refuses(kind, tagged(schema, Enforcement::Strict), keyword));
            constraint::request_field(kind, &tagged(schema, Enforcement::BestEffort)).unwrap();
        }
    }

    let embedded = StructuredOutput::Grammar(format!("start: %json {multiple}"));
    assert!(refuses(VLLM, embedded, "multipleOf"));

    let bounded = plain(&json!({"type": "number", "minimum": 0, "maximum": 1}));
    for (kind, field) in [
        (VLLM, "structured_outputs"),
        (SGLANG, "json_schema"),
        (LLAMA_CPP, "grammar"),
    ] {
        let (path, _) = constraint::request_field(kind, &bounded).unwrap();
        assert_eq!(path.last(), Some(&field));
    }
}

#[test]
fn structured_output_maps_to_protocol_fields() {
    let schema = r#"{"type":"object","properties":{"b":{},"a":{}}}"#;
    let request_with = |constraint: &StructuredOutput| SequenceRequest {
        hash_seed: SEED,
        structured_output: Some(constraint.clone()),
        ..request(1, &[3])
    };

    let choice = StructuredOutput::Choice(vec!["a|b".to_owned(), "say \"c\"\n".to_owned()]);
    let parsed_schema: Value = serde_json::from_str(schema).expect("JSON");
    let any: Value = json!({"type": "object"});
    let non_strict = JsonSchema::new(&parsed_schema, Enforcement::BestEffort);
    let cases = [
        (
            Format::Value(non_strict, ValueSyntax::Json).into(),
            [
                Some(("structured_outputs", json!({"json": parsed_schema}))),
                Some(("json_schema", json!(schema))),
                Some(("json_schema", parsed_schema.clone())),
            ],
        ),
        (
            StructuredOutput::Object,
            [
                Some(("structured_outputs", json!({"json_object": true}))),
                Some(("json_schema", json!(any.to_string()))),
                Some(("json_schema", any)),
            ],
        ),
        (
            StructuredOutput::Regex("a+".to_owned()),
            [
                Some(("structured_outputs", json!({"regex": "a+"}))),
                Some(("regex", json!("a+"))),
                Some((
                    "grammar",
                    json!("r1 ::= (\"a\"){1,}\nr2 ::= r1\nroot ::= r2\n"),
                )),
            ],
        ),
        (
            choice,
            [
                Some((
                    "structured_outputs",
                    json!({"choice": ["a|b", "say \"c\"\n"]}),
                )),
                Some(("regex", json!("(a\\|b|say \"c\"\\n)"))),
                Some((
                    "grammar",
                    json!("r1 ::= (\"a|b\" | \"say \\\"c\\\"\\u000A\")\nroot ::= r1\n"),
                )),
            ],
        ),
        (
            StructuredOutput::Grammar("start: \"a\"".to_owned()),
            [
                Some(("structured_outputs", json!({"grammar": "start: \"a\""}))),
                None,
                None,
            ],
        ),
    ];

    for (constraint, expected) in &cases {
        let request = request_with(constraint);
        for (kind, expected) in [VLLM, SGLANG, LLAMA_CPP].into_iter().zip(expected) {
            let Some((field, value)) = expected else {
                assert!(constraint::request_field(kind, constraint).is_err());
                continue;
            };

            let body = body(kind, &request);
            let params = if kind == SGLANG {
                &body["sampling_params"]
            } else {
                &body
            };
            assert_eq!(params[*field], *value, "{kind}: {constraint:?}");
        }

        assert!(constraint::request_field(OPENAI, constraint).is_err());
    }
}
