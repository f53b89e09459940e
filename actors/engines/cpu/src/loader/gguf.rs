//! Reads a Llama configuration and tensors from a memory-mapped GGUF file.

use std::path::Path;

use memmap2::Mmap;
use starling_engine::LoadError;
use starling_engine::model_files::gguf::Gguf;
use starling_engine::model_files::tensor_type::TensorType;
use starling_engine::model_files::{ModelOverrides, map_file, read_metadata};

use super::ParsedCheckpoint;
use crate::error::ModelError;
use crate::llama_config::{LlamaConfig, RopeScaling, compute_inv_freq};
use crate::quantization::dequantize_row;
use crate::repack::SourceTensor;
use crate::weights::{TensorId, TensorProvider};

struct GgufModel {
    map: Mmap,
    header: Gguf,
}

pub(super) fn open(path: &Path, overrides: &ModelOverrides) -> Result<ParsedCheckpoint, LoadError> {
    let map = map_file(path)?;
    let header = Gguf::parse(&map).map_err(|error| LoadError::malformed(path, error))?;
    if header.architecture() != "llama" {
        return Err(LoadError::Architecture {
            path: path.to_owned(),
            architecture: header.architecture().to_owned(),
        });
    }
    let metadata = read_metadata(path, overrides)?;
    let model = GgufModel { map, header };
    Ok(ParsedCheckpoint {
        config: model
            .config(metadata.vocab_size as usize)
            .map_err(|error| LoadError::malformed(path, error))?,
        metadata,
        tensors: Box::new(model),
    })
}

impl GgufModel {
    fn read_usize(&self, key: &str) -> Result<usize, ModelError> {
        let value = self
            .header
            .unsigned(key)
            .and_then(|value| value.try_into().ok());
        value.ok_or_else(|| ModelError::NotUnsigned(format!("metadata {key:?}")))
    }

    /// Reads the hyperparameters. `vocab_size` comes from the tokenizer.
    fn config(&self, vocab_size: usize) -> Result<LlamaConfig, ModelError> {
        let hidden_size = self.read_usize("llama.embedding_length")?;
        let num_heads = self.read_usize("llama.attention.head_count")?;
        let head_dim = match self.header.unsigned("llama.attention.key_length") {
            Some(dim) => usize::try_from(dim).unwrap_or(usize::MAX),
            None => hidden_size
                .checked_div(num_heads)
                .ok_or(ModelError::Invalid("llama.attention.head_count is 0"))?,
        };

        let rope_dims = self.header.unsigned("llama.rope.dimension_count");
        if rope_dims.is_some_and(|dims| dims != head_dim as u64) {
            return Err(ModelError::RopeDimensions(head_dim));
        }

        if self.header.unsigned("llama.expert_count").unwrap_or(0) > 0 {
            return Err(ModelError::Invalid("a mixture of experts is not supported"));
        }

        let epsilon = self.header.float("llama.attention.layer_norm_rms_epsilon");
        let config = LlamaConfig {
            num_layers: self.read_usize("llama.block_count")?,
            hidden_size,
            intermediate_size: self.read_usize("llama.feed_forward_length")?,
            num_heads,
            num_kv_heads: self
                .read_usize("llama.attention.head_count_kv")
                .unwrap_or(num_heads),
            head_dim,
            context_length: self.read_usize("llama.context_length")?,
            vocab_size,
            rms_norm_eps: epsilon.ok_or(ModelError::Invalid(
                "llama.attention.layer_norm_rms_epsilon is missing",
            ))? as f32,
            rope_inv_freq: self.rope_inv_freq(head_dim)?,
        };

        config.validate()?;
        Ok(config)
    }

    fn rope_inv_freq(&self, head_dim: usize) -> Result<Vec<f64>, ModelError> {
        if head_dim > 512 {
            return Err(ModelError::HeadSize(head_dim));
        }

        let float_or = |key, default| self.header.float(key).unwrap_or(default);
        let scaling = match self.header.text("llama.rope.scaling.type") {
            None | Some("none") => RopeScaling::None,
            Some("linear") => RopeScaling::Linear(float_or("llama.rope.scaling.factor", 1.0)),
            Some(other) => return Err(ModelError::RopeScaling(other.to_owned(), "none")),
        };

        let base = float_or("llama.rope.freq_base", 10_000.0);
        let mut inv_freq = compute_inv_freq(head_dim, base, scaling);

        // GGUF stores Llama 3 RoPE scaling as a tensor with one divisor per frequency.
        if let Some(info) = self.header.tensors.get("rope_freqs.weight") {
            if info.kind != TensorType::F32 || (info.rows, info.cols) != (1, inv_freq.len()) {
                return Err(ModelError::Invalid(
                    "tensor \"rope_freqs.weight\" does not match the head size",
                ));
            }

            let factors = dequantize_row(info.kind, &self.map[info.bytes.clone()], info.cols);
            for (freq, factor) in inv_freq.iter_mut().zip(factors) {
                *freq /= f64::from(factor);
            }
        }

        Ok(inv_freq)
    }
}

impl TensorProvider for GgufModel {
    fn find(&self, id: TensorId) -> Result<Option<SourceTensor<'_>>, ModelError> {
        let name = self.name(id);
        let Some(info) = self.header.tensors.get(&name) else {
            return Ok(None);
        };
        let data = &self.map[info.bytes.clone()];
        // Llama GGUF files already use the interleaved RoPE layout.
        Ok(Some(SourceTensor {
            dtype: info.kind,
            cols: info.cols,
            rows: info.rows,
            data,
            rope_head_dim: None,
        }))
    }

    fn name(&self, id: TensorId) -> String {
        let layer = |index: usize, name: &str| format!("blk.{index}.{name}.weight");
        match id {
            TensorId::Embedding => "token_embd.weight".to_owned(),
            TensorId::Output => "output.weight".to_owned(),
            TensorId::OutputNorm => "output_norm.weight".to_owned(),
            TensorId::AttentionNorm(i) => layer(i, "attn_norm"),
            TensorId::Query(i) => layer(i, "attn_q"),
            TensorId::Key(i) => layer(i, "attn_k"),
            TensorId::Value(i) => layer(i, "attn_v"),
            TensorId::AttentionOut(i) => layer(i, "attn_output"),
            TensorId::FfnNorm(i) => layer(i, "ffn_norm"),
            TensorId::Gate(i) => layer(i, "ffn_gate"),
            TensorId::Up(i) => layer(i, "ffn_up"),
            TensorId::Down(i) => layer(i, "ffn_down"),
        }
    }
}
