//! Tests for request parsing and validation errors.

use serde_json::json;

use super::*;
use crate::chat::validate::MAX_STOP_STRINGS;

fn chat(extra: Value) -> Result<ChatRequest, ValidationError> {
    let mut body = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]});
    for (key, value) in extra.as_object().expect("an object") {
        body[key] = value.clone();
    }
    ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default())
}

fn completion(extra: Value) -> Result<CompletionRequest, ValidationError> {
    let mut body = json!({"model": "m", "prompt": "hi"});
    for (key, value) in extra.as_object().expect("an object") {
        body[key] = value.clone();
    }
    CompletionRequest::parse(body.to_string().as_bytes(), &RequestLimits::default())
}

#[test]
fn parses_every_supported_field() {
    let request = chat(json!({
        "max_completion_tokens": 7, "temperature": 0, "top_p": 0.5, "top_k": -1, "min_p": 0.1, "seed": -2,
        "repetition_penalty": 1.5, "presence_penalty": -2, "frequency_penalty": 2, "logit_bias": {"5": -100},
        "stop": "x", "stop_token_ids": [3], "ignore_eos": true, "min_tokens": 2, "n": 3, "logprobs": true,
        "top_logprobs": 4, "stream": true, "stream_options": {"include_usage": true}, "user": "u",
        "metadata": {"a": "b"}, "store": false, "service_tier": "auto", "tools": [], "tool_choice": "none",
        "parallel_tool_calls": true, "chat_template_kwargs": {"enable_thinking": false},
        "response_format": {"type": "text"}, "modalities": ["text"], "cache_salt": "s", "skip_special_tokens": false,
    }))
    .expect("all supported");

    let expected = CommonParams {
        model: "m".into(),
        max_tokens: Some(7),
        min_tokens: 2,
        sampling: SamplingDefaults {
            temperature: Some(0.0),
            top_p: Some(0.5),
            top_k: Some(0),
            min_p: Some(0.1),
            repetition_penalty: Some(1.5),
        },
        seed: Some(u64::MAX - 1),
        presence_penalty: -2.0,
        frequency_penalty: 2.0,
        logit_bias: vec![(5, -100.0)],
        stop_strings: vec!["x".into()],
        stop_token_ids: vec![3],
        ignore_eos: true,
        skip_special_tokens: false,
        choices: 3,
        logprobs: Some(4),
        response_mode: ResponseMode::Stream {
            include_usage: true,
        },
        cache_salt: Some("s".into()),
        priority: None,
        structured_output: None,
        scalars: request.params.scalars.clone(),
        ..chat(json!({})).expect("valid").params
    };

    assert_eq!(request.params, expected);
    assert_eq!(request.template_kwargs, json!({"enable_thinking": false}));
}

#[test]
fn token_limit_is_positive_and_max_completion_tokens_takes_precedence() {
    for field in ["max_tokens", "max_completion_tokens"] {
        for bad in [
            json!(0),
            json!(-1),
            json!(1e20),
            json!("5"),
            json!(2.5),
            json!(true),
        ] {
            let error = chat(json!({ field: bad })).expect_err("rejected");
            assert_eq!(error.param(), Some(field), "{error}");
        }

        assert_eq!(
            chat(json!({ field: null }))
                .expect("null should select the default")
                .params
                .max_tokens,
            None
        );
    }

    let both = chat(json!({"max_tokens": 5, "max_completion_tokens": 9})).expect("both");
    assert_eq!(both.params.max_tokens, Some(9));
}

#[test]
fn stop_strings_are_bounded() {
    let stops = |count: usize| {
        chat(json!({"stop": vec!["x"; count]})).map(|request| request.params.stop_strings.len())
    };
    assert_eq!(
        (stops(1), stops(MAX_STOP_STRINGS)),
        (Ok(1), Ok(MAX_STOP_STRINGS))
    );
    assert_eq!(
        chat(json!({"stop": null}))
            .expect("null should mean no stop strings")
            .params
            .stop_strings
            .len(),
        0
    );

    let bad = [
        json!(vec!["x"; MAX_STOP_STRINGS + 1]),
        json!(""),
        json!([""]),
        json!("x".repeat(10_000)),
    ];
    for stop in bad {
        assert_eq!(
            chat(json!({ "stop": stop })).expect_err("rejected").param(),
            Some("stop")
        );
    }
}

