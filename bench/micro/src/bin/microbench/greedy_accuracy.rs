//! Compares the embedded engine's greedy outputs with a reference and reports the logit gap at each
//! divergence.
//!
//! ```text
//! microbench accuracy [--model DIR] [--threads N] [--golden FILE]
//! ```
//!
//! `reference.py` generates the reference, `greedy.jsonl`. Both sides suppress EOS tokens.

use std::error::Error;
use std::path::PathBuf;

use serde::Deserialize;
use starling_backend_cpu::{CpuOptions, EmbeddedModel, KernelChoice};
use starling_bench::{model_path, parse_flag};
use starling_engine::{Engine, LoadedModel, ModelOptions, SequenceId, SequenceRequest};
use starling_protocol::sampling::{SamplingParams, StopParams};

#[derive(Debug, Deserialize)]
struct GoldenCase {
    name: String,
    prompt: Vec<u32>,
    tokens: Vec<u32>,
    /// Gap between the top two logits at each position.
    gaps: Vec<f32>,
}

/// Generates as many tokens as the reference output has.
fn generate(
    engine: &mut dyn Engine,
    id: u64,
    case: &GoldenCase,
) -> Result<Vec<u32>, Box<dyn Error>> {
    let card = engine.capabilities().card.clone();
    let eos_bias = card
        .eos_ids
        .iter()
        .map(|id| (*id, f32::NEG_INFINITY))
        .collect();
    engine.submit(SequenceRequest {
        id: SequenceId(id),
        prompt: case.prompt.as_slice().into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: card.hash_seed,
        sampling: SamplingParams {
            logit_bias: eos_bias,
            ..SamplingParams::greedy()
        },
        stop: StopParams {
            max_tokens: u32::try_from(case.tokens.len())?,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: true,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    })?;

    let mut tokens = Vec::new();
    loop {
        let output = engine.step()?;
        tokens.extend(
            output
                .deltas
                .into_iter()
                .flat_map(|delta| delta.tokens)
                .map(|token| token.id),
        );
        if output.idle {
            return Ok(tokens);
        }
    }
}

pub(crate) fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let fallback = PathBuf::from("actors/engines/cpu/src/testdata/greedy.jsonl");
    let golden = std::fs::read_to_string(parse_flag(arguments, "--golden", fallback)?)?;
    let golden = golden
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<GoldenCase>, _>>()?;

    let options = ModelOptions {
        path: Some(parse_flag(arguments, "--model", model_path())?),
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 128 << 20,
        max_num_seqs: 1,
        max_waiting: 1,
        max_num_batched_tokens: 512,
        identity: Default::default(),
    };
    let cpu = CpuOptions {
        threads: parse_flag(arguments, "--threads", 0)?,
        kernel: KernelChoice::Auto,
    };

    let model = EmbeddedModel::load(&options, cpu, &mut |_| {})?;
    let mut engine = model.create_engine();

    let mut matches = 0;
    for (id, case) in (0u64..).zip(&golden) {
        let tokens = generate(&mut *engine, id, case)?;
        match tokens
            .iter()
            .zip(&case.tokens)
            .position(|(actual, expected)| actual != expected)
        {
            None => matches += 1,
            Some(position) => println!(
                "{}: diverges at token {position}, reference logit gap {}",
                case.name, case.gaps[position]
            ),
        }
    }

    println!(
        "{}: {matches} of {} outputs match the reference",
        model.kernels(),
        golden.len()
    );
    Ok(())
}
