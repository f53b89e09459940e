//! Llama forward pass over one chunk of a batch's tokens.
//!
//! Each operation (norm, matmul, attention) is a fork-join job on the thread pool. A column holds
//! one token's activations, and a panel is 16 rows of a weight matrix.

use parking_lot::Mutex;
use starling_engine::EngineError;
use starling_engine::backend::Batch;

use crate::backend::{BatchToken, ChunkBuffers, Model, ThreadScratch, step_error};
use crate::kernels::float_ops::AttentionTask;
use crate::kernels::{ActivationWriter, QuantizedActivations};
use crate::kv_cache::{KV_BLOCK_SIZE, KvCache};
use crate::matmul::{GATE_UP_PANELS, Matmul, MatmulScratch, RowWriter};
use crate::quantization::QUANT_BLOCK;
use crate::repack::{PANEL_ROWS, PackedMatrix};
use crate::thread_pool::PoolGuard;
use crate::weights::LayerWeights;

/// Target number of query rows (tokens times query heads per KV head) in one attention task.
const ATTENTION_TILE_ROWS: usize = 24;
/// Loops over fewer columns run on the calling thread, because waking the pool would cost more than
/// it saves.
const MIN_PARALLEL_COLUMNS: usize = 8;
/// Size of the stack buffer for normalized values.
const NORM_CHUNK_SIZE: usize = 8 * QUANT_BLOCK;

/// Consecutive tokens of one sequence whose attention is computed in one task per KV head.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AttentionTile {
    first_column: usize,
    num_tokens: usize,
    item_index: usize,
    start_position: usize,
}

pub(crate) struct ForwardPass<'a> {
    pub(crate) model: &'a Model,
    pub(crate) pool: PoolGuard<'a>,
    pub(crate) batch: &'a Batch<'a>,
    pub(crate) thread_scratch: &'a [Mutex<ThreadScratch>],
    pub(crate) matmul_scratch: &'a MatmulScratch,
}

/// Splits a chunk into single-sequence tiles of at most `max_tokens`.
fn split_into_tiles(chunk: &[BatchToken], max_tokens: usize, out: &mut Vec<AttentionTile>) {
    out.clear();
    for (index, column) in chunk.iter().enumerate() {
        match out.last_mut() {
            Some(tile) if tile.item_index == column.item_index && tile.num_tokens < max_tokens => {
                tile.num_tokens += 1
            }
            _ => out.push(AttentionTile {
                first_column: index,
                num_tokens: 1,
                item_index: column.item_index,
                start_position: column.position,
            }),
        }
    }
}

/// Runs `f` for each column, on several threads when there are enough of them.
fn for_each_column(
    pool: &mut PoolGuard<'_>,
    count: usize,
    f: &(dyn Fn(usize) + Sync),
) -> Result<(), EngineError> {
    if count < MIN_PARALLEL_COLUMNS || pool.num_threads() == 1 {
        (0..count).for_each(f);
        return Ok(());
    }
    let columns_per_task = count.div_ceil(pool.num_threads() * 4);
    let run = |_: usize, task: usize| {
        (task * columns_per_task..((task + 1) * columns_per_task).min(count)).for_each(f)
    };
    pool.run(count.div_ceil(columns_per_task), &run)
        .map_err(step_error)
}

impl<'a> ForwardPass<'a> {
    /// Runs all layers on one chunk, updating the KV cache and `buffers.hidden_states`.
    ///
    /// # Safety
    /// The caller holds [`KvCache::lock`] for the batch.
    pub(crate) unsafe fn run_chunk(
        &mut self,
        chunk: &[BatchToken],
        buffers: &mut ChunkBuffers,
        cache: &mut KvCache,
    ) -> Result<(), EngineError> {
        let config = &self.model.config;
        let count = chunk.len();
        let hidden = config.hidden_size;
        let q_size = config.q_size();
        buffers.hidden_states.resize(count * hidden, 0.0);
        buffers.qkv.resize(count * config.qkv_size(), 0.0);
        buffers.attention_output.resize(count * q_size, 0.0);

        buffers.angles.clear();
        for column in chunk {
            for angle in &config.rope_inv_freq {
                let (sine, cosine) = (column.position as f64 * angle).sin_cos();
                buffers.angles.extend([cosine as f32, sine as f32]);
            }
        }

        let tile_tokens = (ATTENTION_TILE_ROWS / config.num_queries_per_kv()).max(1);
        split_into_tiles(chunk, tile_tokens, &mut buffers.tiles);
        self.embed(chunk, &mut buffers.hidden_states)?;
        let needs_logits = chunk.iter().any(|column| column.needs_logits);

        for (index, layer) in self.model.weights.layers.iter().enumerate() {
            self.project_qkv(index, layer, chunk, buffers, cache)?;
            if index + 1 == config.num_layers && !needs_logits {
                // The last layer's output is needed only for logits.
                return Ok(());
            }

            self.attention(index, buffers, cache)?;
            let input = &mut buffers.hidden_input;
            self.quantize_rows(&buffers.attention_output, q_size, input)?;
            self.matmul_add(&layer.attention_out, input, &mut buffers.hidden_states)?;

            self.norm_and_quantize(&buffers.hidden_states, &layer.ffn_norm, input)?;
            self.swiglu(layer, input, &mut buffers.ffn_input)?;
            self.matmul_add(&layer.down, &buffers.ffn_input, &mut buffers.hidden_states)?;
        }

        Ok(())
    }

