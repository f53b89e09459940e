//! Tests prompt logprobs and engine-specific parameters.

use std::time::Instant;

use starling_engine::SequenceDelta;

use super::*;
use crate::engine::sequence::RemoteSequence;

fn unsalted_request() -> SequenceRequest {
    SequenceRequest {
        hash_seed: SEED,
        ..request(1, &[3, 4])
    }
}

fn scoring_request() -> SequenceRequest {
    let mut request = unsalted_request();
    request.sampling.prompt_logprobs = Some(1);
    request
}

fn first_delta(kind: ServerKind, event: &Value) -> Result<Option<SequenceDelta>, SequenceError> {
    let request = scoring_request();
    let chunk = kind.response_parser(&request, &codec()).parse_event(event);
    RemoteSequence::new(request, 0, Instant::now()).apply_chunk(chunk.expect("parses"), &codec())
}

#[test]
fn prompt_logprobs_arrive_with_the_first_token() {
    let top = json!([null, {"token_id:4": -2.0, "token_id:8": -0.5}, {"token_id:9": -1.0}]);
    let names = ["token_id:3", "token_id:4", "token_id:9"];
    let logprobs =
        json!({"tokens": names, "token_logprobs": [null, -2.0, -1.0], "top_logprobs": top});
    let vllm = json!({"choices": [{"logprobs": logprobs}]});
    let sglang = json!({"output_ids": [9], "meta_info": {
        "completion_tokens": 1,
        "input_token_logprobs": [[null, 3, null], [-2.0, 4, null]],
        "input_top_logprobs": [null, [[-0.5, 8, null]]],
    }});

    for (kind, event) in [(VLLM, vllm), (SGLANG, sglang)] {
        let delta = first_delta(kind, &event)
            .expect("valid")
            .expect("has a token");

        let scored = &delta.prompt_logprobs;
        assert_eq!((scored[0].logprob, scored[1].logprob), (None, Some(-2.0)));
        assert_eq!(
            scored[1].top,
            [TokenLogprob {
                id: 8,
                logprob: -0.5
            }]
        );
        assert_eq!((delta.tokens.len(), delta.tokens[0].id), (1, 9));
    }
}

#[test]
fn missing_prompt_logprobs_are_an_error() {
    let event = json!({"choices": [{"prompt_token_ids": [3, 4], "token_ids": [9]}]});
    assert!(first_delta(VLLM, &event).is_err());
    let param = unsupported_param(LLAMA_CPP, &scoring_request(), SEED);
    assert_eq!(param, Some("prompt_logprobs"));
}

#[test]
fn extra_params_reach_only_the_engine_that_implements_them() {
    for (kind, name, value) in [
        (VLLM, "bad_words", json!(["a"])),
        (LLAMA_CPP, "typical_p", json!(0.5)),
    ] {
        let mut request = unsalted_request();
        request.sampling.extra.insert(name, &value);
        assert_eq!(unsupported_param(kind, &request, SEED), None);
        assert_eq!(body(kind, &request)[name], value);
        assert_eq!(unsupported_param(SGLANG, &request, SEED), Some(name));
    }
}
