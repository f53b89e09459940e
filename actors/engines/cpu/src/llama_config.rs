//! Llama hyperparameters, their validation against kernel constraints, and RoPE frequencies.

use crate::error::ModelError;
use crate::kernels::float_ops::LANES;
use crate::quantization::QUANT_BLOCK;

/// Hyperparameters of a Llama-architecture model.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LlamaConfig {
    pub(crate) num_layers: usize,
    pub(crate) hidden_size: usize,
    pub(crate) intermediate_size: usize,
    pub(crate) num_heads: usize,
    /// Must divide `num_heads`.
    pub(crate) num_kv_heads: usize,
    pub(crate) head_dim: usize,
    /// Maximum sequence length in tokens.
    pub(crate) context_length: usize,
    pub(crate) vocab_size: usize,
    pub(crate) rms_norm_eps: f32,
    /// `head_dim / 2` RoPE frequencies, in radians per position.
    pub(crate) rope_inv_freq: Vec<f64>,
}

impl LlamaConfig {
    /// Width of all query heads.
    pub(crate) fn q_size(&self) -> usize {
        self.num_heads * self.head_dim
    }

    /// Width of all key heads, or all value heads.
    pub(crate) fn kv_size(&self) -> usize {
        self.num_kv_heads * self.head_dim
    }

    /// Width of the fused QKV projection.
    pub(crate) fn qkv_size(&self) -> usize {
        self.q_size() + 2 * self.kv_size()
    }

    pub(crate) fn num_queries_per_kv(&self) -> usize {
        self.num_heads / self.num_kv_heads
    }

    /// Rejects shapes that the kernels do not support.
    pub(crate) fn validate(&self) -> Result<(), ModelError> {
        let counts = [
            ("layers", self.num_layers, 1, 1024),
            ("heads", self.num_heads, 1, 1024),
            ("key-value heads", self.num_kv_heads, 1, 1024),
            ("hidden size", self.hidden_size, QUANT_BLOCK, 1 << 17),
            (
                "intermediate size",
                self.intermediate_size,
                QUANT_BLOCK,
                1 << 18,
            ),
            ("head size", self.head_dim, LANES, 512),
            ("context length", self.context_length, 1, 1 << 24),
            ("vocabulary", self.vocab_size, 1, 1 << 24),
        ];
        for (name, value, min, max) in counts {
            if !(min..=max).contains(&value) {
                return Err(ModelError::OutOfRange(name, value, min, max));
            }
        }

        for (name, value, alignment) in [
            ("hidden size", self.hidden_size, QUANT_BLOCK),
            ("intermediate size", self.intermediate_size, QUANT_BLOCK),
            ("head size", self.head_dim, LANES),
            ("query projection size", self.q_size(), QUANT_BLOCK),
            ("key-value projection size", self.kv_size(), LANES),
        ] {
            if !value.is_multiple_of(alignment) {
                return Err(ModelError::Unaligned(name, value, alignment));
            }
        }

        if !self.num_heads.is_multiple_of(self.num_kv_heads) {
            return Err(ModelError::HeadGroups(self.num_heads, self.num_kv_heads));
        }

        if self.rope_inv_freq.len() != self.head_dim / 2
            || !self.rope_inv_freq.iter().all(|freq| freq.is_finite())
        {
            return Err(ModelError::Invalid(
                "RoPE frequencies must be finite and match the head size",
            ));
        }

        if !(self.rms_norm_eps.is_finite() && self.rms_norm_eps > 0.0) {
            return Err(ModelError::Epsilon(self.rms_norm_eps));
        }

        Ok(())
    }
}

/// RoPE scaling for context extension.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RopeScaling {
    None,
    /// Positions divided by a factor.
    Linear(f64),
    /// Divides low frequencies by `factor`, keeps high ones and interpolates in between.
    Llama3 {
        factor: f64,
        /// Wavelengths above `original_context / low_freq_factor` are fully scaled.
        low_freq_factor: f64,
        /// Wavelengths below `original_context / high_freq_factor` are unchanged.
        high_freq_factor: f64,
        /// Pretraining context length in tokens.
        original_context: f64,
    },
}

/// Returns the `dim / 2` RoPE frequencies.
pub(crate) fn compute_inv_freq(dim: usize, base: f64, scaling: RopeScaling) -> Vec<f64> {
    let unscaled = (0..dim / 2).map(|pair| base.powf(-2.0 * pair as f64 / dim as f64));
    unscaled
        .map(|freq| match scaling {
            RopeScaling::None => freq,
            RopeScaling::Linear(factor) => freq / factor,
            RopeScaling::Llama3 {
                factor,
                low_freq_factor,
                high_freq_factor,
                original_context,
            } => {
                let wavelength = 2.0 * std::f64::consts::PI / freq;
                if wavelength < original_context / high_freq_factor {
                    freq
                } else if wavelength > original_context / low_freq_factor {
                    freq / factor
                } else {
                    let smooth = (original_context / wavelength - low_freq_factor)
                        / (high_freq_factor - low_freq_factor);
                    (1.0 - smooth) * freq / factor + smooth * freq
                }
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> LlamaConfig {
        LlamaConfig {
            num_layers: 1,
            hidden_size: 64,
            intermediate_size: 96,
            num_heads: 4,
            num_kv_heads: 2,
            head_dim: 16,
            context_length: 128,
            vocab_size: 100,
            rms_norm_eps: 1e-5,
            rope_inv_freq: compute_inv_freq(16, 10_000.0, RopeScaling::None),
        }
    }

    #[test]
    fn unsupported_shapes_are_rejected() {
        config().validate().unwrap();

        assert!(
            LlamaConfig {
                hidden_size: 60,
                ..config()
            }
            .validate()
            .unwrap_err()
            .to_string()
            .contains("hidden size")
        );

        assert!(
            LlamaConfig {
                num_kv_heads: 3,
                ..config()
            }
            .validate()
            .unwrap_err()
            .to_string()
            .contains("share")
        );

        assert!(
            LlamaConfig {
                num_kv_heads: 0,
                ..config()
            }
            .validate()
            .is_err()
        );

        assert!(
            LlamaConfig {
                rms_norm_eps: f32::NAN,
                ..config()
            }
            .validate()
            .is_err()
        );
    }

    #[test]
    fn llama3_scaling_only_scales_low_frequencies() {
        let scaling = RopeScaling::Llama3 {
            factor: 8.0,
            low_freq_factor: 1.0,
            high_freq_factor: 4.0,
            original_context: 8192.0,
        };
        let unscaled = compute_inv_freq(128, 500_000.0, RopeScaling::None);
        let scaled = compute_inv_freq(128, 500_000.0, scaling);
        assert_eq!(unscaled[0], scaled[0]);
        assert_eq!(unscaled[63] / 8.0, scaled[63]);
        assert!(
            unscaled
                .iter()
                .zip(&scaled)
                .all(|(p, s)| s <= p && *s >= p / 8.0)
        );
    }
}
