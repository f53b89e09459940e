//! Tests the engine core with a backend that returns dense logits.

use std::sync::Arc;

use starling_ids::{ModelId, TokenId};
use starling_kv::hash::HashSeed;
use starling_protocol::model::{EngineLimits, ModelCard};
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

use super::*;
use crate::backend::ForwardOutput;

const VOCAB: usize = 64;
/// This token produces NaN logits.
const POISON: TokenId = 63;

/// Produces logits that peak at the last token ID plus one.
#[derive(Debug, Default)]
struct DenseBackend {
    logits: Vec<f32>,
    rows_missing: bool,
}

impl Backend for DenseBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        self.logits.clear();
        for item in batch.items.iter().filter(|item| item.needs_logits) {
            let last = item.tokens.last().copied().unwrap_or(0);
            let poisoned = if last == POISON { f32::NAN } else { 0.0 };
            let logit = |id: usize| -((id as f32 - last as f32 - 1.0).abs()) + poisoned;
            self.logits.extend((0..VOCAB).map(logit));
        }
        let keep = self.logits.len() / VOCAB - usize::from(self.rows_missing);
        let (rows, _) = self.logits.as_chunks::<VOCAB>();
        let rows = rows.iter().take(keep);
        let rows = rows.map(|row| LogitsRow::Dense(row)).collect();
        Ok(ForwardOutput {
            rows,
            simulated_time: Duration::ZERO,
        })
    }
}

fn engine(backend: DenseBackend) -> CoreEngine<DenseBackend> {
    let card = ModelCard {
        id: ModelId::new("m").expect("valid model name"),
        architecture: "test".into(),
        checkpoint: String::new(),
        context_length: 100,
        vocab_size: VOCAB as u32,
        block_size: 4,
        bundle_digest: String::new(),
        eos_ids: vec![40],
        hash_seed: HashSeed(1),
        processing: Default::default(),
        weights: Default::default(),
        retokenizes_media_prompts: false,
    };
    let limits = EngineLimits {
        max_num_seqs: 4,
        max_waiting: 4,
        max_num_batched_tokens: 16,
        kv_blocks: 64,
    };

    CoreEngine::new(
        backend,
        Capabilities {
            card,
            layout_digest: Some(5),
            limits,
        },
    )
}

fn request(id: u64, prompt: &[TokenId], max_tokens: u32) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(id),
        prompt: Arc::from(prompt),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(1),
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens,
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

fn run_until_idle(engine: &mut CoreEngine<DenseBackend>) -> Vec<SequenceDelta> {
    let mut deltas = Vec::new();
    loop {
        let output = engine.step().expect("step");
        if output.idle {
            return deltas;
        }
        deltas.extend(output.deltas);
    }
}

fn ids(deltas: &[SequenceDelta], id: u64) -> Vec<TokenId> {
    deltas
        .iter()
        .filter(|delta| delta.id.0 == id)
        .flat_map(|delta| delta.tokens.iter().map(|token| token.id))
        .collect()
}

#[test]
fn nan_logits_fail_only_their_sequence() {
    let mut engine = engine(DenseBackend::default());
    engine
        .submit(request(1, &[10, 11, 12, 13, 14], 3))
        .expect("has capacity");
    engine
        .submit(request(2, &[20, 21, 22, 23, POISON], 3))
        .expect("has capacity");
    let deltas = run_until_idle(&mut engine);
    assert_eq!(ids(&deltas, 1), [15, 16, 17]);
    let failed: Vec<_> = deltas.iter().filter(|delta| delta.id.0 == 2).collect();
    assert_eq!(
        (failed.len(), failed[0].tokens.len(), failed[0].finish),
        (1, 0, Some(FinishReason::Error))
    );
    assert_eq!(
        engine.inventory().len(),
        1,
        "only the successful sequence's block is cached"
    );
    assert!(engine.sampling_states.is_empty());
}

#[test]
fn stop_token_is_included_in_output() {
    let mut engine = engine(DenseBackend::default());
    engine.submit(request(1, &[38], 9)).expect("has capacity");
    engine.submit(request(2, &[38], 1)).expect("has capacity");
    let mut past_eos = request(3, &[38], 4);
    past_eos.stop.ignore_eos = true;
    past_eos.stop.token_ids = vec![41];
    engine.submit(past_eos).expect("has capacity");

    let deltas = run_until_idle(&mut engine);
    let finish_reasons: Vec<_> = deltas
        .iter()
        .filter_map(|delta| Some((delta.id.0, delta.finish?)))
        .collect();

    assert_eq!(
        finish_reasons,
        [
            (2, FinishReason::Length),
            (1, FinishReason::Stop),
            (3, FinishReason::Stop)
        ]
    );
    assert_eq!(
        (ids(&deltas, 1), ids(&deltas, 2), ids(&deltas, 3)),
        (vec![39, 40], vec![39], vec![39, 40, 41])
    );
    assert!(
        deltas
            .iter()
            .take(3)
            .all(|delta| delta.cached_tokens == Some(0))
    );
}

