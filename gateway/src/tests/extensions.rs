//! Tests vLLM's extensions to chat and text completions.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_protocol::sampling::{FinishReason, TokenLogprob};

use super::harness::{TestGateway, chat_body};
use crate::GatewayConfig;
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame, token};

fn ids(text: &str) -> Vec<u32> {
    text.bytes().map(byte_token).collect()
}

/// Generates "xy" and a stop token. The most likely token at every prompt position is "b".
fn cluster() -> Arc<MockCluster> {
    MockCluster::new(|call| {
        let mut first = frame(0, &ids("x"), None);
        if call.spec.sampling.prompt_logprobs.is_some() {
            first.prompt_logprobs = call.spec.prompt.iter().copied().map(token).collect();
            first.prompt_logprobs[0].logprob = None;
            for scored in &mut first.prompt_logprobs[1..] {
                scored.top = vec![TokenLogprob {
                    id: byte_token(b'b'),
                    logprob: -0.5,
                }];
            }
        }
        let last = frame(0, &[IM_END], Some(FinishReason::Stop));
        MockResponse::frames(vec![first, frame(0, &ids("y"), None), last])
    })
}

async fn complete(request: Value) -> Value {
    let response = TestGateway::new(&cluster()).completions(request).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["choices"][0].take()
}

#[tokio::test]
async fn echo_with_logprobs_covers_prompt_and_output() {
    let choice = complete(json!({"prompt": "ab", "echo": true, "logprobs": 1})).await;
    let logprobs = &choice["logprobs"];
    assert_eq!(choice["text"], "abxy");
    assert_eq!(logprobs["tokens"], json!(["a", "b", "x", "y"]));
    assert_eq!(logprobs["text_offset"], json!([0, 1, 2, 3]));
    assert!(logprobs["token_logprobs"][0].is_null() && logprobs["top_logprobs"][0].is_null());
    assert_eq!(logprobs["top_logprobs"][1], json!({"b": -0.5}));
}

#[tokio::test]
async fn zero_max_tokens_returns_only_the_truncated_prompt() {
    let request =
        json!({"prompt": "abc", "echo": true, "max_tokens": 0, "truncate_prompt_tokens": 2});
    let choice = complete(request).await;
    assert_eq!(choice["text"], "bc");
    assert_eq!(choice["finish_reason"], "length");
}

#[tokio::test]
async fn truncation_accepts_text_far_longer_than_the_context() {
    let request = json!({"prompt": "a ".repeat(20_000), "truncate_prompt_tokens": -1});
    assert_eq!(complete(request).await["text"], "xy");
}

#[tokio::test]
async fn prompt_logprobs_rank_the_top_tokens() {
    let choice = complete(json!({"prompt": "abc", "prompt_logprobs": 1})).await;
    let entry =
        |position: usize, byte| &choice["prompt_logprobs"][position][byte_token(byte).to_string()];
    assert!(choice["prompt_logprobs"][0].is_null());
    assert_eq!(entry(1, b'b')["rank"], 1);
    assert_eq!(entry(2, b'c')["decoded_token"], "c");
    assert_eq!(
        *entry(2, b'b'),
        json!({"logprob": -0.5, "rank": 1, "decoded_token": "b"})
    );
}

#[tokio::test]
async fn engine_that_omits_prompt_logprobs_fails_the_request() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    let response = TestGateway::new(&cluster)
        .chat(json!({"prompt_logprobs": 0}))
        .await;
    assert!(response.status.is_server_error());
}

#[tokio::test]
async fn returned_token_ids_align_with_logprobs() {
    let request = json!({"prompt": "ab", "logprobs": 0, "return_token_ids": true, "return_tokens_as_token_ids": true});
    let choice = complete(request).await;
    assert_eq!(choice["prompt_token_ids"], json!(ids("ab")));
    assert_eq!(
        choice["token_ids"],
        json!([ids("xy"), vec![IM_END]].concat())
    );
    assert_eq!(
        choice["logprobs"]["tokens"][2],
        format!("token_id:{IM_END}")
    );
}

#[tokio::test]
async fn stop_string_can_be_included() {
    let choice =
        complete(json!({"stop": "y", "include_stop_str_in_output": true, "logprobs": 0})).await;
    assert_eq!(choice["text"], "xy");
    assert_eq!(choice["stop_reason"], "y");
    assert_eq!(choice["logprobs"]["tokens"], json!(["x", "y"]));
}

#[tokio::test]
async fn final_message_is_continued_and_echoed() {
    let request = json!({
        "messages": [{"role": "assistant", "content": "Once"}], "continue_final_message": true,
        "echo": true, "return_prompt_text": true, "request_id": "mine",
    });
    let response = TestGateway::new(&cluster()).chat(request).await.json();
    assert_eq!(response["prompt_text"], "<|im_start|>assistant\nOnce");
    assert_eq!(response["choices"][0]["message"]["content"], "Oncexy");
    assert_eq!(response["id"], "chatcmpl-mine");
}

#[tokio::test]
async fn continuous_usage_is_in_every_chunk() {
    let options = json!({"include_usage": true, "continuous_usage_stats": true});
    let request = json!({"stream": true, "stream_options": options});
    let events = TestGateway::new(&cluster()).chat(request).await.events();
    let counts = events
        .iter()
        .filter_map(|event| event["usage"]["completion_tokens"].as_u64());
    assert_eq!(counts.collect::<Vec<_>>(), [0, 1, 2, 3, 3]);
}

