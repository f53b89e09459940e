//! Compares adapters and checkpoints with the served model, as far as its files are readable.
//! Engines skip tensors that they do not know, and can crash on a wrong shape. Blocks on file I/O.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::SystemTime;

use itertools::Itertools;
use safetensors::Dtype;
use safetensors::tensor::Metadata;
use serde_json::Value;
use starling_engine::identity::Checkpoint;
use starling_engine::interface::control::ControlError;
use starling_engine::model_files::{ModelMetadata, ModelOverrides, read_metadata};

use crate::shared::checkpoint_identity::CheckpointSource;

/// The limit of the safetensors format.
const MAX_HEADER_BYTES: u64 = 100_000_000;
const SCAN_CHUNK_BYTES: usize = 1 << 20;
/// Parts of the names of settings that change the output, but no tensor's shape.
const OUTPUT_SETTINGS: &str = "rope rotary theta factor beta norm _act activation scal softcap multiplier window heads _per_tok";

#[derive(Default)]
struct Structure {
    config: Value,
    shapes: BTreeMap<String, Vec<usize>>,
}

impl Structure {
    fn read(directory: &Path, config_name: &str) -> io::Result<Self> {
        let config: Value = serde_json::from_slice(&fs::read(directory.join(config_name))?)?;
        let mut shapes = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.extension() == Some("safetensors".as_ref()) {
                for (name, tensor) in read_header(&path)?.tensors() {
                    shapes.insert(name, tensor.shape.clone());
                }
            }
        }

        if config["tie_word_embeddings"] == true {
            shapes.remove("lm_head.weight");
        }
        if shapes.is_empty() {
            return Err(io::Error::other("found no safetensors"));
        }
        Ok(Self { config, shapes })
    }
}

fn read_header(path: &Path) -> io::Result<Metadata> {
    let mut file = BufReader::new(File::open(path)?);
    let mut prefix = [0; 8];
    file.read_exact(&mut prefix)?;
    let length = u64::from_le_bytes(prefix).min(MAX_HEADER_BYTES);
    let header: Metadata = serde_json::from_reader(file.take(length))?;

    if path.metadata()?.len().checked_sub(8 + length) != Some(header.data_len() as u64) {
        return Err(io::Error::other("a safetensors file is incomplete"));
    }
    Ok(header)
}

/// Returns the digest of the checkpoint at `path`. With `None`, checks that `model` is unchanged.
pub(super) fn check_checkpoint(
    path: Option<&Path>,
    model: &Path,
    source: &CheckpointSource,
) -> Result<String, ControlError> {
    let Some(path) = path else {
        return source.identify(model.to_str()).map_err(rejected);
    };

    // Without the model's files, neither this check nor a rollback could work.
    let read = |path: &Path| {
        Structure::read(path, "config.json")
            .map_err(|error| rejected(format!("cannot read {}: {error}", path.display())))
    };
    let old = read(model)?;
    let new = read(path)?;
    if old.config["model_type"] != new.config["model_type"] {
        return Err(rejected("model_type differs from the served model's"));
    }
    if let Some(name) = find_changed_setting(&old.config, &new.config) {
        return Err(rejected(format!("{name} has changed; use a rollout")));
    }
    let mut names = old.shapes.keys().chain(new.shapes.keys());
    if let Some(name) = names.find(|name| old.shapes.get(*name) != new.shapes.get(*name)) {
        return Err(rejected(format!("{name} is missing, extra or misshapen")));
    }

    if let Some(part) = find_changed_processing(model, path) {
        return Err(rejected(format!("{part} has changed; use a rollout")));
    }

    let cache = source.options.digest_cache.as_deref();
    Checkpoint::list(path)
        .and_then(|files| files.digest(cache, SystemTime::now(), &mut |_| {}))
        .map_err(rejected)
}

/// Finds a change that the gateway and the engine would ignore, because they read it only at start-up.
/// Returns `None` also if either directory has no readable tokenizer.
fn find_changed_processing(old: &Path, new: &Path) -> Option<&'static str> {
    let read = |path| read_metadata(path, &ModelOverrides::default()).ok();
    let (old, new) = read(old).zip(read(new))?;
    let templates = |it: &ModelMetadata| {
        [&it.bundle.chat_template, &it.bundle.tool_chat_template]
            .map(|text| text.as_deref().map(|text| text.trim().to_owned()))
    };
    let end_tokens = |it: &ModelMetadata| it.eos_ids.iter().copied().sorted().collect_vec();
    // The other parts of the file change with each release of `tokenizers`.
    let vocabulary = |it: &ModelMetadata| {
        let file: Value = it.bundle.tokenizer_json.parse().unwrap_or_default();
        let added = file["added_tokens"].as_array().into_iter().flatten();
        let added = added.map(|token| (token["id"].as_u64(), token["content"].to_string()));
        (added.sorted().collect_vec(), file["model"]["vocab"].clone())
    };

    if templates(&old) != templates(&new) {
        Some("the chat template")
    } else if end_tokens(&old) != end_tokens(&new) {
        Some("the set of end tokens")
    } else {
        (vocabulary(&old) != vocabulary(&new)).then_some("the tokenizer's vocabulary")
    }
}

