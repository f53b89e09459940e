//! Floating-point kernels shared by all instruction sets.
//!
//! Each function is inlined into a `target_feature` wrapper. Rust never reorders or fuses
//! floating-point operations, so all wrappers are bit-identical. Reductions keep 16 partial sums
//! and combine them pairwise. Attention uses online softmax.

use super::{ActivationWriter, interleaved_index};
use crate::quantization::QUANT_BLOCK;

/// Number of partial sums in a reduction.
pub(crate) const LANES: usize = 16;
/// KV block size in tokens. The attention kernels score exactly one block of keys at a time.
pub(crate) const KEYS_PER_BLOCK: usize = 16;
/// Keys per online softmax update. Chunks start at fixed sequence positions, so rounding does not
/// depend on how tokens are batched.
const SOFTMAX_CHUNK: usize = 8 * KEYS_PER_BLOCK;
/// Query rows per inner kernel call.
const MAX_QUERY_ROWS: usize = 4;

/// Dispatches a runtime row count to a const generic parameter.
macro_rules! by_rows {
    ($rows:expr, $simd:ident :: $name:ident ($($arg:expr),*)) => {
        match $rows {
            1 => $simd::$name::<1>($($arg),*),
            2 => $simd::$name::<2>($($arg),*),
            3 => $simd::$name::<3>($($arg),*),
            _ => $simd::$name::<4>($($arg),*),
        }
    };
}

/// 1.5 * 2^23. Adding it rounds to the nearest integer (ties to even), which ends up in the low
/// mantissa bits.
const ROUNDING_MAGIC: f32 = 12_582_912.0;
/// Blocks with a smaller maximum magnitude quantize to zero, because the reciprocal would overflow.
const MIN_MAGNITUDE: f32 = 1e-30;

/// 32 quantized activations, ordered by [`interleaved_index`].
pub(super) struct QuantizedBlock {
    pub(super) quants: [i16; QUANT_BLOCK],
    pub(super) scale: f32,
}

/// Computes e^x to about 1 ULP. Returns 0 below -87.
#[inline(always)]
pub(super) fn exp(x: f32) -> f32 {
    let clamped = if x < 88.0 { x } else { 88.0 };
    let shifted = clamped.mul_add(std::f32::consts::LOG2_E, ROUNDING_MAGIC);
    let power = shifted - ROUNDING_MAGIC;
    // ln 2 in two parts: the first has few enough bits for the product to be exact.
    let remainder = power.mul_add(-0.693_359_4, clamped);
    let remainder = power.mul_add(2.121_944_4e-4, remainder);
    let mut series = 1.0 / 5040.0f32;
    for coefficient in [
        1.0 / 720.0,
        1.0 / 120.0,
        1.0 / 24.0,
        1.0 / 6.0,
        0.5,
        1.0,
        1.0,
    ] {
        series = series.mul_add(remainder, coefficient);
    }
    let exponent =
        (shifted.to_bits().wrapping_sub(ROUNDING_MAGIC.to_bits()) as i32).wrapping_add(127);
    let scaled = series * f32::from_bits((exponent as u32) << 23);
    if x > -87.0 { scaled } else { 0.0 }
}

#[inline(always)]
fn horizontal_sum(mut lanes: [f32; LANES]) -> f32 {
    for half in [8, 4, 2, 1] {
        for i in 0..half {
            lanes[i] += lanes[i + half];
        }
    }
    lanes[0]
}

#[inline(always)]
fn fast_max(a: f32, b: f32) -> f32 {
    if b > a { b } else { a }
}

#[inline(always)]
pub(super) fn norm_scale(x: &[f32], epsilon: f32) -> f32 {
    let mut squares = [0.0f32; LANES];
    let (chunks, _) = x.as_chunks::<LANES>();
    for chunk in chunks {
        for i in 0..LANES {
            squares[i] = chunk[i].mul_add(chunk[i], squares[i]);
        }
    }
    1.0 / (horizontal_sum(squares) / x.len() as f32 + epsilon).sqrt()
}

#[inline(always)]
pub(super) fn apply_norm(x: &[f32], weight: &[f32], scale: f32, out: &mut [f32]) {
    for ((out, x), weight) in out.iter_mut().zip(x).zip(weight) {
        *out = x * scale * weight;
    }
}

const MAX_QUANT: f32 = 32_767.0;

