//! A cache in the node's own memory.

use std::ops::Range;

use crate::checksum::page_checksum;
use crate::device::Extent;
use crate::region::Region;

/// The largest block of a [`Pool`].
pub const MAX_BLOCK_BYTES: u32 = 256 << 20;

/// Size of a block's trailer. It is padded so that blocks stay aligned to cache lines.
pub const TRAILER_BYTES: u64 = 64;
/// Where a trailer has the little-endian checksum of the bytes before the trailer.
pub const TRAILER_CHECKSUM: Range<usize> = 32..40;
/// The byte of a trailer that is 1 until the checksum has been computed. A pending checksum would
/// vouch for any bytes, so a writer must erase the trailer before it changes a part of the block.
pub const TRAILER_IS_PENDING: usize = 41;

/// Blocks that lie back to back: the KV cache of an engine in this process, or the host cache of an
/// external one. Transfers between pools verify a checksum of every block.
#[derive(Debug, Clone)]
pub struct Pool {
    /// The blocks' memory.
    pub region: Region,
    /// Size of a block, including its trailer.
    pub block_bytes: u64,
    /// Whether each block ends with a trailer, which was written when the block was saved.
    pub has_trailers: bool,
}

impl Pool {
    /// Splits `block` into the bytes that its checksum covers, and its trailer.
    pub fn split_block(&self, block: Extent) -> (Extent, Option<Extent>) {
        if !self.has_trailers {
            return (block, None);
        }

        let len = block.len.saturating_sub(TRAILER_BYTES as u32);
        let trailer = Extent {
            offset: block.offset.saturating_add(len.into()),
            len: block.len - len,
        };
        (Extent { len, ..block }, Some(trailer))
    }

    /// Hashes `block`, and returns whether it has changed since it was first hashed.
    pub fn is_corrupt(&self, block: Extent) -> bool {
        let (payload, trailer) = self.split_block(block);
        trailer.is_some()
            && self.region.checksum(payload.offset, payload.len.into()) != self.checksum(block)
    }

    /// Returns the checksum that a copy of `block` must have, or `None` if it is out of bounds.
    /// Blocks while it hashes a block that has no trailer, or whose checksum is pending.
    pub fn checksum(&self, block: Extent) -> Option<u64> {
        let (payload, Some(trailer)) = self.split_block(block) else {
            return self.region.checksum(block.offset, block.len.into());
        };

        // Held until the checksum is stored, so that no other bytes can take the block meanwhile.
        let guard = self.region.lock(vec![payload.range()], Vec::new()).ok()?;
        let mut bytes = [0; TRAILER_BYTES as usize];
        self.region.read(trailer.offset, &mut bytes)?;
        if bytes[TRAILER_IS_PENDING] == 0 {
            return Some(u64::from_le_bytes(bytes[TRAILER_CHECKSUM].try_into().ok()?));
        }

        let checksum = page_checksum(guard.bytes(&payload.range())?);
        bytes[TRAILER_CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
        bytes[TRAILER_IS_PENDING] = 0;
        self.region.write(trailer.offset, &bytes)?;
        Some(checksum)
    }
}
