//! Converts KV blocks between dimension orders, block sizes and tensor-parallel sizes.
//!
//! Conversion only moves bytes, so it is lossless. Target elements outside the shared heads and the
//! token range are untouched.

use super::{KvLayout, KvOrder, LayoutError, LayoutMismatch};

/// Whether blocks of one layout can be used with another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayoutCompatibility {
    /// The layouts are identical.
    Equal,
    /// The listed mismatches can be resolved by [`convert`].
    Convertible(Vec<LayoutMismatch>),
    /// The listed mismatches prevent conversion.
    Incompatible(Vec<LayoutMismatch>),
}

/// A block's buffer with its layout and a starting token.
#[derive(Debug)]
pub struct BlockView<'a, B> {
    /// Layout of `bytes`.
    pub layout: &'a KvLayout,
    /// The whole block.
    pub bytes: B,
    /// First token to copy, less than the layout's `block_size`.
    pub token_offset: usize,
}

impl KvLayout {
    /// Returns the number of KV heads across all tensor-parallel ranks.
    pub fn total_heads(&self) -> u64 {
        u64::from(self.kv_heads) * u64::from(self.tp_size)
    }

    /// Global index of this rank's first head.
    fn first_head(&self) -> usize {
        self.tp_rank as usize * self.kv_heads as usize
    }

    /// Classifies `remote` against this layout.
    ///
    /// Dimension orders always convert. Block sizes and tensor-parallel sizes convert if one
    /// divides the other. Layers, head dimension, dtype and total heads must match.
    pub fn compatibility(&self, remote: &Self) -> LayoutCompatibility {
        let Err(LayoutError::Incompatible(mismatches)) = self.check_equal(remote) else {
            return LayoutCompatibility::Equal;
        };
        let one_divides_other = |a: u32, b: u32| a.max(b).is_multiple_of(a.min(b).max(1));
        let prevents_conversion = |mismatch: &LayoutMismatch| match mismatch.field {
            "layers" | "head_dim" | "dtype" => true,
            "kv_heads" => self.total_heads() != remote.total_heads(),
            "block_size" => !one_divides_other(self.block_size, remote.block_size),
            "tp_size" => {
                self.total_heads() != remote.total_heads()
                    || !one_divides_other(self.tp_size, remote.tp_size)
            }
            _ => false,
        };
        let (incompatible, convertible): (Vec<_>, Vec<_>) =
            mismatches.into_iter().partition(prevents_conversion);
        if incompatible.is_empty() {
            LayoutCompatibility::Convertible(convertible)
        } else {
            LayoutCompatibility::Incompatible(incompatible)
        }
    }

    /// Returns whether only the dimension order differs, so blocks convert one-to-one at equal
    /// size.
    pub fn differs_only_in_order(&self, remote: &Self) -> bool {
        self.order != remote.order
            && Self {
                order: self.order,
                ..*remote
            } == *self
    }

    /// Locates the key (`kv == 0`) or value (`kv == 1`) vector of a rank-local head.
    fn row(&self, layer: usize, kv: usize, token: usize, head: usize) -> StridedRow {
        let heads = self.kv_heads as usize;
        let dim = self.head_dim as usize;
        let tokens = self.block_size as usize;
        let (start, stride) = match self.order {
            KvOrder::LayerKvTokenHeadDim => (
                (((layer * 2 + kv) * tokens + token) * heads + head) * dim,
                1,
            ),
            KvOrder::LayerKvHeadTokenDim => (
                (((layer * 2 + kv) * heads + head) * tokens + token) * dim,
                1,
            ),
            KvOrder::LayerHeadKeysTransposed => {
                let offset = (layer * heads + head) * 2 * tokens * dim;
                if kv == 0 {
                    (offset + token, tokens)
                } else {
                    (offset + (tokens + token) * dim, 1)
                }
            }
        };
        StridedRow { start, stride }
    }
}

/// Position of one head's key or value vector within a block, in elements.
#[derive(Clone, Copy)]
struct StridedRow {
    start: usize,
    stride: usize,
}

