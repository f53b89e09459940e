//! Repacks weights into the layout that the matmul kernels read.
//!
//! A matrix is split into panels of 16 rows, and a panel into blocks of 32 columns. One vector
//! holds four adjacent columns of every row, so kernels accumulate 16 outputs in parallel without
//! horizontal sums. The reduction order is therefore independent of the register width.
//!
//! | format | bytes of one panel block | content |
//! |---|---|---|
//! | [`QuantFormat::Q4`] | 320 | 4 vectors of 64 (low nibbles: columns 8j..8j+4, high: 8j+4..8j+8), 16 scales f16, 16 offsets f16 |
//! | [`QuantFormat::Q8`] | 544 | 8 vectors of 64 (columns 4j..4j+4), 16 scales f16 |

use memmap2::MmapMut;
use parking_lot::Mutex;
use starling_engine::model_files::tensor_type::TensorType;

use crate::error::ModelError;
use crate::quantization::{QUANT_BLOCK, nibble, read_f16, to_q4_block, to_q8_block};
use crate::thread_pool::PoolGuard;

/// Rows of one panel.
pub(crate) const PANEL_ROWS: usize = 16;
/// Adjacent columns per vector.
pub(crate) const STEP_COLUMNS: usize = 4;
pub(crate) const VECTOR_BYTES: usize = PANEL_ROWS * STEP_COLUMNS;
/// Bytes of quantized values in a Q4 panel block.
pub(crate) const Q4_QUANT_BYTES: usize = QUANT_BLOCK * PANEL_ROWS / 2;
/// Bytes of quantized values in a Q8 panel block.
pub(crate) const Q8_QUANT_BYTES: usize = QUANT_BLOCK * PANEL_ROWS;
/// Panels start on cache lines.
const CACHE_LINE_BYTES: usize = 64;

/// Quantization format of a panel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuantFormat {
    /// Four bits, scale and offset.
    Q4,
    /// Eight bits and a scale.
    Q8,
}

impl QuantFormat {
    /// Bytes of one panel block.
    #[inline]
    pub(crate) fn block_bytes(self) -> usize {
        match self {
            Self::Q4 => Q4_QUANT_BYTES + 4 * PANEL_ROWS,
            Self::Q8 => Q8_QUANT_BYTES + 2 * PANEL_ROWS,
        }
    }

    /// Bytes of quantized values at the start of a panel block.
    #[inline]
    pub(crate) fn quant_bytes(self) -> usize {
        match self {
            Self::Q4 => Q4_QUANT_BYTES,
            Self::Q8 => Q8_QUANT_BYTES,
        }
    }

    #[inline(always)]
    pub(crate) fn blocks(self, panel: &[u8]) -> std::slice::ChunksExact<'_, u8> {
        panel.chunks_exact(self.block_bytes())
    }

    /// Reads one quantized weight of a panel block.
    #[inline(always)]
    pub(crate) fn quant(self, block: &[u8], row: usize, column: usize) -> i32 {
        let step = column / STEP_COLUMNS;
        let within = row * STEP_COLUMNS + column % STEP_COLUMNS;
        match self {
            Self::Q4 => i32::from(nibble(block[step / 2 * VECTOR_BYTES + within], step % 2)),
            Self::Q8 => i32::from(block[step * VECTOR_BYTES + within] as i8),
        }
    }

    #[inline]
    pub(crate) fn scale(self, block: &[u8], row: usize) -> f32 {
        read_f16(block, self.quant_bytes() + 2 * row).to_f32()
    }

    #[inline]
    pub(crate) fn offset(self, block: &[u8], row: usize) -> Option<f32> {
        let pos = Q4_QUANT_BYTES + 2 * (PANEL_ROWS + row);
        (self == Self::Q4).then(|| read_f16(block, pos).to_f32())
    }
}

