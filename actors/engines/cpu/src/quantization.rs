//! Reads a checkpoint's floating-point weights and quantizes them to 8 bits.

use half::{bf16, f16};

/// Number of values that share one scale.
pub(crate) const QUANT_BLOCK: usize = 32;

/// Element type of a checkpoint's tensor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FloatType {
    F32,
    F16,
    Bf16,
}

impl FloatType {
    /// Bytes of one element.
    pub(crate) fn size(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
        }
    }

    /// Fills `out` from the little-endian elements at the start of `bytes`.
    #[inline]
    pub(crate) fn decode(self, bytes: &[u8], out: &mut [f32]) {
        let out = out.iter_mut();
        match self {
            Self::F32 => out
                .zip(bytes.as_chunks().0)
                .for_each(|(out, x)| *out = f32::from_le_bytes(*x)),
            Self::F16 => out
                .zip(bytes.as_chunks().0)
                .for_each(|(out, x)| *out = f16::from_le_bytes(*x).to_f32()),
            Self::Bf16 => out
                .zip(bytes.as_chunks().0)
                .for_each(|(out, x)| *out = bf16::from_le_bytes(*x).to_f32()),
        }
    }
}

/// 32 weights `scale * quants[i]`, with quants in `-127..=127`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Q8Block {
    pub(crate) scale: f16,
    pub(crate) quants: [i8; QUANT_BLOCK],
}

/// Symmetric absmax quantization to 8 bits.
pub(crate) fn quantize_block(values: &[f32; QUANT_BLOCK]) -> Q8Block {
    let max_abs = values.iter().fold(0.0f32, |m, x| m.max(x.abs()));
    let scale = f16::from_f32(max_abs / 127.0);
    let inverse = if scale.to_f32() > 0.0 {
        1.0 / scale.to_f32()
    } else {
        0.0
    };
    Q8Block {
        scale,
        quants: values.map(|x| (x * inverse).round_ties_even().clamp(-127.0, 127.0) as i8),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_float_type_is_decoded() {
        let values = [1.5f32, -0.25];
        for (dtype, bytes) in [
            (FloatType::F32, values.map(f32::to_le_bytes).concat()),
            (
                FloatType::F16,
                values.map(|x| f16::from_f32(x).to_le_bytes()).concat(),
            ),
            (
                FloatType::Bf16,
                values.map(|x| bf16::from_f32(x).to_le_bytes()).concat(),
            ),
        ] {
            let mut out = [0.0; 2];
            dtype.decode(&bytes, &mut out);
            assert_eq!(out, values);
            assert_eq!(bytes.len(), 2 * dtype.size());
        }
    }

    #[test]
    fn quantization_error_is_within_half_a_step() {
        let values: [f32; QUANT_BLOCK] =
            std::array::from_fn(|i| ((i * 37 % 64) as f32 - 31.0) * 0.031);
        let block = quantize_block(&values);
        let scale = block.scale.to_f32();
        for (value, quant) in values.iter().zip(block.quants) {
            assert!((value - scale * f32::from(quant)).abs() <= scale * 0.51);
        }
        assert_eq!(quantize_block(&[0.0; QUANT_BLOCK]).quants, [0; QUANT_BLOCK]);
    }
}