/// Copies `tokens` tokens of the heads common to both views and returns the number of those heads.
///
/// To fill a larger block or shard, call this once per source block or shard.
///
/// # Errors
/// Fails if the layouts are incompatible, a buffer is not exactly one block long, or the token
/// range is out of bounds.
pub fn convert(
    source: &BlockView<'_, &[u8]>,
    target: &mut BlockView<'_, &mut [u8]>,
    tokens: usize,
) -> Result<usize, LayoutError> {
    let from = source.layout.validated()?;
    let to = target.layout.validated()?;
    if let LayoutCompatibility::Incompatible(reasons) = to.compatibility(&from) {
        return Err(LayoutError::Incompatible(reasons));
    }
    let fits = |layout: &KvLayout, len: usize, token: usize| {
        len == layout.block_bytes() && token.saturating_add(tokens) <= layout.block_size as usize
    };
    if !fits(&from, source.bytes.len(), source.token_offset)
        || !fits(&to, target.bytes.len(), target.token_offset)
    {
        return Err(LayoutError::InvalidBlockView);
    }
    let first = from.first_head().max(to.first_head());
    let last =
        (from.first_head() + from.kv_heads as usize).min(to.first_head() + to.kv_heads as usize);
    let dim = from.head_dim as usize;
    let width = from.dtype.bytes();
    for layer in 0..from.layers as usize {
        for kv in 0..2 {
            for head in first..last {
                let source_head = head - from.first_head();
                let target_head = head - to.first_head();
                for token in 0..tokens {
                    let read = from.row(layer, kv, source.token_offset + token, source_head);
                    let write = to.row(layer, kv, target.token_offset + token, target_head);
                    copy_row(source.bytes, read, target.bytes, write, dim, width);
                }
            }
        }
    }
    Ok(last.saturating_sub(first))
}

