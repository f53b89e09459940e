//! Reads a Llama model from a Hugging Face directory: `config.json`, safetensors and tokenizer
//! files.
//!
//! Unsupported settings are rejected, and code in the directory is never executed.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use safetensors::{Dtype, SafeTensors};
use serde_json::Value;
use starling_engine::LoadError;
use starling_engine::model_files::json_file::read_json;
use starling_engine::model_files::tensor_type::TensorType;
use starling_engine::model_files::{ModelOverrides, map_file, read_metadata};

use super::ParsedCheckpoint;
use crate::error::ModelError;
use crate::llama_config::{LlamaConfig, RopeScaling, compute_inv_freq};
use crate::repack::SourceTensor;
use crate::weights::{TensorId, TensorProvider};

/// Location and shape of a tensor in a safetensors shard.
struct TensorEntry {
    shard_index: usize,
    kind: TensorType,
    shape: Vec<usize>,
    bytes: Range<usize>,
}

struct HfTensors {
    files: Vec<Mmap>,
    tensors: HashMap<String, TensorEntry>,
    tied_embeddings: bool,
    head_dim: usize,
}

/// Reads and validates `config.json`. The weights need not be present.
pub(super) fn read_config(path: &Path) -> Result<(Value, LlamaConfig), LoadError> {
    let config_path = path.join("config.json");
    let json = read_json(&config_path)?;
    let architecture = json["architectures"][0].as_str().unwrap_or("(none)");
    if architecture != "LlamaForCausalLM" {
        return Err(LoadError::Architecture {
            path: config_path,
            architecture: architecture.to_owned(),
        });
    }
    let config =
        parse_config(&json).map_err(|reason| LoadError::malformed(&config_path, reason))?;
    Ok((json, config))
}

pub(super) fn open(path: &Path, overrides: &ModelOverrides) -> Result<ParsedCheckpoint, LoadError> {
    let (json, config) = read_config(path)?;
    let mut tensors = HfTensors {
        files: Vec::new(),
        tensors: HashMap::new(),
        tied_embeddings: json["tie_word_embeddings"].as_bool().unwrap_or(false),
        head_dim: config.head_dim,
    };
    for shard in shard_paths(path)? {
        tensors.add_shard(&shard)?;
    }
    Ok(ParsedCheckpoint {
        config,
        metadata: read_metadata(path, overrides)?,
        tensors: Box::new(tensors),
    })
}

fn parse_config(json: &Value) -> Result<LlamaConfig, ModelError> {
    for (key, supported) in [
        ("attention_bias", Value::Bool(false)),
        ("mlp_bias", Value::Bool(false)),
        ("hidden_act", Value::from("silu")),
        ("quantization_config", Value::Null),
    ] {
        let value = &json[key];
        if !value.is_null() && *value != supported {
            return Err(ModelError::Unsupported(
                key,
                value.clone().into(),
                supported.into(),
            ));
        }
    }

    let read_usize = |key: &str| {
        let value = json[key]
            .as_u64()
            .and_then(|value| usize::try_from(value).ok());
        value.ok_or_else(|| ModelError::NotUnsigned(key.to_owned()))
    };

    let hidden_size = read_usize("hidden_size")?;
    let num_heads = read_usize("num_attention_heads")?;
    let head_dim = match json["head_dim"].is_null() {
        false => read_usize("head_dim")?,
        true => hidden_size
            .checked_div(num_heads)
            .ok_or(ModelError::Invalid("num_attention_heads is 0"))?,
    };
    if head_dim > 512 {
        return Err(ModelError::HeadSize(head_dim));
    }

    let config = LlamaConfig {
        num_layers: read_usize("num_hidden_layers")?,
        hidden_size,
        intermediate_size: read_usize("intermediate_size")?,
        num_heads,
        num_kv_heads: if json["num_key_value_heads"].is_null() {
            num_heads
        } else {
            read_usize("num_key_value_heads")?
        },
        head_dim,
        context_length: read_usize("max_position_embeddings")?,
        vocab_size: read_usize("vocab_size")?,
        rms_norm_eps: json["rms_norm_eps"].as_f64().unwrap_or(1e-6) as f32,
        rope_inv_freq: rope_inv_freq(json, head_dim)?,
    };

    config.validate()?;
    Ok(config)
}

