//! Tests that streaming and non-streaming responses are well formed and agree.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use starling_protocol::generate::GenerateFrame;
use starling_protocol::sampling::{FinishReason, SampledToken, TokenLogprob};

use super::harness::{TestGateway, TestServer, read_to_end};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame};
use crate::{GatewayConfig, Limits};

fn cluster_with_frames(frames: Vec<GenerateFrame>) -> Arc<MockCluster> {
    MockCluster::new(move |_| MockResponse::frames(frames.clone()))
}

#[tokio::test]
async fn stream_has_text_finish_reason_usage_and_done() {
    let text = "삼겹살🙂é";
    let cluster = MockCluster::new(move |_| MockResponse::text(text, FinishReason::Stop));
    let response = TestGateway::new(&cluster)
        .chat(json!({"stream": true, "stream_options": {"include_usage": true}}))
        .await;

    assert_eq!(response.headers["content-type"], "text/event-stream");
    assert_eq!(
        response.streamed_choices(1),
        [(text.to_owned(), vec!["stop".to_owned()])]
    );

    let events = response.events();
    assert_eq!(
        events[0]["choices"][0]["delta"],
        json!({"role": "assistant", "content": ""})
    );
    assert_eq!(events[0]["object"], "chat.completion.chunk");
    assert!(
        events[..events.len() - 2]
            .iter()
            .all(|event| event["usage"].is_null())
    );

    let end = &events[events.len() - 3..];
    assert_eq!(end[0]["choices"][0]["finish_reason"], "stop");
    assert_eq!(end[1]["choices"], json!([]));
    assert_eq!(end[1]["usage"]["completion_tokens"], text.len() + 1);
    assert_eq!(end[2], "[DONE]");
}

#[tokio::test]
async fn stop_strings_and_single_token_outputs_match_in_both_modes() {
    let cases = [
        (
            json!({"stop": ["re", "he"]}),
            MockResponse::text("there", FinishReason::Stop),
            ("t", "stop"),
        ),
        (
            json!({"stop": ["he", "re"]}),
            MockResponse::text("there", FinishReason::Length),
            ("t", "stop"),
        ),
        (
            json!({"max_tokens": 1}),
            MockResponse::text("a", FinishReason::Length),
            ("a", "length"),
        ),
        (
            json!({"max_tokens": 1}),
            MockResponse::frames(vec![frame(
                0,
                &[byte_token(0xC3)],
                Some(FinishReason::Length),
            )]),
            ("\u{FFFD}", "length"),
        ),
    ];

    for (fields, script, (text, finish)) in cases {
        let crate::fixtures::cluster::MockFrames::List(list) = script.frames else {
            unreachable!("every case uses MockFrames::List")
        };
        let frames: Vec<_> = list
            .into_iter()
            .map(|frame| frame.expect("valid"))
            .collect();
        let gateway = TestGateway::new(&cluster_with_frames(frames));

        let unary = gateway.chat(fields.clone()).await.json();
        assert_eq!(unary["choices"][0]["message"]["content"], text);
        assert_eq!(unary["choices"][0]["finish_reason"], finish);

        let mut streaming = fields;
        streaming["stream"] = json!(true);
        let response = gateway.chat(streaming).await;
        assert_eq!(
            response.streamed_choices(1),
            [(text.to_owned(), vec![finish.to_owned()])]
        );
    }
}

