//! Tests for loading Hugging Face checkpoints.

use std::fs;

use serde_json::Value;
use starling_engine::{LoadError, LoadedModel};

use super::tiny_model::{
    EPSILON, FFN, HEAD_DIM, HEADS, HIDDEN, KV_HEADS, LAYERS, ROPE_THETA, Tensor, TinyModel, load,
};
use super::{block_ids, prefill};
use crate::llama_config::{RopeScaling, compute_inv_freq};
use crate::options::KernelChoice;

const TOKENS: [u32; 40] = [
    5, 17, 3, 298, 40, 41, 42, 7, 7, 7, 100, 2, 55, 250, 1, 9, 31, 64, 128, 255, 11, 13, 19, 23,
    29, 37, 43, 47, 53, 59, 61, 67, 71, 73, 79, 83, 89, 97, 101, 103,
];

#[test]
fn metadata_is_read_from_the_directory() {
    let model = TinyModel::new(7).load(1, KernelChoice::Auto);
    assert_eq!(model.card().eos_ids, [2]);
    assert_eq!(model.bundle().bos_token.as_deref(), Some("<s>"));
    assert_eq!(model.bundle().chat_template.as_deref(), Some("{{ 1 }}"));
}

/// Straightforward f64 forward pass.
struct ReferenceModel<'a>(&'a TinyModel);

impl ReferenceModel<'_> {
    fn tensor(&self, name: &str) -> &Tensor {
        &self.0.tensors[name]
    }

    fn matvec(&self, name: &str, x: &[f64]) -> Vec<f64> {
        let rows = self.tensor(name).data.chunks(x.len());
        rows.map(|row| row.iter().zip(x).map(|(w, x)| f64::from(*w) * x).sum())
            .collect()
    }

    fn norm(&self, name: &str, x: &[f64]) -> Vec<f64> {
        let mean = x.iter().map(|x| x * x).sum::<f64>() / x.len() as f64;
        let scale = 1.0 / (mean + f64::from(EPSILON)).sqrt();
        x.iter()
            .zip(&self.tensor(name).data)
            .map(|(x, w)| x * scale * f64::from(*w))
            .collect()
    }

    /// Hugging Face rotates element i of a head with i + dim/2.
    fn apply_rope(x: &mut [f64], position: usize) {
        let angles = compute_inv_freq(HEAD_DIM, ROPE_THETA, RopeScaling::None);
        for head in x.chunks_mut(HEAD_DIM) {
            for (i, angle) in angles.iter().enumerate() {
                let (sine, cosine) = (position as f64 * angle).sin_cos();
                let a = head[i];
                let b = head[i + HEAD_DIM / 2];
                head[i] = a * cosine - b * sine;
                head[i + HEAD_DIM / 2] = a * sine + b * cosine;
            }
        }
    }

    fn attention(query: &[f64], keys: &[Vec<f64>], values: &[Vec<f64>]) -> Vec<f64> {
        let mut out = vec![0.0; HEADS * HEAD_DIM];
        for head in 0..HEADS {
            let kv = head / (HEADS / KV_HEADS) * HEAD_DIM;
            let query = &query[head * HEAD_DIM..][..HEAD_DIM];
            let score = |key: &Vec<f64>| {
                query
                    .iter()
                    .zip(&key[kv..])
                    .map(|(q, k)| q * k)
                    .sum::<f64>()
                    / (HEAD_DIM as f64).sqrt()
            };
            let weights: Vec<f64> = keys.iter().map(|key| score(key).exp()).collect();
            let total: f64 = weights.iter().sum();
            for (weight, value) in weights.iter().zip(values) {
                for d in 0..HEAD_DIM {
                    out[head * HEAD_DIM + d] += weight / total * value[kv + d];
                }
            }
        }
        out
    }

    fn logits(&self, tokens: &[u32]) -> Vec<f64> {
        let mut cache = vec![(Vec::new(), Vec::new()); LAYERS];
        let mut x = Vec::new();

        for (position, token) in tokens.iter().enumerate() {
            let row = &self.tensor("model.embed_tokens.weight").data[*token as usize * HIDDEN..]
                [..HIDDEN];
            x = row.iter().map(|x| f64::from(*x)).collect::<Vec<f64>>();
            for (layer, (keys, values)) in cache.iter_mut().enumerate() {
                let name = |part: &str| format!("model.layers.{layer}.{part}.weight");
                let input = self.norm(&name("input_layernorm"), &x);
                let mut query = self.matvec(&name("self_attn.q_proj"), &input);
                let mut key = self.matvec(&name("self_attn.k_proj"), &input);
                Self::apply_rope(&mut query, position);
                Self::apply_rope(&mut key, position);
                keys.push(key);
                values.push(self.matvec(&name("self_attn.v_proj"), &input));

                let attended = self.matvec(
                    &name("self_attn.o_proj"),
                    &Self::attention(&query, keys, values),
                );
                x.iter_mut().zip(attended).for_each(|(x, a)| *x += a);

                let input = self.norm(&name("post_attention_layernorm"), &x);
                let gate = self.matvec(&name("mlp.gate_proj"), &input);
                let up = self.matvec(&name("mlp.up_proj"), &input);
                let inner: Vec<f64> = gate
                    .iter()
                    .zip(up)
                    .map(|(g, u)| g / (1.0 + (-g).exp()) * u)
                    .collect();
                assert_eq!(inner.len(), FFN);
                x.iter_mut()
                    .zip(self.matvec(&name("mlp.down_proj"), &inner))
                    .for_each(|(x, a)| *x += a);
            }
        }

        self.matvec(
            "model.embed_tokens.weight",
            &self.norm("model.norm.weight", &x),
        )
    }
}

