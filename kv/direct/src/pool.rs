//! Writes a slice into a pool, and verifies each of its blocks.

use starling_kv_transport::{
    DeviceError, Extent, HostDevice, Memory, Pool, RegionGuard, TRAILER_CHECKSUM, page_checksum,
};

use crate::error::DirectError;
use crate::plan::Plan;
use crate::slice::{Checksums, Destination, ReadySlice};

/// The write-locked destination of one slice.
pub(crate) struct LockedBlocks<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) guard: RegionGuard,
    pub(crate) blocks: Vec<Extent>,
    /// One per block.
    checksums: &'a [u64],
}

impl<'a> LockedBlocks<'a> {
    pub(crate) fn lock(
        pool: &'a Pool,
        plan: &Plan,
        ready: &'a ReadySlice,
        destination: &Destination,
    ) -> Result<Self, DirectError> {
        let blocks = destination.extents(plan, &ready.slice)?;
        let checksums = match &ready.checksums {
            Checksums::Full(checksums) if checksums.len() == blocks.len() => checksums,
            _ => return Err(DirectError::InvalidSlice),
        };

        let ranges = blocks.iter().map(|block| block.range()).collect();
        let guard = pool.region.lock(Vec::new(), ranges);
        let mut guard = guard.map_err(DeviceError::from)?;

        // The fetch may fail halfway; see `TRAILER_IS_PENDING`.
        for trailer in blocks.iter().filter_map(|block| pool.split_block(*block).1) {
            let bytes = guard.bytes_mut(&trailer.range());
            bytes.ok_or(DeviceError::OutOfBounds)?.fill(0);
        }

        Ok(Self {
            pool,
            guard,
            blocks,
            checksums,
        })
    }

    /// Copies and verifies the blocks at `sources` in a mapping of the sender's pool.
    pub(crate) fn copy_from(
        &mut self,
        memory: &Memory,
        sources: &[Extent],
    ) -> Result<(), DirectError> {
        for (index, source) in sources.iter().enumerate() {
            let mut copy = |part: Extent| {
                let offset = self.blocks[index].offset + (part.offset - source.offset);
                HostDevice::copy_and_hash(memory, part, &mut self.guard, offset)
            };

            let (payload, trailer) = self.pool.split_block(*source);
            trailer.map(&mut copy).transpose()?;
            let checksum = copy(payload)?;
            self.compare(index, checksum)?;
        }
        Ok(())
    }

    /// Verifies block `index`, which has arrived.
    pub(crate) fn verify(&self, index: usize) -> Result<(), DirectError> {
        let (payload, _) = self.pool.split_block(self.blocks[index]);
        let bytes = self.guard.bytes(&payload.range());
        self.compare(index, page_checksum(bytes.ok_or(DeviceError::OutOfBounds)?))
    }

    /// Verifies block `index`, given the `checksum` of what has arrived.
    pub(crate) fn compare(&self, index: usize, checksum: u64) -> Result<(), DirectError> {
        // A sender that has given up may have reused the block, and its trailer names the block.
        let (_, trailer) = self.pool.split_block(self.blocks[index]);
        let has_own_trailer = trailer.is_none_or(|trailer| {
            let bytes = self.guard.bytes(&trailer.range()).unwrap_or_default();
            bytes.get(TRAILER_CHECKSUM) == Some(&checksum.to_le_bytes())
        });

        let is_intact = has_own_trailer && checksum == self.checksums[index];
        is_intact.then_some(()).ok_or(DirectError::Corrupt)
    }
}
