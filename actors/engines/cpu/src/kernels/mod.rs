//! Compute kernels with bit-identical portable and AVX2 implementations.
//!
//! `float_ops.rs` and `scalar.rs` define the order of every floating-point reduction. The SIMD
//! kernels only compute several outputs at once, so results do not depend on the batch size.

#[cfg(target_arch = "x86_64")]
mod avx2;
pub(crate) mod benchmark;
pub(crate) mod dispatch;
pub(crate) mod float_ops;
mod scalar;
mod self_check;

use float_ops::{AttentionScratch, AttentionTask, QuantizedBlock};

use super::repack::{PANEL_BLOCK_BYTES, PANEL_ROWS, STEP_COLUMNS};
use crate::quantization::QUANT_BLOCK;

/// Activations quantized in blocks of 32, one column per token. All vectors are indexed
/// `[block][column]`.
#[derive(Debug, Default)]
pub(crate) struct QuantizedActivations {
    /// Values in `-32767..=32767`. Each group of four is stored in the order 0, 2, 1, 3 to match
    /// the even and odd bytes of a weight vector.
    pub(crate) quants: Vec<[i16; QUANT_BLOCK]>,
    /// Dequantization scale of each block.
    pub(crate) scales: Vec<f32>,
    pub(crate) num_columns: usize,
}

/// Software prefetch distance in bytes. The hardware prefetcher stops at page boundaries, so
/// relying on it alone loses a third of the throughput.
#[cfg(target_arch = "x86_64")]
const PREFETCH_DISTANCE: usize = 2048;

/// Prefetches the block [`PREFETCH_DISTANCE`] bytes after `block`.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn prefetch(block: &[u8]) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    for line in (0..block.len()).step_by(64) {
        let address = block.as_ptr().wrapping_add(PREFETCH_DISTANCE + line);
        // SAFETY: a prefetch is only a hint, so any address is allowed.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
}

/// Position of element `i` in an i16 block. The permutation is its own inverse.
#[inline(always)]
pub(crate) const fn interleaved_index(i: usize) -> usize {
    match i % STEP_COLUMNS {
        1 => i + 1,
        2 => i - 1,
        _ => i,
    }
}

impl QuantizedActivations {
    /// Grows the buffers to `num_columns` columns of `blocks` blocks, without clearing them.
    pub(crate) fn resize(&mut self, num_columns: usize, blocks: usize) {
        let len = num_columns * blocks;
        self.num_columns = num_columns;
        if self.scales.len() < len {
            self.quants.resize(len, [0; QUANT_BLOCK]);
            self.scales.resize(len, 0.0);
        }
    }

    /// Number of allocated blocks across all columns.
    fn len(&self) -> usize {
        self.quants.len()
    }
}

/// Quantizes blocks of f32 into one column: `(x, out, first block, column)`.
type QuantizeFn = unsafe fn(&[f32], &ActivationWriter, usize, usize);
/// Multiplies one panel (16 weight rows) by activation columns. See [`Kernels::matmul_panel`].
type PanelFn = unsafe fn(&[u8], &QuantizedActivations, usize, &mut [f32]);

/// Kernel dispatch table for one instruction set.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kernels {
    /// `avx2` or `portable`.
    pub(crate) name: &'static str,
    matmul: PanelFn,
    quantize: QuantizeFn,
    norm_scale: unsafe fn(&[f32], f32) -> f32,
    apply_norm: unsafe fn(&[f32], &[f32], f32, &mut [f32]),
    silu_mul: unsafe fn(&mut [f32], &[f32]),
    apply_rope: unsafe fn(&mut [f32], &[f32], usize),
    attention: unsafe fn(&AttentionTask<'_>, &mut AttentionScratch, &mut [f32]),
}

/// Lets several threads write disjoint blocks of a [`QuantizedActivations`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActivationWriter {
    quants: *mut [i16; QUANT_BLOCK],
    scales: *mut f32,
    len: usize,
    num_columns: usize,
}

// SAFETY: the pointers are dereferenced only by unsafe methods that require disjoint access.
unsafe impl Send for ActivationWriter {}
// SAFETY: as above.
unsafe impl Sync for ActivationWriter {}

