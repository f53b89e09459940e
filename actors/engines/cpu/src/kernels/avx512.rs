//! Kernels for AVX-512 with VNNI.
//!
//! Matmul multiplies a panel (16 weight rows, one per register lane) by up to eight activation
//! columns (one per token) at a time. One instruction accumulates four i8 or two i16 products per
//! row. `vpdpbusd` needs unsigned weights, so 128 is added to each Q8 weight, and 128 times the
//! activation sum is subtracted from the result.

use std::arch::x86_64::*;

use super::float_ops::{AttentionScratch, AttentionTask};
use super::{ActivationWriter, Kernels, QuantizedActivations, avx2, float_ops, prefetch};
use crate::options::ActivationPrecision;
use crate::quantization::QUANT_BLOCK;
use crate::repack::{
    PANEL_ROWS, Q4_QUANT_BYTES, Q8_QUANT_BYTES, QuantFormat, STEP_COLUMNS, VECTOR_BYTES,
};

/// Inner-loop steps per quantization block with i8 activations, four weight columns each.
const I8_STEPS: usize = QUANT_BLOCK / STEP_COLUMNS;
/// Inner-loop steps per quantization block with i16 activations, two weight columns each.
const I16_STEPS: usize = 2 * I8_STEPS;
const TILE_COLUMNS: usize = 8;

pub(super) fn kernels() -> Kernels {
    Kernels {
        name: "avx512",
        q4x8: matmul_q4::<I8_STEPS>,
        q8x8: matmul_q8::<I8_STEPS>,
        q4x16: matmul_q4::<I16_STEPS>,
        q8x16: matmul_q8::<I16_STEPS>,
        quantize,
        norm_scale,
        apply_norm,
        silu_mul,
        apply_rope,
        attention,
    }
}

/// A block of 16 x 32 weights, unpacked into one register for each of the `N` inner-loop steps.
struct UnpackedBlock<const N: usize> {
    /// u8 weights for i8 activations, or i16 weights for i16 activations.
    steps: [__m512i; N],
    scale: __m512,
    /// Unused for Q8.
    offset: __m512,
}

/// # Safety
/// `pos + 32 <= bytes.len()`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn load_f16x16(bytes: &[u8], pos: usize) -> __m512 {
    test_assert!(pos + 32 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm512_cvtph_ps(_mm256_loadu_si256(bytes.as_ptr().add(pos).cast())) }
}

/// Unpacks Q4 weights to u8 or i16, in activation order.
///
/// # Safety
/// `block` is one panel block of four-bit weights.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn unpack_q4<const N: usize>(block: &[u8]) -> UnpackedBlock<N> {
    let mut steps = [_mm512_setzero_si512(); N];
    for pair in 0..I8_STEPS / 2 {
        // SAFETY: a block has 256 packed bytes.
        let packed = unsafe { _mm512_loadu_si512(block.as_ptr().add(pair * VECTOR_BYTES).cast()) };
        if N == I16_STEPS {
            let low = _mm512_set1_epi16(15);
            steps[4 * pair] = _mm512_and_si512(packed, low);
            steps[4 * pair + 1] = _mm512_and_si512(_mm512_srli_epi16::<8>(packed), low);
            steps[4 * pair + 2] = _mm512_and_si512(_mm512_srli_epi16::<4>(packed), low);
            steps[4 * pair + 3] = _mm512_srli_epi16::<12>(packed);
        } else {
            let low = _mm512_set1_epi8(15);
            steps[2 * pair] = _mm512_and_si512(packed, low);
            steps[2 * pair + 1] = _mm512_and_si512(_mm512_srli_epi16::<4>(packed), low);
        }
    }

    // SAFETY: scales and offsets follow the quants, 32 bytes each.
    unsafe {
        UnpackedBlock {
            steps,
            scale: load_f16x16(block, Q4_QUANT_BYTES),
            offset: load_f16x16(block, Q4_QUANT_BYTES + 2 * PANEL_ROWS),
        }
    }
}

/// Unpacks Q8 weights to u8 biased by 128, or to i16 with even bytes before odd ones.
///
/// # Safety
/// `block` is one panel block of eight-bit weights.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn unpack_q8<const N: usize>(block: &[u8]) -> UnpackedBlock<N> {
    let mut steps = [_mm512_setzero_si512(); N];
    for step in 0..I8_STEPS {
        // SAFETY: a block has 512 bytes of quants.
        let bytes = unsafe { _mm512_loadu_si512(block.as_ptr().add(step * VECTOR_BYTES).cast()) };
        if N == I16_STEPS {
            steps[2 * step] = _mm512_srai_epi16::<8>(_mm512_slli_epi16::<8>(bytes));
            steps[2 * step + 1] = _mm512_srai_epi16::<8>(bytes);
        } else {
            steps[step] = _mm512_xor_si512(bytes, _mm512_set1_epi8(-128));
        }
    }
    // SAFETY: scales follow the quants.
    unsafe {
        UnpackedBlock {
            steps,
            scale: load_f16x16(block, Q8_QUANT_BYTES),
            offset: _mm512_setzero_ps(),
        }
    }
}

/// Broadcasts four bytes of activation block `pos` to every lane.
///
/// # Safety
/// `pos` is in bounds, the precision of `x` matches `N`, and `step < N`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn broadcast<const N: usize>(x: &QuantizedActivations, pos: usize, step: usize) -> __m512i {
    test_assert!(step < N && pos < x.len());
    test_assert!((N == I16_STEPS) == (x.precision == ActivationPrecision::Int16));
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe {
        let quants: *const i32 = if N == I16_STEPS {
            x.quants_i16.as_ptr().add(pos).cast()
        } else {
            x.quants_i8.as_ptr().add(pos).cast()
        };
        _mm512_set1_epi32(quants.add(step).read_unaligned())
    }
}

