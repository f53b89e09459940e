//! Reads the configuration, tokenizer and chat template of a Hugging Face model directory.

use std::fs;
use std::path::Path;

use itertools::Itertools;
use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::sampling::SamplingDefaults;
use starling_protocol::tokenizer::TokenizerBundle;

use super::ModelMetadata;
use crate::error::LoadError;

fn read(path: &Path) -> Result<String, LoadError> {
    fs::read_to_string(path).map_err(LoadError::io(path))
}

/// Reads and parses a JSON file.
pub fn read_json(path: &Path) -> Result<Value, LoadError> {
    serde_json::from_str(&read(path)?)
        .map_err(|error| LoadError::malformed(path, format!("not JSON: {error}")))
}

/// Reads a JSON file, or returns `Null` if it does not exist.
pub fn read_optional_json(path: &Path) -> Result<Value, LoadError> {
    if path.exists() {
        read_json(path)
    } else {
        Ok(Value::Null)
    }
}

/// Reads the metadata of a model directory, which need not contain weights.
pub(super) fn read_metadata(path: &Path) -> Result<ModelMetadata, LoadError> {
    let config_path = path.join("config.json");
    let json = read_json(&config_path)?;
    // Multimodal models nest these keys under `text_config`.
    let read_u32 = |key: &str| {
        let value = json[key]
            .as_u64()
            .or_else(|| json["text_config"][key].as_u64());
        let value = value.and_then(|value| u32::try_from(value).ok());
        value.ok_or_else(|| {
            LoadError::malformed(
                &config_path,
                format!("{key} is missing or not an unsigned integer"),
            )
        })
    };
    let vocab_size = read_u32("vocab_size")?;
    let context_length = read_u32("max_position_embeddings")?;
    let generation = read_optional_json(&path.join("generation_config.json"))?;
    let bundle = read_bundle(path, &generation)?;
    let mut eos_ids = eos_ids(&json, &generation);
    if eos_ids.is_empty() {
        eos_ids = self::eos_ids(&json["text_config"], &Value::Null);
    }
    Ok(ModelMetadata {
        bundle,
        eos_ids,
        vocab_size,
        context_length,
    })
}

/// Reads a special token from `tokenizer_config.json`, where it is either a string or an object
/// with a `content` field.
fn token_text(value: &Value) -> Option<String> {
    value
        .as_str()
        .or(value["content"].as_str())
        .map(str::to_owned)
}

/// Reads the tokenizer and chat template in `path`. `generation` is the parsed
/// `generation_config.json`.
pub fn read_bundle(path: &Path, generation: &Value) -> Result<TokenizerBundle, LoadError> {
    let tokenizer_path = path.join("tokenizer.json");
    let tokenizer_json = read(&tokenizer_path)?;
    let parsed: Value = serde_json::from_str(&tokenizer_json)
        .map_err(|error| LoadError::malformed(&tokenizer_path, format!("not JSON: {error}")))?;
    let settings = read_optional_json(&path.join("tokenizer_config.json"))?;
    let template_path = path.join("chat_template.jinja");
    let chat_template = if template_path.exists() {
        Some(read(&template_path)?)
    } else {
        chat_template(&settings["chat_template"])
    };
    let bos_token = token_text(&settings["bos_token"]);
    // Without `add_bos_token`, infer the setting from the post-processor.
    let prepends_bos = || {
        bos_token
            .as_ref()
            .is_some_and(|bos| prepends_token(&parsed["post_processor"], bos))
    };
    let add_bos = settings["add_bos_token"]
        .as_bool()
        .unwrap_or_else(prepends_bos);
    Ok(TokenizerBundle {
        tokenizer_json,
        chat_template,
        bos_token,
        eos_token: token_text(&settings["eos_token"]),
        add_bos,
        sampling_defaults: SamplingDefaults::from_generation_config(generation),
    })
}

/// Returns the only chat template, or the one named `default` if there are several.
fn chat_template(value: &Value) -> Option<String> {
    if let Some(text) = value.as_str() {
        return Some(text.to_owned());
    }
    let named = value
        .as_array()?
        .iter()
        .find(|entry| entry["name"] == "default")?;
    named["template"].as_str().map(str::to_owned)
}

/// Returns whether a post-processor, or one nested in it, prepends `token` to a single input.
fn prepends_token(processor: &Value, token: &str) -> bool {
    let direct = processor["single"][0]["SpecialToken"]["id"] == token;
    let nested = processor["processors"].as_array();
    direct || nested.is_some_and(|parts| parts.iter().any(|part| prepends_token(part, token)))
}

/// Returns the union of `eos_token_id` in both files. Each value is an ID or a list of IDs.
pub fn eos_ids(config: &Value, generation: &Value) -> Vec<TokenId> {
    [config, generation]
        .into_iter()
        .flat_map(|file| match &file["eos_token_id"] {
            Value::Array(ids) => ids.as_slice(),
            id => std::slice::from_ref(id),
        })
        .filter_map(|id| TokenId::try_from(id.as_u64()?).ok())
        .unique()
        .collect()
}