/// Returns the dequantization scale that maps `MAX_QUANT` to `max_abs`, and its reciprocal.
#[inline(always)]
pub(super) fn scale_and_inverse(max_abs: f32) -> (f32, f32) {
    if max_abs > MIN_MAGNITUDE {
        (max_abs / MAX_QUANT, MAX_QUANT / max_abs)
    } else {
        (0.0, 0.0)
    }
}

/// Symmetric absmax quantization to 16 bits.
#[inline(always)]
fn quantize_block(x: &[f32; QUANT_BLOCK]) -> QuantizedBlock {
    let mut max_abs = [0.0f32; LANES];
    for i in 0..LANES {
        max_abs[i] = fast_max(x[i].abs(), x[i + LANES].abs());
    }
    for half in [8, 4, 2, 1] {
        for i in 0..half {
            max_abs[i] = fast_max(max_abs[i], max_abs[i + half]);
        }
    }
    let (scale, inverse) = scale_and_inverse(max_abs[0]);
    let mut quants = [0i32; QUANT_BLOCK];
    for i in 0..QUANT_BLOCK {
        quants[i] = (x[i] * inverse + ROUNDING_MAGIC)
            .to_bits()
            .wrapping_sub(ROUNDING_MAGIC.to_bits()) as i32;
    }
    QuantizedBlock {
        quants: std::array::from_fn(|i| quants[interleaved_index(i)] as i16),
        scale,
    }
}

/// Quantizes `x` into one token's activations (`column`), starting at its 32-value block `first`.
///
/// # Safety
/// The buffers behind `out` are alive and unmoved, no other thread accesses these blocks, and the
/// CPU supports `S`.
#[inline(always)]
pub(super) unsafe fn quantize_column<S: Simd>(
    x: &[f32],
    out: &ActivationWriter,
    first: usize,
    column: usize,
) {
    let (blocks, _) = x.as_chunks::<QUANT_BLOCK>();
    for (index, block) in blocks.iter().enumerate() {
        // SAFETY: the caller upholds this function's contract.
        unsafe { out.write(first + index, column, &S::quantize(block)) };
    }
}

#[inline(always)]
pub(super) fn silu_mul(gate: &mut [f32], up: &[f32]) {
    for (gate, up) in gate.iter_mut().zip(up) {
        *gate = *gate / (1.0 + exp(-*gate)) * up;
    }
}

#[inline(always)]
pub(super) fn apply_rope(heads: &mut [f32], angles: &[f32], dim: usize) {
    for head in heads.chunks_exact_mut(dim) {
        let (pairs, _) = head.as_chunks_mut::<2>();
        for (pair, &[cosine, sine]) in pairs.iter_mut().zip(angles.as_chunks::<2>().0) {
            let [a, b] = *pair;
            *pair = [a * cosine - b * sine, a * sine + b * cosine];
        }
    }
}

/// Attention inputs for consecutive tokens of one sequence and one KV head.
pub(crate) struct AttentionTask<'a> {
    /// Queries after RoPE. Token `t` has `group_size * dim` values starting at `t * stride`.
    pub(crate) queries: &'a [f32],
    pub(crate) stride: usize,
    pub(crate) num_tokens: usize,
    /// Sequence position of the first token.
    pub(crate) start_position: usize,
    /// Query heads that share the key-value head.
    pub(crate) group_size: usize,
    /// Head size, a multiple of 16.
    pub(crate) dim: usize,
    /// Returns the keys `[dim][16]` and values `[16][dim]` of the sequence's block `i`, as f16
    /// bits.
    pub(crate) block: &'a (dyn Fn(usize) -> (&'a [u16], &'a [u16]) + Sync),
}

/// Per-thread attention buffers.
#[derive(Debug, Default)]
pub(crate) struct AttentionScratch {
    queries: Vec<f32>,
    block: Vec<f32>,
    scores: Vec<f32>,
    running_max: Vec<f32>,
    sums: Vec<[f32; LANES]>,
}

/// Primitives that an instruction set may override. Overrides must be bit-identical to the
/// defaults.
pub(super) trait Simd {
    /// The output is ordered by [`interleaved_index`].
    ///
    /// # Safety
    /// The CPU supports this instruction set.
    #[inline(always)]
    unsafe fn quantize(x: &[f32; QUANT_BLOCK]) -> QuantizedBlock {
        quantize_block(x)
    }

    /// # Safety
    /// The CPU supports this instruction set. The lengths are equal and a multiple of 16.
    #[inline(always)]
    unsafe fn f16_to_f32(src: &[u16], dst: &mut [f32]) {
        for (dst, src) in dst.iter_mut().zip(src) {
            *dst = half::f16::from_bits(*src).to_f32();
        }
    }