#[test]
fn accepts_all_four_prompt_forms_and_rejects_suffix() {
    use PromptInput::{Text, Tokens};
    let prompts =
        |value: Value| completion(json!({ "prompt": value })).map(|request| request.prompts);

    assert_eq!(prompts(json!("a")), Ok(vec![Text("a".into())]));
    assert_eq!(
        prompts(json!(["a", "b"])),
        Ok(vec![Text("a".into()), Text("b".into())])
    );
    assert_eq!(prompts(json!([1, 2])), Ok(vec![Tokens(vec![1, 2])]));
    assert_eq!(
        prompts(json!([[1], [2]])),
        Ok(vec![Tokens(vec![1]), Tokens(vec![2])])
    );

    for bad in [json!([]), json!(5), json!({}), json!([1, "a"])] {
        assert_eq!(prompts(bad).expect_err("rejected").param(), Some("prompt"));
    }
    assert_eq!(
        prompts(json!([[]])).expect_err("rejected").param(),
        Some("prompt[0]")
    );

    assert!(
        completion(json!({"echo": true, "best_of": 1}))
            .is_ok_and(|request| request.params.output.echo)
    );

    for (field, value) in [
        ("suffix", json!("x")),
        ("best_of", json!(2)),
        ("echo", json!(1)),
        ("tools", json!([1])),
    ] {
        assert_eq!(
            completion(json!({ field: value }))
                .expect_err("rejected")
                .param(),
            Some(field)
        );
    }
}

#[test]
fn unsupported_fields_are_rejected_by_name() {
    let fields = [
        ("functions", json!([{"name": "f"}])),
        ("modalities", json!(["text", "audio"])),
        ("audio", json!({})),
        ("web_search_options", json!({})),
        ("use_beam_search", json!(true)),
        ("regex", json!("a+")),
        ("kv_transfer_params", json!({})),
        ("chat_template", json!("x")),
    ];
    for (field, value) in fields {
        let error = chat(json!({ field: value })).expect_err(field);
        assert_eq!(error.param(), Some(field));
        assert!(error.code().ends_with("_parameter"), "{error}");
        assert!(
            chat(json!({ field: null })).is_ok(),
            "null is absent: {field}"
        );
    }

    assert_eq!(
        chat(json!({"stream_options": {"include_usage": true}}))
            .expect_err("stream_options should require stream")
            .param(),
        Some("stream_options")
    );
}

#[test]
fn unknown_fields_hints_and_neutral_values_change_nothing() {
    let part = json!({"type": "text", "text": "hi", "cache_control": {"type": "ephemeral"}});
    let mut request = chat(json!({
        "messages": [{"role": "user", "content": [part], "parsed": {}, "annotations": [1]}],
        "x": 1, "store": true, "service_tier": "flex", "verbosity": "low", "prediction": {},
        "use_beam_search": false, "n_probs": 0.0, "functions": [], "top_logprobs": 0,
        "add_generation_prompt": true, "echo": false, "bad_words": [], "typical_p": 1,
    }));

    let scalars = std::mem::take(&mut request.as_mut().expect("valid").params.scalars);
    let validated = json!({"top_logprobs": 0, "add_generation_prompt": true, "echo": false});
    assert_eq!(Value::from(scalars), validated);
    assert_eq!(request, chat(json!({})));
}

#[test]
fn reasoning_effort_sets_template_variables() {
    let kwargs = |extra| chat(extra).expect("valid").template_kwargs;
    assert_eq!(
        kwargs(json!({"reasoning_effort": "none"})),
        json!({"enable_thinking": false, "thinking": false, "reasoning_effort": "none"})
    );
    let explicit = json!({"enable_thinking": false});
    assert_eq!(
        kwargs(json!({"reasoning_effort": "low", "chat_template_kwargs": explicit})),
        json!({"enable_thinking": false, "thinking": false, "reasoning_effort": "low"})
    );
}

#[test]
fn history_accepts_reasoning_refusals_and_null_content() {
    let request = chat(json!({"messages": [
        {"role": "assistant", "content": "a", "reasoning": "b"},
        {"role": "assistant", "content": null, "refusal": "no"},
        {"role": "assistant", "content": null},
    ]}));
    let messages = request.expect("valid").messages;
    assert_eq!(messages[0]["reasoning_content"], "b");
    assert_eq!(messages[1]["content"], "no");
    assert_eq!(messages[2]["content"], "");
}
