//! Measures the embedded engine's prefill, decode and structured-output throughput, and its TTFT on
//! a prefix cache hit.
//!
//! ```text
//! microbench engine [--model DIR] [--threads N] [--kernel auto|avx2|portable]
//!     [--runs N] [--only NAME,..] [--json]
//! ```
//!
//! Results are medians and include scheduling and sampling. Sampling is greedy and ignores EOS, as
//! in `llama_cpp.py`.

use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use serde::Serialize;
use starling_backend_cpu::{CpuOptions, EmbeddedModel, KernelChoice};
use starling_bench::{RunMetadata, SeededRng, cpu_seconds, median, model_path, parse_flag};
use starling_engine::{Engine, LoadedModel, ModelOptions, SequenceId, SequenceRequest};
use starling_protocol::sampling::{SamplingParams, StopParams};
use starling_protocol::structured_output::StructuredOutput;

const SEED: u64 = 20;
/// Prompt and output lengths for the decode benchmarks.
const DECODE_PROMPT_LEN: usize = 16;
const DECODE_TOKENS: u32 = 128;
const BATCH_SIZES: [usize; 4] = [1, 4, 8, 16];
const PROMPT_LENS: [usize; 3] = [128, 512, 2000];

#[derive(Debug, Serialize)]
struct Measurement {
    name: String,
    unit: &'static str,
    /// The result measured by wall-clock time.
    value: f64,
    /// The result measured by CPU time, which keeps single-threaded runs comparable on a busy
    /// machine.
    per_cpu_second: f64,
}

#[derive(Debug, Serialize)]
struct Report {
    setting: RunMetadata,
    load_ms: f64,
    measurements: Vec<Measurement>,
}

/// Runs sequences on one engine.
struct Runner {
    engine: Box<dyn Engine>,
    vocab_size: u32,
    rng: SeededRng,
    next_id: u64,
    structured_output: Option<StructuredOutput>,
}

/// An array too long to complete, so that the grammar constrains every output token.
const JSON_SCHEMA: &str = r#"{"type": "array", "minItems": 1000, "items": {"type": "object", "properties":
    {"name": {"type": "string"}, "age": {"type": "integer"}, "kind": {"enum": ["bird", "fish"]}},
    "required": ["name", "age", "kind"], "additionalProperties": false}}"#;

impl Runner {
    fn prompt(&mut self, len: usize) -> Arc<[u32]> {
        // Ids below 100 may be special tokens.
        (0..len)
            .map(|_| 100 + self.rng.next_below(self.vocab_size - 100))
            .collect()
    }

    fn submit(&mut self, prompt: Arc<[u32]>, max_tokens: u32) -> Result<(), Box<dyn Error>> {
        self.next_id += 1;
        let hash_seed = self.engine.capabilities().card.hash_seed;
        self.engine.submit(SequenceRequest {
            id: SequenceId(self.next_id),
            prompt,
            resumed_tokens: 0,
            adapter: None,
            hash_seed,
            sampling: SamplingParams::greedy(),
            stop: StopParams {
                max_tokens,
                min_tokens: 0,
                token_ids: Vec::new(),
                ignore_eos: true,
            },
            logprobs: None,
            priority: 0,
            structured_output: self.structured_output.clone(),
            codec: Default::default(),
            media: Vec::new(),
            trace_parent: None,
        })?;
        Ok(())
    }

    /// Steps until the engine is idle. Returns wall-clock and CPU seconds.
    fn drain(&mut self) -> Result<(f64, f64), Box<dyn Error>> {
        let start = Instant::now();
        let cpu = cpu_seconds();
        while !self.engine.step()?.idle {}
        Ok((start.elapsed().as_secs_f64(), cpu_seconds() - cpu))
    }

    /// Measures decode tokens/s, starting once every sequence has finished prefill.
    fn decode(&mut self, batch: usize) -> Result<(f64, f64), Box<dyn Error>> {
        for _ in 0..batch {
            let prompt = self.prompt(DECODE_PROMPT_LEN);
            self.submit(prompt, DECODE_TOKENS)?;
        }
        let before = self.engine.load().tokens_generated;
        while self.engine.load().prefill_tokens > 0 || self.engine.load().waiting > 0 {
            self.engine.step()?;
        }
        let untimed_tokens = self.engine.load().tokens_generated - before;
        let (wall, cpu) = self.drain()?;
        let tokens = batch as f64 * f64::from(DECODE_TOKENS) - untimed_tokens as f64;
        Ok((tokens / wall, tokens / cpu))
    }

