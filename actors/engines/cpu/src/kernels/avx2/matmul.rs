//! AVX2 matmul of a panel (16 weight rows) with activation columns (one per token).
//!
//! A register holds eight rows. Even and odd weight bytes are widened to i16 separately, and
//! `vpmaddwd` sums pairs of products into 32 bits.

use std::arch::x86_64::*;

use super::super::{QuantizedActivations, prefetch};
use crate::quantization::QUANT_BLOCK;
use crate::repack::{PANEL_BLOCK_BYTES, PANEL_ROWS, QUANT_BYTES, STEP_COLUMNS, VECTOR_BYTES};

/// Inner-loop steps per quantization block. Each step covers four weight columns.
const STEPS_PER_BLOCK: usize = QUANT_BLOCK / STEP_COLUMNS;
/// Activation columns multiplied at once. Their accumulators fill eight of the sixteen registers.
const TILE_COLUMNS: usize = 4;

/// A block of 16 x 32 weights, widened to i16.
#[repr(align(64))]
struct UnpackedBlock {
    /// Two 64-byte vectors per inner-loop step, each with two weights for each of the 16 rows.
    quants: [u8; 2 * QUANT_BLOCK * PANEL_ROWS],
    scales: [f32; PANEL_ROWS],
}

impl UnpackedBlock {
    const ZERO: Self = Self {
        quants: [0; _],
        scales: [0.0; _],
    };
}

/// # Safety
/// `pos + 32 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn load(bytes: &[u8], pos: usize) -> __m256i {
    test_assert!(pos + 32 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().add(pos).cast()) }
}

/// # Safety
/// `pos + 32 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn store(bytes: &mut [u8], pos: usize, value: __m256i) {
    test_assert!(pos + 32 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().add(pos).cast(), value) }
}

/// # Safety
/// `pos + 16 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn load_f16x8(bytes: &[u8], pos: usize) -> __m256 {
    test_assert!(pos + 16 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_cvtph_ps(_mm_loadu_si128(bytes.as_ptr().add(pos).cast())) }
}

/// Returns a pointer to the quantized values of block `pos`.
///
/// # Safety
/// `pos` is in bounds.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn activation_ptr(x: &QuantizedActivations, pos: usize) -> *const i8 {
    test_assert!(pos < x.len());
    // SAFETY: the caller upholds this function's contract.
    unsafe { x.quants.as_ptr().add(pos).cast() }
}

/// Broadcasts four bytes of activations to every lane.
///
/// # Safety
/// The four bytes at `4 * step` are within the block.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn broadcast(quants: *const i8, step: usize) -> __m256i {
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_set1_epi32(quants.cast::<i32>().add(step).read_unaligned()) }
}

/// Accumulates pairwise products of i16 values into eight i32 sums.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
fn multiply_add(sums: __m256i, w: __m256i, x: __m256i) -> __m256i {
    _mm256_add_epi32(sums, _mm256_madd_epi16(w, x))
}

/// `acc = fma(dot * scale of x, scales of w, acc)` for eight rows.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
fn scale_add(dot: __m256i, x_scale: f32, w_scale: __m256, acc: __m256) -> __m256 {
    let scaled = _mm256_mul_ps(_mm256_cvtepi32_ps(dot), _mm256_set1_ps(x_scale));
    _mm256_fmadd_ps(scaled, w_scale, acc)
}

/// # Safety
/// `pos + 32 <= block.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn load_f16x16(block: &[u8], pos: usize, out: &mut [f32; PANEL_ROWS]) {
    for half in 0..2 {
        // SAFETY: the caller guarantees the bounds of `block`, and `out` holds two registers.
        unsafe {
            let values = load_f16x8(block, pos + half * 16);
            _mm256_storeu_ps(out.as_mut_ptr().add(half * 8), values);
        }
    }
}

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
/// The bounds checked by `Kernels::matmul_panel` hold.
#[target_feature(enable = "avx2,fma,f16c")]
pub(super) unsafe fn matmul(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    if acc.len() == PANEL_ROWS {
        // SAFETY: the caller upholds this function's contract.
        return unsafe { matvec(panel, x, first, acc) };
    }

    acc.fill(0.0);
    let mut w = UnpackedBlock::ZERO;
    for (index, block) in panel.as_chunks::<PANEL_BLOCK_BYTES>().0.iter().enumerate() {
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
            load_f16x16(block, QUANT_BYTES, &mut w.scales);
            accumulate_block(&w, x, index * x.num_columns + first, acc);
        }
    }
}

