//! Memory layout of KV blocks and compatibility checks between layouts.
//!
//! Blocks transfer directly between equal layouts, and are converted if only the dimension order
//! differs. Any other difference is rejected with the mismatched fields.

mod convert;

use std::fmt;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

/// Element type of keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvDtype {
    /// IEEE 754, 32 bits.
    F32,
    /// IEEE 754, 16 bits.
    F16,
    /// bfloat16.
    Bf16,
    /// FP8 with 4 exponent bits and 3 mantissa bits.
    F8E4m3,
}

impl KvDtype {
    /// Returns the size of one element.
    pub const fn bytes(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
            Self::F8E4m3 => 1,
        }
    }
}

/// Dimension order within a block, outermost first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvOrder {
    /// `[layer, K/V, token, head, dim]`.
    LayerKvTokenHeadDim,
    /// `[layer, K/V, head, token, dim]`.
    LayerKvHeadTokenDim,
    /// Per `[layer, head]`: keys as `[dim, token]`, then values as `[token, dim]`.
    LayerHeadKeysTransposed,
}

/// Shape, element type and dimension order of a KV block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvLayout {
    /// Number of layers.
    pub layers: u32,
    /// KV heads per layer on this tensor-parallel rank.
    pub kv_heads: u32,
    /// Elements per head.
    pub head_dim: u32,
    /// Element type.
    pub dtype: KvDtype,
    /// Tokens per block.
    pub block_size: u32,
    /// Dimension order.
    pub order: KvOrder,
    /// Tensor-parallel rank, less than `tp_size`.
    pub tp_rank: u32,
    /// Tensor-parallel size, at least 1. Each rank has a contiguous range of heads.
    pub tp_size: u32,
}

/// One difference between two layouts.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{field} (local {local}, remote {remote})")]
pub struct LayoutMismatch {
    /// The field that differs.
    pub field: &'static str,
    /// Value in the local layout.
    pub local: String,
    /// Value in the remote layout.
    pub remote: String,
}

impl KvLayout {
    /// Bytes of keys and values of one token, all layers.
    pub fn token_bytes(&self) -> usize {
        2 * self.layers as usize
            * self.kv_heads as usize
            * self.head_dim as usize
            * self.dtype.bytes()
    }

    /// Bytes of one block, all layers.
    pub fn block_bytes(&self) -> usize {
        self.token_bytes() * self.block_size as usize
    }

    /// Identifies the layout in handshakes: xxh3-64 over a version tag, the dimensions
    /// (little-endian u32), the dtype and order names and, if sharded, the tensor-parallel rank and
    /// size.
    pub fn digest(&self) -> u64 {
        let mut bytes = b"kv-layout-1".to_vec();
        for size in [self.layers, self.kv_heads, self.head_dim, self.block_size] {
            bytes.extend_from_slice(&size.to_le_bytes());
        }
        bytes.extend_from_slice(format!("{:?}/{:?}", self.dtype, self.order).as_bytes());
        if self.tp_size != 1 {
            bytes.extend_from_slice(format!("/{} of {}", self.tp_rank, self.tp_size).as_bytes());
        }
        XxHash3_64::oneshot(&bytes)
    }

    /// Lists the fields in which `remote` differs.
    pub fn mismatches(&self, remote: &Self) -> Vec<LayoutMismatch> {
        let compare = |field, local: &dyn fmt::Debug, remote: &dyn fmt::Debug| LayoutMismatch {
            field,
            local: format!("{local:?}"),
            remote: format!("{remote:?}"),
        };
        let mut mismatches = vec![
            compare("layers", &self.layers, &remote.layers),
            compare("kv_heads", &self.kv_heads, &remote.kv_heads),
            compare("head_dim", &self.head_dim, &remote.head_dim),
            compare("dtype", &self.dtype, &remote.dtype),
            compare("block_size", &self.block_size, &remote.block_size),
            compare("order", &self.order, &remote.order),
            compare("tp_rank", &self.tp_rank, &remote.tp_rank),
            compare("tp_size", &self.tp_size, &remote.tp_size),
        ];
        mismatches.retain(|field| field.local != field.remote);
        mismatches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: KvLayout = KvLayout {
        layers: 30,
        kv_heads: 3,
        head_dim: 64,
        dtype: KvDtype::F16,
        block_size: 16,
        order: KvOrder::LayerKvTokenHeadDim,
        tp_rank: 0,
        tp_size: 1,
    };

    #[test]
    fn sizes_and_digest_match_golden_values() {
        assert_eq!(
            (SMALL.token_bytes(), SMALL.block_bytes()),
            (23_040, 368_640)
        );
        assert_eq!(
            SMALL.digest(),
            11_939_699_019_509_216_938,
            "changing the digest breaks compatibility with older nodes"
        );
    }

    #[test]
    fn every_mismatch_is_reported_and_changes_the_digest() {
        let others = [
            (
                "layers",
                KvLayout {
                    layers: 31,
                    ..SMALL
                },
            ),
            (
                "kv_heads",
                KvLayout {
                    kv_heads: 6,
                    ..SMALL
                },
            ),
            (
                "head_dim",
                KvLayout {
                    head_dim: 128,
                    ..SMALL
                },
            ),
            (
                "dtype",
                KvLayout {
                    dtype: KvDtype::Bf16,
                    ..SMALL
                },
            ),
            (
                "block_size",
                KvLayout {
                    block_size: 32,
                    ..SMALL
                },
            ),
            (
                "order",
                KvLayout {
                    order: KvOrder::LayerKvHeadTokenDim,
                    ..SMALL
                },
            ),
            (
                "tp_size",
                KvLayout {
                    tp_size: 2,
                    ..SMALL
                },
            ),
        ];
        assert_eq!(SMALL.mismatches(&SMALL), []);
        for (field, other) in others {
            let fields: Vec<_> = SMALL.mismatches(&other).iter().map(|m| m.field).collect();
            assert_eq!(fields, [field]);
            assert_eq!(SMALL.differs_only_in_order(&other), field == "order");
            assert_ne!(SMALL.digest(), other.digest());
        }

        let other = KvLayout {
            layers: 1,
            dtype: KvDtype::F32,
            ..SMALL
        };
        let messages: Vec<_> = SMALL
            .mismatches(&other)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            messages,
            [
                "layers (local 30, remote 1)",
                "dtype (local F16, remote F32)"
            ]
        );
    }
}
