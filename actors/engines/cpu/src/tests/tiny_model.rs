//! A tiny random Llama model in Hugging Face format.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde_json::json;
use starling_engine::{LoadError, ModelOptions};

use super::super::EmbeddedModel;
use crate::CpuOptions;
use crate::options::KernelChoice;

pub(super) const LAYERS: usize = 2;
pub(super) const HIDDEN: usize = 64;
pub(super) const FFN: usize = 96;
pub(super) const HEADS: usize = 6;
pub(super) const KV_HEADS: usize = 2;
pub(super) const HEAD_DIM: usize = 16;
pub(super) const VOCAB: usize = 299;
const CONTEXT: usize = 1024;
pub(super) const EPSILON: f32 = 1e-5;
pub(super) const ROPE_THETA: f64 = 10_000.0;

/// A tensor in Hugging Face row order.
#[derive(Debug, Clone)]
pub(super) struct Tensor {
    pub(super) rows: usize,
    pub(super) cols: usize,
    pub(super) data: Vec<f32>,
}

/// All tensors by their Hugging Face names.
pub(super) struct TinyModel {
    pub(super) tensors: BTreeMap<String, Tensor>,
}

impl TinyModel {
    pub(super) fn new(seed: u64) -> Self {
        let mut state = seed;
        let mut tensors = BTreeMap::new();
        let mut add = |name: String, rows: usize, cols: usize, mean: f32, spread: f32| {
            let data = (0..rows * cols).map(|_| {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                mean + spread * ((state >> 40) as f32 / (1u64 << 23) as f32 - 1.0)
            });
            let data = data.collect();
            tensors.insert(name, Tensor { rows, cols, data });
        };

        add(
            "model.embed_tokens.weight".to_owned(),
            VOCAB,
            HIDDEN,
            0.0,
            1.0,
        );
        add("model.norm.weight".to_owned(), 1, HIDDEN, 1.0, 0.3);

        for i in 0..LAYERS {
            let name = |part: &str| format!("model.layers.{i}.{part}.weight");
            add(name("input_layernorm"), 1, HIDDEN, 1.0, 0.3);
            add(name("post_attention_layernorm"), 1, HIDDEN, 1.0, 0.3);
            add(name("self_attn.q_proj"), HEADS * HEAD_DIM, HIDDEN, 0.0, 0.3);
            add(
                name("self_attn.k_proj"),
                KV_HEADS * HEAD_DIM,
                HIDDEN,
                0.0,
                0.3,
            );
            add(
                name("self_attn.v_proj"),
                KV_HEADS * HEAD_DIM,
                HIDDEN,
                0.0,
                0.3,
            );
            add(name("self_attn.o_proj"), HIDDEN, HEADS * HEAD_DIM, 0.0, 0.2);
            add(name("mlp.gate_proj"), FFN, HIDDEN, 0.0, 0.3);
            add(name("mlp.up_proj"), FFN, HIDDEN, 0.0, 0.3);
            add(name("mlp.down_proj"), HIDDEN, FFN, 0.0, 0.2);
        }

        Self { tensors }
    }

    /// Writes `config.json`, `model.safetensors` and tokenizer files.
    pub(super) fn write_hf_dir(&self, dir: &Path) {
        let config = json!({
            "architectures": ["LlamaForCausalLM"], "hidden_size": HIDDEN, "intermediate_size": FFN,
            "num_hidden_layers": LAYERS, "num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS,
            "head_dim": HEAD_DIM, "max_position_embeddings": CONTEXT, "vocab_size": VOCAB, "rms_norm_eps": EPSILON,
            "rope_theta": ROPE_THETA, "tie_word_embeddings": true, "eos_token_id": 2, "hidden_act": "silu"
        });
        fs::write(dir.join("config.json"), config.to_string()).unwrap();

        let bytes: Vec<(&String, &Tensor, Vec<u8>)> = self
            .tensors
            .iter()
            .map(|(name, tensor)| {
                (
                    name,
                    tensor,
                    tensor.data.iter().flat_map(|x| x.to_le_bytes()).collect(),
                )
            })
            .collect();
        let views = bytes.iter().map(|(name, tensor, data)| {
            let shape = if tensor.rows == 1 {
                vec![tensor.cols]
            } else {
                vec![tensor.rows, tensor.cols]
            };
            (
                name.as_str(),
                TensorView::new(Dtype::F32, shape, data).unwrap(),
            )
        });
        fs::write(
            dir.join("model.safetensors"),
            safetensors::serialize(views, None).unwrap(),
        )
        .unwrap();

        let tokenizer = json!({"version": "1.0", "post_processor": null, "model": {"type": "BPE"}});
        fs::write(dir.join("tokenizer.json"), tokenizer.to_string()).unwrap();
        let settings = json!({"bos_token": {"content": "<s>"}, "eos_token": "</s>", "chat_template": "{{ 1 }}"});
        fs::write(dir.join("tokenizer_config.json"), settings.to_string()).unwrap();
    }

    /// Loads the model from a temporary directory, which is deleted before returning.
    pub(super) fn load(&self, threads: usize, kernel: KernelChoice) -> EmbeddedModel {
        let folder = tempfile::tempdir().unwrap();
        self.write_hf_dir(folder.path());
        load(folder.path().to_owned(), threads, kernel).unwrap()
    }
}

pub(super) fn load(
    path: PathBuf,
    threads: usize,
    kernel: KernelChoice,
) -> Result<EmbeddedModel, LoadError> {
    let options = ModelOptions {
        path: Some(path),
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 1 << 20,
        max_num_seqs: 8,
        max_waiting: 8,
        max_num_batched_tokens: 64,
        identity: Default::default(),
    };
    let cpu = CpuOptions { threads, kernel };
    EmbeddedModel::load(&options, cpu, &mut |_| {})
}