/// Copies `dim` strided elements of `width` bytes each.
fn copy_row(
    source: &[u8],
    read: StridedRow,
    target: &mut [u8],
    write: StridedRow,
    dim: usize,
    width: usize,
) {
    if read.stride == 1 && write.stride == 1 {
        let from = read.start * width;
        let to = write.start * width;
        target[to..to + dim * width].copy_from_slice(&source[from..from + dim * width]);
        return;
    }
    for d in 0..dim {
        let from = (read.start + d * read.stride) * width;
        let to = (write.start + d * write.stride) * width;
        target[to..to + width].copy_from_slice(&source[from..from + width]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::layout::KvDtype;

    fn layout(order: KvOrder, block_size: u32, tp_rank: u32, tp_size: u32) -> KvLayout {
        let layers = 2;
        let head_dim = 2;
        let dtype = KvDtype::F16;
        KvLayout {
            layers,
            kv_heads: 4 / tp_size,
            head_dim,
            dtype,
            block_size,
            order,
            tp_rank,
            tp_size,
        }
    }

    const ORDERS: [KvOrder; 3] = [
        KvOrder::LayerKvTokenHeadDim,
        KvOrder::LayerKvHeadTokenDim,
        KvOrder::LayerHeadKeysTransposed,
    ];

    /// Builds a block in which each element encodes its own coordinates.
    fn labeled_block(layout: &KvLayout, first_token: usize) -> Vec<u8> {
        let mut bytes = vec![0; layout.block_bytes()];
        for layer in 0..2 {
            for (kv, head) in [
                (0, 0),
                (0, 1),
                (0, 2),
                (0, 3),
                (1, 0),
                (1, 1),
                (1, 2),
                (1, 3),
            ] {
                let Some(local_head) = usize::checked_sub(head, layout.first_head())
                    .filter(|local_head| *local_head < layout.kv_heads as usize)
                else {
                    continue;
                };
                for token in 0..layout.block_size as usize {
                    let StridedRow { start, stride } = layout.row(layer, kv, token, local_head);
                    for d in 0..2 {
                        let byte_offset = (start + d * stride) * 2;
                        bytes[byte_offset] = (layer * 16 + kv * 8 + head * 2 + d) as u8;
                        bytes[byte_offset + 1] = (first_token + token) as u8;
                    }
                }
            }
        }
        bytes
    }

    #[test]
    fn dimension_orders_match_their_definitions() {
        let small = |order| KvLayout {
            layers: 1,
            kv_heads: 2,
            dtype: KvDtype::F8E4m3,
            ..layout(order, 3, 0, 2)
        };
        // A key is `token * 20 + head * 10 + dim`. Values add 100.
        let mut tokens_first = Vec::new();
        for kv in [0, 100] {
            for token in 0..3 {
                tokens_first.extend([0, 1, 10, 11].map(|rest| (kv + token * 20 + rest) as u8));
            }
        }
        let source_layout = small(ORDERS[0]);
        let as_order = |order| {
            let to = small(order);
            let mut bytes = vec![0; to.block_bytes()];
            let source = BlockView {
                layout: &source_layout,
                bytes: tokens_first.as_slice(),
                token_offset: 0,
            };
            let mut target = BlockView {
                layout: &to,
                bytes: bytes.as_mut_slice(),
                token_offset: 0,
            };
            assert_eq!(convert(&source, &mut target, 3), Ok(2));
            bytes
        };
        assert_eq!(as_order(ORDERS[0]), tokens_first);
        let keys_then_values_by_head = [
            0, 1, 20, 21, 40, 41, 10, 11, 30, 31, 50, 51, 100, 101, 120, 121, 140, 141, 110, 111,
            130, 131, 150, 151,
        ];
        assert_eq!(as_order(ORDERS[1]), keys_then_values_by_head);
        let heads_with_keys_transposed = [
            0, 20, 40, 1, 21, 41, 100, 101, 120, 121, 140, 141, 10, 30, 50, 11, 31, 51, 110, 111,
            130, 131, 150, 151,
        ];
        assert_eq!(as_order(ORDERS[2]), heads_with_keys_transposed);
    }

    /// Builds a block with `head_dim` 1 whose keys are `token * 10 + head`. Values add 100.
    fn scalar_head_block(tokens: std::ops::Range<u8>, heads: std::ops::Range<u8>) -> Vec<u8> {
        let token = |kv: u8, token: u8| heads.clone().map(move |head| kv + token * 10 + head);
        [0, 100]
            .into_iter()
            .flat_map(|kv| {
                tokens
                    .clone()
                    .flat_map(move |offset| token(kv, offset))
                    .collect::<Vec<_>>()
            })
            .collect()
    }

    fn scalar_head_layout(block_size: u32, tp_rank: u32, tp_size: u32) -> KvLayout {
        let layers = 1;
        let head_dim = 1;
        let dtype = KvDtype::F8E4m3;
        KvLayout {
            layers,
            kv_heads: 4 / tp_size,
            head_dim,
            dtype,
            block_size,
            order: ORDERS[0],
            tp_rank,
            tp_size,
        }
    }

    #[test]
    fn reshards_between_tensor_parallel_sizes() {
        let sizes = [1_u32, 2, 4];
        let shard_bytes = |(rank, size): (u32, u32)| {
            let heads = (4 / size) as u8;
            scalar_head_block(0..2, rank as u8 * heads..(rank as u8 + 1) * heads)
        };
        assert_eq!(shard_bytes((1, 2)), [2, 3, 12, 13, 102, 103, 112, 113]);
        assert_eq!(shard_bytes((3, 4)), [3, 13, 103, 113]);
        for (from_size, to_size) in sizes.iter().flat_map(|from| sizes.map(|to| (*from, to))) {
            for rank in 0..to_size {
                let to = scalar_head_layout(2, rank, to_size);
                let mut bytes = vec![255; to.block_bytes()];
                let mut heads = 0;
                for from_rank in 0..from_size {
                    let from = scalar_head_layout(2, from_rank, from_size);
                    let source = shard_bytes((from_rank, from_size));
                    let source = BlockView {
                        layout: &from,
                        bytes: source.as_slice(),
                        token_offset: 0,
                    };
                    let mut target = BlockView {
                        layout: &to,
                        bytes: bytes.as_mut_slice(),
                        token_offset: 0,
                    };
                    heads += convert(&source, &mut target, 2).expect("convert block");
                }
                assert_eq!(
                    (bytes, heads),
                    (shard_bytes((rank, to_size)), to.kv_heads as usize),
                    "{from_size} to {to_size}"
                );
            }
        }
    }

    #[test]
    fn block_size_conversion_round_trips() {
        let small = scalar_head_layout(2, 0, 1);
        let large = scalar_head_layout(4, 0, 1);
        let mut bytes = vec![255; large.block_bytes()];
        for first in [0, 2] {
            let source = scalar_head_block(first..first + 2, 0..4);
            let source = BlockView {
                layout: &small,
                bytes: source.as_slice(),
                token_offset: 0,
            };
            let mut target = BlockView {
                layout: &large,
                bytes: bytes.as_mut_slice(),
                token_offset: usize::from(first),
            };
            assert_eq!(convert(&source, &mut target, 2), Ok(4));
        }
        assert_eq!(bytes, scalar_head_block(0..4, 0..4));
        assert_eq!(bytes[12..20], [30, 31, 32, 33, 100, 101, 102, 103]);
        for first in [0, 2] {
            let mut restored = vec![255; small.block_bytes()];
            let source = BlockView {
                layout: &large,
                bytes: bytes.as_slice(),
                token_offset: usize::from(first),
            };
            let mut target = BlockView {
                layout: &small,
                bytes: restored.as_mut_slice(),
                token_offset: 0,
            };
            assert_eq!(convert(&source, &mut target, 2), Ok(4));
            assert_eq!(restored, scalar_head_block(first..first + 2, 0..4));
        }
    }

    #[test]
    fn mismatches_are_classified_by_field() {
        let local = layout(ORDERS[0], 16, 0, 1);
        let summarize = |compatibility: LayoutCompatibility| match compatibility {
            LayoutCompatibility::Equal => (true, vec![]),
            LayoutCompatibility::Convertible(mismatches) => (
                true,
                mismatches
                    .into_iter()
                    .map(|mismatch| mismatch.field)
                    .collect(),
            ),
            LayoutCompatibility::Incompatible(mismatches) => (
                false,
                mismatches
                    .into_iter()
                    .map(|mismatch| mismatch.field)
                    .collect(),
            ),
        };
        let compare = |remote: KvLayout| summarize(local.compatibility(&remote));
        assert_eq!(compare(local), (true, vec![]));
        assert_eq!(compare(layout(ORDERS[2], 16, 0, 1)), (true, vec!["order"]));
        assert_eq!(
            compare(layout(ORDERS[0], 32, 0, 1)),
            (true, vec!["block_size"])
        );
        assert_eq!(
            compare(layout(ORDERS[0], 24, 0, 1)),
            (false, vec!["block_size"])
        );
        assert_eq!(
            compare(layout(ORDERS[0], 16, 1, 2)),
            (true, vec!["kv_heads", "tp_rank", "tp_size"])
        );
        assert_eq!(
            compare(KvLayout {
                dtype: KvDtype::Bf16,
                ..local
            }),
            (false, vec!["dtype"])
        );
        assert_eq!(
            compare(KvLayout { layers: 3, ..local }),
            (false, vec!["layers"])
        );
        assert_eq!(
            compare(KvLayout {
                kv_heads: 8,
                ..local
            }),
            (false, vec!["kv_heads"])
        );
        let tp2_layout = layout(ORDERS[0], 16, 0, 2);
        let tp3_layout = KvLayout {
            kv_heads: 4,
            tp_size: 3,
            ..local
        };
        assert!(!summarize(tp2_layout.compatibility(&tp3_layout)).0);
        assert!(
            local.differs_only_in_order(&layout(ORDERS[2], 16, 0, 1))
                && !local.differs_only_in_order(&local)
        );
        assert!(!local.differs_only_in_order(&layout(ORDERS[2], 32, 0, 1)));
        let source = vec![0; 10];
        let mut target = vec![0; local.block_bytes()];
        let source = BlockView {
            layout: &local,
            bytes: source.as_slice(),
            token_offset: 0,
        };
        let mut target = BlockView {
            layout: &local,
            bytes: target.as_mut_slice(),
            token_offset: 0,
        };
        assert_eq!(
            convert(&source, &mut target, 16),
            Err(LayoutError::InvalidBlockView)
        );
    }

    proptest! {
        #[test]
        fn conversion_preserves_element_coordinates(
            from_order in 0usize..3, to_order in 0usize..3,
            from_tokens in prop::sample::select(vec![4u32, 8, 16]), to_tokens in prop::sample::select(vec![4u32, 8, 16]),
            from_tp in prop::sample::select(vec![1u32, 2, 4]), to_tp in prop::sample::select(vec![1u32, 2, 4]),
        ) {
            for rank in 0..to_tp {
                let to = layout(ORDERS[to_order], to_tokens, rank, to_tp);
                for block in 0..16 / to_tokens as usize {
                    let first = block * to_tokens as usize;
                    let mut bytes = vec![0xff; to.block_bytes()];
                    for from_rank in 0..from_tp {
                        let from = layout(ORDERS[from_order], from_tokens, from_rank, from_tp);
                        for from_first in (0..16).step_by(from_tokens as usize) {
                            let begin = first.max(from_first);
                            let end = (first + to_tokens as usize).min(from_first + from_tokens as usize);
                            if begin >= end {
                                continue;
                            }
                            let source = labeled_block(&from, from_first);
                            let source = BlockView { layout: &from, bytes: source.as_slice(), token_offset: begin - from_first };
                            let mut target = BlockView { layout: &to, bytes: bytes.as_mut_slice(), token_offset: begin - first };
                            convert(&source, &mut target, end - begin).expect("convert block");
                        }
                    }
                    prop_assert_eq!(&bytes, &labeled_block(&to, first));
                }
            }
        }
    }
}
