//! Writes checkpoints and adapters in the Hugging Face format. Their only content is a number, which
//! selects the simulated model's weights.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use starling_engine::simulated::byte_level_metadata;

const MODULE: &str = "model.layers.0.q_proj";

/// Writes a model with the simulated engine's tokenizer. A broken one is well-formed, but no server
/// can load it.
pub fn write_model(directory: &Path, weights: u32, is_broken: bool) {
    let metadata = byte_level_metadata();
    let bundle = metadata.bundle;
    let config = json!({
        "model_type": "simulated",
        "vocab_size": metadata.vocab_size,
        "max_position_embeddings": metadata.context_length,
        "eos_token_id": metadata.eos_ids,
    });
    let tokenizer = json!({"chat_template": bundle.chat_template, "eos_token": bundle.eos_token});
    let tensors = json!({format!("{MODULE}.weight"): describe_tensor(0, 5)});

    fs::create_dir_all(directory).unwrap();
    for (name, bytes) in [
        ("config.json", config.to_string().into_bytes()),
        ("tokenizer.json", bundle.tokenizer_json.into_bytes()),
        ("tokenizer_config.json", tokenizer.to_string().into_bytes()),
        ("model.safetensors", encode(&tensors, weights, is_broken)),
    ] {
        fs::write(directory.join(name), bytes).unwrap();
    }
}

/// Like [`write_model`], for a LoRA adapter.
pub fn write_adapter(directory: &Path, weights: u32, is_broken: bool) {
    let tensors = json!({
        format!("{MODULE}.lora_A.weight"): describe_tensor(0, 5),
        format!("{MODULE}.lora_B.weight"): describe_tensor(5, 6),
    });
    let mut bytes = encode(&tensors, weights, is_broken);
    bytes.push(0);

    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join("adapter_config.json"), r#"{"r": 1}"#).unwrap();
    fs::write(directory.join("adapter_model.safetensors"), bytes).unwrap();
}

/// Returns the number in a safetensors file, or `None` if the file is missing or broken.
pub(crate) fn read_weights(path: &Path) -> Option<u32> {
    let bytes = fs::read(path).ok()?;
    let (header_len, rest) = bytes.split_first_chunk()?;
    let data = rest.get(u64::from_le_bytes(*header_len) as usize..)?;

    let (weights, rest) = data.split_first_chunk()?;
    (rest.first() == Some(&0)).then_some(u32::from_le_bytes(*weights))
}

fn describe_tensor(start: usize, end: usize) -> Value {
    json!({"dtype": "U8", "shape": [1, end - start], "data_offsets": [start, end]})
}

fn encode(tensors: &Value, weights: u32, is_broken: bool) -> Vec<u8> {
    let header = tensors.to_string();
    let mut bytes = (header.len() as u64).to_le_bytes().to_vec();
    bytes.extend(header.bytes());
    bytes.extend(weights.to_le_bytes());
    bytes.push(is_broken.into());
    bytes
}
