//! Tests sampling against hand-computed values and expected distributions.

use std::sync::Arc;

use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::{SamplingParams, StopParams};

use super::*;
use crate::interface::{SequenceId, SequenceRequest};

fn state_for(prompt: &[TokenId], sampling: SamplingParams, vocab: u32) -> SamplingState {
    SamplingState::new(&request(prompt, sampling), &[0], vocab)
}

fn request(prompt: &[TokenId], sampling: SamplingParams) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(1),
        prompt: Arc::from(prompt),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(0),
        sampling,
        stop: StopParams {
            max_tokens: 10,
            min_tokens: 0,
            token_ids: vec![],
            ignore_eos: false,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

fn with_temperature(temperature: f32) -> SamplingParams {
    SamplingParams {
        temperature,
        ..SamplingParams::greedy()
    }
}

/// Counts the tokens sampled at consecutive positions.
fn histogram(logits: &[f32], params: &SamplingParams, num_samples: u64) -> Vec<u64> {
    let state = state_for(&[1], params.clone(), logits.len() as u32);
    let mut sampler = Sampler::default();
    let mut counts = vec![0; logits.len()];
    for position in 0..num_samples {
        counts[sampler
            .sample(logits, &state, position)
            .expect("logits are finite")
            .id as usize] += 1;
    }
    counts
}

/// χ² of counts against probabilities, over the tokens that can occur.
fn chi_square(counts: &[u64], probabilities: &[f64]) -> f64 {
    let num_samples: u64 = counts.iter().sum();
    let pairs = counts.iter().zip(probabilities);
    pairs
        .clone()
        .for_each(|(count, p)| assert!(*p > 0.0 || *count == 0, "a filtered token was sampled"));
    pairs
        .filter(|(_, p)| **p > 0.0)
        .map(|(count, p)| {
            (*count as f64 - num_samples as f64 * p).powi(2) / (num_samples as f64 * p)
        })
        .sum()
}

fn softmax(logits: &[f32], temperature: f64, keep: impl Fn(usize) -> bool) -> Vec<f64> {
    let weights: Vec<f64> = logits
        .iter()
        .enumerate()
        .map(|(id, logit)| {
            if keep(id) {
                (f64::from(*logit) / temperature).exp()
            } else {
                0.0
            }
        })
        .collect();
    let sum: f64 = weights.iter().sum();
    weights.iter().map(|weight| weight / sum).collect()
}

const LOGITS: [f32; 8] = [0.0, 1.0, 2.0, 2.0, -1.0, 0.5, 1.5, -3.0];
/// Critical value for p ≈ 1e-5 at 7 degrees of freedom. Fixed seeds keep the tests deterministic.
const MAX_CHI_SQUARE: f64 = 34.0;

#[test]
fn samples_follow_softmax_at_each_temperature() {
    for temperature in [0.5, 1.0, 2.0] {
        for seed in [0, 1, u64::MAX] {
            let counts = histogram(
                &LOGITS,
                &SamplingParams {
                    seed,
                    ..with_temperature(temperature)
                },
                20_000,
            );
            let x = chi_square(&counts, &softmax(&LOGITS, f64::from(temperature), |_| true));
            assert!(
                x < MAX_CHI_SQUARE,
                "temperature {temperature} seed {seed}: {x}, {counts:?}"
            );
        }
    }
}

#[test]
fn filters_keep_expected_tokens() {
    // By descending probability: 2, 3 (tied), 6, 1, 5, 0, 4, 7.
    let p = softmax(&LOGITS, 1.0, |_| true);
    assert!(p[2] + p[3] < 0.6 && p[2] + p[3] + p[6] > 0.6);

    let cases: [(SamplingParams, &[usize]); 6] = [
        (
            SamplingParams {
                top_k: 1,
                ..with_temperature(1.0)
            },
            &[2],
        ),
        (
            SamplingParams {
                top_k: 3,
                ..with_temperature(1.0)
            },
            &[2, 3, 6],
        ),
        (
            SamplingParams {
                top_p: 0.6,
                ..with_temperature(1.0)
            },
            &[2, 3, 6],
        ),
        (
            SamplingParams {
                top_p: 1e-6,
                ..with_temperature(1.0)
            },
            &[2],
        ),
        (
            SamplingParams {
                min_p: 0.5,
                ..with_temperature(1.0)
            },
            &[2, 3, 6],
        ),
        (
            SamplingParams {
                top_k: 6,
                top_p: 0.99,
                min_p: 0.2,
                ..with_temperature(1.0)
            },
            &[2, 3, 6, 1, 5],
        ),
    ];

    for (params, kept) in cases {
        let counts = histogram(&LOGITS, &params, 10_000);
        let x = chi_square(&counts, &softmax(&LOGITS, 1.0, |id| kept.contains(&id)));
        assert!(x < MAX_CHI_SQUARE, "{params:?}: {x}, {counts:?}");
    }
}

#[test]
fn threshold_filtering_matches_full_sort() {
    let logits: Vec<f32> = (0..50_000u32)
        .map(|id| (uniform(9, u64::from(id)) * 20.0) as f32 - (id % 7) as f32)
        .collect();
    let mut order: Vec<usize> = (0..logits.len()).collect();
    order.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b)));
    let p = softmax(&logits, 1.5, |_| true);

    for (top_k, top_p) in [
        (0u32, 0.9f32),
        (0, 0.999),
        (40, 1.0),
        (1000, 0.95),
        (30_000, 0.99),
    ] {
        let params = SamplingParams {
            top_k,
            top_p,
            ..with_temperature(1.5)
        };

        let num_candidates = if top_k == 0 {
            logits.len()
        } else {
            top_k as usize
        };
        let total: f64 = order[..num_candidates].iter().map(|id| p[*id]).sum();
        let mut mass = 0.0;
        let kept: std::collections::HashSet<usize> = order[..num_candidates]
            .iter()
            .take_while(|id| {
                let before = mass;
                mass += p[**id];
                before < f64::from(top_p) * total * (1.0 + 1e-5)
            })
            .copied()
            .collect();

        let state = state_for(&[1], params, 50_000);
        let mut sampler = Sampler::default();
        for position in 0..300 {
            let id = sampler
                .sample(&logits, &state, position)
                .expect("logits are finite")
                .id;
            assert!(
                kept.contains(&(id as usize)),
                "top_k {top_k} top_p {top_p}: {id}"
            );
        }
    }
}

