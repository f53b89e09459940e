//! Looks up, validates and repacks Llama weights.

use crate::error::ModelError;
use crate::llama_config::LlamaConfig;
use crate::loader::TensorIndex;
use crate::repack::{PANEL_ROWS, PackedMatrix, SourceTensor, WeightArena, WeightPacker};
use crate::thread_pool::PoolGuard;

#[derive(Debug)]
pub(crate) struct LayerWeights {
    pub(crate) attention_norm: Vec<f32>,
    /// Queries, keys and values, stacked.
    pub(crate) qkv: PackedMatrix,
    pub(crate) attention_out: PackedMatrix,
    pub(crate) ffn_norm: Vec<f32>,
    /// Fused gate and up projections, alternating 32 rows of each.
    pub(crate) gate_up: PackedMatrix,
    pub(crate) down: PackedMatrix,
}

#[derive(Debug)]
pub(crate) struct Weights {
    pub(crate) arena: WeightArena,
    pub(crate) embedding: PackedMatrix,
    /// `None` if the embeddings are tied.
    pub(crate) output: Option<PackedMatrix>,
    pub(crate) output_norm: Vec<f32>,
    pub(crate) layers: Vec<LayerWeights>,
}

impl Weights {
    /// Returns the LM head.
    pub(crate) fn output(&self) -> &PackedMatrix {
        self.output.as_ref().unwrap_or(&self.embedding)
    }
}

fn load_layer<'a>(
    tensors: &'a TensorIndex,
    packer: &mut WeightPacker<'a>,
    config: &LlamaConfig,
    index: usize,
) -> Result<LayerWeights, ModelError> {
    let hidden = config.hidden_size;
    let ffn = config.intermediate_size;
    let q = config.q_size();
    let kv = config.kv_size();

    let name = |part: &str| format!("model.layers.{index}.{part}.weight");
    let matrix = |part: &str, rows, cols| tensors.matrix(&name(part), rows, cols);
    let with_rope = |source| SourceTensor {
        rope_head_dim: Some(config.head_dim),
        ..source
    };

    let qkv = [
        with_rope(matrix("self_attn.q_proj", q, hidden)?),
        with_rope(matrix("self_attn.k_proj", kv, hidden)?),
        matrix("self_attn.v_proj", kv, hidden)?,
    ];
    let gate = matrix("mlp.gate_proj", ffn, hidden)?;
    let up = matrix("mlp.up_proj", ffn, hidden)?;

    Ok(LayerWeights {
        attention_norm: tensors.vector(&name("input_layernorm"), hidden)?,
        qkv: packer.stack(&qkv),
        attention_out: packer.stack(&[matrix("self_attn.o_proj", hidden, q)?]),
        ffn_norm: tensors.vector(&name("post_attention_layernorm"), hidden)?,
        gate_up: packer.interleave(gate, up),
        down: packer.stack(&[matrix("mlp.down_proj", hidden, ffn)?]),
    })
}

/// Loads all weights and reports the completed fraction to `progress`.
pub(crate) fn load(
    tensors: &TensorIndex,
    config: &LlamaConfig,
    pool: &mut PoolGuard<'_>,
    progress: &mut dyn FnMut(f32),
) -> Result<Weights, ModelError> {
    test_assert!(
        config.hidden_size.is_multiple_of(PANEL_ROWS),
        "hidden size must be a multiple of the panel height"
    );

    let mut packer = WeightPacker::default();
    let vocab = config.vocab_size;
    let hidden = config.hidden_size;

    let layers = (0..config.num_layers)
        .map(|index| load_layer(tensors, &mut packer, config, index))
        .collect::<Result<_, _>>()?;
    let embedding = packer.stack(&[tensors.matrix("model.embed_tokens.weight", vocab, hidden)?]);
    let output = if tensors.tied_embeddings {
        None
    } else if tensors.contains("lm_head.weight") {
        Some(packer.stack(&[tensors.matrix("lm_head.weight", vocab, hidden)?]))
    } else {
        return Err(ModelError::MissingOutput);
    };
    let output_norm = tensors.vector("model.norm.weight", hidden)?;

    let arena = packer.pack(pool, progress)?;
    Ok(Weights {
        arena,
        embedding,
        output,
        output_norm,
        layers,
    })
}