    /// Writes the dot products of `R` queries and 16 keys to `out[row * SCORE_STRIDE + key]`.
    ///
    /// # Safety
    /// The CPU supports this instruction set. `queries` has `R * dim` elements, `keys` has
    /// `16 * dim`, and `out` at least `(R - 1) * SCORE_STRIDE + 16`.
    #[inline(always)]
    unsafe fn score<const R: usize>(queries: &[f32], keys: &[f32], dim: usize, out: &mut [f32]) {
        for row in 0..R {
            let mut acc = [0.0f32; KEYS_PER_BLOCK];
            let (keys, _) = keys.as_chunks::<KEYS_PER_BLOCK>();
            for (d, keys) in keys.iter().enumerate().take(dim) {
                for i in 0..KEYS_PER_BLOCK {
                    acc[i] = queries[row * dim + d].mul_add(keys[i], acc[i]);
                }
            }
            out[row * SCORE_STRIDE..][..KEYS_PER_BLOCK].copy_from_slice(&acc);
        }
    }

    /// Adds `num_keys` value rows, weighted by `weights[row * SCORE_STRIDE + key]`, to
    /// `out[row * dim..]`.
    ///
    /// # Safety
    /// The CPU supports this instruction set. `out` has `R * dim` elements and `values` has
    /// `num_keys * dim`.
    #[inline(always)]
    unsafe fn accumulate_values<const R: usize>(
        weights: &[f32],
        values: &[f32],
        num_keys: usize,
        out: &mut [f32],
    ) {
        let dim = out.len() / R;
        for row in 0..R {
            let out = &mut out[row * dim..][..dim];
            for key in 0..num_keys {
                for (out, value) in out.iter_mut().zip(&values[key * dim..][..dim]) {
                    *out = weights[row * SCORE_STRIDE + key].mul_add(*value, *out);
                }
            }
        }
    }
}

/// Exponentiates one chunk of scores in place and updates the running maximum and sums. Returns the
/// factor that rescales the row's accumulated output.
#[inline(always)]
fn online_softmax_step(
    scores: &mut [f32],
    valid: usize,
    running_max: &mut f32,
    sums: &mut [f32; LANES],
) -> f32 {
    let padded = valid.next_multiple_of(LANES);
    scores[valid..padded].fill(f32::NEG_INFINITY);

    let mut lane_max = [f32::NEG_INFINITY; LANES];
    for chunk in scores[..padded].as_chunks::<LANES>().0 {
        for i in 0..LANES {
            lane_max[i] = fast_max(lane_max[i], chunk[i]);
        }
    }

    let new_max = lane_max.iter().fold(*running_max, |a, b| fast_max(a, *b));
    let rescale = exp(*running_max - new_max);
    *running_max = new_max;
    for sum in sums.iter_mut() {
        *sum *= rescale;
    }

    for chunk in scores[..padded].as_chunks_mut::<LANES>().0 {
        for i in 0..LANES {
            chunk[i] = exp(chunk[i] - new_max);
            sums[i] += chunk[i];
        }
    }

    rescale
}

