//! A GGUF file supplies a tokenizer to other engines, but the embedded engine refuses it.

use std::fs;

use serde_json::{Value, json};
use starling_engine::LoadError;
use starling_engine::model_files::{default_model_name, read_metadata};

use super::tiny_model::load;
use crate::options::KernelChoice;

fn tiny_gguf() -> Vec<u8> {
    let vocab = json!({"<unk>": 0, "<s>": 1, "</s>": 2, "t": 3, "h": 4, "e": 5, "th": 6, "the": 7});
    tokenizer_gguf(&json!({
        "added_tokens": [{"id": 0}, {"id": 1}, {"id": 2}],
        "model": {"vocab": vocab, "merges": ["t h", "th e"]},
    }))
}

#[test]
fn gguf_model_is_rejected_with_the_remedy() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tiny.gguf");
    fs::write(&path, tiny_gguf()).unwrap();

    let error = load(path.clone(), 1, KernelChoice::Auto)
        .unwrap_err()
        .to_string();
    let command = format!("starling up -- llama-server -m {}", path.display());
    for remedy in ["safetensors directory", "Hugging Face ID", &command] {
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn gguf_metadata_and_tokenizer_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tiny.gguf");
    fs::write(&path, tiny_gguf()).unwrap();

    let metadata = read_metadata(&path, &Default::default()).unwrap();
    assert_eq!(metadata.context_length, 1024);
    assert_eq!(default_model_name(&path).unwrap().as_str(), "tiny");

    let tokenizer = tokenizers::from_str(&metadata.bundle.tokenizer_json).unwrap();
    let encodings = tokenizer.encode("the<s>", &tokenizers::EncodeOptions::no_specials());
    assert_eq!(encodings.wait().unwrap()[0].ids(), [7, 1]);
}

#[test]
fn corrupt_gguf_metadata_is_rejected_without_panic() {
    let intact = tiny_gguf();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("damaged.gguf");

    for sixtieths in 1..60 {
        fs::write(&path, &intact[..intact.len() * sixtieths / 60]).unwrap();
        let error = read_metadata(&path, &Default::default()).err().unwrap();
        assert!(
            matches!(error, LoadError::Malformed { .. }),
            "{sixtieths}: {error}"
        );
    }

    // Corrupt metadata may be read or fail, but must not panic.
    for offset in (0..intact.len()).step_by(3) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x41;
        fs::write(&path, &bytes).unwrap();
        let _result = read_metadata(&path, &Default::default());
    }
}

/// A GGUF file without weights: the tokenizer of a `tokenizer.json`.
pub(super) fn tokenizer_gguf(tokenizer: &Value) -> Vec<u8> {
    let added = tokenizer["added_tokens"].as_array().unwrap();
    let special: Vec<u64> = added
        .iter()
        .map(|token| token["id"].as_u64().unwrap())
        .collect();
    let mut tokens: Vec<(u64, String)> = tokenizer["model"]["vocab"]
        .as_object()
        .unwrap()
        .iter()
        .map(|(text, id)| (id.as_u64().unwrap(), text.clone()))
        .collect();
    tokens.sort_unstable();
    let types: Vec<u32> = tokens
        .iter()
        .map(|(id, _)| if special.contains(id) { 3 } else { 1 })
        .collect();
    let tokens: Vec<String> = tokens.into_iter().map(|(_, text)| text).collect();

    let merge = |merge: &Value| match merge {
        Value::Array(pair) => format!(
            "{} {}",
            pair[0].as_str().unwrap(),
            pair[1].as_str().unwrap()
        ),
        text => text.as_str().unwrap().to_owned(),
    };
    let merges: Vec<String> = tokenizer["model"]["merges"]
        .as_array()
        .unwrap()
        .iter()
        .map(merge)
        .collect();

    let mut file = GgufWriter::default();
    file.put_string("general.architecture", "llama");
    file.put_u32("llama.context_length", 1024);
    file.put_u32("tokenizer.ggml.bos_token_id", 1);
    file.put_u32("tokenizer.ggml.eos_token_id", 2);
    file.put_string("tokenizer.ggml.model", "gpt2");
    file.put_string("tokenizer.ggml.pre", "smollm");
    file.put_strings("tokenizer.ggml.tokens", &tokens);
    file.put_strings("tokenizer.ggml.merges", &merges);
    file.put_u32s("tokenizer.ggml.token_type", &types);

    let header = [
        &b"GGUF\x03\0\0\0"[..],
        &0u64.to_le_bytes(),
        &file.entries.to_le_bytes(),
    ]
    .concat();
    [header, file.bytes].concat()
}

#[derive(Default)]
struct GgufWriter {
    bytes: Vec<u8>,
    entries: u64,
}

impl GgufWriter {
    fn string(&mut self, text: &str) {
        self.bytes.extend((text.len() as u64).to_le_bytes());
        self.bytes.extend(text.as_bytes());
    }

    fn key(&mut self, key: &str, kind: u32) {
        self.entries += 1;
        self.string(key);
        self.bytes.extend(kind.to_le_bytes());
    }

    fn put_string(&mut self, key: &str, value: &str) {
        self.key(key, 8);
        self.string(value);
    }

    fn put_u32(&mut self, key: &str, value: u32) {
        self.key(key, 4);
        self.bytes.extend(value.to_le_bytes());
    }

    fn put_strings(&mut self, key: &str, values: &[String]) {
        self.key(key, 9);
        self.bytes.extend(8u32.to_le_bytes());
        self.bytes.extend((values.len() as u64).to_le_bytes());
        values.iter().for_each(|value| self.string(value));
    }

    fn put_u32s(&mut self, key: &str, values: &[u32]) {
        self.key(key, 9);
        self.bytes.extend(4u32.to_le_bytes());
        self.bytes.extend((values.len() as u64).to_le_bytes());
        values
            .iter()
            .for_each(|value| self.bytes.extend(value.to_le_bytes()));
    }
}
