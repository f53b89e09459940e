//! Repacks weights into the layout that the matmul kernels read.
//!
//! A matrix is split into panels of 16 rows, and a panel into blocks of 32 columns. One vector
//! holds four adjacent columns of every row, so kernels accumulate 16 outputs in parallel without
//! horizontal sums. The reduction order is therefore independent of the register width.
//!
//! A panel block has 544 bytes: 8 vectors of 64 (columns 4j..4j+4), then 16 f16 scales.

use half::f16;
use memmap2::MmapMut;
use parking_lot::Mutex;

use crate::error::ModelError;
use crate::quantization::{FloatType, QUANT_BLOCK, quantize_block};
use crate::thread_pool::PoolGuard;

/// Rows of one panel.
pub(crate) const PANEL_ROWS: usize = 16;
/// Adjacent columns per vector.
pub(crate) const STEP_COLUMNS: usize = 4;
pub(crate) const VECTOR_BYTES: usize = PANEL_ROWS * STEP_COLUMNS;
/// Bytes of quantized values at the start of a panel block.
pub(crate) const QUANT_BYTES: usize = QUANT_BLOCK * PANEL_ROWS;
/// Bytes of a panel block, including its scales.
pub(crate) const PANEL_BLOCK_BYTES: usize = QUANT_BYTES + 2 * PANEL_ROWS;
/// Panels start on cache lines.
const CACHE_LINE_BYTES: usize = 64;

/// Position of one quantized weight in a panel block.
#[inline(always)]
fn quant_offset(row: usize, column: usize) -> usize {
    column / STEP_COLUMNS * VECTOR_BYTES + row * STEP_COLUMNS + column % STEP_COLUMNS
}

/// Reads one quantized weight of a panel block.
#[inline(always)]
pub(crate) fn read_quant(block: &[u8], row: usize, column: usize) -> i32 {
    i32::from(block[quant_offset(row, column)] as i8)
}

/// Reads the scale of one row of a panel block.
#[inline]
pub(crate) fn read_scale(block: &[u8], row: usize) -> f32 {
    let offset = QUANT_BYTES + 2 * row;
    f16::from_le_bytes([block[offset], block[offset + 1]]).to_f32()
}

/// A tensor to be repacked, still in its file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceTensor<'a> {
    pub(crate) dtype: FloatType,
    /// Columns, a multiple of 32.
    pub(crate) cols: usize,
    pub(crate) rows: usize,
    /// `rows` rows of `cols` elements.
    pub(crate) data: &'a [u8],
    /// Head size, if rows must be permuted from the half-split RoPE layout to the interleaved one.
    pub(crate) rope_head_dim: Option<usize>,
}

impl<'a> SourceTensor<'a> {
    /// Row `index` of the repacked matrix; `None` past the end, where a panel is padded with zeros.
    fn row(&self, index: usize) -> Option<&'a [u8]> {
        if index >= self.rows {
            return None;
        }
        // Hugging Face pairs element i with i + dim/2, while the kernels pair 2i with 2i + 1.
        let source_row = self.rope_head_dim.map_or(index, |dim| {
            let head = index / dim;
            let within = index % dim;
            head * dim + within / 2 + within % 2 * (dim / 2)
        });
        let len = self.cols * self.dtype.size();
        self.data.get(source_row * len..(source_row + 1) * len)
    }
}

/// Byte range of a panel in the arena.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PanelRef {
    offset: usize,
    len: usize,
}

/// A matrix, as panels in the arena.
#[derive(Debug, Clone, Default)]
pub(crate) struct PackedMatrix {
    /// In row order.
    pub(crate) panels: Vec<PanelRef>,
    /// Row count, excluding the last panel's zero padding.
    pub(crate) rows: usize,
}

/// One allocation that holds all panels of a model.
#[derive(Debug)]
pub(crate) struct WeightArena(MmapMut);

impl WeightArena {
    pub(crate) fn panel(&self, panel: PanelRef) -> &[u8] {
        &self.0[panel.offset..panel.offset + panel.len]
    }

    /// `out` must have one element per matrix column.
    pub(crate) fn dequantize_row(&self, matrix: &PackedMatrix, row: usize, out: &mut [f32]) {
        let panel = self.panel(matrix.panels[row / PANEL_ROWS]);
        let (blocks, _) = panel.as_chunks::<PANEL_BLOCK_BYTES>();
        let lane = row % PANEL_ROWS;
        for (block, out) in blocks.iter().zip(out.as_chunks_mut::<QUANT_BLOCK>().0) {
            let scale = read_scale(block, lane);
            for (i, value) in out.iter_mut().enumerate() {
                *value = read_quant(block, lane, i) as f32 * scale;
            }
        }
    }
}