    fn embed(&mut self, chunk: &[BatchToken], x: &mut [f32]) -> Result<(), EngineError> {
        let weights = &self.model.weights;
        let hidden = self.model.config.hidden_size;
        let rows = RowWriter::new(x, hidden);
        for_each_column(&mut self.pool, chunk.len(), &|column| {
            // SAFETY: each column is written by one task.
            let out = unsafe { rows.slice_mut(column, 0, hidden) };
            weights
                .arena
                .dequantize_row(&weights.embedding, chunk[column].token as usize, out);
        })
    }

    /// Quantizes each row of `rows`, `width` wide, into a column.
    fn quantize_rows(
        &mut self,
        rows: &[f32],
        width: usize,
        out: &mut QuantizedActivations,
    ) -> Result<(), EngineError> {
        out.resize(rows.len() / width, width / QUANT_BLOCK);
        let columns = ActivationWriter::new(out);
        for_each_column(&mut self.pool, out.num_columns, &|column| {
            let row = &rows[column * width..][..width];
            // SAFETY: each column is written by one task, and `out` is borrowed until they are
            // done.
            unsafe { self.model.kernels.quantize(row, &columns, 0, column) }
        })
    }

    /// Applies RMSNorm to each row of `x` and quantizes it into a column.
    pub(crate) fn norm_and_quantize(
        &mut self,
        x: &[f32],
        weight: &[f32],
        out: &mut QuantizedActivations,
    ) -> Result<(), EngineError> {
        let kernels = &self.model.kernels;
        let hidden = self.model.config.hidden_size;
        out.resize(x.len() / hidden, hidden / QUANT_BLOCK);
        let columns = ActivationWriter::new(out);

        // The RMSNorm factor depends on the whole row. It is then applied in pieces that fit a
        // stack buffer.
        for_each_column(&mut self.pool, out.num_columns, &|column| {
            let row = &x[column * hidden..][..hidden];
            let scale = kernels.norm_scale(row, self.model.config.rms_norm_eps);

            let pieces = row
                .chunks(NORM_CHUNK_SIZE)
                .zip(weight.chunks(NORM_CHUNK_SIZE));
            for (index, (x, weight)) in pieces.enumerate() {
                let mut piece = [0.0f32; NORM_CHUNK_SIZE];
                let piece = &mut piece[..x.len()];
                kernels.apply_norm(x, weight, scale, piece);
                let first_block = index * (NORM_CHUNK_SIZE / QUANT_BLOCK);
                // SAFETY: each column is written by one task, and `out` is borrowed until they are
                // done.
                unsafe { kernels.quantize(piece, &columns, first_block, column) };
            }
        })
    }

    /// Computes the QKV projection, applies RoPE and writes keys and values to the cache.
    fn project_qkv(
        &mut self,
        layer_index: usize,
        layer: &LayerWeights,
        chunk: &[BatchToken],
        buffers: &mut ChunkBuffers,
        cache: &mut KvCache,
    ) -> Result<(), EngineError> {
        let config = &self.model.config;
        let input = &mut buffers.hidden_input;
        self.norm_and_quantize(&buffers.hidden_states, &layer.attention_norm, input)?;

        let q = config.q_size();
        let kv = config.kv_size();
        let dim = config.head_dim;
        let width = config.qkv_size();
        self.matmul_into(&layer.qkv, input, &mut buffers.qkv)?;

        let rows = RowWriter::new(&mut buffers.qkv, width);
        let writer = cache.writer();
        for_each_column(&mut self.pool, chunk.len(), &|column| {
            let token = chunk[column];
            // SAFETY: each column is accessed by one task.
            let row = unsafe { rows.slice_mut(column, 0, width) };
            let (rotated, value) = row.split_at_mut(q + kv);
            self.model
                .kernels
                .apply_rope(rotated, &buffers.angles[column * dim..][..dim], dim);

            let block_id =
                self.batch.items[token.item_index].blocks[token.position / KV_BLOCK_SIZE];
            let offset = token.position % KV_BLOCK_SIZE;
            // SAFETY: each token is written by one task, and `KvCache::lock` rejects a batch in
            // which two sequences write the same block.
            unsafe { writer.write_token(block_id, layer_index, offset, &rotated[q..], value) };
        })
    }

