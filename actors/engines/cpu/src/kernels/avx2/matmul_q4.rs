//! AVX2 matmul of a panel (16 rows of Q4 weights) with activation columns (one per token). The
//! kernel for Q8 weights and i16 activations reuses the 16x4 tile code.
//!
//! A register holds eight rows. With i8 activations, a block's partial sums fit in 16 bits because
//! weights are below 16, so they are widened once per block. With i16 activations, even and odd
//! weight bytes are widened separately and `vpmaddwd` sums pairs of products into 32 bits.

use std::arch::x86_64::*;

use super::super::{QuantizedActivations, prefetch};
use crate::options::ActivationPrecision;
use crate::quantization::QUANT_BLOCK;
use crate::repack::{PANEL_ROWS, Q4_QUANT_BYTES, QuantFormat, STEP_COLUMNS, VECTOR_BYTES};

/// Inner-loop steps per quantization block. Each step covers four weight columns.
pub(super) const STEPS_PER_BLOCK: usize = QUANT_BLOCK / STEP_COLUMNS;
/// Activation columns multiplied at once. Their accumulators fill eight of the sixteen registers.
pub(super) const TILE_COLUMNS: usize = 4;

/// A block of 16 x 32 weights, unpacked for multiplication.
#[repr(align(64))]
pub(super) struct UnpackedBlock {
    /// One 64-byte vector per inner-loop step: four bytes of weights for each of the 16 rows.
    pub(super) quants: [u8; 2 * QUANT_BLOCK * PANEL_ROWS],
    pub(super) scales: [f32; PANEL_ROWS],
    pub(super) offsets: [f32; PANEL_ROWS],
}

impl UnpackedBlock {
    pub(super) const ZERO: Self = Self {
        quants: [0; _],
        scales: [0.0; _],
        offsets: [0.0; _],
    };
}

/// # Safety
/// `pos + 32 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn load(bytes: &[u8], pos: usize) -> __m256i {
    test_assert!(pos + 32 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().add(pos).cast()) }
}

/// # Safety
/// `pos + 32 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn store(bytes: &mut [u8], pos: usize, value: __m256i) {
    test_assert!(pos + 32 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().add(pos).cast(), value) }
}

/// # Safety
/// `pos + 16 <= bytes.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn load_f16x8(bytes: &[u8], pos: usize) -> __m256 {
    test_assert!(pos + 16 <= bytes.len());
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_cvtph_ps(_mm_loadu_si128(bytes.as_ptr().add(pos).cast())) }
}

/// Returns a pointer to the quantized values of block `pos`.
///
/// # Safety
/// `pos` is in bounds, and the precision of `x` matches `INT16`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn activation_ptr<const INT16: bool>(
    x: &QuantizedActivations,
    pos: usize,
) -> *const i8 {
    test_assert!(pos < x.len() && INT16 == (x.precision == ActivationPrecision::Int16));
    // SAFETY: the caller upholds this function's contract.
    unsafe {
        if INT16 {
            x.quants_i16.as_ptr().add(pos).cast()
        } else {
            x.quants_i8.as_ptr().add(pos).cast()
        }
    }
}

/// Broadcasts four bytes of activations to every lane.
///
/// # Safety
/// The four bytes at `4 * step` are within the block.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn broadcast(quants: *const i8, step: usize) -> __m256i {
    // SAFETY: the caller guarantees the bounds, and the access needs no alignment.
    unsafe { _mm256_set1_epi32(quants.cast::<i32>().add(step).read_unaligned()) }
}

/// Accumulates pairwise products into sixteen i16 sums, or eight i32 sums if `INT16`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) fn multiply_add<const INT16: bool>(sums: __m256i, w: __m256i, x: __m256i) -> __m256i {
    if INT16 {
        _mm256_add_epi32(sums, _mm256_madd_epi16(w, x))
    } else {
        _mm256_add_epi16(sums, _mm256_maddubs_epi16(w, x))
    }
}

/// Reduces a block's accumulator to eight i32 sums.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
fn widen_sums<const INT16: bool>(sums: __m256i) -> __m256i {
    if INT16 {
        sums
    } else {
        _mm256_madd_epi16(sums, _mm256_set1_epi16(1))
    }
}

