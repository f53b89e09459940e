//! Fuzzes the response streams of remote engines, from server-sent events to output tokens.
//!
//! The header bytes select the protocol, the request's options and its token limit.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use serde_json::{Value, json};
use starling_backend_remote::fuzzing::parse_response;
use starling_backend_remote::sse::SseDecoder;
use starling_backend_remote::{SERVERS, TextCodec};
use starling_engine::{SequenceDelta, SequenceId, SequenceRequest};
use starling_fuzz::json::JsonMutator;
use starling_fuzz::model::{self, EOS};
use starling_fuzz::{flags, seeds, select, split_input};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::codec::Codec;
use starling_protocol::pass_through::{EngineApi, PassThroughRequest};
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

/// The vocabulary size of the recorded model.
const VOCAB_SIZE: u32 = 49_152;
const STOP_TOKEN: TokenId = 2;

static EXAMPLES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    seeds::json_literals(&[
        "actors/engines/servers/src/generic",
        "actors/engines/servers/src/llama_cpp",
        "actors/engines/servers/src/registry",
        "actors/engines/servers/src/sglang",
        "actors/engines/servers/src/trtllm",
        "actors/engines/servers/src/vllm",
    ])
});
static MUTATOR: LazyLock<JsonMutator> = LazyLock::new(|| JsonMutator::new(&EXAMPLES));
static CODEC: LazyLock<Arc<TextCodec>> = LazyLock::new(|| {
    let codec = TextCodec::new(&model::bundle(&[]), &[EOS], VOCAB_SIZE);
    Arc::new(codec.expect("tokenizer should load"))
});

fuzz_target!(init: add_seeds(), |input| run(input));
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    MUTATOR.mutate(data, size, max_size, seed)
});

fn add_seeds() {
    for (protocol, engine) in (0..).zip(["vllm", "sglang"]) {
        let mut deltas = Vec::new();
        for exchange in seeds::recorded_exchanges(engine) {
            let events = parse_events(exchange.response.as_bytes());
            seeds::add([protocol, 0, 8], &exchange.response);
            seeds::add([protocol, 1, 8], json!(events).to_string());

            let request = build_request(0, 9);
            deltas.extend(parse_response(
                *select(SERVERS, protocol),
                &request,
                &CODEC,
                &events,
            ));
        }

        // A parser that rejected everything would pass all other checks.
        assert!(
            deltas.iter().any(|delta| !delta.tokens.is_empty()),
            "no recording of {engine} is parsed"
        );
    }

    for protocol in 0..SERVERS.len() as u8 {
        for events in EXAMPLES.windows(2) {
            seeds::add([protocol, 1, 8], json!(events).to_string());
        }
    }

    // The recordings have no streamed chat.
    let call = json!({"index": 0, "id": "a", "function": {"name": "f", "arguments": "{"}});
    let logprob = json!({"token": "a", "logprob": -1, "top_logprobs": [{"token": "b"}]});
    let choice = json!({
        "delta": {"content": "a", "reasoning": "b", "tool_calls": [call]},
        "logprobs": {"content": [logprob]}, "finish_reason": "tool_calls",
    });
    seeds::add([0, 4, 8], json!([{"choices": [choice]}]).to_string());
}

