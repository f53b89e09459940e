//! Records an operation log from a request trace and replays it against the prefix index.
//!
//! ```text
//! prefix-index record --trace FILE --workers N --lru BLOCKS --out LOG
//! prefix-index MODE LOG [--threads N] [--rate R]
//! prefix-index replay --trace FILE --workers N [--lru BLOCKS] [--threads N]
//! ```
//!
//! `replay` records and then runs every mode. `compare_index.py` compares the results with
//! Dynamo's.
#![forbid(unsafe_code)]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "benchmarks print their results"
)]

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};

use starling_bench::prefix_index::command::ReplayCommand;
use starling_bench::prefix_index::cpu;
use starling_bench::prefix_index::heap::CountingAllocator;
use starling_bench::prefix_index::record::{RecordConfig, record};
use starling_bench::prefix_index::starling_index::StarlingIndex;

#[global_allocator]
static HEAP: CountingAllocator = CountingAllocator;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments) {
        Ok(output) => println!("{output}"),
        Err(error) => {
            eprintln!("{error}");
            std::process::exit(1);
        }
    }
}

fn run(arguments: &[String]) -> Result<String, String> {
    match arguments.first().map(String::as_str) {
        Some("record") => {
            let out = string_flag(arguments, "--out").ok_or("record requires --out LOG")?;
            write_log(arguments, out)
        }
        Some("replay") => replay(arguments),
        Some("hash") => Ok(hash_rate()),
        _ => {
            let command = ReplayCommand::parse(arguments)?;
            command.run(|| StarlingIndex::new(&command.log, command.threads))
        }
    }
}

fn string_flag<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    let index = arguments.iter().position(|arg| arg == name)?;
    arguments.get(index + 1).map(String::as_str)
}

fn numeric_flag(arguments: &[String], name: &str, default: u32) -> Result<u32, String> {
    string_flag(arguments, name).map_or(Ok(default), |arg| {
        arg.parse().map_err(|_| format!("{name} must be a number"))
    })
}

fn write_log(arguments: &[String], out: &str) -> Result<String, String> {
    let trace = string_flag(arguments, "--trace").ok_or("record requires --trace FILE")?;
    let config = RecordConfig {
        workers: numeric_flag(arguments, "--workers", 16)?,
        cache_blocks: numeric_flag(arguments, "--lru", 16_384)? as usize,
        block_size: numeric_flag(arguments, "--block", 16)?,
    };
    let file = File::open(trace).map_err(|error| format!("{trace}: {error}"))?;
    let log = record(BufReader::new(file), config)?;
    let create = || {
        let mut writer = BufWriter::new(File::create(out)?);
        log.write(&mut writer)?;
        writer.flush()
    };
    create().map_err(|error| format!("{out}: {error}"))?;
    let (queried, stored, removed) = log.totals();
    let ops = log.ops.len();
    Ok(format!(
        "{{\"ops\":{ops},\"queried\":{queried},\"stored\":{stored},\"removed\":{removed}}}"
    ))
}

/// Records to a temporary file and replays it in every mode.
fn replay(arguments: &[String]) -> Result<String, String> {
    let path = std::env::temp_dir().join(format!("index-{}.log", std::process::id()));
    let path = path
        .to_str()
        .ok_or("temporary directory path is not valid UTF-8")?;
    let mut lines = vec![format!("record {}", write_log(arguments, path)?)];
    let threads = numeric_flag(arguments, "--threads", 1)?.to_string();
    for mode in [
        "closed", "apply", "paced", "order", "rest", "memory", "check",
    ] {
        let args = [mode, path, "--threads", &threads].map(str::to_owned);
        let command = ReplayCommand::parse(&args)?;
        lines.push(format!(
            "{mode} {}",
            command.run(|| StarlingIndex::new(&command.log, command.threads))?
        ));
    }
    std::fs::remove_file(path).map_err(|error| format!("{path}: {error}"))?;
    Ok(lines.join("\n"))
}

/// Measures one-shot and incremental block hashing in GB per CPU second, for several block sizes.
fn hash_rate() -> String {
    use starling_kv::hash::{BlockHasher, HashSeed, block_hashes};
    let tokens: Vec<u32> = (0..1 << 16).collect();
    let mut lines = Vec::new();

    for block_size in [16usize, 32, 64] {
        let timed = |mut hash_once: Box<dyn FnMut() -> usize + '_>| {
            let start = cpu::process_time();
            let rounds = 200;
            let blocks: usize = (0..rounds).map(|_| std::hint::black_box(hash_once())).sum();
            let bytes = blocks as f64 * block_size as f64 * 4.0;
            bytes / (cpu::process_time() - start).as_secs_f64() / 1e9
        };

        let one_shot = timed(Box::new(|| {
            block_hashes(HashSeed(7), &tokens, block_size).len()
        }));
        let incremental = timed(Box::new(|| {
            let mut hasher = BlockHasher::new(HashSeed(7), block_size);
            (block_size..=tokens.len())
                .step_by(block_size)
                .for_each(|end| hasher.extend(&tokens[..end]));
            hasher.hashes().len()
        }));

        lines.push(format!("{{\"block\":{block_size},\"whole_gb_s\":{one_shot:.2},\"grown_gb_s\":{incremental:.2}}}"));
    }

    lines.join("\n")
}
