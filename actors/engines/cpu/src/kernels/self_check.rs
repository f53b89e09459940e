//! Load-time check that two kernel implementations are bit-identical on synthetic data.
//!
//! The check takes a few hundred microseconds.

use half::f16;

use super::float_ops::{AttentionScratch, AttentionTask};
use super::{ActivationWriter, Kernels, QuantizedActivations};
use crate::quantization::QUANT_BLOCK;
use crate::repack::{PANEL_ROWS, QUANT_BYTES};

/// Linear congruential generator for reproducible inputs.
pub(super) struct Lcg(pub(super) u64);

impl Lcg {
    fn next(&mut self) -> u32 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as u32
    }

    /// Returns a value in `-scale..=scale`.
    pub(super) fn float(&mut self, scale: f32) -> f32 {
        (self.next() as f32 / 1_073_741_824.0 - 1.0) * scale
    }

    pub(super) fn floats(&mut self, len: usize, scale: f32) -> Vec<f32> {
        (0..len).map(|_| self.float(scale)).collect()
    }

    /// Returns 16 packed weight rows with random quantized values and small finite scales.
    pub(super) fn panel(&mut self, blocks: usize) -> Vec<u8> {
        let mut panel = Vec::new();
        for _ in 0..blocks {
            panel.extend((0..QUANT_BYTES).map(|_| self.next() as u8));
            for _ in 0..PANEL_ROWS {
                panel.extend(f16::from_f32(self.float(0.1)).to_le_bytes());
            }
        }
        panel
    }
}

const BLOCKS: usize = 5;

pub(super) fn quantize_columns(kernels: &Kernels, x: &[f32], count: usize) -> QuantizedActivations {
    let mut columns = QuantizedActivations::default();
    columns.resize(count, x.len() / count / QUANT_BLOCK);
    let out = ActivationWriter::new(&mut columns);
    for (column, x) in x.chunks_exact(x.len() / count).enumerate() {
        // SAFETY: no other thread has access, and `columns` outlives the writer.
        unsafe { kernels.quantize(x, &out, 0, column) };
    }
    columns
}

fn bits_differ(a: &[f32], b: &[f32]) -> bool {
    a.iter().zip(b).any(|(a, b)| a.to_bits() != b.to_bits())
}

/// Returns the name of the first operation whose results differ.
pub(super) fn first_difference(a: &Kernels, b: &Kernels) -> Option<&'static str> {
    let mut rng = Lcg(20);
    [1, 2, 3, 4, 5, 8, 13]
        .into_iter()
        .find_map(|count| matmul_difference(a, b, &mut rng, count))
        .or_else(|| elementwise_difference(a, b, &mut rng))
        .or_else(|| attention_difference(a, b, &mut rng))
}

fn matmul_difference(
    a: &Kernels,
    b: &Kernels,
    rng: &mut Lcg,
    count: usize,
) -> Option<&'static str> {
    let x = rng.floats(count * BLOCKS * QUANT_BLOCK, 3.0);
    let actual = quantize_columns(a, &x, count);
    let expected = quantize_columns(b, &x, count);
    if actual.quants != expected.quants || bits_differ(&actual.scales, &expected.scales) {
        return Some("quantized activations");
    }

    let panel = rng.panel(BLOCKS);
    let mut sums = [vec![1.0; count * PANEL_ROWS], vec![2.0; count * PANEL_ROWS]];
    a.matmul_panel(&panel, &actual, 0, &mut sums[0]);
    b.matmul_panel(&panel, &expected, 0, &mut sums[1]);
    bits_differ(&sums[0], &sums[1]).then_some("matmul")
}

fn elementwise_difference(a: &Kernels, b: &Kernels, rng: &mut Lcg) -> Option<&'static str> {
    let x = rng.floats(96, 40.0);
    let y = rng.floats(96, 2.0);
    let mut out = [vec![0.0; 96], vec![0.0; 96]];
    for (kernels, out) in [a, b].into_iter().zip(&mut out) {
        kernels.apply_norm(&x, &y, kernels.norm_scale(&x, 1e-5), out);
    }
    if bits_differ(&out[0], &out[1]) {
        return Some("RMSNorm");
    }
    let mut out = [x.clone(), x.clone()];
    a.silu_mul(&mut out[0], &y);
    b.silu_mul(&mut out[1], &y);
    if bits_differ(&out[0], &out[1]) {
        return Some("activation function");
    }
    a.apply_rope(&mut out[0], &y[..32], 32);
    b.apply_rope(&mut out[1], &y[..32], 32);
    bits_differ(&out[0], &out[1]).then_some("RoPE")
}

fn attention_difference(a: &Kernels, b: &Kernels, rng: &mut Lcg) -> Option<&'static str> {
    const DIM: usize = 32;
    let kv_cache: Vec<u16> = (0..10 * 2 * 16 * DIM)
        .map(|_| f16::from_f32(rng.float(1.0)).to_bits())
        .collect();

    for (group_size, start_position) in [(3, 0), (1, 14), (6, 125)] {
        let num_tokens = 7;
        let queries = rng.floats(num_tokens * group_size * DIM, 4.0);
        let block = |i: usize| kv_cache[i * 32 * DIM..(i + 1) * 32 * DIM].split_at(16 * DIM);
        let task = AttentionTask {
            queries: &queries,
            stride: group_size * DIM,
            num_tokens,
            start_position,
            group_size,
            dim: DIM,
            block: &block,
        };

        let mut out = [vec![0.0; queries.len()], vec![1.0; queries.len()]];
        a.attention(&task, &mut AttentionScratch::default(), &mut out[0]);
        b.attention(&task, &mut AttentionScratch::default(), &mut out[1]);
        if bits_differ(&out[0], &out[1]) {
            return Some("attention");
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernels::{dispatch, scalar};
    use crate::repack::PANEL_BLOCK_BYTES;

    #[test]
    fn simd_kernels_are_bit_identical_to_portable() {
        if let Some(kernels) = dispatch::detect_simd() {
            assert_eq!(first_difference(&kernels, &scalar::kernels()), None);
        }
    }

    #[test]
    fn matmul_approximates_f64_reference() {
        let mut rng = Lcg(3);
        let x = rng.floats(BLOCKS * QUANT_BLOCK, 1.0);
        let kernels = scalar::kernels();
        let panel = rng.panel(BLOCKS);

        let mut sums = [0.0; PANEL_ROWS];
        let columns = quantize_columns(&kernels, &x, 1);
        kernels.matmul_panel(&panel, &columns, 0, &mut sums);

        for (row, sum) in sums.into_iter().enumerate() {
            let mut expected = 0.0f64;
            for (i, x) in x.iter().enumerate() {
                let block = &panel[i / QUANT_BLOCK * PANEL_BLOCK_BYTES..];
                let quant = block[i % QUANT_BLOCK / 4 * 64 + row * 4 + i % 4] as i8;
                let scale = f16::from_le_bytes([
                    block[QUANT_BYTES + 2 * row],
                    block[QUANT_BYTES + 2 * row + 1],
                ]);
                expected += f64::from(*x) * f64::from(quant) * scale.to_f64();
            }

            // The quantization step is 1/32767 of the block's maximum magnitude.
            assert!(
                (f64::from(sum) - expected).abs() < 0.01,
                "row {row}: got {sum}, expected {expected}"
            );
        }
    }
}
