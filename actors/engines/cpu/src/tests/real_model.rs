//! Tests that use the default model, downloaded by `make model`.

use std::collections::HashMap;
use std::path::PathBuf;

use serde::Deserialize;
use starling_engine::backend::{Backend, Batch, BatchItem};
use starling_engine::model_files::{ModelOverrides, read_metadata};
use starling_engine::{Engine, LoadedModel, ModelOptions, SequenceId, SequenceRequest};
use starling_hub::RepoCache;
use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SampledToken, SamplingParams, StopParams};
use tokenizers::{DecodeOptions, EncodeOptions};

use super::super::EmbeddedModel;
use super::gguf::tokenizer_gguf;
use super::{bits, block_ids, dense_logits, prefill};
use crate::CpuOptions;
use crate::options::KernelChoice;

fn model_path() -> PathBuf {
    let from_env = std::env::var_os("STARLING_TEST_MODEL").map(PathBuf::from);
    let cache = std::env::home_dir()
        .unwrap_or_default()
        .join(".cache/huggingface/hub");
    let from_cache = || {
        RepoCache::new(&cache, &"HuggingFaceTB/SmolLM2-135M-Instruct".parse().ok()?)
            .cached_snapshot("main")
    };
    from_env
        .or_else(from_cache)
        .filter(|path| path.exists())
        .expect("default model not found; run `make model`")
}

pub(super) fn model(threads: usize) -> EmbeddedModel {
    let options = ModelOptions {
        path: Some(model_path()),
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 128 << 20,
        max_num_seqs: 32,
        max_waiting: 32,
        max_num_batched_tokens: 256,
        identity: Default::default(),
    };
    let cpu = CpuOptions {
        threads,
        kernel: KernelChoice::Auto,
    };
    EmbeddedModel::load(&options, cpu, &mut |_| {}).unwrap()
}

pub(super) fn request(
    engine: &dyn Engine,
    id: u64,
    prompt: &[TokenId],
    max_tokens: u32,
    ignore_eos: bool,
) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(id),
        prompt: prompt.into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: engine.capabilities().card.hash_seed,
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos,
        },
        logprobs: Some(2),
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

/// Output tokens, cached prompt token count and finish reason.
pub(super) type SequenceOutput = (Vec<SampledToken>, Option<u32>, Option<FinishReason>);

/// Returns each sequence's output by ID.
pub(super) fn run_until_idle(engine: &mut dyn Engine) -> HashMap<u64, SequenceOutput> {
    let mut outputs: HashMap<u64, SequenceOutput> = HashMap::new();
    loop {
        let output = engine.step().unwrap();
        for delta in output.deltas {
            let sequence = outputs.entry(delta.id.0).or_default();
            sequence.0.extend(delta.tokens);
            sequence.1 = sequence.1.or(delta.cached_tokens);
            sequence.2 = sequence.2.or(delta.finish);
        }
        if output.idle {
            return outputs;
        }
    }
}

#[test]
#[ignore = "needs the default model"]
fn prefix_cache_hit_does_not_change_output() {
    let model = model(0);
    assert!(model.card().id.as_str().ends_with("SmolLM2-135M-Instruct"));
    assert_eq!(
        (model.card().vocab_size, model.card().context_length),
        (49_152, 8192)
    );
    assert_eq!(model.card().eos_ids, [2]);

    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).unwrap();
    let text = "<|im_start|>system\nYou are a helpful AI assistant named SmolLM, trained by Hugging Face<|im_end|>\n\
                <|im_start|>user\nWhat is 2+2?<|im_end|>\n<|im_start|>assistant\n";
    let prompt = tokenizer
        .encode(text, &EncodeOptions::no_specials())
        .wait()
        .unwrap()[0]
        .ids()
        .to_vec();

    let mut engine = model.create_engine();
    for id in 0..2 {
        let request = request(&*engine, id, &prompt, 20, false);
        engine.submit(request).unwrap();
        let (tokens, cached, finish) = run_until_idle(&mut *engine).remove(&id).unwrap();

        let ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
        let expected = "2 + 2 is a classic arithmetic operation that can be understood by people with a basic understanding of";
        assert_eq!(
            tokenizer.decode(&ids, &DecodeOptions::default()).unwrap(),
            expected
        );
        assert_eq!(finish, Some(FinishReason::Length));
        assert_eq!(
            cached,
            Some(if id == 0 {
                0
            } else {
                (prompt.len() as u32 - 1) / 16 * 16
            })
        );
    }
}

#[derive(Deserialize)]
struct TokenizerCase {
    text: String,
    ids: Vec<TokenId>,
}