#[test]
fn logits_approximate_f64_reference() {
    let tiny = TinyModel::new(11);
    let expected = ReferenceModel(&tiny).logits(&TOKENS);
    let rms = (expected.iter().map(|x| x * x).sum::<f64>() / expected.len() as f64).sqrt();

    let model = tiny.load(1, KernelChoice::Auto);
    let logits = prefill(
        &mut model.backend().unwrap().0,
        &block_ids(0, 3),
        &TOKENS,
        0,
        64,
    );

    let squares = logits
        .iter()
        .zip(&expected)
        .map(|(a, b)| (f64::from(*a) - b).powi(2));
    let error = (squares.sum::<f64>() / expected.len() as f64).sqrt() / rms;
    assert!(error < 0.03, "relative error {error}");
}

fn load_error_with_config(change: impl Fn(&mut Value)) -> LoadError {
    let folder = tempfile::tempdir().unwrap();
    TinyModel::new(1).write_hf_dir(folder.path());
    let path = folder.path().join("config.json");
    let mut config: Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    change(&mut config);
    fs::write(&path, config.to_string()).unwrap();
    load(folder.path().to_owned(), 1, KernelChoice::Auto).unwrap_err()
}

#[test]
fn unsupported_config_errors_name_the_cause() {
    let error = load_error_with_config(|config| {
        config["architectures"] = serde_json::json!(["Qwen2ForCausalLM"])
    });
    assert!(
        matches!(&error, LoadError::Architecture { architecture, .. } if architecture == "Qwen2ForCausalLM")
    );
    let error = load_error_with_config(|config| {
        config["rope_scaling"] = serde_json::json!({"rope_type": "yarn", "factor": 4.0})
    });
    assert!(error.to_string().contains("yarn"), "{error}");
    let error = load_error_with_config(|config| config["attention_bias"] = true.into());
    assert!(error.to_string().contains("attention_bias"), "{error}");
    let error = load_error_with_config(|config| config["tie_word_embeddings"] = false.into());
    assert!(error.to_string().contains("lm_head.weight"), "{error}");
    let error = load_error_with_config(|config| config["intermediate_size"] = 128.into());
    assert!(
        error.to_string().contains("mlp.") && error.to_string().contains("128"),
        "{error}"
    );
    let error = load("/nowhere/at/all".into(), 1, KernelChoice::Auto).unwrap_err();
    assert!(matches!(error, LoadError::Io { .. }));
}

#[test]
fn corrupt_safetensors_file_is_rejected_without_panic() {
    let folder = tempfile::tempdir().unwrap();
    TinyModel::new(1).write_hf_dir(folder.path());
    let path = folder.path().join("model.safetensors");
    let intact = fs::read(&path).unwrap();

    for sixtieths in 1..60 {
        fs::write(&path, &intact[..intact.len() * sixtieths / 60]).unwrap();
        let error = load(folder.path().to_owned(), 1, KernelChoice::Auto).unwrap_err();
        assert!(
            matches!(error, LoadError::Malformed { .. }),
            "{sixtieths}: {error}"
        );
    }
    // A corrupt header may load or fail, but must not panic.
    for offset in (0..2_000).step_by(13) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x41;
        fs::write(&path, &bytes).unwrap();
        let _result = load(folder.path().to_owned(), 1, KernelChoice::Auto);
    }
}
