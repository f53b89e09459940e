//! Reads the configuration of a Hugging Face model directory.

use std::path::Path;

use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::sampling::SamplingDefaults;

use super::json_file::read_optional_json;
use crate::error::LoadError;

/// JSON pointers to the language model's settings, which multimodal models nest.
const TEXT_SECTIONS: [&str; 5] = [
    "/text_config",
    "/llm_config",
    "/language_config",
    "/thinker_config/text_config",
    "",
];
const CONTEXT_LENGTH_KEYS: [&str; 6] = [
    "max_position_embeddings",
    "n_positions",
    "max_seq_len",
    "seq_length",
    "max_sequence_length",
    "model_max_length",
];

/// The architecture-independent part of a model's configuration. A file may omit any value that
/// equals its architecture's default.
#[derive(Debug, Default)]
pub(super) struct ModelConfig {
    pub(super) vocab_size: Option<u32>,
    pub(super) context_length: Option<u32>,
    pub(super) eos_ids: Vec<TokenId>,
    pub(super) sampling_defaults: SamplingDefaults,
}

/// Reads `config.json`, or Mistral's `params.json`, and `generation_config.json`.
pub(super) fn read_config(dir: &Path) -> Result<ModelConfig, LoadError> {
    let config = match read_optional_json(&dir.join("config.json"))? {
        Value::Null => read_optional_json(&dir.join("params.json"))?,
        config => config,
    };
    let generation = read_optional_json(&dir.join("generation_config.json"))?;
    let sections = || TEXT_SECTIONS.iter().filter_map(|path| config.pointer(path));
    let number = |key: &str| sections().find_map(|section| as_u32(&section[key]));
    let mut eos_ids: Vec<_> = [&config, &generation]
        .into_iter()
        .flat_map(read_eos_ids)
        .collect();
    if eos_ids.is_empty() {
        eos_ids.extend(sections().flat_map(read_eos_ids));
    }
    Ok(ModelConfig {
        vocab_size: number("vocab_size"),
        context_length: CONTEXT_LENGTH_KEYS.into_iter().find_map(number),
        eos_ids,
        sampling_defaults: SamplingDefaults::from_generation_config(&generation),
    })
}

/// Reads `eos_token_id`, which is an ID or a list of IDs.
fn read_eos_ids(section: &Value) -> impl Iterator<Item = TokenId> {
    let ids = match &section["eos_token_id"] {
        Value::Array(ids) => ids.as_slice(),
        id => std::slice::from_ref(id),
    };
    ids.iter().filter_map(as_u32)
}

fn as_u32(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}
