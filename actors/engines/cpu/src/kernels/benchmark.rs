//! Measures the speedup of the SIMD kernels over the portable ones.
//!
//! A missed inlining makes a kernel several times slower without changing its results, so
//! correctness tests cannot catch it.

use std::hint::black_box;
use std::time::Duration;

use half::f16;

use super::float_ops::{AttentionScratch, AttentionTask};
use super::self_check::{Lcg, quantize_columns};
use super::{Kernels, dispatch, scalar};
use crate::quantization::QUANT_BLOCK;
use crate::repack::PANEL_ROWS;

/// Number of times each kernel is timed, alternating with the portable one. Taking the minimum
/// filters out noise.
const ROUNDS: usize = 9;

/// Benchmark result for one SIMD kernel.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct KernelSpeedup {
    /// `attention` or `matmul`.
    pub kernel: &'static str,
    /// Portable kernel time divided by SIMD kernel time.
    pub factor: f64,
}

/// Benchmarks the SIMD kernels, if this CPU supports them. `time` runs a closure and returns its
/// duration.
pub fn measure_kernel_speedups(time: &dyn Fn(&mut dyn FnMut()) -> Duration) -> Vec<KernelSpeedup> {
    let Some(simd) = dispatch::detect_simd() else {
        return Vec::new();
    };

    let portable = scalar::kernels();
    let speedup = |kernel, factor| KernelSpeedup { kernel, factor };
    vec![
        speedup("attention", attention_speedup(&simd, &portable, time)),
        speedup("matmul", matmul_speedup(&simd, &portable, time)),
    ]
}

fn measure_speedup(
    time: &dyn Fn(&mut dyn FnMut()) -> Duration,
    mut candidate: impl FnMut(),
    mut baseline: impl FnMut(),
) -> f64 {
    let mut candidate_time = Duration::MAX;
    let mut baseline_time = Duration::MAX;
    for _ in 0..ROUNDS {
        candidate_time = candidate_time.min(time(&mut candidate));
        baseline_time = baseline_time.min(time(&mut baseline));
    }
    baseline_time.as_secs_f64() / candidate_time.as_secs_f64().max(1e-9)
}

/// Benchmarks attention for the last 16 tokens of a 512-token prompt.
fn attention_speedup(
    candidate: &Kernels,
    baseline: &Kernels,
    time: &dyn Fn(&mut dyn FnMut()) -> Duration,
) -> f64 {
    const DIM: usize = 64;
    const BLOCKS: usize = 32;
    let group_size = 3;
    let num_tokens = 16;

    let mut rng = Lcg(7);
    let kv_cache: Vec<u16> = (0..BLOCKS * 2 * 16 * DIM)
        .map(|_| f16::from_f32(rng.float(1.0)).to_bits())
        .collect();
    let queries = rng.floats(num_tokens * group_size * DIM, 4.0);
    let block = |i: usize| kv_cache[i * 32 * DIM..(i + 1) * 32 * DIM].split_at(16 * DIM);
    let start_position = BLOCKS * 16 - num_tokens;
    let task = AttentionTask {
        queries: &queries,
        stride: group_size * DIM,
        num_tokens,
        start_position,
        group_size,
        dim: DIM,
        block: &block,
    };

    let work = |kernels: &Kernels| {
        let kernels = *kernels;
        let task = &task;
        let mut scratch = AttentionScratch::default();
        let mut out = vec![0.0; num_tokens * group_size * DIM];
        move || {
            kernels.attention(black_box(task), &mut scratch, &mut out);
            black_box(&out);
        }
    };

    measure_speedup(time, work(candidate), work(baseline))
}

/// Benchmarks multiplying 16 weight rows by the activations of 16 tokens.
fn matmul_speedup(
    candidate: &Kernels,
    baseline: &Kernels,
    time: &dyn Fn(&mut dyn FnMut()) -> Duration,
) -> f64 {
    const BLOCKS: usize = 18;
    const NUM_COLUMNS: usize = 16;
    const ITERATIONS: usize = 8;

    let mut rng = Lcg(9);
    let panel = rng.panel(BLOCKS);
    let x = rng.floats(NUM_COLUMNS * BLOCKS * QUANT_BLOCK, 3.0);

    let work = |kernels: &Kernels| {
        let kernels = *kernels;
        let bytes = panel.as_slice();
        let columns = quantize_columns(&kernels, &x, NUM_COLUMNS);
        let mut sums = vec![0.0; NUM_COLUMNS * PANEL_ROWS];
        move || {
            for _ in 0..ITERATIONS {
                kernels.matmul_panel(black_box(bytes), &columns, 0, &mut sums);
            }
            black_box(&sums);
        }
    };

    measure_speedup(time, work(candidate), work(baseline))
}
