//! Resumed requests whose grammar or penalties depend on the earlier output.

use super::*;
use crate::shared::api::resume::ResumeMethod;

/// Builds a constrained request for 8 tokens, of which `earlier` are the first.
fn resumed(id: u64, earlier: &[u64]) -> SequenceRequest {
    let mut tokens = prompt(20);
    tokens.extend(earlier.iter().map(|token| *token as TokenId));

    let mut sequence = request(id, &tokens);
    sequence.structured_output = Some(StructuredOutput::Regex("[a-z]+".to_owned()));
    sequence.resumed_tokens = earlier.len() as u32;
    sequence.stop.max_tokens -= sequence.resumed_tokens;
    sequence.sampling.temperature = 1.0;
    sequence.sampling.is_seed_generated = true;
    sequence
}

#[test]
fn regeneration_repeats_the_original_request_and_emits_only_new_tokens() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.run_request(resumed(1, &[]));
    let output = fixture.tokens(1);

    let finish = fixture.run_request(resumed(2, &output[..5]));
    assert_eq!(finish, FinishReason::Length);
    assert_eq!(fixture.tokens(2), output[5..]);

    let calls = server.calls();
    assert_eq!(calls[0].1, calls[1].1);
    assert_eq!(calls[1].1["structured_outputs"]["regex"], "[a-z]+");
    assert!(calls[1].1["seed"].is_u64());
}

#[test]
fn regeneration_that_differs_fails_without_output() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(SGLANG, &server);

    for id in 0..5 {
        let mut earlier = expected_tokens(&to_u64(&prompt(20)), 5);
        earlier[id as usize] ^= 1;

        fixture.run_request(resumed(id, &earlier));
        assert_eq!(fixture.errors[&SequenceId(id)], SequenceError::Diverged);
        assert!(fixture.tokens(id).is_empty());
    }
}

#[test]
fn output_is_sent_as_prompt_only_if_that_changes_nothing() {
    use ResumeMethod::{Connector, Prompt, Regenerate};

    let constrained = resumed(1, &[7]);
    let mut plain = constrained.clone();
    plain.structured_output = None;
    let mut penalized = plain.clone();
    penalized.sampling.presence_penalty = 0.5;

    for (kind, sequence, has_connector, expected) in [
        (VLLM, &plain, true, Prompt),
        (VLLM, &constrained, true, Connector),
        (VLLM, &penalized, true, Connector),
        (VLLM, &penalized, false, Regenerate),
        (SGLANG, &penalized, true, Regenerate),
        (LLAMA_CPP, &penalized, false, Prompt),
        (LLAMA_CPP, &constrained, false, Regenerate),
    ] {
        assert_eq!(
            ResumeMethod::select(kind, sequence, has_connector),
            expected
        );
    }
}