/// Adds one weight block's contribution to every column of `acc`.
///
/// # Safety
/// Starting at `pos`, `x` has one block per column of `acc`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_block(
    w: &UnpackedBlock,
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    for (index, acc) in acc.chunks_mut(TILE_COLUMNS * PANEL_ROWS).enumerate() {
        let pos = pos + index * TILE_COLUMNS;
        // SAFETY: the caller guarantees the bounds of `x`, and the tile width matches `acc`.
        unsafe {
            match acc.len() / PANEL_ROWS {
                4 => accumulate_tile::<4>(w, x, pos, acc),
                3 => accumulate_tile::<3>(w, x, pos, acc),
                2 => accumulate_tile::<2>(w, x, pos, acc),
                _ => accumulate_tile::<1>(w, x, pos, acc),
            }
        }
    }
}

/// # Safety
/// See `accumulate_block`. `acc` has `C` columns.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_tile<const C: usize>(
    w: &UnpackedBlock,
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    let mut dots = [[_mm256_setzero_si256(); 2]; C];
    // SAFETY: the caller upholds this function's contract.
    let columns: [*const i8; C] =
        std::array::from_fn(|column| unsafe { activation_ptr(x, pos + column) });

    // `black_box` prevents unrolling, which would reorder the additions and spill registers.
    for step in 0..std::hint::black_box(2 * STEPS_PER_BLOCK) {
        // SAFETY: each step has 64 bytes of unpacked weights and four bytes of activations.
        unsafe {
            let w = [
                load(&w.quants, step * VECTOR_BYTES),
                load(&w.quants, step * VECTOR_BYTES + 32),
            ];
            for (dots, column) in dots.iter_mut().zip(columns) {
                let x = broadcast(column, step);
                dots[0] = multiply_add(dots[0], w[0], x);
                dots[1] = multiply_add(dots[1], w[1], x);
            }
        }
    }

    for half in 0..2 {
        // SAFETY: the scales fill two registers. The caller guarantees the bounds of `acc` and `x`.
        unsafe {
            let scale = _mm256_load_ps(w.scales.as_ptr().add(half * 8));
            for (column, dots) in dots.iter().enumerate() {
                let acc = acc.as_mut_ptr().add(column * PANEL_ROWS + half * 8);
                let x_scale = *x.scales.get_unchecked(pos + column);
                let sum = scale_add(dots[half], x_scale, scale, _mm256_loadu_ps(acc));
                _mm256_storeu_ps(acc, sum);
            }
        }
    }
}

/// Single-column fast path that keeps widened weights and sums in registers.
///
/// # Safety
/// See `matmul`. `acc` has one column.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn matvec(panel: &[u8], x: &QuantizedActivations, first: usize, acc: &mut [f32]) {
    let mut sums = [_mm256_setzero_ps(); 2];

    for (index, block) in panel.as_chunks::<PANEL_BLOCK_BYTES>().0.iter().enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        let mut dots = [[_mm256_setzero_si256(); 2]; 2];
        for step in 0..STEPS_PER_BLOCK {
            // SAFETY: a block has 512 bytes of quants, and the caller guarantees the bounds of `x`.
            unsafe {
                let column = activation_ptr(x, pos);
                let x = [broadcast(column, 2 * step), broadcast(column, 2 * step + 1)];
                for (half, dots) in dots.iter_mut().enumerate() {
                    let w = widen_to_i16(load(block, step * VECTOR_BYTES + half * 32));
                    dots[0] = multiply_add(dots[0], w[0], x[0]);
                    dots[1] = multiply_add(dots[1], w[1], x[1]);
                }
            }
        }

        for half in 0..2 {
            let dot = _mm256_add_epi32(dots[half][0], dots[half][1]);
            // SAFETY: scales follow the quants, and the caller guarantees the bounds of `x`.
            unsafe {
                let scale = load_f16x8(block, QUANT_BYTES + half * 16);
                sums[half] = scale_add(dot, *x.scales.get_unchecked(pos), scale, sums[half]);
            }
        }
    }

    for (half, sum) in sums.iter().enumerate() {
        // SAFETY: `acc` has 16 elements.
        unsafe { _mm256_storeu_ps(acc.as_mut_ptr().add(half * 8), *sum) };
    }
}
