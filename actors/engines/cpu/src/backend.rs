//! [`Backend`] implementation that runs a Llama model over a paged KV cache.
//!
//! A batch is flattened into one column per token and computed in chunks of up to [`CHUNK_TOKENS`].
//! Reduction order depends only on token position, so logits are bit-identical for any chunking,
//! batch composition, thread count and block placement. A panic in a compute task fails the step.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_engine::EngineError;
use starling_engine::backend::{
    Backend, Batch, BatchItem, BlockId, ForwardOutput, KvMemory, LogitsRow,
};

use crate::forward_pass::{AttentionTile, ForwardPass};
use crate::kernels::float_ops::AttentionScratch;
use crate::kernels::{Kernels, QuantizedActivations};
use crate::kv_cache::{KV_BLOCK_SIZE, KvCache, KvShape};
use crate::llama_config::LlamaConfig;
use crate::matmul::MatmulScratch;
use crate::thread_pool::ReplaceablePool;
use crate::weights::Weights;

/// Maximum tokens run through the layers at once: large enough to amortize weight unpacking, small
/// enough to keep the activations in the CPU cache.
const CHUNK_TOKENS: usize = 256;

/// State shared by all engines of a loaded model.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) config: LlamaConfig,
    pub(crate) weights: Weights,
    pub(crate) kernels: Kernels,
    pub(crate) pool: ReplaceablePool,
}

/// One token of a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchToken {
    pub(crate) item_index: usize,
    pub(crate) token: u32,
    pub(crate) position: usize,
    pub(crate) needs_logits: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ThreadScratch {
    pub(crate) attention: AttentionScratch,
    pub(crate) out: Vec<f32>,
}

/// Intermediate tensors, reused across chunks.
#[derive(Debug, Default)]
pub(crate) struct ChunkBuffers {
    /// Residual stream, `[column][hidden]`.
    pub(crate) hidden_states: Vec<f32>,
    /// Concatenated queries, keys and values, `[column][q_size + 2 * kv_size]`.
    pub(crate) qkv: Vec<f32>,
    /// Attention output, `[column][q_size]`.
    pub(crate) attention_output: Vec<f32>,
    /// Cosine and sine of each rotary pair, `[column][head_dim]`.
    pub(crate) angles: Vec<f32>,
    /// Quantized matmul input of size `hidden_size` or `q_size`.
    pub(crate) hidden_input: QuantizedActivations,
    /// Quantized input of the down projection.
    pub(crate) ffn_input: QuantizedActivations,
    pub(crate) tiles: Vec<AttentionTile>,
}

/// Computes batches on this machine's CPU.
#[derive(Debug)]
pub struct CpuBackend {
    model: Arc<Model>,
    cache: KvCache,
    buffers: ChunkBuffers,
    thread_scratch: Vec<Mutex<ThreadScratch>>,
    matmul_scratch: MatmulScratch,
    /// Hidden states of the tokens that need logits.
    final_hidden_states: Vec<f32>,
    logits: Vec<f32>,
}

pub(crate) fn step_error(error: impl std::fmt::Display) -> EngineError {
    EngineError::Step(error.to_string())
}

impl CpuBackend {
    pub(crate) fn new(model: Arc<Model>, num_blocks: usize) -> Result<Self, std::io::Error> {
        let cache = KvCache::new(KvShape::from_config(&model.config), num_blocks)?;
        Ok(Self::with_cache(model, cache))
    }

    /// Fallback for when KV cache allocation fails. Every step returns an error.
    pub(crate) fn without_cache(model: Arc<Model>) -> Self {
        let cache = KvCache::empty(KvShape::from_config(&model.config));
        Self::with_cache(model, cache)
    }

    fn with_cache(model: Arc<Model>, cache: KvCache) -> Self {
        let num_threads = model.pool.current().num_threads();
        Self {
            cache,
            buffers: ChunkBuffers::default(),
            thread_scratch: (0..num_threads).map(|_| Mutex::default()).collect(),
            matmul_scratch: MatmulScratch::new(num_threads),
            final_hidden_states: Vec::new(),
            logits: Vec::new(),
            model,
        }
    }

    /// Rejects token IDs, positions and blocks that are out of range.
    fn validate_item(&self, item: &BatchItem<'_>) -> Result<(), EngineError> {
        let end = item.start + item.tokens.len();
        if item.tokens.is_empty() || end > item.blocks.len() * KV_BLOCK_SIZE {
            let tokens = item.tokens.len();
            let blocks = item.blocks.len();
            return Err(step_error(format!(
                "{tokens} tokens from position {} do not fit {blocks} blocks",
                item.start
            )));
        }

        let vocab_size = self.model.config.vocab_size;
        if let Some(token) = item.tokens.iter().find(|id| **id as usize >= vocab_size) {
            return Err(step_error(format!(
                "token {token} is not in the vocabulary"
            )));
        }

        let capacity = self.cache.num_blocks();
        if let Some(BlockId(block_id)) = item
            .blocks
            .iter()
            .find(|block_id| block_id.0 as usize >= capacity)
        {
            return Err(step_error(format!(
                "block {block_id} is out of range for a cache of {capacity} blocks"
            )));
        }

        Ok(())
    }
}

impl Backend for CpuBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let mut columns = Vec::new();
        for (item_index, item) in batch.items.iter().enumerate() {
            self.validate_item(item)?;
            columns.extend(
                item.tokens
                    .iter()
                    .enumerate()
                    .map(|(i, &token)| BatchToken {
                        item_index,
                        token,
                        position: item.start + i,
                        needs_logits: item.needs_logits && i + 1 == item.tokens.len(),
                    }),
            );
        }

        let model = &*self.model;
        let hidden = model.config.hidden_size;
        let vocab = model.config.vocab_size;
        let pool = model.pool.current();
        let _blocks = self
            .cache
            .lock(&batch.items)
            .map_err(|error| step_error(format!("failed to lock KV blocks: {error}")))?;
        let mut pass = ForwardPass {
            model,
            pool: pool.acquire(),
            batch,
            thread_scratch: &self.thread_scratch,
            matmul_scratch: &self.matmul_scratch,
        };

        self.final_hidden_states.clear();
        for chunk in columns.chunks(CHUNK_TOKENS) {
            // SAFETY: `_blocks` locks the blocks of this batch.
            unsafe { pass.run_chunk(chunk, &mut self.buffers, &mut self.cache) }?;
            let rows = self.buffers.hidden_states.chunks_exact(hidden);
            for (column, hidden_states) in chunk.iter().zip(rows) {
                if column.needs_logits {
                    self.final_hidden_states.extend_from_slice(hidden_states);
                }
            }
        }

        let num_logit_rows = self.final_hidden_states.len() / hidden;
        self.logits.resize(num_logit_rows * vocab, 0.0);
        if num_logit_rows > 0 {
            let input = &mut self.buffers.hidden_input;
            pass.norm_and_quantize(&self.final_hidden_states, &model.weights.output_norm, input)?;
            pass.matmul_into(model.weights.output(), input, &mut self.logits)?;
        }

        let rows = self.logits.chunks_exact(vocab).map(LogitsRow::Dense);
        Ok(ForwardOutput {
            rows: rows.collect(),
            simulated_time: Duration::ZERO,
        })
    }

    fn memory(&self) -> Option<KvMemory> {
        let block_bytes = KvShape::from_config(&self.model.config).block_bytes() as u64;
        self.cache.region().map(|region| KvMemory {
            region: region.clone(),
            block_bytes,
        })
    }
}
