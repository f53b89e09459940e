//! Looks up, validates and repacks Llama weights, independent of the checkpoint format.

use crate::error::ModelError;
use crate::llama_config::LlamaConfig;
use crate::quantization::{QUANT_BLOCK, dequantize_row};
use crate::repack::{PANEL_ROWS, PackedMatrix, SourceTensor, WeightArena, WeightPacker};
use crate::thread_pool::PoolGuard;

/// Format-independent tensor name. The payload is the layer index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TensorId {
    Embedding,
    Output,
    OutputNorm,
    AttentionNorm(usize),
    Query(usize),
    Key(usize),
    Value(usize),
    AttentionOut(usize),
    FfnNorm(usize),
    Gate(usize),
    Up(usize),
    Down(usize),
}

/// Tensor lookup for one checkpoint format.
pub(crate) trait TensorProvider: Sync {
    /// Returns `None` if the checkpoint has no such tensor.
    fn find(&self, id: TensorId) -> Result<Option<SourceTensor<'_>>, ModelError>;
    /// Returns the tensor's name in this format.
    fn name(&self, id: TensorId) -> String;
}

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

/// Looks tensors up and checks their shapes.
struct TensorLoader<'a> {
    tensors: &'a dyn TensorProvider,
}

impl<'a> TensorLoader<'a> {
    fn optional(
        &self,
        id: TensorId,
        rows: usize,
        cols: usize,
    ) -> Result<Option<SourceTensor<'a>>, ModelError> {
        let Some(source) = self.tensors.find(id)? else {
            return Ok(None);
        };

        let name = self.tensors.name(id);
        if source.rows > 1 && !source.cols.is_multiple_of(QUANT_BLOCK) {
            return Err(ModelError::Columns(name, source.cols));
        }

        if (source.rows, source.cols) != (rows, cols) {
            return Err(ModelError::Shape(
                name,
                source.rows,
                source.cols,
                rows,
                cols,
            ));
        }

        let needed = source
            .dtype
            .row_bytes(cols)
            .and_then(|row| row.checked_mul(rows));
        if needed != Some(source.data.len()) {
            return Err(ModelError::Length(name, source.data.len(), needed));
        }

        Ok(Some(source))
    }

    fn matrix(
        &self,
        id: TensorId,
        rows: usize,
        cols: usize,
    ) -> Result<SourceTensor<'a>, ModelError> {
        let missing = || ModelError::MissingTensor(self.tensors.name(id));
        self.optional(id, rows, cols)?.ok_or_else(missing)
    }

    fn vector(&self, id: TensorId, len: usize) -> Result<Vec<f32>, ModelError> {
        let source = self.matrix(id, 1, len)?;
        Ok(dequantize_row(source.dtype, source.data, len))
    }

    fn layer(
        &self,
        packer: &mut WeightPacker<'a>,
        config: &LlamaConfig,
        index: usize,
    ) -> Result<LayerWeights, ModelError> {
        let hidden = config.hidden_size;
        let ffn = config.intermediate_size;
        let q = config.q_size();
        let kv = config.kv_size();

        let qkv = [
            self.matrix(TensorId::Query(index), q, hidden)?,
            self.matrix(TensorId::Key(index), kv, hidden)?,
            self.matrix(TensorId::Value(index), kv, hidden)?,
        ];
        let gate = self.matrix(TensorId::Gate(index), ffn, hidden)?;
        let up = self.matrix(TensorId::Up(index), ffn, hidden)?;

        Ok(LayerWeights {
            attention_norm: self.vector(TensorId::AttentionNorm(index), hidden)?,
            qkv: packer.stack(&qkv),
            attention_out: packer.stack(&[self.matrix(
                TensorId::AttentionOut(index),
                hidden,
                q,
            )?]),
            ffn_norm: self.vector(TensorId::FfnNorm(index), hidden)?,
            gate_up: packer.interleave(gate, up),
            down: packer.stack(&[self.matrix(TensorId::Down(index), hidden, ffn)?]),
        })
    }
}

/// Loads all weights and reports the completed fraction to `progress`.
pub(crate) fn load(
    tensors: &dyn TensorProvider,
    config: &LlamaConfig,
    pool: &mut PoolGuard<'_>,
    progress: &mut dyn FnMut(f32),
) -> Result<Weights, ModelError> {
    test_assert!(
        config.hidden_size.is_multiple_of(PANEL_ROWS),
        "hidden size must be a multiple of the panel height"
    );

    let loader = TensorLoader { tensors };
    let mut packer = WeightPacker::default();
    let vocab = config.vocab_size;
    let hidden = config.hidden_size;

    let layers = (0..config.num_layers)
        .map(|index| loader.layer(&mut packer, config, index))
        .collect::<Result<_, _>>()?;
    let embedding = packer.stack(&[loader.matrix(TensorId::Embedding, vocab, hidden)?]);
    let output = loader
        .optional(TensorId::Output, vocab, hidden)?
        .map(|source| packer.stack(&[source]));
    let output_norm = loader.vector(TensorId::OutputNorm, hidden)?;

    let arena = packer.pack(pool, progress)?;
    Ok(Weights {
        arena,
        embedding,
        output,
        output_norm,
        layers,
    })
}