/// `acc = fma(dot * scale of x, scales of w, acc)` for eight rows.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) fn scale_add(dot: __m256i, x_scale: f32, w_scale: __m256, acc: __m256) -> __m256 {
    let scaled = _mm256_mul_ps(_mm256_cvtepi32_ps(dot), _mm256_set1_ps(x_scale));
    _mm256_fmadd_ps(scaled, w_scale, acc)
}

/// Unpacks 32 bytes of Q4 weights in activation order: two u8 registers (low nibbles first), or
/// four i16 registers if `INT16`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
fn unpack_nibbles<const INT16: bool>(packed: __m256i) -> [__m256i; 4] {
    if INT16 {
        let low = _mm256_set1_epi16(15);
        [
            _mm256_and_si256(packed, low),
            _mm256_and_si256(_mm256_srli_epi16::<8>(packed), low),
            _mm256_and_si256(_mm256_srli_epi16::<4>(packed), low),
            _mm256_srli_epi16::<12>(packed),
        ]
    } else {
        let low = _mm256_set1_epi8(15);
        let even = _mm256_and_si256(packed, low);
        let odd = _mm256_and_si256(_mm256_srli_epi16::<4>(packed), low);
        [even, odd, even, odd]
    }
}

/// # Safety
/// The bounds checked by `Kernels::matmul_panel` hold, and the precision of `x` matches `INT16`.
#[target_feature(enable = "avx2,fma,f16c")]
pub(super) unsafe fn matmul_q4<const INT16: bool>(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    if acc.len() == PANEL_ROWS {
        // SAFETY: the caller upholds this function's contract.
        return unsafe { matvec_q4::<INT16>(panel, x, first, acc) };
    }

    acc.fill(0.0);
    let parts = if INT16 { 4 } else { 2 };
    let mut w = UnpackedBlock::ZERO;
    for (index, block) in QuantFormat::Q4.blocks(panel).enumerate() {
        prefetch(block);
        for pair in 0..STEPS_PER_BLOCK / 2 {
            for half in 0..2 {
                // SAFETY: a block has 256 packed bytes, which become 512 or 1,024.
                unsafe {
                    let unpacked =
                        unpack_nibbles::<INT16>(load(block, pair * VECTOR_BYTES + half * 32));
                    for (part, quants) in unpacked.into_iter().enumerate().take(parts) {
                        let pos = (pair * parts + part) * VECTOR_BYTES + half * 32;
                        store(&mut w.quants, pos, quants);
                    }
                }
            }
        }

        // SAFETY: scales and offsets follow the quants, and the caller guarantees the bounds of
        // `x`.
        unsafe {
            load_f16x16(block, Q4_QUANT_BYTES, &mut w.scales);
            load_f16x16(block, Q4_QUANT_BYTES + 2 * PANEL_ROWS, &mut w.offsets);
            accumulate_block::<INT16, true>(&w, x, index * x.num_columns + first, acc);
        }
    }
}

/// # Safety
/// `pos + 32 <= block.len()`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn load_f16x16(block: &[u8], pos: usize, out: &mut [f32; PANEL_ROWS]) {
    for half in 0..2 {
        // SAFETY: the caller guarantees the bounds of `block`, and `out` holds two registers.
        unsafe {
            let values = load_f16x8(block, pos + half * 16);
            _mm256_storeu_ps(out.as_mut_ptr().add(half * 8), values);
        }
    }
}

/// Adds one weight block's contribution to every column of `acc`.
///
/// # Safety
/// Starting at `pos`, `x` has one block per column of `acc`. Its precision matches `INT16`.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
pub(super) unsafe fn accumulate_block<const INT16: bool, const HAS_OFFSET: bool>(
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
                4 => accumulate_tile::<4, INT16, HAS_OFFSET>(w, x, pos, acc),
                3 => accumulate_tile::<3, INT16, HAS_OFFSET>(w, x, pos, acc),
                2 => accumulate_tile::<2, INT16, HAS_OFFSET>(w, x, pos, acc),
                _ => accumulate_tile::<1, INT16, HAS_OFFSET>(w, x, pos, acc),
            }
        }
    }
}