/// Lays out all panels, then allocates and fills the arena.
#[derive(Debug, Default)]
pub(crate) struct WeightPacker<'a> {
    /// Destination, source tensor and first row of each panel.
    pending_panels: Vec<(PanelRef, SourceTensor<'a>, usize)>,
    bytes: usize,
}

impl<'a> WeightPacker<'a> {
    /// Concatenates `sources` by rows. Column counts must match, and all row counts but the last
    /// must be multiples of 16.
    pub(crate) fn stack(&mut self, sources: &[SourceTensor<'a>]) -> PackedMatrix {
        let mut matrix = PackedMatrix::default();
        for source in sources {
            for first in (0..source.rows).step_by(PANEL_ROWS) {
                matrix.panels.push(self.reserve_panel(*source, first));
            }
            matrix.rows += source.rows;
        }
        matrix
    }

    /// Interleaves two tensors of equal shape: 32 rows of `a`, then the same 32 rows of `b`.
    pub(crate) fn interleave(&mut self, a: SourceTensor<'a>, b: SourceTensor<'a>) -> PackedMatrix {
        let mut panels = Vec::new();
        for first in (0..a.rows).step_by(2 * PANEL_ROWS) {
            for source in [a, b] {
                panels.push(self.reserve_panel(source, first));
                panels.push(self.reserve_panel(source, first + PANEL_ROWS));
            }
        }
        let rows = a.rows + b.rows;
        PackedMatrix { panels, rows }
    }

    fn reserve_panel(&mut self, source: SourceTensor<'a>, first: usize) -> PanelRef {
        let panel = PanelRef {
            offset: self.bytes,
            len: PANEL_BLOCK_BYTES * (source.cols / QUANT_BLOCK),
        };
        self.bytes = (self.bytes + panel.len).next_multiple_of(CACHE_LINE_BYTES);
        self.pending_panels.push((panel, source, first));
        panel
    }

    /// Fills the arena in parallel and reports the completed fraction to `progress`.
    pub(crate) fn pack(
        self,
        pool: &mut PoolGuard<'_>,
        progress: &mut dyn FnMut(f32),
    ) -> Result<WeightArena, ModelError> {
        let mut map = MmapMut::map_anon(self.bytes.max(1)).map_err(ModelError::Allocate)?;
        #[cfg(target_os = "linux")]
        if let Err(error) = map.advise(memmap2::Advice::HugePage) {
            tracing::debug!(%error, "huge pages are unavailable for weights; decoding will be slightly slower");
        }

        // Split the arena into disjoint slices for the tasks.
        let mut rest: &mut [u8] = &mut map;
        let mut pos = 0;
        let mut slices = Vec::with_capacity(self.pending_panels.len());
        for (panel, source, first) in &self.pending_panels {
            let (_, tail) = std::mem::take(&mut rest).split_at_mut(panel.offset - pos);
            let (slice, tail) = tail.split_at_mut(panel.len);
            slices.push(Mutex::new((slice, *source, *first)));
            rest = tail;
            pos = panel.offset + panel.len;
        }

        const PROGRESS_STEPS: usize = 16;
        let panels_per_round = slices.len().div_ceil(PROGRESS_STEPS).max(1);
        let rounds = slices.len().div_ceil(panels_per_round);
        for (done, slices) in slices.chunks(panels_per_round).enumerate() {
            pool.run(slices.len().div_ceil(8), &|_, task| {
                for slice in slices.iter().skip(task * 8).take(8) {
                    let (slice, source, first) = &mut *slice.lock();
                    fill_panel(slice, source, *first);
                }
            })?;
            progress((done + 1) as f32 / rounds as f32);
        }

        drop(slices);
        Ok(WeightArena(map))
    }
}

/// Quantizes rows `first..first + 16` into a panel.
fn fill_panel(panel: &mut [u8], source: &SourceTensor<'_>, first: usize) {
    let mut values = [0.0; QUANT_BLOCK];
    for lane in 0..PANEL_ROWS {
        // Anonymous mappings are zeroed, so padding rows need no writes.
        let Some(row) = source.row(first + lane) else {
            continue;
        };

        let inputs = row.chunks_exact(QUANT_BLOCK * source.dtype.size());
        let (blocks, _) = panel.as_chunks_mut::<PANEL_BLOCK_BYTES>();
        for (block, input) in blocks.iter_mut().zip(inputs) {
            source.dtype.decode(input, &mut values);
            let weights = quantize_block(&values);
            for (column, quant) in weights.quants.into_iter().enumerate() {
                block[quant_offset(lane, column)] = quant as u8;
            }
            block[QUANT_BYTES + 2 * lane..][..2].copy_from_slice(&weights.scale.to_le_bytes());
        }
    }
}
