//! Derives seed inputs from the repository's tests and recordings.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Deserialize;
use serde_json::Value;

use crate::Header;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Adds a seed to the directory `STARLING_FUZZ_CORPUS`, if that is set.
pub fn add(header: Header, body: impl AsRef<[u8]>) {
    static COUNT: AtomicUsize = AtomicUsize::new(0);

    if let Some(corpus) = std::env::var_os("STARLING_FUZZ_CORPUS") {
        let name = format!("seed-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let input = [&header, body.as_ref()].concat();
        fs::write(Path::new(&corpus).join(name), input).expect("corpus should be writable");
    }
}

/// Reads a file of the repository, or all files under a directory.
pub fn read_files(path: impl AsRef<Path>) -> Vec<Vec<u8>> {
    let path = Path::new(ROOT).join(path);
    let Ok(entries) = fs::read_dir(&path) else {
        return vec![fs::read(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))];
    };

    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.into_iter().flat_map(read_files).collect()
}

fn read_text(path: &str) -> String {
    String::from_utf8_lossy(&read_files(path).concat()).into_owned()
}

/// Returns the outermost JSON objects in source files, such as constant arguments of `json!`.
pub fn json_literals(paths: &[&str]) -> Vec<Value> {
    let source: String = paths.iter().map(|path| read_text(path)).collect();
    let source: String = source.lines().map(str::trim).collect();
    let source = source.replace(",}", "}").replace(",]", "]");

    let mut literals = Vec::new();
    let mut rest = source.as_str();
    while let Some(start) = rest.find("{\"") {
        let mut values = serde_json::Deserializer::from_str(&rest[start..]).into_iter();
        literals.extend(values.next().and_then(Result::<Value, _>::ok));
        rest = &rest[start + values.byte_offset().max(1)..];
    }
    literals
}

/// Returns every message of the golden fixtures.
pub fn golden_messages() -> Vec<Vec<u8>> {
    let parse = |line: &str| hex::decode(line.split_once(' ')?.1).ok();
    let text = read_text("tests/golden/wire");
    text.lines().filter_map(parse).collect()
}

/// What a real engine sent for one request.
#[derive(Deserialize)]
pub struct RecordedExchange {
    /// The HTTP body.
    pub response: String,
    /// KV event payloads in Base64.
    pub events: Vec<String>,
}

/// Returns the recorded traffic of `vllm` or `sglang`.
pub fn recorded_exchanges(engine: &str) -> Vec<RecordedExchange> {
    let parse = |line| serde_json::from_str(line).expect("recording should be valid");
    let text = read_text(&format!("tests/engines/recordings/{engine}.jsonl"));
    text.lines().map(parse).collect()
}