/// Refuses the tensors that a diverged training run leaves. A NaN that an engine has computed stays
/// in its KV cache, and reaches the requests that reuse the memory.
pub(super) fn check_finite(directory: &Path) -> Result<(), ControlError> {
    for entry in fs::read_dir(directory).map_err(rejected)? {
        let path = entry.map_err(rejected)?.path();
        if path.extension() == Some("safetensors".as_ref())
            && let Some(name) = find_non_finite(&path).map_err(rejected)?
        {
            return Err(rejected(format!(
                "{name} has values that are NaN or infinite"
            )));
        }
    }
    Ok(())
}

fn find_non_finite(path: &Path) -> io::Result<Option<String>> {
    let header = read_header(path)?;
    let mut file = File::open(path)?;
    let data_start = file.metadata()?.len() - header.data_len() as u64;
    let mut chunk = Vec::with_capacity(SCAN_CHUNK_BYTES);

    let tensors = header.tensors().into_iter();
    for (name, tensor) in tensors.sorted_by_key(|(_, tensor)| tensor.data_offsets) {
        // Some models store an infinite scalar as a bound.
        let is_scalar = tensor.shape.iter().product::<usize>() == 1;
        if is_scalar && (name.ends_with("min") || name.ends_with("max")) {
            continue;
        }

        let (start, end) = tensor.data_offsets;
        file.seek(SeekFrom::Start(data_start + start as u64))?;

        for offset in (start..end).step_by(SCAN_CHUNK_BYTES) {
            chunk.resize(SCAN_CHUNK_BYTES.min(end - offset), 0);
            file.read_exact(&mut chunk)?;
            if has_non_finite(tensor.dtype, &chunk) {
                return Ok(Some(name));
            }
        }
    }
    Ok(None)
}

/// Looks for a little-endian float whose exponent bits are all set.
fn has_non_finite(dtype: Dtype, bytes: &[u8]) -> bool {
    // Without an early exit, the loop vectorizes.
    fn any_has_bits<const N: usize>(bytes: &[u8], mask: [u8; N]) -> bool {
        let has_bits = |value: &[u8; N]| (0..N).all(|i| value[i] & mask[i] == mask[i]);
        let values = bytes.as_chunks::<N>().0.iter();
        values.fold(false, |found, value| found | has_bits(value))
    }

    match dtype {
        Dtype::F32 => any_has_bits(bytes, 0x7f80_0000_u32.to_le_bytes()),
        Dtype::BF16 => any_has_bits(bytes, 0x7f80_u16.to_le_bytes()),
        Dtype::F16 => any_has_bits(bytes, 0x7c00_u16.to_le_bytes()),
        Dtype::F8_E5M2 => any_has_bits(bytes, [0x7c]),
        // This format has no infinity, and one NaN of each sign.
        Dtype::F8_E4M3 => any_has_bits(bytes, [0x7f]),
        _ => false,
    }
}

/// Compares only what both files state, because transformers adds and omits defaults.
fn find_changed_setting(old: &Value, new: &Value) -> Option<String> {
    let old = flatten_config(old);
    flatten_config(new).into_iter().find_map(|(name, value)| {
        let is_relevant = OUTPUT_SETTINGS.split(' ').any(|part| name.contains(part));
        (is_relevant && *old.get(&name)? != value).then_some(name)
    })
}

/// Returns the language model's settings, in the same form for all releases of transformers.
fn flatten_config(config: &Value) -> BTreeMap<String, Value> {
    let text = config.get("text_config").unwrap_or(config);
    let rope = text.get("rope_scaling").filter(|rope| rope.is_object());
    let rope = rope.unwrap_or(&text["rope_parameters"]);
    let rope = rope.get("full_attention").unwrap_or(rope);

    let mut settings = BTreeMap::new();
    let sections = [text, &text["rope_parameters"], rope];
    for (name, value) in sections.into_iter().filter_map(Value::as_object).flatten() {
        if !value.is_null() && !value.is_object() {
            let number = value.as_f64().map(Value::from);
            settings.insert(name.clone(), number.unwrap_or_else(|| value.clone()));
        }
    }

    let kind = rope["rope_type"].as_str().or(rope["type"].as_str());
    let kind = kind.filter(|kind| *kind != "mrope").unwrap_or("default");
    settings.insert("rope_type".to_owned(), kind.into());
    settings
}

