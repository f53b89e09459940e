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
use starling_engine::model_files::{ModelMetadata, ModelOverrides, map_file, read_metadata};

use crate::error::ModelError;
use crate::llama_config::{LlamaConfig, RopeScaling, compute_inv_freq};
use crate::quantization::FloatType;
use crate::repack::SourceTensor;

/// A parsed checkpoint whose weights are not loaded yet.
pub(crate) struct ParsedCheckpoint {
    pub(crate) config: LlamaConfig,
    pub(crate) metadata: ModelMetadata,
    pub(crate) tensors: TensorIndex,
}

/// Location and shape of a tensor in a safetensors shard.
struct TensorEntry {
    shard_index: usize,
    dtype: FloatType,
    shape: Vec<usize>,
    bytes: Range<usize>,
}

/// The memory-mapped shards of a checkpoint and their tensors by name.
pub(crate) struct TensorIndex {
    files: Vec<Mmap>,
    tensors: HashMap<String, TensorEntry>,
    /// Whether the embedding matrix is also the LM head.
    pub(crate) tied_embeddings: bool,
}

/// Checks that this backend supports the model in a Hugging Face directory. Reads only
/// `config.json`.
///
/// # Errors
/// Fails if the file is unreadable or describes an unsupported model.
pub fn check_supported(dir: &Path) -> Result<(), LoadError> {
    read_config(dir).map(drop)
}

/// Reads and validates `config.json`. The weights need not be present.
fn read_config(path: &Path) -> Result<(Value, LlamaConfig), LoadError> {
    if path.is_file() {
        return Err(LoadError::NotADirectory(path.to_owned()));
    }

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

pub(crate) fn open(path: &Path, overrides: &ModelOverrides) -> Result<ParsedCheckpoint, LoadError> {
    let (json, config) = read_config(path)?;
    let mut tensors = TensorIndex {
        files: Vec::new(),
        tensors: HashMap::new(),
        tied_embeddings: json["tie_word_embeddings"].as_bool().unwrap_or(false),
    };
    for shard in shard_paths(path)? {
        tensors.add_shard(&shard)?;
    }

    let metadata = read_metadata(path, overrides)?;
    let limit = config.context_length;
    if metadata.context_length as usize > limit {
        return Err(LoadError::Options(format!(
            "--max-model-len must not exceed the model's context length, {limit}"
        )));
    }

    Ok(ParsedCheckpoint {
        config,
        metadata,
        tensors,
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
        other => return Err(ModelError::RopeScaling(other.to_owned())),
    };

    Ok(compute_inv_freq(head_dim, base, scaling))
}

impl TensorIndex {
    fn add_shard(&mut self, path: &Path) -> Result<(), LoadError> {
        let file = map_file(path)?;
        let parsed = SafeTensors::deserialize(&file)
            .map_err(|error| LoadError::malformed(path, format!("not safetensors: {error}")))?;

        for (name, tensor) in parsed.iter() {
            let dtype = match tensor.dtype() {
                Dtype::F32 => FloatType::F32,
                Dtype::F16 => FloatType::F16,
                Dtype::BF16 => FloatType::Bf16,
                // Skip unsupported dtypes. If the model needs this tensor, loading later reports it
                // as missing.
                _ => continue,
            };

            let start = tensor.data().as_ptr() as usize - file.as_ptr() as usize;
            let bytes = start..start + tensor.data().len();
            let entry = TensorEntry {
                shard_index: self.files.len(),
                dtype,
                shape: tensor.shape().to_vec(),
                bytes,
            };
            self.tensors.insert(name.to_owned(), entry);
        }

        self.files.push(file);
        Ok(())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// Looks up a matrix and checks its shape. A vector is a matrix of one row.
    pub(crate) fn matrix(
        &self,
        name: &str,
        rows: usize,
        cols: usize,
    ) -> Result<SourceTensor<'_>, ModelError> {
        let missing = || ModelError::MissingTensor(name.to_owned());
        let entry = self.tensors.get(name).ok_or_else(missing)?;

        // `SafeTensors::deserialize` has checked the data's length against the shape.
        let is_vector = rows == 1 && entry.shape == [cols];
        if !is_vector && entry.shape != [rows, cols] {
            let shape = entry.shape.clone();
            return Err(ModelError::Shape(name.to_owned(), shape, [rows, cols]));
        }

        Ok(SourceTensor {
            dtype: entry.dtype,
            cols,
            rows,
            data: &self.files[entry.shard_index][entry.bytes.clone()],
            rope_head_dim: None,
        })
    }

    /// Reads a vector of `len` elements.
    pub(crate) fn vector(&self, name: &str, len: usize) -> Result<Vec<f32>, ModelError> {
        let source = self.matrix(name, 1, len)?;
        let mut values = vec![0.0; len];
        source.dtype.decode(source.data, &mut values);
        Ok(values)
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
