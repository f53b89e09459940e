//! Kernels for AVX2 with FMA and F16C.

mod attention;
mod matmul;

use self::attention::Avx2;
use super::float_ops::{AttentionScratch, AttentionTask};
use super::{ActivationWriter, Kernels, float_ops};

pub(super) fn kernels() -> Kernels {
    Kernels {
        name: "avx2",
        matmul: matmul::matmul,
        quantize,
        norm_scale,
        apply_norm,
        silu_mul,
        apply_rope,
        attention,
    }
}

/// # Safety
/// See `float_ops::quantize_column`. The CPU must also support AVX2, FMA and F16C.
#[target_feature(enable = "avx2,fma,f16c")]
unsafe fn quantize(x: &[f32], out: &ActivationWriter, first: usize, column: usize) {
    // SAFETY: the caller upholds this function's contract.
    unsafe { float_ops::quantize_column::<Avx2>(x, out, first, column) }
}

#[target_feature(enable = "avx2,fma,f16c")]
fn norm_scale(x: &[f32], epsilon: f32) -> f32 {
    float_ops::norm_scale(x, epsilon)
}

#[target_feature(enable = "avx2,fma,f16c")]
fn apply_norm(x: &[f32], weight: &[f32], scale: f32, out: &mut [f32]) {
    float_ops::apply_norm(x, weight, scale, out);
}

#[target_feature(enable = "avx2,fma,f16c")]
fn silu_mul(gate: &mut [f32], up: &[f32]) {
    float_ops::silu_mul(gate, up);
}

#[target_feature(enable = "avx2,fma,f16c")]
fn apply_rope(heads: &mut [f32], angles: &[f32], dim: usize) {
    float_ops::apply_rope(heads, angles, dim);
}

#[target_feature(enable = "avx2,fma,f16c")]
fn attention(task: &AttentionTask<'_>, scratch: &mut AttentionScratch, out: &mut [f32]) {
    // SAFETY: this function's `target_feature` list covers everything `Avx2` requires.
    unsafe { float_ops::attention::<Avx2>(task, scratch, out) }
}
