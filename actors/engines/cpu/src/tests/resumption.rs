//! A request resumed from any partial output produces the same tokens as an uninterrupted one.

use starling_engine::{Engine, LoadedModel, SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

use super::tiny_model::TinyModel;
use crate::options::KernelChoice;

const PROMPT: [TokenId; 21] = [
    40, 81, 7, 200, 133, 12, 55, 90, 40, 41, 42, 43, 250, 251, 252, 5, 6, 7, 100, 101, 102,
];
const MAX_TOKENS: u32 = 40;

/// Returns the tokens that follow `prior_output`, and the finish reason.
fn generate(
    engine: &mut dyn Engine,
    prior_output: &[TokenId],
    sampling: &SamplingParams,
    stop: &StopParams,
) -> (Vec<TokenId>, FinishReason) {
    let mut sampling = sampling.clone();
    let mut stop = stop.clone();
    // Emulate choice 1 of an `n > 1` request, which samples with `seed + 1`.
    sampling.seed = sampling.seed.wrapping_add(1);
    stop.max_tokens -= prior_output.len() as u32;

    let request = SequenceRequest {
        id: SequenceId(1 + prior_output.len() as u64),
        prompt: [&PROMPT[..], prior_output].concat().into(),
        resumed_tokens: prior_output.len() as u32,
        adapter: None,
        hash_seed: engine.capabilities().card.hash_seed,
        sampling,
        stop,
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    };
    engine.submit(request).unwrap();

    let mut tokens = Vec::new();
    loop {
        for delta in engine.step().unwrap().deltas {
            tokens.extend(delta.tokens.iter().map(|token| token.id));
            if let Some(finish) = delta.finish {
                return (tokens, finish);
            }
        }
    }
}

/// Sampling and stop parameters whose behavior depends on earlier output.
fn sampling_cases() -> Vec<(SamplingParams, StopParams)> {
    let length_stop = StopParams {
        max_tokens: MAX_TOKENS,
        min_tokens: 0,
        token_ids: Vec::new(),
        ignore_eos: true,
    };
    let greedy = SamplingParams::greedy();
    let random = SamplingParams {
        temperature: 1.3,
        seed: 77,
        ..greedy.clone()
    };
    let penalized = SamplingParams {
        presence_penalty: 1.5,
        frequency_penalty: 0.9,
        ..greedy.clone()
    };
    let min_tokens_stop = StopParams {
        min_tokens: 25,
        token_ids: (0..150).collect(),
        ignore_eos: false,
        ..length_stop.clone()
    };

    vec![
        (greedy.clone(), length_stop.clone()),
        (penalized.clone(), length_stop.clone()),
        (
            SamplingParams {
                repetition_penalty: 1.4,
                ..greedy.clone()
            },
            length_stop.clone(),
        ),
        (
            SamplingParams {
                top_k: 20,
                top_p: 0.9,
                min_p: 0.01,
                ..random.clone()
            },
            length_stop.clone(),
        ),
        (
            SamplingParams {
                temperature: 0.8,
                seed: 3,
                ..penalized
            },
            length_stop,
        ),
        (
            SamplingParams {
                logit_bias: vec![(9, 4.0)],
                repetition_penalty: 1.2,
                ..random
            },
            min_tokens_stop.clone(),
        ),
        (greedy, min_tokens_stop),
    ]
}

#[test]
fn resumed_output_matches_uninterrupted_output() {
    let model = TinyModel::new(11).load(1, KernelChoice::Auto);

    for (case, (sampling, stop)) in sampling_cases().iter().enumerate() {
        let (full_output, finish) = generate(&mut *model.create_engine(), &[], sampling, stop);
        assert!(
            full_output.len() >= stop.min_tokens.max(20) as usize,
            "case {case}: {} tokens",
            full_output.len()
        );

        // The warm engine reuses cached blocks, while a fresh one recomputes them.
        let mut warm = model.create_engine();
        for split in 1..full_output.len() {
            let expected = (full_output[split..].to_vec(), finish);
            assert_eq!(
                generate(&mut *warm, &full_output[..split], sampling, stop),
                expected,
                "case {case}, resumed at {split}"
            );
            if split % 8 == 1 {
                let fresh = generate(
                    &mut *model.create_engine(),
                    &full_output[..split],
                    sampling,
                    stop,
                );
                assert_eq!(
                    fresh, expected,
                    "case {case}, resumed at {split} with a cold cache"
                );
            }
        }
    }
}
