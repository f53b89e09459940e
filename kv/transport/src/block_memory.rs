//! A region of host memory that is divided into KV blocks.

use starling_kv::pool::BlockId;

use crate::region::Region;

/// The memory of an in-process engine's blocks or of a host cache. A block starts at offset `block_id * block_bytes`.
#[derive(Debug, Clone)]
pub struct KvMemory {
    /// Region containing all blocks.
    pub region: Region,
    /// Size of one block in bytes.
    pub block_bytes: u64,
}

impl KvMemory {
    /// Returns the byte offset of a block in the region.
    pub fn offset(&self, block_id: BlockId) -> u64 {
        u64::from(block_id.0) * self.block_bytes
    }

    /// Copies out one block. Returns `None` if it is out of range.
    pub fn read_block(&self, block_id: BlockId) -> Option<Vec<u8>> {
        let mut bytes = vec![0; self.block_bytes as usize];
        self.region.read(self.offset(block_id), &mut bytes)?;
        Some(bytes)
    }

    /// Overwrites one block. Returns false if it is out of range or `bytes` has another length.
    pub fn write_block(&self, block_id: BlockId, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.block_bytes
            && self.region.write(self.offset(block_id), bytes).is_some()
    }
}