/// Computes the RoPE frequencies from `rope_parameters`, or from `rope_theta` and `rope_scaling` in
/// older configs.
fn rope_inv_freq(json: &Value, head_dim: usize) -> Result<Vec<f64>, ModelError> {
    let rope_parameters = &json["rope_parameters"];
    let scaling = if rope_parameters.is_null() {
        &json["rope_scaling"]
    } else {
        rope_parameters
    };
    let base = rope_parameters["rope_theta"]
        .as_f64()
        .or(json["rope_theta"].as_f64())
        .unwrap_or(10_000.0);

    let number = |key: &'static str| scaling[key].as_f64().ok_or(ModelError::RopeParameter(key));
    let kind = scaling["rope_type"]
        .as_str()
        .or(scaling["type"].as_str())
        .unwrap_or("default");

    let scaling = match kind {
        "default" => RopeScaling::None,
        "linear" => RopeScaling::Linear(number("factor")?),
        "llama3" => RopeScaling::Llama3 {
            factor: number("factor")?,
            low_freq_factor: number("low_freq_factor")?,
            high_freq_factor: number("high_freq_factor")?,
            original_context: number("original_max_position_embeddings")?,
        },
        other => return Err(ModelError::RopeScaling(other.to_owned(), "default")),
    };

    Ok(compute_inv_freq(head_dim, base, scaling))
}

impl HfTensors {
    fn add_shard(&mut self, path: &Path) -> Result<(), LoadError> {
        let file = map_file(path)?;
        let parsed = SafeTensors::deserialize(&file)
            .map_err(|error| LoadError::malformed(path, format!("not safetensors: {error}")))?;

        for (name, tensor) in parsed.iter() {
            let kind = match tensor.dtype() {
                Dtype::F32 => TensorType::F32,
                Dtype::F16 => TensorType::F16,
                Dtype::BF16 => TensorType::Bf16,
                // Skip unsupported dtypes. If the model needs this tensor, loading later reports it
                // as missing.
                _ => continue,
            };

            let start = tensor.data().as_ptr() as usize - file.as_ptr() as usize;
            let bytes = start..start + tensor.data().len();
            let entry = TensorEntry {
                shard_index: self.files.len(),
                kind,
                shape: tensor.shape().to_vec(),
                bytes,
            };
            self.tensors.insert(name.to_owned(), entry);
        }

        self.files.push(file);
        Ok(())
    }
}

/// Returns the shards listed in the index, or the single weight file.
fn shard_paths(dir: &Path) -> Result<Vec<PathBuf>, LoadError> {
    let index_path = dir.join("model.safetensors.index.json");
    if !index_path.exists() {
        return Ok(vec![dir.join("model.safetensors")]);
    }
    let index = read_json(&index_path)?;
    let weight_map = index["weight_map"]
        .as_object()
        .ok_or_else(|| LoadError::malformed(&index_path, "weight_map is missing"))?;
    let names: BTreeSet<&str> = weight_map.values().filter_map(Value::as_str).collect();
    // Prevent path traversal.
    if let Some(name) = names
        .iter()
        .find(|name| Path::new(name).components().count() != 1 || name.starts_with('.'))
    {
        let reason = format!("shard {name:?} is not a file in the model directory");
        return Err(LoadError::malformed(&index_path, reason));
    }
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

impl TensorProvider for HfTensors {
    fn find(&self, id: TensorId) -> Result<Option<SourceTensor<'_>>, ModelError> {
        if id == TensorId::Output && self.tied_embeddings {
            return Ok(None);
        }

        let name = self.name(id);
        let Some(entry) = self.tensors.get(&name) else {
            if id == TensorId::Output {
                return Err(ModelError::MissingOutput(name));
            }
            return Ok(None);
        };

        let (rows, cols) = match entry.shape[..] {
            [cols] => (1, cols),
            [rows, cols] => (rows, cols),
            _ => return Err(ModelError::Dimensions(name, entry.shape.clone())),
        };

        let rope_head_dim =
            matches!(id, TensorId::Query(_) | TensorId::Key(_)).then_some(self.head_dim);
        let data = &self.files[entry.shard_index][entry.bytes.clone()];
        Ok(Some(SourceTensor {
            dtype: entry.kind,
            cols,
            rows,
            data,
            rope_head_dim,
        }))
    }

    fn name(&self, id: TensorId) -> String {
        let layer = |index: usize, name: &str| format!("model.layers.{index}.{name}.weight");
        match id {
            TensorId::Embedding => "model.embed_tokens.weight".to_owned(),
            TensorId::Output => "lm_head.weight".to_owned(),
            TensorId::OutputNorm => "model.norm.weight".to_owned(),
            TensorId::AttentionNorm(i) => layer(i, "input_layernorm"),
            TensorId::Query(i) => layer(i, "self_attn.q_proj"),
            TensorId::Key(i) => layer(i, "self_attn.k_proj"),
            TensorId::Value(i) => layer(i, "self_attn.v_proj"),
            TensorId::AttentionOut(i) => layer(i, "self_attn.o_proj"),
            TensorId::FfnNorm(i) => layer(i, "post_attention_layernorm"),
            TensorId::Gate(i) => layer(i, "mlp.gate_proj"),
            TensorId::Up(i) => layer(i, "mlp.up_proj"),
            TensorId::Down(i) => layer(i, "mlp.down_proj"),
        }
    }
}
