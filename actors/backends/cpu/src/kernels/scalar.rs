//! Portable scalar kernels, the reference for the SIMD implementations.
//!
//! For each block in order, matmul computes `acc = fma(dot * x.scale, w.scale, acc)` and, for Q4
//! weights, `acc = fma(w.offset, x.scaled_sum, acc)`. `dot` is exact in 32 bits.

use half::f16;

use super::generic::{AttentionScratch, AttentionTask, Simd};
use super::{ActivationWriter, Kernels, QuantizedActivations, generic, interleaved_index};
use crate::options::ActivationPrecision;
use crate::quantization::QUANT_BLOCK;
use crate::repack::{
    PANEL_ROWS, Q4_QUANT_BYTES, Q8_QUANT_BYTES, QuantFormat, STEP_COLUMNS, VECTOR_BYTES,
};

struct Portable;
impl Simd for Portable {}

pub(super) fn kernels() -> Kernels {
    Kernels {
        name: "portable",
        q4x8: matmul_q4,
        q8x8: matmul_q8,
        q4x16: matmul_q4,
        q8x16: matmul_q8,
        quantize,
        norm_scale,
        apply_norm,
        silu_mul,
        apply_rope,
        attention,
    }
}

fn read_f16(block: &[u8], pos: usize) -> f32 {
    f16::from_le_bytes([block[pos], block[pos + 1]]).to_f32()
}

/// Returns quantized value `i` of block `pos`.
fn activation_at(x: &QuantizedActivations, pos: usize, i: usize) -> i32 {
    match x.precision {
        ActivationPrecision::Int8 => i32::from(x.quants_i8[pos][i]),
        ActivationPrecision::Int16 => i32::from(x.quants_i16[pos][interleaved_index(i)]),
    }
}

fn matmul_q4(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    acc.fill(0.0);
    for (index, block) in panel
        .chunks_exact(QuantFormat::Q4.block_bytes())
        .enumerate()
    {
        for (column, acc) in acc.chunks_exact_mut(PANEL_ROWS).enumerate() {
            let pos = index * x.num_columns + first + column;
            for (row, acc) in acc.iter_mut().enumerate() {
                let dot: i32 = (0..QUANT_BLOCK)
                    .map(|i| {
                        let step = i / STEP_COLUMNS;
                        let pair =
                            block[step / 2 * VECTOR_BYTES + row * STEP_COLUMNS + i % STEP_COLUMNS];
                        let quant = if step.is_multiple_of(2) {
                            pair & 15
                        } else {
                            pair >> 4
                        };
                        i32::from(quant) * activation_at(x, pos, i)
                    })
                    .sum();
                *acc = (dot as f32 * x.scales[pos])
                    .mul_add(read_f16(block, Q4_QUANT_BYTES + 2 * row), *acc);
                *acc = read_f16(block, Q4_QUANT_BYTES + 2 * (PANEL_ROWS + row))
                    .mul_add(x.scaled_sums[pos], *acc);
            }
        }
    }
}

fn matmul_q8(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    acc.fill(0.0);
    for (index, block) in panel
        .chunks_exact(QuantFormat::Q8.block_bytes())
        .enumerate()
    {
        for (column, acc) in acc.chunks_exact_mut(PANEL_ROWS).enumerate() {
            let pos = index * x.num_columns + first + column;
            for (row, acc) in acc.iter_mut().enumerate() {
                let dot: i32 = (0..QUANT_BLOCK)
                    .map(|i| {
                        let quant = block[i / STEP_COLUMNS * VECTOR_BYTES
                            + row * STEP_COLUMNS
                            + i % STEP_COLUMNS] as i8;
                        i32::from(quant) * activation_at(x, pos, i)
                    })
                    .sum();
                *acc = (dot as f32 * x.scales[pos])
                    .mul_add(read_f16(block, Q8_QUANT_BYTES + 2 * row), *acc);
            }
        }
    }
}

/// # Safety
/// As for `generic::quantize_column`.
unsafe fn quantize(x: &[f32], out: &ActivationWriter, first: usize, column: usize) {
    // SAFETY: the caller upholds this function's contract.
    unsafe { generic::quantize_column::<Portable>(x, out, first, column) }
}

fn norm_scale(x: &[f32], epsilon: f32) -> f32 {
    generic::norm_scale(x, epsilon)
}

fn apply_norm(x: &[f32], weight: &[f32], scale: f32, out: &mut [f32]) {
    generic::apply_norm(x, weight, scale, out);
}

fn silu_mul(gate: &mut [f32], up: &[f32]) {
    generic::silu_mul(gate, up);
}

fn apply_rope(heads: &mut [f32], angles: &[f32], dim: usize) {
    generic::apply_rope(heads, angles, dim);
}

fn attention(task: &AttentionTask<'_>, scratch: &mut AttentionScratch, out: &mut [f32]) {
    // SAFETY: the portable version needs no features.
    unsafe { generic::attention::<Portable>(task, scratch, out) }
}
