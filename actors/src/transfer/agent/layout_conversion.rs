//! In-place conversion of received KV blocks to the local dimension order.

use starling_engine::backend::{BlockId, KvMemory};
use starling_kv::layout::{BlockView, KvLayout, convert};
use starling_kv_transport::TransferError;

/// Converts blocks through two block-sized scratch buffers.
pub(super) struct LayoutConverter<'a> {
    memory: &'a KvMemory,
    from: KvLayout,
    to: KvLayout,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl<'a> LayoutConverter<'a> {
    /// Both layouts must have the same size in bytes.
    pub(super) fn new(memory: &'a KvMemory, from: KvLayout, to: KvLayout) -> Self {
        Self {
            memory,
            from,
            to,
            input: vec![0; from.block_bytes()],
            output: vec![0; to.block_bytes()],
        }
    }

    /// The caller must have exclusive access to the block.
    pub(super) fn convert_block(&mut self, block_id: BlockId) -> Result<(), TransferError> {
        let region = &self.memory.region;
        let local_error = |message: &str| TransferError::Local(message.to_owned());
        let out_of_range = || local_error("block is outside the KV pool");
        if [self.input.len() as u64, self.output.len() as u64] != [self.memory.block_bytes; 2] {
            return Err(local_error("KV block size does not match its layout"));
        }
        let offset = u64::from(block_id.0) * self.memory.block_bytes;
        region
            .read(offset, &mut self.input)
            .ok_or_else(out_of_range)?;
        let source = BlockView {
            layout: &self.from,
            bytes: self.input.as_slice(),
            token_offset: 0,
        };
        let mut target = BlockView {
            layout: &self.to,
            bytes: self.output.as_mut_slice(),
            token_offset: 0,
        };
        convert(&source, &mut target, self.from.block_size as usize)
            .map_err(|error| local_error(&error.to_string()))?;
        region.write(offset, &self.output).ok_or_else(out_of_range)
    }
}

#[cfg(test)]
mod tests {
    use starling_kv::layout::{KvDtype, KvOrder};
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
        LayoutConverter::new(&memory, from, to)
            .convert_block(BlockId(1))
            .expect("converts");
        memory.region.read(0, &mut after).expect("in bounds");
        assert_eq!(
            (&after[..bytes], &after[2 * bytes..]),
            (&before[..bytes], &before[2 * bytes..])
        );
        assert_ne!(after[bytes..2 * bytes], before[bytes..2 * bytes]);
        LayoutConverter::new(&memory, to, from)
            .convert_block(BlockId(1))
            .expect("converts back");
        memory.region.read(0, &mut after).expect("in bounds");
        assert_eq!(after, before);
        assert!(
            LayoutConverter::new(&memory, from, to)
                .convert_block(BlockId(3))
                .is_err(),
            "out of bounds"
        );
        assert!(
            LayoutConverter::new(
                &memory,
                from,
                KvLayout {
                    block_size: 32,
                    ..to
                }
            )
            .convert_block(BlockId(0))
            .is_err()
        );
    }
}
