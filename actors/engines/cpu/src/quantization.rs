//! Converts checkpoint tensor types to the internal [`Q4Block`] and [`Q8Block`] formats.
//!
//! Q4_0, Q4_1, Q5_0 and Q8_0 convert losslessly. Q4_K keeps its quantized values ("quants") and
//! rounds its scales to f16. All other types are requantized to 8 bits.

use half::{bf16, f16};
use starling_engine::model_files::tensor_type::TensorType;

/// Number of values that share one scale.
pub(crate) const QUANT_BLOCK: usize = 32;

/// 32 weights `scale * quants[i] + offset`, with quants in `0..=15`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Q4Block {
    pub(crate) scale: f16,
    pub(crate) offset: f16,
    pub(crate) quants: [u8; QUANT_BLOCK],
}

/// 32 weights `scale * quants[i]`, with quants in `-127..=127`. A file may also contain -128.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Q8Block {
    pub(crate) scale: f16,
    pub(crate) quants: [i8; QUANT_BLOCK],
}

#[inline]
pub(crate) fn read_f16(bytes: &[u8], offset: usize) -> f16 {
    f16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

/// Returns the low (`index` 0) or high (`index` 1) four bits of `byte`.
#[inline]
pub(crate) fn nibble(byte: u8, index: usize) -> u8 {
    if index == 0 { byte & 15 } else { byte >> 4 }
}

/// Low nibbles hold the first 16 quants, high nibbles the last 16.
fn unpack_nibbles(bytes: &[u8]) -> [u8; QUANT_BLOCK] {
    std::array::from_fn(|i| nibble(bytes[i % 16], i / 16))
}

/// Unpacks the 6-bit scale and offset of sub-block `sub` (0 to 7) from a k-quant's 12 scale bytes.
fn k_scale(packed: &[u8], sub: usize) -> (f32, f32) {
    let (scale, offset) = if sub < 4 {
        (packed[sub] & 63, packed[sub + 4] & 63)
    } else {
        let low = packed[sub + 4];
        (
            (low & 15) | ((packed[sub - 4] >> 6) << 4),
            (low >> 4) | ((packed[sub] >> 6) << 4),
        )
    };
    (f32::from(scale), f32::from(offset))
}

/// Unpacks the quants of sub-block `sub`. Two sub-blocks share 32 bytes, one in each nibble.
fn k_nibbles(quants: &[u8], sub: usize) -> [u8; QUANT_BLOCK] {
    let pair = &quants[sub / 2 * 32..];
    std::array::from_fn(|i| nibble(pair[i], sub % 2))
}

/// Converts block `index` of a row. `dtype` must be a 4-bit type.
pub(crate) fn to_q4_block(dtype: TensorType, row: &[u8], index: usize) -> Q4Block {
    match dtype {
        TensorType::Q4_1 => {
            let raw = &row[index * 20..][..20];
            Q4Block {
                scale: read_f16(raw, 0),
                offset: read_f16(raw, 2),
                quants: unpack_nibbles(&raw[4..]),
            }
        }
        TensorType::Q4K => {
            let raw = &row[index / 8 * 144..][..144];
            let (scale, offset) = k_scale(&raw[4..16], index % 8);
            Q4Block {
                scale: f16::from_f32(read_f16(raw, 0).to_f32() * scale),
                offset: f16::from_f32(-read_f16(raw, 2).to_f32() * offset),
                quants: k_nibbles(&raw[16..], index % 8),
            }
        }
        _ => {
            let raw = &row[index * 18..][..18];
            let scale = read_f16(raw, 0);

            // Q4_0 encodes `scale * (quant - 8)`, so the offset is `-8 * scale`. That is exact in
            // f16 unless it overflows, which real weights never cause.
            let offset = f16::from_f32(scale.to_f32() * -8.0);
            Q4Block {
                scale,
                offset,
                quants: unpack_nibbles(&raw[2..]),
            }
        }
    }
}

/// Converts block `index` of a row of any type.
pub(crate) fn to_q8_block(dtype: TensorType, row: &[u8], index: usize) -> Q8Block {
    match dtype {
        TensorType::Q8_0 => {
            let raw = &row[index * 34..][..34];
            Q8Block {
                scale: read_f16(raw, 0),
                quants: std::array::from_fn(|i| raw[2 + i] as i8),
            }
        }
        TensorType::Q5_0 => {
            let raw = &row[index * 22..][..22];
            let high = read_u32(raw, 2);
            let low = unpack_nibbles(&raw[6..]);
            let quants =
                std::array::from_fn(|i| (low[i] | (((high >> i) & 1) as u8) << 4) as i8 - 16);
            Q8Block {
                scale: read_f16(raw, 0),
                quants,
            }
        }
        _ => quantize_block(&dequantize_block(dtype, row, index)),
    }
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

/// Block `index` of a row as f32.
pub(crate) fn dequantize_block(dtype: TensorType, row: &[u8], index: usize) -> [f32; QUANT_BLOCK] {
    let start = index * QUANT_BLOCK;
    match dtype {
        TensorType::F32 => std::array::from_fn(|i| f32::from_bits(read_u32(row, (start + i) * 4))),
        TensorType::F16 => std::array::from_fn(|i| read_f16(row, (start + i) * 2).to_f32()),
        TensorType::Bf16 => std::array::from_fn(|i| {
            let offset = (start + i) * 2;
            bf16::from_le_bytes([row[offset], row[offset + 1]]).to_f32()
        }),
        TensorType::Q4_0 | TensorType::Q4_1 | TensorType::Q4K => {
            let block = to_q4_block(dtype, row, index);
            block
                .quants
                .map(|n| block.scale.to_f32() * f32::from(n) + block.offset.to_f32())
        }
        TensorType::Q5_0 | TensorType::Q8_0 => {
            let block = to_q8_block(dtype, row, index);
            block.quants.map(|n| block.scale.to_f32() * f32::from(n))
        }
        TensorType::Q5_1 => {
            let raw = &row[index * 24..][..24];
            let scale = read_f16(raw, 0).to_f32();
            let offset = read_f16(raw, 2).to_f32();
            let high = read_u32(raw, 4);
            let low = unpack_nibbles(&raw[8..]);

            std::array::from_fn(|i| {
                scale * f32::from(low[i] | (((high >> i) & 1) as u8) << 4) + offset
            })
        }
        TensorType::Q5K => {
            let raw = &row[index / 8 * 176..][..176];
            let sub = index % 8;
            let (scale, offset) = k_scale(&raw[4..16], sub);
            let scale = read_f16(raw, 0).to_f32() * scale;
            let offset = read_f16(raw, 2).to_f32() * offset;
            let high = &raw[16..48];
            let low = k_nibbles(&raw[48..], sub);

            std::array::from_fn(|i| {
                scale * f32::from(low[i] | ((high[i] >> sub) & 1) << 4) - offset
            })
        }
        TensorType::Q6K => dequantize_q6k(&row[index / 8 * 210..][..210], index % 8),
    }
}

/// Dequantizes sub-block `sub` of a Q6_K super-block: 128 bytes of low nibbles, 64 bytes of high
/// bits, 16 sub-scales and an f16 scale.
fn dequantize_q6k(raw: &[u8], sub: usize) -> [f32; QUANT_BLOCK] {
    let half_index = sub / 4;
    let quarter = sub % 4;
    let low = &raw[half_index * 64 + quarter % 2 * 32..][..32];
    let high = &raw[128 + half_index * 32..][..32];
    let scales = &raw[192 + half_index * 8 + quarter * 2..][..2];
    let scale = read_f16(raw, 208).to_f32();
    std::array::from_fn(|i| {
        let low_bits = nibble(low[i], quarter / 2);
        let quant = low_bits | ((high[i] >> (2 * quarter)) & 3) << 4;
        scale * f32::from(scales[i / 16] as i8) * (f32::from(quant) - 32.0)
    })
}

pub(crate) fn dequantize_row(dtype: TensorType, row: &[u8], cols: usize) -> Vec<f32> {
    match dtype.block_elements() {
        // Norm weights may have any length, not only multiples of a block.
        1 => (0..cols)
            .map(|i| match dtype {
                TensorType::F32 => f32::from_bits(read_u32(row, i * 4)),
                TensorType::F16 => read_f16(row, i * 2).to_f32(),
                _ => bf16::from_le_bytes([row[i * 2], row[i * 2 + 1]]).to_f32(),
            })
            .collect(),
        _ => (0..cols / QUANT_BLOCK)
            .flat_map(|index| dequantize_block(dtype, row, index))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q4_conversion_is_lossless() {
        let mut row = f16::from_f32(0.5).to_le_bytes().to_vec();
        row.extend(f16::from_f32(-1.0).to_le_bytes());
        row.extend((0..16u8).map(|i| i | (15 - i) << 4));
        let block = to_q4_block(TensorType::Q4_1, &row, 0);
        assert_eq!(
            (
                block.quants[0],
                block.quants[15],
                block.quants[16],
                block.quants[31]
            ),
            (0, 15, 15, 0)
        );
        assert_eq!(dequantize_block(TensorType::Q4_1, &row, 0)[3], 0.5);

        let mut row = f16::from_f32(2.0).to_le_bytes().to_vec();
        row.extend([0x80u8; 16]);
        assert_eq!(dequantize_block(TensorType::Q4_0, &row, 0)[0], -16.0);
        assert_eq!(dequantize_block(TensorType::Q4_0, &row, 0)[31], 0.0);
    }

    #[test]
    fn requantization_error_is_within_half_a_step() {
        let values: [f32; QUANT_BLOCK] =
            std::array::from_fn(|i| ((i * 37 % 64) as f32 - 31.0) * 0.031);
        let block = quantize_block(&values);
        let scale = block.scale.to_f32();
        for (value, quant) in values.iter().zip(block.quants) {
            assert!((value - scale * f32::from(quant)).abs() <= scale * 0.51);
        }
        assert_eq!(quantize_block(&[0.0; QUANT_BLOCK]).quants, [0; QUANT_BLOCK]);
    }

    #[test]
    fn unpacks_k_quant_scales() {
        let packed: [u8; 12] = [1, 2, 3, 0xC4, 5, 6, 7, 0x48, 0x9A, 0, 0, 0x21];
        assert_eq!(k_scale(&packed, 0), (1.0, 5.0));
        assert_eq!(k_scale(&packed, 3), (4.0, 8.0));
        assert_eq!(k_scale(&packed, 4), (10.0, 9.0));
        // High bits of sub-block 7 come from the tops of bytes 3 and 7.
        assert_eq!(
            k_scale(&packed, 7),
            (f32::from(1u8 | 3 << 4), f32::from(2u8 | 1 << 4))
        );
    }
}