impl ActivationWriter {
    /// `columns` must not be accessed while the writer is in use.
    pub(crate) fn new(columns: &mut QuantizedActivations) -> Self {
        Self {
            len: columns.len(),
            num_columns: columns.num_columns,
            quants: columns.quants.as_mut_ptr(),
            scales: columns.scales.as_mut_ptr(),
        }
    }

    /// Writes one block of one column.
    ///
    /// # Safety
    /// The columns are alive and unmoved, and no other thread writes or reads this block of this
    /// column.
    #[inline(always)]
    unsafe fn write(&self, block: usize, column: usize, quantized: &QuantizedBlock) {
        let index = block * self.num_columns + column;
        assert!(
            index < self.len && column < self.num_columns,
            "activation block out of bounds"
        );
        // SAFETY: the buffers have equal length and `index` is in bounds. The caller guarantees
        // exclusive access.
        unsafe {
            *self.scales.add(index) = quantized.scale;
            *self.quants.add(index) = quantized.quants;
        }
    }
}

impl Kernels {
    /// Overwrites `acc[column][row]` with `panel` times columns `first..first + acc.len() / 16`.
    pub(crate) fn matmul_panel(
        &self,
        panel: &[u8],
        columns: &QuantizedActivations,
        first: usize,
        acc: &mut [f32],
    ) {
        let blocks = panel.len() / PANEL_BLOCK_BYTES;
        let num_columns = acc.len() / PANEL_ROWS;

        assert!(
            first + num_columns <= columns.num_columns && acc.len().is_multiple_of(PANEL_ROWS),
            "columns out of bounds"
        );
        assert!(
            blocks * columns.num_columns <= columns.len(),
            "columns shorter than the panel"
        );
        assert!(
            panel.len().is_multiple_of(PANEL_BLOCK_BYTES),
            "panel size must be a multiple of the block size"
        );

        // SAFETY: `dispatch::detect_simd` verified the CPU features, and the assertions check the
        // bounds.
        unsafe { (self.matmul)(panel, columns, first, acc) }
    }

    /// Quantizes `x` into `column`, starting at block `first`. The length must be a multiple of 32.
    ///
    /// # Safety
    /// The columns behind `out` are alive, and no other thread touches these blocks of this column.
    pub(crate) unsafe fn quantize(
        &self,
        x: &[f32],
        out: &ActivationWriter,
        first: usize,
        column: usize,
    ) {
        // SAFETY: `dispatch::detect_simd` verified the CPU features. The caller guarantees the rest.
        unsafe { (self.quantize)(x, out, first, column) }
    }

    /// Returns the RMSNorm factor of `x`, whose length must be a multiple of 16.
    pub(crate) fn norm_scale(&self, x: &[f32], epsilon: f32) -> f32 {
        // SAFETY: `dispatch::detect_simd` verified the CPU features.
        unsafe { (self.norm_scale)(x, epsilon) }
    }

    /// `out = x * scale * weight`; equal lengths.
    pub(crate) fn apply_norm(&self, x: &[f32], weight: &[f32], scale: f32, out: &mut [f32]) {
        // SAFETY: `dispatch::detect_simd` verified the CPU features.
        unsafe { (self.apply_norm)(x, weight, scale, out) }
    }

    /// `gate = silu(gate) * up`; equal lengths, a multiple of 16.
    pub(crate) fn silu_mul(&self, gate: &mut [f32], up: &[f32]) {
        // SAFETY: `dispatch::detect_simd` verified the CPU features.
        unsafe { (self.silu_mul)(gate, up) }
    }

    /// Applies interleaved RoPE to each head of size `dim`. `angles` holds a cosine and a sine per
    /// pair.
    pub(crate) fn apply_rope(&self, heads: &mut [f32], angles: &[f32], dim: usize) {
        // SAFETY: `dispatch::detect_simd` verified the CPU features.
        unsafe { (self.apply_rope)(heads, angles, dim) }
    }

    /// Attention of a tile of tokens over one key-value head.
    pub(crate) fn attention(
        &self,
        task: &AttentionTask<'_>,
        scratch: &mut AttentionScratch,
        out: &mut [f32],
    ) {
        // SAFETY: `dispatch::detect_simd` verified the CPU features.
        unsafe { (self.attention)(task, scratch, out) }
    }
}
