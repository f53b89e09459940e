//! Copies blocks between the engine's paged KV cache and the host cache.
//!
//! A host block is the concatenation of every rank's pages, followed by a trailer with the block's
//! hash and the XXH3 checksum of the pages. Transports and the disk tier treat the trailer as data,
//! so a load verifies the bytes end to end.

use starling_engine::backend::{BlockId, KvMemory};
use starling_ids::BlockHash;
use starling_kv_transport::{CopyDirection, EngineMemory, Page, TransferError, page_checksum};

use super::messages::PageLayout;

/// The trailer is padded so that blocks stay aligned to cache lines.
pub(super) const TRAILER_BYTES: u64 = 64;

type Trailer = [u8; TRAILER_BYTES as usize];

/// One rank's part of the engine's KV cache.
pub(super) struct RankCache {
    pub(super) memory: Box<dyn EngineMemory>,
    pub(super) pages: Vec<PageLayout>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct BlockMapping {
    pub(super) hash: BlockHash,
    pub(super) host_block: BlockId,
    pub(super) engine_block: u32,
}

pub(super) struct BlockCopier {
    pub(super) host: KvMemory,
    pub(super) ranks: Vec<RankCache>,
    pub(super) num_engine_blocks: u32,
}

impl BlockCopier {
    /// Copies blocks to the host cache and writes their trailers.
    pub(super) fn save(&self, blocks: &[BlockMapping]) -> Result<(), TransferError> {
        self.copy(CopyDirection::ToHost, blocks)?;
        for (page, block) in blocks.iter().enumerate() {
            compute_trailer(&self.host, block.host_block, block.hash)
                .and_then(|(offset, trailer)| self.host.region.write(offset, &trailer))
                .ok_or(TransferError::OutOfBounds { page })?;
        }
        Ok(())
    }

    /// Copies the blocks before the first corrupt one to the engine and returns their number.
    pub(super) fn load(&self, blocks: &[BlockMapping]) -> Result<usize, TransferError> {
        let num_intact = blocks
            .iter()
            .take_while(|block| is_intact(&self.host, block.host_block, block.hash))
            .count();
        self.copy(CopyDirection::ToEngine, &blocks[..num_intact])?;
        Ok(num_intact)
    }

    fn copy(&self, direction: CopyDirection, blocks: &[BlockMapping]) -> Result<(), TransferError> {
        let is_invalid = |block: &BlockMapping| block.engine_block >= self.num_engine_blocks;
        if let Some(page) = blocks.iter().position(is_invalid) {
            return Err(TransferError::OutOfBounds { page });
        }
        let mut offset_in_block = 0;
        for rank in &self.ranks {
            let mut pages = Vec::with_capacity(blocks.len() * rank.pages.len());
            for layout in &rank.pages {
                pages.extend(blocks.iter().map(|block| Page {
                    local: self.host.offset(block.host_block) + offset_in_block,
                    remote: layout.offset + u64::from(block.engine_block) * u64::from(layout.size),
                    len: layout.size,
                }));
                offset_in_block += u64::from(layout.size);
            }
            rank.memory.copy(direction, &pages)?;
        }
        Ok(())
    }
}

/// Returns whether a host block holds the unmodified data of the block with `hash`.
fn is_intact(host: &KvMemory, block_id: BlockId, hash: BlockHash) -> bool {
    let mut stored: Trailer = [0; _];
    compute_trailer(host, block_id, hash).is_some_and(|(offset, expected)| {
        host.region.read(offset, &mut stored).is_some() && stored == expected
    })
}

/// Returns the offset of a block's trailer and the value that matches the block's current pages.
fn compute_trailer(host: &KvMemory, block_id: BlockId, hash: BlockHash) -> Option<(u64, Trailer)> {
    let start = host.offset(block_id);
    let page_bytes = host.block_bytes - TRAILER_BYTES;
    let checksum = host.region.checksum(start, page_bytes)?;
    Some((start + page_bytes, encode_trailer(hash, checksum)))
}

/// Copies a host block, or returns `None` unless it holds the data of the block with `hash`.
pub(super) fn read_verified(
    host: &KvMemory,
    block_id: BlockId,
    hash: BlockHash,
) -> Option<Vec<u8>> {
    let bytes = host.read_block(block_id)?;
    let (pages, trailer): (_, &Trailer) = bytes.split_last_chunk()?;
    (*trailer == encode_trailer(hash, page_checksum(pages))).then_some(bytes)
}

fn encode_trailer(hash: BlockHash, checksum: u64) -> Trailer {
    let mut trailer: Trailer = [0; _];
    trailer[..16].copy_from_slice(&hash.0.to_le_bytes());
    trailer[16..24].copy_from_slice(&checksum.to_le_bytes());
    trailer
}
