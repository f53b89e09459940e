//! AVX2 implementation of [`Simd`]: attention and activation quantization.

use std::arch::x86_64::*;

use crate::kernels::float_ops;
use crate::kernels::float_ops::{KEYS_PER_BLOCK, QuantizedBlock, SCORE_STRIDE, Simd};
use crate::quantization::QUANT_BLOCK;

/// Quantizes a block to `-32767..=32767`. Returns the integers and the scale.
///
/// # Safety
/// The CPU has AVX2.
#[inline(always)]
unsafe fn quantize_block(x: &[f32; QUANT_BLOCK]) -> ([__m256i; 4], f32) {
    // SAFETY: the block fills four registers, and the caller guarantees AVX2.
    unsafe {
        let x: [__m256; 4] = std::array::from_fn(|i| _mm256_loadu_ps(x.as_ptr().add(i * 8)));
        let abs_mask = _mm256_castsi256_ps(_mm256_set1_epi32(i32::MAX));
        let pair = |i: usize| {
            let a = _mm256_and_ps(x[i], abs_mask);
            let b = _mm256_and_ps(x[i + 2], abs_mask);
            _mm256_max_ps(b, a)
        };
        let lanes8 = _mm256_max_ps(pair(1), pair(0));
        let lanes4 = _mm_max_ps(
            _mm256_extractf128_ps::<1>(lanes8),
            _mm256_castps256_ps128(lanes8),
        );
        let lanes2 = _mm_max_ps(_mm_movehl_ps(lanes4, lanes4), lanes4);
        let max_abs = _mm_cvtss_f32(_mm_max_ss(_mm_movehdup_ps(lanes2), lanes2));

        let (scale, inverse) = float_ops::scale_and_inverse(max_abs);
        let inverse = _mm256_set1_ps(inverse);
        // The conversion rounds ties to even, like the portable kernel.
        let rounded = x.map(|x| _mm256_cvtps_epi32(_mm256_mul_ps(x, inverse)));

        (rounded, scale)
    }
}

/// SIMD primitives on 256-bit registers.
pub(super) struct Avx2;

impl Simd for Avx2 {
    #[inline(always)]
    unsafe fn quantize(x: &[f32; QUANT_BLOCK]) -> QuantizedBlock {
        // SAFETY: the caller guarantees AVX2, and 32 i16 values fill two registers.
        unsafe {
            let (rounded, scale) = quantize_block(x);
            let mut quants = [0i16; QUANT_BLOCK];
            for half in 0..2 {
                let packed = _mm256_packs_epi32(rounded[2 * half], rounded[2 * half + 1]);
                let words = _mm256_permute4x64_epi64::<0b11_01_10_00>(packed);
                // Reorder each group of four to 0, 2, 1, 3.
                let words = _mm256_shufflelo_epi16::<0b11_01_10_00>(words);
                let words = _mm256_shufflehi_epi16::<0b11_01_10_00>(words);
                _mm256_storeu_si256(quants.as_mut_ptr().add(16 * half).cast(), words);
            }
            QuantizedBlock { quants, scale }
        }
    }

    #[inline(always)]
    unsafe fn f16_to_f32(src: &[u16], dst: &mut [f32]) {
        assert!(
            src.len() == dst.len() && src.len().is_multiple_of(8),
            "lengths must be equal and a multiple of 8"
        );
        for offset in (0..src.len()).step_by(8) {
            // SAFETY: `offset + 8` is within both slices, and the caller guarantees F16C.
            unsafe {
                let wide = _mm256_cvtph_ps(_mm_loadu_si128(src.as_ptr().add(offset).cast()));
                _mm256_storeu_ps(dst.as_mut_ptr().add(offset), wide);
            }
        }
    }

    #[inline(always)]
    unsafe fn score<const R: usize>(queries: &[f32], keys: &[f32], dim: usize, out: &mut [f32]) {
        assert!(
            queries.len() >= R * dim && keys.len() >= dim * KEYS_PER_BLOCK,
            "query or key buffer too short"
        );
        assert!(
            out.len() >= (R - 1) * SCORE_STRIDE + KEYS_PER_BLOCK,
            "score buffer too short"
        );

        // SAFETY: the assertions check the bounds, and the caller guarantees AVX2 and FMA.
        unsafe {
            let mut acc = [[_mm256_setzero_ps(); 2]; R];
            for d in 0..dim {
                let low = _mm256_loadu_ps(keys.as_ptr().add(d * KEYS_PER_BLOCK));
                let high = _mm256_loadu_ps(keys.as_ptr().add(d * KEYS_PER_BLOCK + 8));
                for (row, acc) in acc.iter_mut().enumerate() {
                    let query = _mm256_set1_ps(*queries.as_ptr().add(row * dim + d));
                    acc[0] = _mm256_fmadd_ps(query, low, acc[0]);
                    acc[1] = _mm256_fmadd_ps(query, high, acc[1]);
                }
            }

            for (row, acc) in acc.iter().enumerate() {
                let out = out.as_mut_ptr().add(row * SCORE_STRIDE);
                _mm256_storeu_ps(out, acc[0]);
                _mm256_storeu_ps(out.add(8), acc[1]);
            }
        }
    }

    #[inline(always)]
    unsafe fn accumulate_values<const R: usize>(
        weights: &[f32],
        values: &[f32],
        num_keys: usize,
        out: &mut [f32],
    ) {
        /// Registers of one row's output computed together.
        const TILE_REGISTERS: usize = 2;
        let dim = out.len() / R;

        assert!(
            dim.is_multiple_of(8 * TILE_REGISTERS) && values.len() >= num_keys * dim,
            "invalid value block shape"
        );
        assert!(
            weights.len() >= (R - 1) * SCORE_STRIDE + num_keys,
            "weight buffer too short"
        );

        for start in (0..dim).step_by(8 * TILE_REGISTERS) {
            // SAFETY: the assertions check the bounds, and the caller guarantees AVX2 and FMA.
            unsafe {
                let mut acc = [[_mm256_setzero_ps(); TILE_REGISTERS]; R];
                for (row, acc) in acc.iter_mut().enumerate() {
                    for (i, acc) in acc.iter_mut().enumerate() {
                        *acc = _mm256_loadu_ps(out.as_ptr().add(row * dim + start + i * 8));
                    }
                }

                for key in 0..num_keys {
                    let value: [__m256; TILE_REGISTERS] = std::array::from_fn(|i| {
                        _mm256_loadu_ps(values.as_ptr().add(key * dim + start + i * 8))
                    });
                    for (row, acc) in acc.iter_mut().enumerate() {
                        let weight =
                            _mm256_set1_ps(*weights.as_ptr().add(row * SCORE_STRIDE + key));
                        for (acc, value) in acc.iter_mut().zip(value) {
                            *acc = _mm256_fmadd_ps(weight, value, *acc);
                        }
                    }
                }

                for (row, acc) in acc.iter().enumerate() {
                    for (i, acc) in acc.iter().enumerate() {
                        _mm256_storeu_ps(out.as_mut_ptr().add(row * dim + start + i * 8), *acc);
                    }
                }
            }
        }
    }
}