#[test]
fn sampling_is_unchanged_by_batching_and_resumption() {
    let sampled = |id: u64, prompt: &[TokenId], max_tokens: u32| {
        let sampling = SamplingParams {
            temperature: 1.0,
            top_p: 0.95,
            seed: 7,
            ..SamplingParams::greedy()
        };
        let mut request = SequenceRequest {
            sampling,
            ..request(id, prompt, max_tokens)
        };
        request.stop.ignore_eos = true;
        request
    };

    let mut unbatched = engine(DenseBackend::default());
    unbatched
        .submit(sampled(1, &[5, 6], 20))
        .expect("has capacity");
    let expected = ids(&run_until_idle(&mut unbatched), 1);
    if expected.contains(&POISON) {
        panic!("output contains the NaN token; choose another seed");
    }

    let mut batch = engine(DenseBackend::default());
    batch.submit(request(2, &[1; 30], 9)).expect("has capacity");
    batch.submit(sampled(1, &[5, 6], 20)).expect("has capacity");
    assert_eq!(ids(&run_until_idle(&mut batch), 1), expected);

    batch
        .submit(sampled(3, &[&[5, 6], &expected[..8]].concat(), 12))
        .expect("has capacity");
    assert_eq!(ids(&run_until_idle(&mut batch), 3), expected[8..]);
}

#[test]
fn missing_logits_row_fails_the_step() {
    let mut engine = engine(DenseBackend {
        rows_missing: true,
        ..DenseBackend::default()
    });
    engine.submit(request(1, &[1], 1)).expect("has capacity");
    assert!(matches!(engine.step(), Err(EngineError::Step(_))));
}

#[test]
fn empty_engine_reports_idle() {
    let mut engine = engine(DenseBackend::default());
    assert!(engine.step().expect("step").idle);
    assert!(!engine.cancel(SequenceId(9)));
    assert_eq!(
        engine.load(),
        EngineLoad {
            blocks_total: 64,
            ..EngineLoad::default()
        }
    );
}

fn scoring_request(id: u64, prompt: &[TokenId]) -> SequenceRequest {
    let mut request = request(id, prompt, 2);
    request.sampling.prompt_logprobs = Some(1);
    request
}

#[test]
fn prompt_logprobs_are_independent_of_cache_hits_and_preemption() {
    let prompt: Vec<TokenId> = (0..30).map(|position| position * 7 % 31).collect();
    let mut capabilities = engine(DenseBackend::default()).capabilities;
    capabilities.limits.kv_blocks = 10;
    let mut engine = CoreEngine::new(DenseBackend::default(), capabilities);
    engine
        .submit(scoring_request(1, &prompt))
        .expect("accepted");
    let cold = run_until_idle(&mut engine);
    let expected = &cold[0].prompt_logprobs;
    assert!(expected.iter().map(|token| &token.id).eq(&prompt));
    assert_eq!(expected[0].logprob, None);
    for (token, previous) in expected[1..].iter().zip(&prompt) {
        assert_eq!(token.top[0].id, previous + 1);
    }
    assert!(cold[1].prompt_logprobs.is_empty());

    // The prompt is now cached, and the growing sequence preempts the scoring one.
    engine.submit(request(2, &[0], 35)).expect("accepted");
    engine
        .submit(scoring_request(3, &prompt))
        .expect("accepted");
    let deltas = run_until_idle(&mut engine);
    let first = deltas
        .iter()
        .find(|delta| delta.id == SequenceId(3))
        .expect("has output");
    assert!(engine.scheduler().preemptions() > 0);
    assert_eq!(
        (&first.prompt_logprobs, first.cached_tokens),
        (expected, Some(0))
    );
}

#[test]
fn engine_specific_params_are_rejected_by_name() {
    let mut request = request(1, &[1], 1);
    request.sampling.extra.insert("bad_words", &["a"].into());
    let result = engine(DenseBackend::default()).submit(request);
    assert!(matches!(
        result,
        Err(SubmitError::Unsupported {
            param: "bad_words",
            ..
        })
    ));
}
