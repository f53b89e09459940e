//! Portable scalar kernels, the reference for the SIMD implementations.
//!
//! For each block of 32 weights `w` and activations `x`, in order, matmul computes
//! `acc = fma(dot * x.scale, w.scale, acc)`. `dot` is their integer dot product, which is exact in
//! 32 bits.

use super::float_ops::Simd;
use super::{Kernels, QuantizedActivations, float_ops, interleaved_index};
use crate::quantization::QUANT_BLOCK;
use crate::repack::{PANEL_BLOCK_BYTES, PANEL_ROWS, read_quant, read_scale};

struct Portable;
impl Simd for Portable {}

pub(super) fn kernels() -> Kernels {
    Kernels {
        name: "portable",
        matmul,
        quantize: float_ops::quantize_column::<Portable>,
        norm_scale: float_ops::norm_scale,
        apply_norm: float_ops::apply_norm,
        silu_mul: float_ops::silu_mul,
        apply_rope: float_ops::apply_rope,
        attention: float_ops::attention::<Portable>,
    }
}

/// Returns quantized value `i` of block `pos`.
fn activation_at(x: &QuantizedActivations, pos: usize, i: usize) -> i32 {
    i32::from(x.quants[pos][interleaved_index(i)])
}

fn matmul(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    acc.fill(0.0);
    for (index, block) in panel.as_chunks::<PANEL_BLOCK_BYTES>().0.iter().enumerate() {
        for (column, acc) in acc.as_chunks_mut::<PANEL_ROWS>().0.iter_mut().enumerate() {
            let pos = index * x.num_columns + first + column;
            for (row, acc) in acc.iter_mut().enumerate() {
                let dot: i32 = (0..QUANT_BLOCK)
                    .map(|i| read_quant(block, row, i) * activation_at(x, pos, i))
                    .sum();
                *acc = (dot as f32 * x.scales[pos]).mul_add(read_scale(block, row), *acc);
            }
        }
    }
}