    fn prefill(&mut self, len: usize) -> Result<(f64, f64), Box<dyn Error>> {
        let prompt = self.prompt(len);
        self.submit(prompt, 1)?;
        let (wall, cpu) = self.drain()?;
        Ok((len as f64 / wall, len as f64 / cpu))
    }

    /// Measures TTFT in milliseconds with all full prompt blocks cached.
    fn cached_ttft(&mut self, len: usize) -> Result<(f64, f64), Box<dyn Error>> {
        let prompt = self.prompt(len);
        self.submit(Arc::clone(&prompt), 1)?;
        self.drain()?;
        self.submit(prompt, 1)?;
        let (wall, cpu) = self.drain()?;
        Ok((wall * 1e3, cpu * 1e3))
    }
}

fn options(arguments: &[String]) -> Result<(ModelOptions, CpuOptions), String> {
    let kernel = match parse_flag(arguments, "--kernel", "auto".to_owned())?.as_str() {
        "auto" => KernelChoice::Auto,
        "avx2" => KernelChoice::Avx2,
        "portable" => KernelChoice::Portable,
        other => return Err(format!("invalid value {other:?} for --kernel")),
    };

    let options = ModelOptions {
        path: Some(parse_flag(arguments, "--model", model_path())?),
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 512 << 20,
        max_num_seqs: 32,
        max_waiting: 64,
        max_num_batched_tokens: 512,
        identity: Default::default(),
    };
    let cpu = CpuOptions {
        threads: parse_flag(arguments, "--threads", 0)?,
        kernel,
    };

    Ok((options, cpu))
}

fn measure(
    name: String,
    unit: &'static str,
    runs: usize,
    mut run: impl FnMut() -> Result<(f64, f64), Box<dyn Error>>,
) -> Result<Measurement, Box<dyn Error>> {
    run()?;
    let values = (0..runs).map(|_| run()).collect::<Result<Vec<_>, _>>()?;
    let median_of =
        |part: fn(&(f64, f64)) -> f64| median(&values.iter().map(part).collect::<Vec<_>>());
    Ok(Measurement {
        name,
        unit,
        value: median_of(|v| v.0),
        per_cpu_second: median_of(|v| v.1),
    })
}

pub(crate) fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let (options, cpu) = options(arguments)?;
    let runs = parse_flag(arguments, "--runs", 3usize)?;
    let only = parse_flag(arguments, "--only", String::new())?;

    let start = Instant::now();
    let model = EmbeddedModel::load(&options, cpu, &mut |_| {})?;
    let load_ms = start.elapsed().as_secs_f64() * 1e3;

    let vocab_size = model.card().vocab_size;
    let mut runner = Runner {
        engine: model.create_engine(),
        vocab_size,
        rng: SeededRng::new(SEED),
        next_id: 0,
        structured_output: None,
    };

    let mut measurements = Vec::new();
    let is_selected = |name: &str| only.is_empty() || only.split(',').any(|only| only == name);
    for len in PROMPT_LENS
        .into_iter()
        .filter(|len| is_selected(&format!("prefill_{len}")))
    {
        measurements.push(measure(format!("prefill_{len}"), "tokens/s", runs, || {
            runner.prefill(len)
        })?);
    }

    for batch in BATCH_SIZES
        .into_iter()
        .filter(|batch| is_selected(&format!("decode_b{batch}")))
    {
        measurements.push(measure(
            format!("decode_b{batch}"),
            "tokens/s",
            runs,
            || runner.decode(batch),
        )?);
    }

    for len in PROMPT_LENS
        .into_iter()
        .filter(|len| is_selected(&format!("cached_{len}")))
    {
        measurements.push(measure(format!("cached_{len}"), "ms", runs, || {
            runner.cached_ttft(len)
        })?);
    }

    runner.structured_output = Some(StructuredOutput::Schema(JSON_SCHEMA.to_owned()));
    for batch in BATCH_SIZES
        .into_iter()
        .filter(|batch| is_selected(&format!("guided_b{batch}")))
    {
        measurements.push(measure(
            format!("guided_b{batch}"),
            "tokens/s",
            runs,
            || runner.decode(batch),
        )?);
    }

    let report = Report {
        setting: RunMetadata::capture(SEED, model.threads(), model.kernels()),
        load_ms,
        measurements,
    };
    if arguments.iter().any(|argument| argument == "--json") {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }

    println!("{:?}", report.setting);
    println!("load {:.0} ms", report.load_ms);
    for measurement in &report.measurements {
        println!(
            "{:<14} {:>9.1} {:<9} ({:.1} by CPU time)",
            measurement.name, measurement.value, measurement.unit, measurement.per_cpu_second
        );
    }
    Ok(())
}
