//! Converts KV blocks between dimension orders. Conversion only moves bytes, so it is lossless.

use super::{KvLayout, KvOrder};

impl KvLayout {
    /// Returns whether only the dimension order differs, so blocks convert one-to-one at equal
    /// size.
    pub fn differs_only_in_order(&self, remote: &Self) -> bool {
        self.order != remote.order
            && Self {
                order: self.order,
                ..*remote
            } == *self
    }

    /// Copies the block `source`, which has this layout, to `target` in the dimension order
    /// `order`.
    ///
    /// # Panics
    /// Panics if a buffer is shorter than [`KvLayout::block_bytes`].
    pub fn convert(&self, source: &[u8], order: KvOrder, target: &mut [u8]) {
        let converted = Self { order, ..*self };
        let dim = self.head_dim as usize;

        for layer in 0..self.layers as usize {
            for kv in 0..2 {
                for head in 0..self.kv_heads as usize {
                    for token in 0..self.block_size as usize {
                        let read = self.row(layer, kv, token, head);
                        let write = converted.row(layer, kv, token, head);
                        copy_row(source, read, target, write, dim, self.dtype.bytes());
                    }
                }
            }
        }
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
    use super::*;
    use crate::layout::KvDtype;

    const ORDERS: [KvOrder; 3] = [
        KvOrder::LayerKvTokenHeadDim,
        KvOrder::LayerKvHeadTokenDim,
        KvOrder::LayerHeadKeysTransposed,
    ];

    fn layout(order: KvOrder) -> KvLayout {
        KvLayout {
            layers: 2,
            kv_heads: 4,
            head_dim: 2,
            dtype: KvDtype::F16,
            block_size: 8,
            order,
            tp_rank: 0,
            tp_size: 1,
        }
    }

    fn converted(layout: &KvLayout, source: &[u8], order: KvOrder) -> Vec<u8> {
        let mut target = vec![0xff; layout.block_bytes()];
        layout.convert(source, order, &mut target);
        target
    }

    /// Builds a block in which each element encodes its own coordinates.
    fn labeled_block(layout: &KvLayout) -> Vec<u8> {
        let mut bytes = vec![0; layout.block_bytes()];
        for row in 0..2 * 2 * 8 * 4 {
            let StridedRow { start, stride } =
                layout.row(row / 64, row / 32 % 2, row / 4 % 8, row % 4);
            for d in 0..2 {
                bytes[(start + d * stride) * 2..][..2].copy_from_slice(&[row as u8, d as u8]);
            }
        }

        bytes
    }

    #[test]
    fn dimension_orders_match_their_definitions() {
        let small = KvLayout {
            layers: 1,
            kv_heads: 2,
            dtype: KvDtype::F8E4m3,
            block_size: 3,
            ..layout(ORDERS[0])
        };

        // A key is `token * 20 + head * 10 + dim`. Values add 100.
        let mut tokens_first = Vec::new();
        for kv in [0, 100] {
            for token in 0..3 {
                tokens_first.extend([0, 1, 10, 11].map(|rest| (kv + token * 20 + rest) as u8));
            }
        }

        let as_order = |order| converted(&small, &tokens_first, order);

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

    #[test]
    fn conversion_preserves_element_coordinates() {
        for from in ORDERS.map(layout) {
            for to in ORDERS.map(layout) {
                let target = converted(&from, &labeled_block(&from), to.order);
                assert_eq!(target, labeled_block(&to), "{from:?} to {to:?}");
                assert_eq!(from.differs_only_in_order(&to), from != to);
            }
        }
    }
}