/// Adds one weight block's contribution to `C` columns of `acc`.
///
/// # Safety
/// `acc` has `C` columns of 16. `x` has at least `pos + C` blocks, and its precision matches `N`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_tile<const C: usize, const N: usize, const IS_Q4: bool>(
    w: &UnpackedBlock<N>,
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    let mut dots = [_mm512_setzero_si512(); C];
    for (step, quants) in w.steps.iter().enumerate() {
        for (column, dot) in dots.iter_mut().enumerate() {
            // SAFETY: `step < N`, and the caller guarantees the bounds of `x`.
            let x = unsafe { broadcast::<N>(x, pos + column, step) };
            *dot = if N == I16_STEPS {
                _mm512_dpwssd_epi32(*dot, *quants, x)
            } else {
                _mm512_dpbusd_epi32(*dot, *quants, x)
            };
        }
    }

    for (column, dot) in dots.iter().enumerate() {
        // SAFETY: the caller guarantees the bounds of `acc` and `x`.
        unsafe {
            let acc = acc.as_mut_ptr().add(column * PANEL_ROWS);
            let x_scale = _mm512_set1_ps(*x.scales.get_unchecked(pos + column));
            let dot = if IS_Q4 || N == I16_STEPS {
                *dot
            } else {
                let bias = _mm512_set1_epi32(*x.quant_sums.get_unchecked(pos + column) * 128);
                _mm512_sub_epi32(*dot, bias)
            };

            let scaled = _mm512_mul_ps(_mm512_cvtepi32_ps(dot), x_scale);
            let mut sum = _mm512_fmadd_ps(scaled, w.scale, _mm512_loadu_ps(acc));
            if IS_Q4 {
                let x_sum = _mm512_set1_ps(*x.scaled_sums.get_unchecked(pos + column));
                sum = _mm512_fmadd_ps(w.offset, x_sum, sum);
            }
            _mm512_storeu_ps(acc, sum);
        }
    }
}

/// # Safety
/// The contract of `accumulate_tile` holds for all columns of `acc`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_block<const N: usize, const IS_Q4: bool>(
    w: &UnpackedBlock<N>,
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    for (index, acc) in acc.chunks_mut(TILE_COLUMNS * PANEL_ROWS).enumerate() {
        let pos = pos + index * TILE_COLUMNS;
        // SAFETY: the caller guarantees the bounds of `x`, and the tile width matches `acc`.
        unsafe {
            match acc.len() / PANEL_ROWS {
                8 => accumulate_tile::<8, N, IS_Q4>(w, x, pos, acc),
                7 => accumulate_tile::<7, N, IS_Q4>(w, x, pos, acc),
                6 => accumulate_tile::<6, N, IS_Q4>(w, x, pos, acc),
                5 => accumulate_tile::<5, N, IS_Q4>(w, x, pos, acc),
                4 => accumulate_tile::<4, N, IS_Q4>(w, x, pos, acc),
                3 => accumulate_tile::<3, N, IS_Q4>(w, x, pos, acc),
                2 => accumulate_tile::<2, N, IS_Q4>(w, x, pos, acc),
                _ => accumulate_tile::<1, N, IS_Q4>(w, x, pos, acc),
            }
        }
    }
}

/// # Safety
/// The bounds checked by `Kernels::matmul_panel` hold, and the precision of `x` matches `N`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
unsafe fn matmul_q4<const N: usize>(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    acc.fill(0.0);
    for (index, block) in QuantFormat::Q4.blocks(panel).enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        // SAFETY: the caller upholds this function's contract.
        unsafe { accumulate_block::<N, true>(&unpack_q4(block), x, pos, acc) };
    }
}

/// # Safety
/// See `matmul_q4`.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
unsafe fn matmul_q8<const N: usize>(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    acc.fill(0.0);
    for (index, block) in QuantFormat::Q8.blocks(panel).enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        // SAFETY: the caller upholds this function's contract.
        unsafe { accumulate_block::<N, false>(&unpack_q8(block), x, pos, acc) };
    }
}

/// # Safety
/// See `float_ops::quantize_column`. The CPU must also support the target features listed below.
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
unsafe fn quantize(x: &[f32], out: &ActivationWriter, first: usize, column: usize) {
    // SAFETY: the caller upholds this function's contract.
    unsafe { float_ops::quantize_column::<avx2::Avx2>(x, out, first, column) }
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
fn norm_scale(x: &[f32], epsilon: f32) -> f32 {
    float_ops::norm_scale(x, epsilon)
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
fn apply_norm(x: &[f32], weight: &[f32], scale: f32, out: &mut [f32]) {
    float_ops::apply_norm(x, weight, scale, out);
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
fn silu_mul(gate: &mut [f32], up: &[f32]) {
    float_ops::silu_mul(gate, up);
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
fn apply_rope(heads: &mut [f32], angles: &[f32], dim: usize) {
    float_ops::apply_rope(heads, angles, dim);
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512dq,avx512vnni,avx2,fma,f16c")]
fn attention(task: &AttentionTask<'_>, scratch: &mut AttentionScratch, out: &mut [f32]) {
    // SAFETY: this function runs on CPUs with AVX-512, which have AVX2, FMA and F16C.
    unsafe { float_ops::attention::<avx2::Avx2>(task, scratch, out) }
}
