//! Tests that parsers keep tokens and logprobs in position, and fail on inconsistent events.

use std::time::Instant;

use starling_protocol::sampling::FinishReason;

use super::*;
use crate::engine::sequence::RemoteSequence;
use crate::shared::protocol::stream_parser::StreamParser;

fn parser(kind: ServerKind) -> Box<dyn ResponseParser> {
    let request = SequenceRequest {
        logprobs: Some(1),
        ..request(1, &[3, 4])
    };
    kind.response_parser(&request, &codec())
}

/// Builds an event in which the logprob of each token in `scored` is its negated ID.
fn sglang_event(total: usize, ids: &[TokenId], scored: &[TokenId]) -> Value {
    let entry = |id: &TokenId| json!([-f64::from(*id), id, null]);
    let chosen: Vec<_> = scored.iter().map(entry).collect();
    let top: Vec<_> = chosen.iter().map(|entry| [entry]).collect();
    json!({"output_ids": ids, "meta_info": {
        "completion_tokens": total, "output_token_logprobs": chosen, "output_top_logprobs": top,
    }})
}

#[test]
fn sglang_lists_are_read_by_position() {
    for second in [
        sglang_event(3, &[7, 8, 9, 10], &[7, 8, 9, 10, 11]),
        sglang_event(3, &[8, 9], &[7, 8, 9, 10]),
        sglang_event(3, &[8, 9], &[8, 9]),
    ] {
        let mut parser = parser(SGLANG);
        let first = sglang_event(1, &[7, 8], &[7, 8]);
        assert_eq!(ids(&parser.parse_event(&first).unwrap()), [7]);

        let chunk = parser.parse_event(&second).unwrap();
        assert_eq!(ids(&chunk), [8, 9]);
        for token in chunk.tokens {
            assert_eq!(token.logprob, Some(-(token.id as f32)));
            assert_eq!(token.top[0].id, token.id);
        }
    }
}

#[test]
fn inconsistent_sglang_event_fails_the_stream() {
    let mut overlong_final = sglang_event(3, &[7, 8, 9, 10], &[9]);
    overlong_final["meta_info"]["finish_reason"] = json!({"type": "length"});

    for (event, reason) in [
        (sglang_event(1, &[7], &[7]), "counts 1"),
        (sglang_event(4, &[10], &[10]), "1 entries in output_ids"),
        (sglang_event(3, &[9, 10], &[9]), "2 entries in output_ids"),
        (sglang_event(3, &[9, 10, 11], &[11]), "contradict"),
        (sglang_event(4, &[9, 10], &[10]), "output_token_logprobs"),
        (sglang_event(3, &[9], &[10]), "another token"),
        (overlong_final, "4 entries in output_ids"),
    ] {
        let mut parser = parser(SGLANG);
        parser
            .parse_event(&sglang_event(2, &[7, 8], &[7, 8]))
            .unwrap();

        let error = parser.parse_event(&event).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn sglang_output_may_repeat_the_prompt() {
    let event = json!({"output_ids": [3, 4, 7], "meta_info": {"completion_tokens": 1}});
    let result = parser(SGLANG).parse_event(&event);
    assert_eq!(ids(&result.unwrap()), [3]);
}

#[test]
fn event_size_limit_covers_the_whole_output() {
    for kind in [SGLANG, VLLM] {
        // Each of 8 tokens has an ID, a logprob and one alternative.
        assert_eq!(parser(kind).max_event_entries(), 8 * 3);
    }
}

#[test]
fn vllm_usage_that_reveals_lost_tokens_fails_without_failover() {
    for (reason, count, is_rejected) in [
        ("length", 1, false),
        ("length", 2, true),
        ("stop", 2, false),
        ("stop", 3, true),
    ] {
        let mut parser = parser(VLLM);
        for choice in [json!({"token_ids": [7]}), json!({"finish_reason": reason})] {
            parser.parse_event(&json!({"choices": [choice]})).unwrap();
        }

        let usage = json!({"usage": {"completion_tokens": count}});
        let end = parser.parse_event(&usage).unwrap().end;
        assert_eq!(
            matches!(end, Some(StreamEnd::Error(SequenceError::Rejected(_)))),
            is_rejected
        );
    }
}

#[test]
fn repeated_event_fails_the_stream() {
    let vllm = json!({"choices": [{"token_ids": [7], "finish_reason": "length"}]});
    let trtllm = json!({"choices": [{"token_ids": [7]}], "usage": {"completion_tokens": 1}});
    for (kind, event) in [(VLLM, vllm), (TRTLLM, trtllm)] {
        let mut parser = parser(kind);
        assert!(parser.parse_event(&event).is_ok());
        assert!(parser.parse_event(&event).is_err(), "{kind}");
    }
}

#[test]
fn repeated_finish_reason_keeps_the_last_tokens() {
    let mut parser = parser(VLLM);
    for token_ids in [json!([7]), json!([])] {
        let event = json!({"choices": [{"token_ids": token_ids, "finish_reason": "length"}]});
        parser.parse_event(&event).unwrap();
    }
    assert_eq!(ids(&parser.finish()), [7]);
}

#[test]
fn unpaired_logprobs_and_invalid_ids_fail_the_stream() {
    let logprobs = json!({"tokens": ["a", "b"], "token_logprobs": [-1.0]});
    for choice in [
        json!({"token_ids": [7, 8], "logprobs": logprobs}),
        json!({"token_ids": [7, -1]}),
    ] {
        let event = json!({"choices": [choice]});
        assert!(parser(VLLM).parse_event(&event).is_err());
        assert!(StreamParser::default().parse_event(&event).is_err());
    }
}

#[test]
fn llama_cpp_count_may_run_ahead_but_not_decrease() {
    let mut parser = parser(LLAMA_CPP);
    let mut parse = |text: &str, id: TokenId, total: u32| {
        parser.parse_event(&json!({"content": text, "tokens": [id], "tokens_predicted": total}))
    };
    let character = codec().encode("é").unwrap();

    parse("x", 88, 3).unwrap();
    assert_eq!(ids(&parse("é", character[1], 3).unwrap()), character);
    assert!(parse("x", 88, 2).is_err());
}

#[test]
fn omitted_stop_token_counts_toward_the_token_limit() {
    for (text, finish) in [
        ("1234567", FinishReason::Stop),
        ("12345678", FinishReason::Length),
    ] {
        let event = json!({"choices": [{"text": text, "finish_reason": "stop"}]});
        let chunk = parser(OPENAI).parse_event(&event).unwrap();

        let mut sequence = RemoteSequence::new(request(1, &[3, 4]), 0, Instant::now());
        let delta = sequence.apply_chunk(chunk, &codec()).unwrap().unwrap();
        assert_eq!((delta.tokens.len(), delta.finish), (8, Some(finish)));
    }
}