/// A tensor to be repacked, still in its file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceTensor<'a> {
    pub(crate) dtype: TensorType,
    /// Columns, a multiple of 32.
    pub(crate) cols: usize,
    pub(crate) rows: usize,
    /// `rows` rows of `dtype.row_bytes(cols)` bytes.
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
        let len = self.dtype.row_bytes(self.cols)?;
        self.data.get(source_row * len..(source_row + 1) * len)
    }

    fn format(&self) -> QuantFormat {
        if self.dtype.is_four_bit() {
            QuantFormat::Q4
        } else {
            QuantFormat::Q8
        }
    }
}

/// Byte range of a panel in the arena.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PanelRef {
    offset: usize,
    len: usize,
    format: QuantFormat,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Panel<'a> {
    pub(crate) format: QuantFormat,
    /// Packed weights. The length is a multiple of `format.block_bytes()`.
    pub(crate) bytes: &'a [u8],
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
    pub(crate) fn panel(&self, panel: PanelRef) -> Panel<'_> {
        Panel {
            format: panel.format,
            bytes: &self.0[panel.offset..panel.offset + panel.len],
        }
    }

    /// `out` must have one element per matrix column.
    pub(crate) fn dequantize_row(&self, matrix: &PackedMatrix, row: usize, out: &mut [f32]) {
        let Panel { format, bytes } = self.panel(matrix.panels[row / PANEL_ROWS]);
        let lane = row % PANEL_ROWS;
        for (block, out) in format.blocks(bytes).zip(out.chunks_exact_mut(QUANT_BLOCK)) {
            let scale = format.scale(block, lane);
            let offset = format.offset(block, lane);
            for (i, value) in out.iter_mut().enumerate() {
                let scaled = format.quant(block, lane, i) as f32 * scale;
                *value = offset.map_or(scaled, |offset| scaled + offset);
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
        let format = source.format();
        let panel = PanelRef {
            offset: self.bytes,
            len: format.block_bytes() * (source.cols / QUANT_BLOCK),
            format,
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

/// Writes the panel of rows `first..first + 16`.
fn fill_panel(panel: &mut [u8], source: &SourceTensor<'_>, first: usize) {
    let format = source.format();
    for lane in 0..PANEL_ROWS {
        // Anonymous mappings are zeroed, so padding rows need no writes.
        let Some(row) = source.row(first + lane) else {
            continue;
        };
        for (index, block) in panel.chunks_exact_mut(format.block_bytes()).enumerate() {
            match format {
                QuantFormat::Q4 => fill_q4(block, lane, source.dtype, row, index),
                QuantFormat::Q8 => fill_q8(block, lane, source.dtype, row, index),
            }
        }
    }
}

fn fill_q4(block: &mut [u8], lane: usize, dtype: TensorType, row: &[u8], index: usize) {
    let weights = to_q4_block(dtype, row, index);
    for (pair, quants) in weights.quants.chunks_exact(2 * STEP_COLUMNS).enumerate() {
        let out = &mut block[pair * VECTOR_BYTES + lane * STEP_COLUMNS..][..STEP_COLUMNS];
        for i in 0..STEP_COLUMNS {
            out[i] = quants[i] | quants[STEP_COLUMNS + i] << 4;
        }
    }
    block[Q4_QUANT_BYTES + 2 * lane..][..2].copy_from_slice(&weights.scale.to_le_bytes());
    block[Q4_QUANT_BYTES + 2 * (PANEL_ROWS + lane)..][..2]
        .copy_from_slice(&weights.offset.to_le_bytes());
}

fn fill_q8(block: &mut [u8], lane: usize, dtype: TensorType, row: &[u8], index: usize) {
    let weights = to_q8_block(dtype, row, index);
    for (step, quants) in weights.quants.chunks_exact(STEP_COLUMNS).enumerate() {
        let out = &mut block[step * VECTOR_BYTES + lane * STEP_COLUMNS..][..STEP_COLUMNS];
        for i in 0..STEP_COLUMNS {
            out[i] = quants[i] as u8;
        }
    }
    block[Q8_QUANT_BYTES + 2 * lane..][..2].copy_from_slice(&weights.scale.to_le_bytes());
}