pub(super) fn check_adapter(path: &Path, model: &Path) -> Result<(), ControlError> {
    let adapter = Structure::read(path, "adapter_config.json")
        .map_err(|error| rejected(format!("cannot read the adapter: {error}")))?;
    check_finite(path)?;
    let model = Structure::read(model, "config.json")
        .inspect_err(|error| tracing::warn!(%error, "cannot compare the adapter with the model"))
        .unwrap_or_default();
    let tensors = model.shapes.iter();
    let modules = tensors.into_group_map_by(|&(name, _)| module_key(name));
    let is_packed = !model.config["quantization_config"].is_null();

    // Engines have their own layouts for embeddings and experts.
    let is_linear = |name: &&String| !name.contains("embed") && !name.contains("experts");
    for name in adapter.shapes.keys().filter(is_linear) {
        let module = name.split(".lora_").next().unwrap_or_default();
        let shape = |matrix: &str| {
            let shape = adapter.shapes.get(&format!("{module}.{matrix}.weight"));
            shape.map(Vec::as_slice)
        };
        let (Some(&[rank, inputs]), Some(&[outputs, rank_b])) = (shape("lora_A"), shape("lora_B"))
        else {
            return Err(rejected(format!("{name} is not one of two LoRA matrices")));
        };
        if rank != rank_b {
            return Err(rejected(format!("the matrices of {module} differ in rank")));
        }

        let key = module_key(&format!("{module}.weight"));
        let mut targets = modules.get(&key).into_iter().flatten();
        let fits = targets.any(|&(_, shape)| is_packed || *shape == [outputs, inputs]);
        if !fits && !modules.is_empty() {
            return Err(rejected(format!("{module} does not fit the base model")));
        }
    }
    Ok(())
}

/// Returns the name of a tensor's module from its layer number on, because prefixes vary.
fn module_key(tensor: &str) -> Option<String> {
    let (module, _) = tensor.rsplit_once('.')?;
    Some(module[module.find(char::is_numeric)?..].to_owned())
}

pub(super) fn rejected(reason: impl ToString) -> ControlError {
    ControlError::Rejected(reason.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nan_and_infinity_are_found_in_each_format_and_the_largest_number_is_not() {
        let formats: [(Dtype, &[u8], &[u8]); 6] = [
            (Dtype::F32, &f32::MIN.to_le_bytes(), &f32::NAN.to_le_bytes()),
            (
                Dtype::F32,
                &f32::MAX.to_le_bytes(),
                &f32::NEG_INFINITY.to_le_bytes(),
            ),
            (Dtype::BF16, &[0x7f, 0x7f], &[0xc0, 0x7f]),
            (Dtype::F16, &[0xff, 0x7b], &[0x00, 0xfc]),
            (Dtype::F8_E5M2, &[0x7b], &[0x7c]),
            (Dtype::F8_E4M3, &[0x7e], &[0xff]),
        ];
        for (dtype, finite, non_finite) in formats {
            assert!(!has_non_finite(dtype, &finite.repeat(3)), "{dtype}");
            assert!(
                has_non_finite(dtype, &[finite, non_finite, finite].concat()),
                "{dtype}"
            );
        }
    }

    #[test]
    fn changed_settings_are_found_in_any_serialization() {
        let old = json!({
            "rope_theta": 100, "rope_scaling": null, "rms_norm_eps": 1e-5, "hidden_act": "silu",
            "sliding_window": 8, "use_cache": true,
        });
        let saved_again = json!({
            "rope_parameters": {"rope_theta": 100.0, "rope_type": "default"},
            "sliding_window": null, "use_cache": false, "partial_rotary_factor": 1.0,
        });
        assert_eq!(find_changed_setting(&old, &saved_again), None);

        for (new, name) in [
            (json!({"rope_parameters": {"rope_theta": 5}}), "rope_theta"),
            (json!({"rope_scaling": {"type": "yarn"}}), "rope_type"),
            (json!({"rms_norm_eps": 1e-6}), "rms_norm_eps"),
            (json!({"text_config": {"hidden_act": "gelu"}}), "hidden_act"),
        ] {
            assert_eq!(find_changed_setting(&old, &new).as_deref(), Some(name));
        }
    }
}