#[tokio::test]
async fn stop_string_cancels_generation() {
    let cluster = MockCluster::new(|_| {
        MockResponse::hang(vec![frame(
            0,
            &[byte_token(b'a'), byte_token(b'.'), byte_token(b'b')],
            None,
        )])
    });
    let response = TestGateway::new(&cluster)
        .chat(json!({"stop": "."}))
        .await
        .json();
    assert_eq!(response["choices"][0]["message"]["content"], "a");
    assert_eq!(response["usage"]["completion_tokens"], 2);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn choices_are_independent_and_usage_is_summed() {
    let frames = vec![
        frame(1, &[byte_token(0xC3)], None),
        frame(0, &[byte_token(b'a'), byte_token(b'b')], None),
        frame(1, &[byte_token(0xA9)], None),
        frame(0, &[byte_token(b'c')], Some(FinishReason::Length)),
        frame(
            1,
            &[byte_token(b'x'), byte_token(b'y'), IM_END],
            Some(FinishReason::Stop),
        ),
    ];
    let cluster = MockCluster::new(move |call| match call.part.index {
        0 => MockResponse::text("z", FinishReason::Length),
        _ => MockResponse::frames(frames.clone()),
    });
    let gateway = TestGateway::new(&cluster);

    let unary = gateway.chat(json!({"n": 3})).await.json();
    let texts: Vec<_> = (0..3)
        .map(|index| unary["choices"][index]["message"]["content"].clone())
        .collect();
    assert_eq!(texts, ["z", "abc", "éxy"]);
    assert_eq!(unary["usage"]["completion_tokens"], 9);

    let stream = gateway.chat(json!({"n": 3, "stream": true})).await;
    let expected = [
        ("z".to_owned(), vec!["length".to_owned()]),
        ("abc".to_owned(), vec!["length".to_owned()]),
        ("éxy".to_owned(), vec!["stop".to_owned()]),
    ];
    assert_eq!(stream.streamed_choices(3), expected);
    let roles = stream
        .events()
        .iter()
        .filter(|event| event["choices"][0]["delta"]["role"].is_string())
        .count();
    assert_eq!(roles, 3);
}

#[tokio::test]
async fn logprobs_have_one_entry_per_token_in_both_modes() {
    let text = "aE삼b";
    let frames: Vec<_> = text
        .bytes()
        .enumerate()
        .map(|(index, b)| GenerateFrame {
            tokens: vec![SampledToken {
                id: byte_token(b),
                logprob: Some(-(index as f32)),
                top: vec![
                    TokenLogprob {
                        id: byte_token(b),
                        logprob: -0.5,
                    },
                    TokenLogprob {
                        id: byte_token(b'z'),
                        logprob: f32::NEG_INFINITY,
                    },
                ],
            }],
            ..frame(
                0,
                &[],
                (index + 1 == text.len()).then_some(FinishReason::Length),
            )
        })
        .collect();
    let gateway = TestGateway::new(&cluster_with_frames(frames));

    let fields = json!({"logprobs": true, "top_logprobs": 2, "stop": ["END"]});
    let unary = gateway.chat(fields.clone()).await.json();
    let entries = unary["choices"][0]["logprobs"]["content"]
        .as_array()
        .expect("entries")
        .clone();
    assert_eq!(entries.len(), text.len());
    let bytes: Vec<Value> = entries
        .iter()
        .map(|entry| entry["bytes"][0].clone())
        .collect();
    assert_eq!(bytes, text.bytes().map(Value::from).collect::<Vec<_>>());
    assert_eq!(
        entries[1]["top_logprobs"][1],
        json!({"token": "z", "logprob": -9999, "bytes": [b'z']})
    );

    let mut streaming = fields;
    streaming["stream"] = json!(true);
    let streamed: Vec<Value> = gateway
        .chat(streaming)
        .await
        .events()
        .iter()
        .filter_map(|event| {
            event["choices"][0]["logprobs"]["content"]
                .as_array()
                .cloned()
        })
        .flatten()
        .collect();
    assert_eq!(streamed, entries);

    let raw = gateway.completions(json!({"logprobs": 1})).await.json();
    let logprobs = &raw["choices"][0]["logprobs"];
    assert_eq!(logprobs["text_offset"], json!([0, 1, 2, 2, 2, 3]));
    assert_eq!(
        logprobs["tokens"].as_array().expect("tokens").len(),
        text.len()
    );
    assert_eq!(logprobs["top_logprobs"][0]["a"], -0.5);

    // Invalid UTF-8 is escaped so that distinct tokens have distinct keys.
    assert_eq!(logprobs["tokens"][2], "bytes:\\xec");
    assert_eq!(
        logprobs["top_logprobs"][2],
        json!({"bytes:\\xec": -0.5, "z": -9999})
    );
}

#[tokio::test]
async fn text_completion_top_logprobs_include_the_sampled_token() {
    let token = |id, top| SampledToken {
        id,
        logprob: Some(-3.0),
        top,
    };
    let tokens = vec![
        token(
            byte_token(b'a'),
            vec![TokenLogprob {
                id: byte_token(b'b'),
                logprob: -0.5,
            }],
        ),
        token(byte_token(b'c'), Vec::new()),
    ];
    let frames = vec![GenerateFrame {
        tokens,
        ..frame(0, &[], Some(FinishReason::Length))
    }];

    let raw = TestGateway::new(&cluster_with_frames(frames))
        .completions(json!({"logprobs": 1}))
        .await
        .json();
    assert_eq!(
        raw["choices"][0]["logprobs"]["top_logprobs"],
        json!([{"b": -0.5, "a": -3}, {"c": -3}])
    );
}

#[tokio::test]
async fn stream_is_a_well_formed_chunked_body() {
    let cluster = MockCluster::new(|_| MockResponse::text("hello", FinishReason::Stop));
    let server = TestServer::new(&cluster, GatewayConfig::default()).await;
    let raw = read_to_end(server.send_chat(json!({"stream": true})).await).await;
    let (head, mut rest) = raw.split_once("\r\n\r\n").expect("a head");
    assert!(
        head.starts_with("HTTP/1.1 200") && head.contains("transfer-encoding: chunked"),
        "{head}"
    );
    let mut body = String::new();
    loop {
        let (size, after) = rest.split_once("\r\n").expect("a chunk size");
        let size = usize::from_str_radix(size, 16).expect("hexadecimal");
        body.push_str(&after[..size]);
        rest = after[size..].strip_prefix("\r\n").expect("a chunk's end");
        if size == 0 {
            break;
        }
    }
    assert!(
        rest.is_empty() && body.ends_with("data: [DONE]\n\n"),
        "{body}"
    );
}

#[tokio::test(start_paused = true)]
async fn idle_stream_gets_keep_alives_until_the_deadline() {
    let cluster =
        MockCluster::new(|_| MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]));
    let config = GatewayConfig {
        limits: Limits {
            sse_keep_alive: std::time::Duration::from_millis(100),
            ..Limits::default()
        },
        request_timeout: Some(Duration::from_secs(1)),
        ..Default::default()
    };
    let gateway = TestGateway::with_config(&cluster, config);
    let response = gateway.chat(json!({"stream": true})).await;
    assert!(response.text().contains(": keep-alive\n\n"));
    assert_eq!(
        response.events().last().expect("an error")["error"]["code"],
        "deadline_exceeded"
    );
    let unary = gateway.chat(json!({})).await;
    assert_eq!(unary.status, 504);
    cluster.wait_for_running(0).await;
}