fn run(input: &[u8]) {
    let ([protocol, options, max_tokens], body) = split_input(input);
    let protocol = *select(SERVERS, protocol);
    let request = build_request(options, u32::from(max_tokens % 16) + 1);
    // The mutator can edit a stream that is given as a JSON array of its events.
    let events = serde_json::from_slice(body).unwrap_or_else(|_| parse_events(body));

    let deltas = parse_response(protocol, &request, &CODEC, &events);
    if request.codec.is_pass_through() {
        return check_tool_calls(&deltas);
    }

    let tokens = deltas.iter().flat_map(|delta| &delta.tokens);
    let output: Vec<_> = tokens.map(|token| token.id).collect();
    let max_tokens = request.stop.max_tokens as usize;
    assert!(output.len() <= max_tokens, "{output:?} exceeds the limit");
    assert!(output.iter().all(|id| *id < VOCAB_SIZE), "{output:?}");
    assert!(!output.iter().rev().skip(1).any(|id| *id == STOP_TOKEN));

    let last = deltas.last().filter(|delta| delta.finish.is_some());
    if let Some(last) = last.filter(|last| last.finish == Some(FinishReason::Stop)) {
        assert!(!last.tokens.is_empty(), "the stop token is missing");
    }
    match protocol.name() {
        "vllm" if last.is_some() => check_vllm_output(&events, &output, max_tokens),
        "sglang" => check_sglang_counts(&events, &deltas),
        _ => {}
    }
}

fn build_request(options: u8, max_tokens: u32) -> SequenceRequest {
    let [has_logprobs, scores_prompt, is_pass_through] = flags(options);
    let pass_through = PassThroughRequest {
        api: EngineApi::Chat,
        body: "{}".into(),
        extensions: Vec::new(),
        estimated_prompt_tokens: 1,
        has_media: false,
        shape: Default::default(),
    };

    SequenceRequest {
        id: SequenceId(0),
        prompt: [3, 4, 5].into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(0),
        sampling: SamplingParams {
            prompt_logprobs: scores_prompt.then_some(1),
            ..SamplingParams::greedy()
        },
        stop: StopParams {
            max_tokens,
            min_tokens: 0,
            token_ids: vec![STOP_TOKEN],
            ignore_eos: false,
        },
        logprobs: has_logprobs.then_some(2),
        priority: 0,
        structured_output: None,
        codec: if is_pass_through {
            Codec::PassThrough(Arc::new(pass_through))
        } else {
            Codec::Gateway
        },
        media: Vec::new(),
        trace_parent: None,
    }
}

fn parse_events(stream: &[u8]) -> Vec<Value> {
    let decode = |chunk_size| {
        let mut decoder = SseDecoder::default();
        let mut events = Vec::new();
        for chunk in stream.chunks(chunk_size) {
            decoder.push(chunk, &mut events).expect("event should fit");
        }
        events
    };

    let events = decode(usize::MAX);
    assert_eq!(events, decode(3), "events depend on chunking");
    let parsed = events.iter().map(|event| serde_json::from_slice(event));
    parsed.map_while(Result::ok).collect()
}

/// A finished output has every token that vLLM sent, up to a stop token or the limit.
fn check_vllm_output(events: &[Value], output: &[TokenId], max_tokens: usize) {
    let lists = events.iter().map(|event| &event["choices"][0]["token_ids"]);
    let sent = lists.filter_map(Value::as_array).flatten().take(max_tokens);

    for (position, id) in sent.enumerate() {
        assert_eq!(*id, json!(output.get(position)), "token {position}");
        if *id == STOP_TOKEN {
            break;
        }
    }
}

/// Each delta before the last brings the output to a length that SGLang reported.
fn check_sglang_counts(events: &[Value], deltas: &[SequenceDelta]) {
    let mut reports = events.iter().map(|event| &event["meta_info"]);
    let mut length = 0;
    for delta in deltas.iter().filter(|delta| delta.finish.is_none()) {
        length += delta.tokens.len();
        assert!(reports.any(|report| report["completion_tokens"] == length));
    }
}

/// Calls are numbered in order, and each is named before its arguments arrive.
fn check_tool_calls(deltas: &[SequenceDelta]) {
    let outputs = deltas.iter().flat_map(|delta| &delta.parsed);
    let mut num_calls = 0;
    for call in outputs.flat_map(|output| &output.tool_calls) {
        if call.name.is_some() {
            assert_eq!(call.index, num_calls);
            num_calls += 1;
        }
        assert!(call.index < num_calls);
    }
}