#[test]
fn sample_depends_only_on_seed_and_position() {
    let params = SamplingParams {
        seed: 42,
        top_p: 0.9,
        ..with_temperature(0.8)
    };
    let state = state_for(&[1], params.clone(), 8);

    let run = |range: std::ops::Range<u64>| -> Vec<TokenId> {
        let mut sampler = Sampler::default();
        range
            .map(|position| {
                sampler
                    .sample(&LOGITS, &state, position)
                    .expect("logits are finite")
                    .id
            })
            .collect()
    };

    let uninterrupted = run(5..65);
    assert_eq!(uninterrupted[20..], run(25..65), "resumed sampling matches");

    let other = histogram(&LOGITS, &SamplingParams { seed: 43, ..params }, 60);
    assert_ne!(
        other,
        histogram(
            &LOGITS,
            &SamplingParams {
                seed: 42,
                top_p: 0.9,
                ..with_temperature(0.8)
            },
            60
        )
    );
}

#[test]
fn greedy_breaks_ties_by_lowest_id() {
    let state = state_for(&[1], SamplingParams::greedy(), 8);
    assert_eq!(
        Sampler::default()
            .sample(&LOGITS, &state, 0)
            .expect("logits are finite")
            .id,
        2
    );
}

#[test]
fn penalties_match_hand_computed_logits() {
    let params = SamplingParams {
        repetition_penalty: 2.0,
        presence_penalty: 0.5,
        frequency_penalty: 0.25,
        logit_bias: vec![(5, 1.25), (4, -100.0)],
        ..SamplingParams::greedy()
    };
    let mut state = state_for(&[1, 4], params, 8);
    for token in [2, 2, 7] {
        state.accept(token);
    }

    let mut logits = LOGITS;
    state.apply(&mut logits);

    // Token 1: 1 / 2
    // Token 2: 2 / 2 - 0.5 - 2 * 0.25
    // Token 4: -1 * 2 - 100
    // Token 5: 0.5 + 1.25
    // Token 7: -3 * 2 - 0.5 - 0.25
    assert_eq!(logits, [0.0, 0.5, 0.0, 2.0, -102.0, 1.75, 1.5, -6.75]);
    assert_eq!(
        Sampler::default()
            .sample(&LOGITS, &state, 9)
            .expect("logits are finite")
            .id,
        3
    );
}