#[tokio::test]
async fn text_completions_default_to_16_tokens() {
    let cluster = cluster();
    let gateway = TestGateway::new(&cluster);
    gateway.completions(json!({})).await;
    gateway.completions(json!({"max_tokens": null})).await;
    assert_eq!(cluster.calls()[0].spec.stop.max_tokens, 16);
    assert!(cluster.calls()[1].spec.stop.max_tokens > 16);
}

#[tokio::test]
async fn extra_params_are_forwarded_without_engine_internals() {
    let cluster = cluster();
    let gateway = TestGateway::new(&cluster);
    let response = gateway
        .chat(json!({"vllm_xargs": {"kv_transfer_params": "x"}}))
        .await;
    assert_eq!(
        response.error_param().as_deref(),
        Some("vllm_xargs.kv_transfer_params")
    );
    gateway.chat(json!({"bad_words": ["a"]})).await;
    assert!(cluster.calls()[0].spec.sampling.extra.contains("bad_words"));
}

#[tokio::test]
async fn context_overflow_uses_the_wording_that_clients_detect() {
    let gateway = TestGateway::new(&cluster());
    for request in [
        json!({"prompt": "a ".repeat(20_000)}),
        json!({"prompt": vec![7; 20_000]}),
    ] {
        let text = gateway.completions(request).await.text();
        assert!(
            text.contains("prompt is too long") && text.contains("maximum context length is"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn tokenize_round_trips_empty_and_oversize_text() {
    let gateway = TestGateway::new(&cluster());
    for text in [String::new(), "a ".repeat(40_000)] {
        let request = json!({"prompt": text});
        let response = gateway.post("/tokenize", request.to_string()).await;
        assert_eq!(response.json()["count"], text.len());
        assert_eq!(
            gateway.post("/detokenize", response.text()).await.json(),
            request
        );
    }
    let response = gateway.post("/detokenize", r#"{"tokens": [99999]}"#).await;
    assert_eq!(response.error_param().as_deref(), Some("tokens"));
}

#[tokio::test]
async fn tokenized_messages_equal_the_chat_prompt() {
    let cluster = cluster();
    let gateway = TestGateway::new(&cluster);
    let body = chat_body(json!({"return_token_strs": true}));
    let response = gateway.post("/tokenize", body).await.json();
    gateway.chat(json!({})).await;
    assert_eq!(response["tokens"], json!(cluster.calls()[0].spec.prompt));
    assert_eq!(response["token_strs"][0], "<|im_start|>");
}

#[tokio::test]
async fn invocations_serves_chat_and_text_completions() {
    let gateway = TestGateway::new(&cluster());
    for (extra, object) in [
        (json!({}), "chat.completion"),
        (json!({"prompt": "a"}), "text_completion"),
    ] {
        let response = gateway.post("/invocations", chat_body(extra)).await;
        assert_eq!(response.json()["object"], object);
    }
}

#[tokio::test]
async fn per_request_metrics_are_opt_in() {
    for per_request_metrics in [false, true] {
        let config = GatewayConfig {
            per_request_metrics,
            ..GatewayConfig::default()
        };
        let response = TestGateway::with_config(&cluster(), config)
            .chat(json!({}))
            .await;
        assert_eq!(
            response.json()["metrics"]["mean_itl_ms"].is_number(),
            per_request_metrics
        );
    }
}

#[tokio::test]
async fn continued_reasoning_is_returned_under_both_names() {
    let cluster = MockCluster::new(|_| MockResponse::text("so</think>42", FinishReason::Stop));
    let content = format!("<think>{}", "hmm, ".repeat(20));
    let request = json!({
        "messages": [{"role": "assistant", "content": content}], "continue_final_message": true,
    });
    let response = TestGateway::new(&cluster).chat(request).await.json();
    let message = &response["choices"][0]["message"];
    let fields = ["reasoning", "reasoning_content", "content"];
    assert_eq!(fields.map(|field| &message[field]), ["so", "so", "42"]);
}

#[tokio::test]
async fn nested_fields_act_as_their_top_level_synonyms_or_are_refused() {
    let cluster = MockCluster::new(|_| MockResponse::text("a", FinishReason::Stop));
    let gateway = TestGateway::new(&cluster);
    let nvext = json!({"cache_salt": "x", "ignore_eos": true, "use_raw_prompt": false});

    for fields in [
        json!({"seed": 1, "cache_salt": "x", "ignore_eos": true, "reasoning_effort": "high"}),
        json!({"seed": 1, "nvext": nvext, "ignore_eos": true, "reasoning": {"effort": "high"}}),
    ] {
        assert_eq!(gateway.chat(fields).await.status, 200);
    }
    let calls = cluster.calls();
    assert!(calls[1].spec.cache_salt.is_some());
    assert_eq!(calls[1].spec, calls[0].spec);

    for (fields, param) in [
        (
            json!({"nvext": nvext, "cache_salt": "y"}),
            "nvext.cache_salt",
        ),
        (json!({"nvext": {"token_data": [1]}}), "nvext.token_data"),
    ] {
        assert_eq!(gateway.chat(fields).await.error_param().unwrap(), param);
    }
}
