//! In-place conversion of received KV blocks to the local dimension order.

use starling_engine::backend::{BlockId, KvMemory};
use starling_kv::layout::{KvLayout, KvOrder};

/// The conversion that a producer's blocks need.
#[derive(Debug, Clone, Copy)]
pub(super) struct LayoutConversion {
    from: KvLayout,
    to: KvOrder,
}

impl LayoutConversion {
    /// Returns `None` unless the layouts differ only in dimension order and describe blocks of
    /// `block_bytes`.
    pub(super) fn new(from: KvLayout, to: KvLayout, block_bytes: u64) -> Option<Self> {
        let is_possible = to.differs_only_in_order(&from) && to.block_bytes() as u64 == block_bytes;
        is_possible.then_some(Self { from, to: to.order })
    }

    /// Converts blocks through two scratch buffers. The caller must have exclusive access to them.
    pub(super) fn apply(
        &self,
        memory: &KvMemory,
        block_ids: impl IntoIterator<Item = BlockId>,
    ) -> Option<()> {
        let mut input = vec![0; self.from.block_bytes()];
        let mut output = input.clone();

        for block_id in block_ids {
            let offset = u64::from(block_id.0) * memory.block_bytes;
            memory.region.read(offset, &mut input)?;
            self.from.convert(&input, self.to, &mut output);
            memory.region.write(offset, &output)?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use starling_kv::layout::KvDtype;
    use starling_kv_transport::Region;

    use super::*;

    #[test]
    fn converts_in_place_without_touching_adjacent_blocks() {
        let dtype = KvDtype::F16;
        let order = KvOrder::LayerKvTokenHeadDim;
        let from = KvLayout {
            layers: 2,
            kv_heads: 3,
            head_dim: 4,
            dtype,
            block_size: 16,
            order,
            tp_rank: 0,
            tp_size: 1,
        };
        let to = KvLayout {
            order: KvOrder::LayerHeadKeysTransposed,
            ..from
        };

        let bytes = from.block_bytes();
        let memory = KvMemory {
            region: Region::private(3 * bytes).expect("memory"),
            block_bytes: bytes as u64,
        };
        let before: Vec<u8> = (0..3 * bytes)
            .map(|offset| (offset * 7 % 251) as u8)
            .collect();
        memory.region.write(0, &before).expect("in bounds");

        let mut after = vec![0; 3 * bytes];
        let conversion =
            |from, to| LayoutConversion::new(from, to, bytes as u64).expect("convertible");
        conversion(from, to)
            .apply(&memory, [BlockId(1)])
            .expect("converts");
        memory.region.read(0, &mut after).expect("in bounds");
        assert_eq!(
            (&after[..bytes], &after[2 * bytes..]),
            (&before[..bytes], &before[2 * bytes..])
        );
        assert_ne!(after[bytes..2 * bytes], before[bytes..2 * bytes]);
        conversion(to, from)
            .apply(&memory, [BlockId(1)])
            .expect("converts back");
        memory.region.read(0, &mut after).expect("in bounds");
        assert_eq!(after, before);

        assert_eq!(conversion(from, to).apply(&memory, [BlockId(3)]), None);
        let larger = KvLayout {
            block_size: 32,
            ..to
        };
        assert!(LayoutConversion::new(from, larger, bytes as u64).is_none());
        assert!(LayoutConversion::new(from, to, 2 * bytes as u64).is_none());
    }
}