/// Causal scaled dot-product attention. `out` has the shape `[token][group_size * dim]`.
///
/// # Safety
/// The CPU has the features of `S`.
#[inline(always)]
pub(super) unsafe fn attention<S: Simd>(
    task: &AttentionTask<'_>,
    scratch: &mut AttentionScratch,
    out: &mut [f32],
) {
    let dim = task.dim;
    let group_size = task.group_size;
    let width = group_size * dim;
    let rows = task.num_tokens * group_size;
    assert!(
        dim.is_multiple_of(LANES) && out.len() == rows * dim,
        "attention output shape must match the queries"
    );

    let scale = 1.0 / (dim as f32).sqrt();
    scratch.queries.clear();
    for token in 0..task.num_tokens {
        let queries = &task.queries[token * task.stride..][..width];
        scratch.queries.extend(queries.iter().map(|q| q * scale));
    }

    scratch.block.resize(KEYS_PER_BLOCK * dim, 0.0);
    scratch.scores.resize(rows * SOFTMAX_CHUNK, 0.0);
    scratch.running_max.clear();
    scratch.running_max.resize(rows, f32::NEG_INFINITY);
    scratch.sums.clear();
    scratch.sums.resize(rows, [0.0; LANES]);
    out.fill(0.0);

    let end = task.start_position + task.num_tokens;
    for base in (0..end).step_by(SOFTMAX_CHUNK) {
        // The causal mask hides this chunk from tokens before `first_token`.
        let first_token = base
            .saturating_sub(task.start_position)
            .min(task.num_tokens);

        for first in (base..end.min(base + SOFTMAX_CHUNK)).step_by(KEYS_PER_BLOCK) {
            let (keys, _) = (task.block)(first / KEYS_PER_BLOCK);
            // SAFETY: the caller guarantees the CPU features, and a block has 16 keys.
            unsafe { S::f16_to_f32(&keys[..KEYS_PER_BLOCK * dim], &mut scratch.block) };
            for token in first.saturating_sub(task.start_position)..task.num_tokens {
                for (row, rows) in row_groups(token * group_size, group_size) {
                    let queries = &scratch.queries[row * dim..(row + rows) * dim];
                    let out = &mut scratch.scores[row * SOFTMAX_CHUNK + first - base..];
                    // SAFETY: the caller guarantees the CPU features, and the slices have the
                    // required lengths.
                    unsafe { by_rows!(rows, S::score(queries, &scratch.block, dim, out)) }
                }
            }
        }

        for row in first_token * group_size..rows {
            let valid = (task.start_position + row / group_size + 1 - base).min(SOFTMAX_CHUNK);
            let scores = &mut scratch.scores[row * SOFTMAX_CHUNK..][..SOFTMAX_CHUNK];
            let running_max = &mut scratch.running_max[row];
            let rescale = online_softmax_step(scores, valid, running_max, &mut scratch.sums[row]);
            for value in &mut out[row * dim..][..dim] {
                *value *= rescale;
            }
        }

        for first in (base..end.min(base + SOFTMAX_CHUNK)).step_by(KEYS_PER_BLOCK) {
            let (_, values) = (task.block)(first / KEYS_PER_BLOCK);
            // SAFETY: the caller guarantees the CPU features, and a block has 16 values.
            unsafe { S::f16_to_f32(&values[..KEYS_PER_BLOCK * dim], &mut scratch.block) };
            for token in first.saturating_sub(task.start_position)..task.num_tokens {
                let num_keys = (task.start_position + token + 1 - first).min(KEYS_PER_BLOCK);
                for (row, rows) in row_groups(token * group_size, group_size) {
                    let values = &scratch.block;
                    let weights = &scratch.scores[row * SOFTMAX_CHUNK + first - base..];
                    let out = &mut out[row * dim..(row + rows) * dim];
                    // SAFETY: the caller guarantees the CPU features, and the slices have the
                    // required lengths.
                    unsafe { by_rows!(rows, S::accumulate_values(weights, values, num_keys, out)) }
                }
            }
        }
    }

    for (row, out) in out.chunks_exact_mut(dim).enumerate() {
        let inverse = 1.0 / horizontal_sum(scratch.sums[row]);
        for value in out {
            *value *= inverse;
        }
    }
}

/// Yields `(first row, row count)` groups of at most [`MAX_QUERY_ROWS`].
///
/// This deliberately takes no callback: a closure that is not inlined loses the kernel's target
/// features, and each intrinsic becomes a function call.
#[inline(always)]
fn row_groups(first: usize, count: usize) -> impl Iterator<Item = (usize, usize)> {
    (first..first + count)
        .step_by(MAX_QUERY_ROWS)
        .map(move |row| (row, (first + count - row).min(MAX_QUERY_ROWS)))
}

/// Row stride of the score buffer.
pub(super) const SCORE_STRIDE: usize = SOFTMAX_CHUNK;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_relative_error_is_bounded() {
        for i in -8600..8700 {
            let x = i as f32 * 0.01;
            let expected = f64::from(x).exp();
            let error = (f64::from(exp(x)) - expected).abs() / expected;
            assert!(error < 3e-7, "exp({x}): relative error {error}");
        }
        assert_eq!(exp(0.0), 1.0);
        assert_eq!(exp(f32::NEG_INFINITY), 0.0);
    }

    #[test]
    fn quantization_error_is_bounded() {
        let x: [f32; QUANT_BLOCK] = std::array::from_fn(|i| (i as f32 - 13.7) * 0.37);
        let quantized = quantize_block(&x);
        for (i, x) in x.iter().enumerate() {
            let n = quantized.quants[interleaved_index(i)];
            assert!(
                (x - f32::from(n) * quantized.scale).abs() <= quantized.scale * 0.51,
                "{x} became {n}"
            );
        }
        assert_eq!(quantize_block(&[0.0; QUANT_BLOCK]).scale, 0.0);
    }
}