/// # Safety
/// See `accumulate_block`. `acc` has `C` columns.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn accumulate_tile<const C: usize, const INT16: bool, const HAS_OFFSET: bool>(
    w: &UnpackedBlock,
    x: &QuantizedActivations,
    pos: usize,
    acc: &mut [f32],
) {
    let mut dots = [[_mm256_setzero_si256(); 2]; C];
    // SAFETY: the caller upholds this function's contract.
    let columns: [*const i8; C] =
        std::array::from_fn(|column| unsafe { activation_ptr::<INT16>(x, pos + column) });

    // `black_box` prevents unrolling, which would reorder the additions and spill registers.
    for step in 0..std::hint::black_box(STEPS_PER_BLOCK * if INT16 { 2 } else { 1 }) {
        // SAFETY: each step has 64 bytes of unpacked weights and four bytes of activations.
        unsafe {
            let w = [
                load(&w.quants, step * VECTOR_BYTES),
                load(&w.quants, step * VECTOR_BYTES + 32),
            ];
            for (dots, column) in dots.iter_mut().zip(columns) {
                let x = broadcast(column, step);
                dots[0] = multiply_add::<INT16>(dots[0], w[0], x);
                dots[1] = multiply_add::<INT16>(dots[1], w[1], x);
            }
        }
    }

    for half in 0..2 {
        // SAFETY: scales and offsets fill two registers each. The caller guarantees the bounds of
        // `acc` and `x`.
        unsafe {
            let scale = _mm256_load_ps(w.scales.as_ptr().add(half * 8));
            let offset = _mm256_load_ps(w.offsets.as_ptr().add(half * 8));
            for (column, dots) in dots.iter().enumerate() {
                let acc = acc.as_mut_ptr().add(column * PANEL_ROWS + half * 8);
                let dot = widen_sums::<INT16>(dots[half]);
                let x_scale = *x.scales.get_unchecked(pos + column);
                let mut sum = scale_add(dot, x_scale, scale, _mm256_loadu_ps(acc));
                if HAS_OFFSET {
                    let x_sum = _mm256_set1_ps(*x.scaled_sums.get_unchecked(pos + column));
                    sum = _mm256_fmadd_ps(offset, x_sum, sum);
                }
                _mm256_storeu_ps(acc, sum);
            }
        }
    }
}

/// Single-column fast path that keeps unpacked weights and sums in registers.
///
/// # Safety
/// See `matmul_q4`. `acc` has one column.
#[target_feature(enable = "avx2,fma,f16c")]
#[inline]
unsafe fn matvec_q4<const INT16: bool>(
    panel: &[u8],
    x: &QuantizedActivations,
    first: usize,
    acc: &mut [f32],
) {
    let parts = if INT16 { 4 } else { 2 };
    let mut sums = [_mm256_setzero_ps(); 2];

    for (index, block) in QuantFormat::Q4.blocks(panel).enumerate() {
        prefetch(block);
        let pos = index * x.num_columns + first;
        let mut dots = [[_mm256_setzero_si256(); 2]; 2];
        for pair in 0..STEPS_PER_BLOCK / 2 {
            // SAFETY: a block has 256 packed bytes, and the caller guarantees the bounds of `x`.
            unsafe {
                let x = activation_ptr::<INT16>(x, pos);
                let x: [__m256i; 4] =
                    std::array::from_fn(|part| broadcast(x, pair * parts + part % parts));
                for (half, dots) in dots.iter_mut().enumerate() {
                    let w = unpack_nibbles::<INT16>(load(block, pair * VECTOR_BYTES + half * 32));
                    for part in 0..parts {
                        dots[part % 2] = multiply_add::<INT16>(dots[part % 2], w[part], x[part]);
                    }
                }
            }
        }

        // SAFETY: scales and offsets follow the quants, and the caller guarantees the bounds of
        // `x`.
        unsafe {
            let x_scale = *x.scales.get_unchecked(pos);
            let x_sum = _mm256_set1_ps(*x.scaled_sums.get_unchecked(pos));
            for half in 0..2 {
                let [even, odd] = dots[half];
                let dot = if INT16 {
                    _mm256_add_epi32(even, odd)
                } else {
                    _mm256_add_epi16(even, odd)
                };
                let scale = load_f16x8(block, Q4_QUANT_BYTES + half * 16);
                let sum = scale_add(widen_sums::<INT16>(dot), x_scale, scale, sums[half]);
                let offset = load_f16x8(block, Q4_QUANT_BYTES + 2 * PANEL_ROWS + half * 16);
                sums[half] = _mm256_fmadd_ps(offset, x_sum, sum);
            }
        }
    }

    for (half, sum) in sums.iter().enumerate() {
        // SAFETY: `acc` has 16 elements.
        unsafe { _mm256_storeu_ps(acc.as_mut_ptr().add(half * 8), *sum) };
    }
}