#[test]
#[ignore = "needs the default model"]
fn hf_and_gguf_tokenizers_match_llama_cpp() {
    let cases: Vec<TokenizerCase> =
        serde_json::from_str(include_str!("../testdata/tokenizer.json")).unwrap();
    let model = model(1);
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).unwrap();

    let file = tokenizer_gguf(&serde_json::from_str(&model.bundle().tokenizer_json).unwrap());
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&path, file).unwrap();
    let overrides = ModelOverrides {
        max_model_len: Some(64),
        ..Default::default()
    };
    let from_gguf = read_metadata(&path, &overrides).unwrap();
    assert_eq!(from_gguf.vocab_size, 49_152);
    let from_gguf = tokenizers::from_str(&from_gguf.bundle.tokenizer_json).unwrap();

    for case in cases {
        assert_eq!(
            tokenizer
                .encode(case.text.as_str(), &EncodeOptions::no_specials())
                .wait()
                .unwrap()[0]
                .ids(),
            case.ids,
            "{:?}",
            case.text
        );
        assert_eq!(
            from_gguf
                .encode(case.text.as_str(), &EncodeOptions::no_specials())
                .wait()
                .unwrap()[0]
                .ids(),
            case.ids,
            "GGUF: {:?}",
            case.text
        );
    }
}

/// One line of `greedy.jsonl`, generated by `bench/run.py golden-outputs generate`. The reference
/// is llama.cpp with f32 weights and KV cache, no flash attention, and EOS tokens suppressed.
#[derive(Deserialize)]
struct GreedyCase {
    name: String,
    text: String,
    prompt: Vec<TokenId>,
    tokens: Vec<TokenId>,
    /// Logit margin of each token over the runner-up.
    gaps: Vec<f32>,
}

/// End-of-text and end-of-message tokens, which the reference suppresses.
const EOS_TOKENS: [usize; 2] = [0, 2];
/// This backend may pick a different token where the reference's top two logits are closer than
/// this, because it quantizes the 16-bit weights to 8 bits.
const MAX_TIE_GAP: f32 = 0.25;

/// Returns the first position at which greedy decoding diverges from each reference output, using
/// teacher forcing.
fn first_differences(model: &EmbeddedModel, cases: &[GreedyCase]) -> Vec<Option<usize>> {
    let (mut backend, _) = model.backend().unwrap();
    let argmax = |logits: &[f32]| {
        let allowed = (0..logits.len()).filter(|id| !EOS_TOKENS.contains(id));
        allowed
            .max_by(|a, b| logits[*a].total_cmp(&logits[*b]))
            .unwrap() as TokenId
    };

    let mut block_tables = Vec::new();
    let mut first = 0;
    let mut differences = Vec::new();
    for case in cases {
        let count = (case.prompt.len() + case.tokens.len()).div_ceil(16) as u32;
        let blocks = block_ids(first, count);
        let token = argmax(&prefill(&mut backend, &blocks, &case.prompt, 0, 256));
        differences.push((token != case.tokens[0]).then_some(0));
        block_tables.push(blocks);
        first += count;
    }

    for step in 0..cases[0].tokens.len() - 1 {
        let items = cases.iter().zip(&block_tables).map(|(case, blocks)| {
            let tokens = &case.tokens[step..=step];
            let start = case.prompt.len() + step;
            BatchItem {
                tokens,
                start,
                blocks,
                needs_logits: true,
                adapter: None,
            }
        });
        let computed = backend
            .forward(&Batch {
                items: items.collect(),
            })
            .unwrap();

        for ((difference, case), row) in differences.iter_mut().zip(cases).zip(&computed.rows) {
            let differs = argmax(&dense_logits(*row)) != case.tokens[step + 1];
            *difference = difference.or_else(|| differs.then_some(step + 1));
        }
    }

    differences
}

#[test]
#[ignore = "needs the default model"]
fn greedy_output_matches_reference_except_at_near_ties() {
    let cases = include_str!("../testdata/greedy.jsonl")
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let cases: Vec<GreedyCase> = cases.collect();
    assert_eq!(cases.len(), 20);

    let model = model(0);
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).unwrap();
    for case in &cases {
        assert_eq!(
            tokenizer
                .encode(case.text.as_str(), &EncodeOptions::no_specials())
                .wait()
                .unwrap()[0]
                .ids(),
            case.prompt,
            "prompt {}",
            case.name
        );
        assert_eq!((case.tokens.len(), case.gaps.len()), (32, 32));
    }

    let differences = first_differences(&model, &cases);
    let equal = differences
        .iter()
        .filter(|difference| difference.is_none())
        .count();

    for (case, position) in cases
        .iter()
        .zip(&differences)
        .filter_map(|(case, position)| Some((case, (*position)?)))
    {
        let gap = case.gaps[position];
        println!(
            "{}: diverges at token {position} with a reference logit gap of {gap}",
            case.name
        );
        assert!(
            gap < MAX_TIE_GAP,
            "{}: token {position} differs at a gap of {gap}",
            case.name
        );
    }

    println!("{equal} of 20 outputs match");
    assert!(equal >= 11, "only {equal} of 20 outputs match");
}

#[test]
#[ignore = "needs the default model"]
fn logits_are_identical_across_chunk_sizes_and_threads() {
    let tokens: Vec<TokenId> = (0..150u32).map(|i| 100 + i * 7919 % 40_000).collect();
    let blocks = block_ids(2, 10);
    let expected = bits(&prefill(
        &mut model(1).backend().unwrap().0,
        &blocks,
        &tokens,
        0,
        512,
    ));
    let two_threads = model(2);
    for chunk in [7, 64, 512] {
        let logits = prefill(
            &mut two_threads.backend().unwrap().0,
            &blocks,
            &tokens,
            0,
            chunk,
        );
        assert_eq!(bits(&logits), expected, "chunks of {chunk}");
    }
}