#[test]
fn presence_and_frequency_penalties_ignore_prompt() {
    let params = SamplingParams {
        presence_penalty: 2.0,
        frequency_penalty: 2.0,
        ..SamplingParams::greedy()
    };
    let state = state_for(&[2, 3], params, 8);
    let mut logits = LOGITS;
    state.apply(&mut logits);
    assert_eq!(logits, LOGITS);
}

#[test]
fn stop_tokens_are_masked_until_min_tokens() {
    let mut sequence = request(&[1], with_temperature(1.0));
    sequence.stop = StopParams {
        max_tokens: 9,
        min_tokens: 2,
        token_ids: vec![2],
        ignore_eos: false,
    };
    let mut state = SamplingState::new(&sequence, &[3], 8);
    let mut sampler = Sampler::default();

    for _ in 0..2 {
        for position in 0..200 {
            let id = sampler
                .sample(&LOGITS, &state, position)
                .expect("logits are finite")
                .id;
            assert!(id != 2 && id != 3);
        }
        assert_eq!(state.nearest_allowed(2), 4);
        state.accept(6);
    }

    assert!((0..200).any(|position| {
        sampler
            .sample(&LOGITS, &state, position)
            .expect("logits are finite")
            .id
            == 2
    }));
    assert_eq!(state.nearest_allowed(2), 2);
}

#[test]
fn non_finite_logits_fail_without_corrupting_sampler() {
    let state = state_for(&[1], with_temperature(1.0), 40);
    let mut sampler = Sampler::default();

    for (index, bad) in [
        (0, f32::NAN),
        (17, f32::NAN),
        (39, f32::NAN),
        (3, f32::INFINITY),
    ] {
        let mut logits = vec![0.5; 40];
        logits[index] = bad;
        assert_eq!(sampler.sample(&logits, &state, 0), Err(NonFiniteLogits));
    }

    assert_eq!(
        sampler.sample(&[f32::NEG_INFINITY; 40], &state, 0),
        Err(NonFiniteLogits)
    );

    let mut one = vec![f32::NEG_INFINITY; 40];
    one[21] = -7.0;
    assert_eq!(
        sampler
            .sample(&one, &state, 0)
            .expect("logits are finite")
            .id,
        21
    );
}

#[test]
fn logprobs_are_log_softmax_of_the_raw_logits() {
    let mut sequence = request(
        &[1],
        SamplingParams {
            logit_bias: vec![(7, 50.0)],
            ..SamplingParams::greedy()
        },
    );
    sequence.logprobs = Some(3);
    let state = SamplingState::new(&sequence, &[0], 8);

    let token = Sampler::default()
        .sample(&LOGITS, &state, 0)
        .expect("logits are finite");

    let expected = softmax(&LOGITS, 1.0, |_| true);
    assert_eq!(token.id, 7);
    assert!(
        (f64::from(token.logprob.expect("logprobs were requested")) - expected[7].ln()).abs()
            < 1e-6
    );
    assert_eq!(
        token.top.iter().map(|top| top.id).collect::<Vec<_>>(),
        [2, 3, 6]
    );
    for top in token.top {
        assert!((f64::from(top.logprob) - expected[top.id as usize].ln()).abs() < 1e-6);
    }
}

#[test]
fn exp_is_accurate_and_underflows_to_zero() {
    for step in 0..8_700 {
        let x = -(step as f32) / 100.0;
        let actual = f64::from(math::exp(x));
        let expected = f64::from(x).exp();
        assert!(
            (actual / expected - 1.0).abs() < 3e-7,
            "{x}: {actual} {expected}"
        );
    }
    assert_eq!(
        (
            math::exp(0.0),
            math::exp(-88.0),
            math::exp(f32::NEG_INFINITY)
        ),
        (1.0, 0.0, 0.0)
    );
}
