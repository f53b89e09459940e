//! AVX2 matmul for Q8 weights.
//!
//! With i8 activations, each weight's sign moves to the activation because `vpmaddubsw` needs one
//! unsigned operand. With i16 activations, weights are widened first.

use std::arch::x86_64::*;

use super::super::{QuantizedActivations, prefetch};
use super::matmul_q4::{
    STEPS_PER_BLOCK, TILE_COLUMNS, UnpackedBlock, accumulate_block, activation_ptr, broadcast,
    load, load_f16x8, load_f16x16, multiply_add, scale_add, store,
};
use crate::repack::{PANEL_ROWS, Q8_QUANT_BYTES, QuantFormat, VECTOR_BYTES};

/// Sign-extends 32 weights into two registers: even bytes, then odd bytes.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
fn widen_to_i16(bytes: __m256i) -> [__m256i; 2] {
    [
        _mm256_srai_epi16::<8>(_mm256_slli_epi16::<8>(bytes)),
        _mm256_srai_epi16::<8>(bytes),
    ]
}

/// # Safety
/// The bounds checked by `Kernels::matmul_panel` hold, and `x` has `Int16` precision.
#[target_feature(enable = "avx2,fma,f16c")]
pub(super) unsafe fn matmul_q8_i16(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    if acc.len() == PANEL_ROWS {
        // SAFETY: the caller upholds this function's contract.
        return unsafe { matvec_q8_i16(panel, x, first, acc) };
    }

    acc.fill(0.0);
    let mut w = UnpackedBlock::ZERO;
    for (index, block) in QuantFormat::Q8.blocks(panel).enumerate() {
        prefetch(block);
        for step in 0..STEPS_PER_BLOCK {
            for half in 0..2 {
                // SAFETY: a block has 512 bytes of quants, which widen to 1,024.
                unsafe {
                    let [even, odd] = widen_to_i16(load(block, step * VECTOR_BYTES + half * 32));
                    let pos = 2 * step * VECTOR_BYTES + half * 32;
                    store(&mut w.quants, pos, even);
                    store(&mut w.quants, pos + VECTOR_BYTES, odd);
                }
            }
        }

        // SAFETY: scales follow the quants, and the caller guarantees the bounds of `x`.
        unsafe {
            load_f16x16(block, Q8_QUANT_BYTES, &mut w.scales);
            accumulate_block::<true, false>(&w, x, index * x.num_columns + first, acc);
        }
    }
}

/// # Safety
/// See `matmul_q8_i16`. `acc` has one column.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn matvec_q8_i16(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    let mut sums = [_mm256_setzero_ps(); 2];

    for (index, block) in QuantFormat::Q8.blocks(panel).enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        let mut dots = [[_mm256_setzero_si256(); 2]; 2];
        for step in 0..STEPS_PER_BLOCK {
            // SAFETY: a block has 512 bytes of quants, and the caller guarantees the bounds of `x`.
            unsafe {
                let column = activation_ptr::<true>(x, pos);
                let x = [broadcast(column, 2 * step), broadcast(column, 2 * step + 1)];
                for (half, dots) in dots.iter_mut().enumerate() {
                    let w = widen_to_i16(load(block, step * VECTOR_BYTES + half * 32));
                    dots[0] = multiply_add::<true>(dots[0], w[0], x[0]);
                    dots[1] = multiply_add::<true>(dots[1], w[1], x[1]);
                }
            }
        }

        for half in 0..2 {
            let dot = _mm256_add_epi32(dots[half][0], dots[half][1]);
            // SAFETY: scales follow the quants, and the caller guarantees the bounds of `x`.
            unsafe {
                let scale = load_f16x8(block, Q8_QUANT_BYTES + half * 16);
                sums[half] = scale_add(dot, *x.scales.get_unchecked(pos), scale, sums[half]);
            }
        }
    }

    for (half, sum) in sums.iter().enumerate() {
        // SAFETY: `acc` has 16 elements.
        unsafe { _mm256_storeu_ps(acc.as_mut_ptr().add(half * 8), *sum) };
    }
}

/// # Safety
/// The bounds checked by `Kernels::matmul_panel` hold, and `x` has `Int8` precision.
#[target_feature(enable = "avx2,fma,f16c")]
pub(super) unsafe fn matmul_q8_i8(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    acc.fill(0.0);
    for (index, block) in QuantFormat::Q8.blocks(panel).enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        for (tile, acc) in acc.chunks_mut(TILE_COLUMNS * PANEL_ROWS).enumerate() {
            let pos = pos + tile * TILE_COLUMNS;
            // SAFETY: the caller guarantees the bounds of `x`, and the tile width matches `acc`.
            unsafe {
                match acc.len() / PANEL_ROWS {
                    4 => accumulate_tile_i8::<4>(block, x, pos, acc),
                    3 => accumulate_tile_i8::<3>(block, x, pos, acc),
                    2 => accumulate_tile_i8::<2>(block, x, pos, acc),
                    _ => accumulate_tile_i8::<1>(block, x, pos, acc),
                }
            }
        }
    }
}

/// # Safety
/// `acc` has `C` columns, `pos + C <= x.quants_i8.len()`, and `block` holds 16 x 32 packed Q8
/// weights followed by their scales.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_tile_i8<const C: usize>(
    block: &[u8],
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    let ones = _mm256_set1_epi16(1);
    let mut dots = [[_mm256_setzero_si256(); 2]; C];

    for step in 0..std::hint::black_box(STEPS_PER_BLOCK) {
        // SAFETY: a block has 512 bytes of quants, and the caller guarantees the bounds of `x`.
        unsafe {
            let w = [
                load(block, step * VECTOR_BYTES),
                load(block, step * VECTOR_BYTES + 32),
            ];
            let magnitude = w.map(|w| _mm256_abs_epi8(w));
            for (column, dots) in dots.iter_mut().enumerate() {
                let x = broadcast(activation_ptr::<false>(x, pos + column), step);
                for half in 0..2 {
                    // |w| is at most 128 and x at most 127: two products fit 16 bits.
                    let pairs = _mm256_maddubs_epi16(magnitude[half], _mm256_sign_epi8(x, w[half]));
                    dots[half] = _mm256_add_epi32(dots[half], _mm256_madd_epi16(pairs, ones));
                }
            }
        }
    }

    for half in 0..2 {
        // SAFETY: scales follow the quants, and the caller guarantees the bounds of `acc` and `x`.
        unsafe {
            let scale = load_f16x8(block, Q8_QUANT_BYTES + half * 16);
            for (column, dots) in dots.iter().enumerate() {
                let acc = acc.as_mut_ptr().add(column * PANEL_ROWS + half * 8);
                let x_scale = *x.scales.get_unchecked(pos + column);
                let sum = scale_add(dots[half], x_scale, scale, _mm256_loadu_ps(acc));
                _mm256_storeu_ps(acc, sum);
            }
        }
    }
}