    fn attention(
        &mut self,
        layer_index: usize,
        buffers: &mut ChunkBuffers,
        cache: &KvCache,
    ) -> Result<(), EngineError> {
        let config = &self.model.config;
        let kv_heads = config.num_kv_heads;
        let group_size = config.num_queries_per_kv();
        let dim = config.head_dim;
        let stride = config.qkv_size();
        let width = group_size * dim;

        let rows = RowWriter::new(&mut buffers.attention_output, config.q_size());
        let qkv = &buffers.qkv;
        let tiles = &buffers.tiles;

        let task = |worker: usize, task: usize| {
            // Later tiles attend to more keys and take longer, so start them first to balance the
            // threads.
            let tile = tiles[tiles.len() - 1 - task / kv_heads];
            let head = task % kv_heads;
            let blocks = self.batch.items[tile.item_index].blocks;
            // SAFETY: the caller of `run_chunk` has locked the batch's blocks, and this phase
            // writes none.
            let block = |i: usize| unsafe { cache.head(blocks[i], layer_index, head) };

            let mut scratch = self.thread_scratch[worker].lock();
            let ThreadScratch { attention, out } = &mut *scratch;
            out.resize(tile.num_tokens * width, 0.0);

            let queries = &qkv[tile.first_column * stride + head * width..];
            let input = AttentionTask {
                queries,
                stride,
                num_tokens: tile.num_tokens,
                start_position: tile.start_position,
                group_size,
                dim,
                block: &block,
            };
            self.model.kernels.attention(&input, attention, out);

            for (token, out) in out.chunks_exact(width).enumerate() {
                // SAFETY: each (tile, head) pair is written by one task.
                unsafe { rows.slice_mut(tile.first_column + token, head * width, width) }
                    .copy_from_slice(out);
            }
        };

        self.pool
            .run(tiles.len() * kv_heads, &task)
            .map_err(step_error)
    }

    fn matmul<'b>(&self, matrix: &'b PackedMatrix, columns: &'b QuantizedActivations) -> Matmul<'b>
    where
        'a: 'b,
    {
        Matmul {
            kernels: &self.model.kernels,
            arena: &self.model.weights.arena,
            matrix,
            columns,
            scratch: self.matmul_scratch,
        }
    }

    /// `x += matrix · columns`.
    fn matmul_add(
        &mut self,
        matrix: &PackedMatrix,
        columns: &QuantizedActivations,
        x: &mut [f32],
    ) -> Result<(), EngineError> {
        let rows = RowWriter::new(x, matrix.rows);
        self.matmul(matrix, columns)
            .run(&mut self.pool, 1, &|panel, first_column, acc| {
                for (column, acc) in acc.as_chunks::<PANEL_ROWS>().0.iter().enumerate() {
                    // SAFETY: each (panel, column tile) pair is written by one task.
                    let out = unsafe {
                        rows.slice_mut(first_column + column, panel * PANEL_ROWS, PANEL_ROWS)
                    };
                    out.iter_mut().zip(acc).for_each(|(out, acc)| *out += *acc);
                }
            })
    }

    /// `silu(gate · columns) × (up · columns)`, quantized.
    fn swiglu(
        &mut self,
        layer: &LayerWeights,
        columns: &QuantizedActivations,
        out: &mut QuantizedActivations,
    ) -> Result<(), EngineError> {
        let kernels = &self.model.kernels;
        let blocks = self.model.config.intermediate_size / QUANT_BLOCK;
        out.resize(columns.num_columns, blocks);
        let outputs = ActivationWriter::new(out);

        self.matmul(&layer.gate_up, columns).run(
            &mut self.pool,
            GATE_UP_PANELS,
            &|panel, first_column, acc| {
                let count = acc.len() / (GATE_UP_PANELS * PANEL_ROWS);
                for column in 0..count {
                    let part = |i: usize| &acc[(i * count + column) * PANEL_ROWS..][..PANEL_ROWS];
                    let mut gate = [0.0f32; QUANT_BLOCK];
                    let mut up = [0.0f32; QUANT_BLOCK];
                    for i in 0..2 {
                        gate[i * PANEL_ROWS..][..PANEL_ROWS].copy_from_slice(part(i));
                        up[i * PANEL_ROWS..][..PANEL_ROWS].copy_from_slice(part(2 + i));
                    }

                    kernels.silu_mul(&mut gate, &up);
                    let block = panel / GATE_UP_PANELS;
                    // SAFETY: a panel group produces one block, and each (group, column tile) pair
                    // is written by one task.
                    unsafe { kernels.quantize(&gate, &outputs, block, first_column + column) };
                }
            },
        )
    }

    /// `out = matrix · columns`.
    pub(crate) fn matmul_into(
        &mut self,
        matrix: &PackedMatrix,
        columns: &QuantizedActivations,
        out: &mut [f32],
    ) -> Result<(), EngineError> {
        let rows = RowWriter::new(out, matrix.rows);
        self.matmul(matrix, columns)
            .run(&mut self.pool, 1, &|panel, first_column, acc| {
                // The last panel may be padded.
                let len = PANEL_ROWS.min(matrix.rows - panel * PANEL_ROWS);
                for (column, acc) in acc.as_chunks::<PANEL_ROWS>().0.iter().enumerate() {
                    // SAFETY: each (panel, column tile) pair is written by one task.
                    unsafe { rows.slice_mut(first_column + column, panel * PANEL_ROWS, len) }
                        .copy_from_slice(&acc[..len]);
                }
            })
    }
}
