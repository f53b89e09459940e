//! Copies between an inference engine's KV cache, which lives in another process, and the node's
//! host cache.

use std::fmt;
use std::os::fd::OwnedFd;

use crate::batch::Page;
use crate::copy;
use crate::error::TransferError;
use crate::range_lock::RangeSet;
use crate::region::{Region, RegionGuard, page_range};

/// Direction of a copy between an engine and the host cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyDirection {
    /// Saves the engine's pages.
    ToHost,
    /// Loads pages into the engine.
    ToEngine,
}

/// One allocation of an engine's KV cache, bound to the node's host cache.
pub trait EngineMemory: fmt::Debug + Send + Sync {
    /// Size of the allocation in bytes.
    fn size(&self) -> u64;

    /// Copies any number of pages, blocking until done. [`Page::local`] is an offset in the host
    /// pool and [`Page::remote`] an offset in the allocation.
    ///
    /// The engine must have finished writing the pages and must leave them alone during the call.
    /// Nothing is written after the call returns, even with an error.
    fn copy(&self, direction: CopyDirection, pages: &[Page]) -> Result<(), TransferError>;
}

/// Validates the pages of an [`EngineMemory::copy`] and locks their ranges in the host cache. Fails
/// if a page is out of bounds on either side or if two destinations overlap.
pub fn lock_host_pages(
    host: &Region,
    engine_size: u64,
    direction: CopyDirection,
    pages: &[Page],
) -> Result<RegionGuard, TransferError> {
    let engine_range = |page: &Page| page_range(page.remote, page.len);
    let out_of_bounds = |page: &Page| {
        !host.contains(page.local, page.len.into()) || engine_range(page).end > engine_size
    };
    if let Some(page) = pages.iter().position(out_of_bounds) {
        return Err(TransferError::OutOfBounds { page });
    }

    let host_ranges = pages.iter().map(|page| page_range(page.local, page.len));
    match direction {
        CopyDirection::ToHost => host.lock(Vec::new(), host_ranges.collect()),
        CopyDirection::ToEngine => {
            RangeSet::disjoint(pages.iter().map(engine_range).collect())
                .ok_or(TransferError::Overlap)?;
            host.lock(host_ranges.collect(), Vec::new())
        }
    }
}

/// An engine's KV cache in shared memory.
#[derive(Debug)]
pub struct SharedEngineMemory {
    engine: Region,
    host: Region,
}

impl SharedEngineMemory {
    /// Maps a memfd, which must be sealed against shrinking.
    pub fn open(fd: OwnedFd, host: &Region) -> Result<Self, TransferError> {
        Ok(Self {
            engine: Region::from_peer_fd(fd, true)?,
            host: host.clone(),
        })
    }
}

impl EngineMemory for SharedEngineMemory {
    fn size(&self) -> u64 {
        self.engine.len() as u64
    }

    fn copy(&self, direction: CopyDirection, pages: &[Page]) -> Result<(), TransferError> {
        // Both directions lock the host cache first, so concurrent copies cannot deadlock.
        let _host_guard = lock_host_pages(&self.host, self.size(), direction, pages)?;
        let ranges = pages.iter().map(|page| page_range(page.remote, page.len));
        let _engine_guard = match direction {
            CopyDirection::ToHost => self.engine.lock(ranges.collect(), Vec::new())?,
            CopyDirection::ToEngine => self.engine.lock(Vec::new(), ranges.collect())?,
        };

        for (index, page) in pages.iter().enumerate() {
            let host = self.host.page_ptr(index, page.local, page.len)?;
            let engine = self.engine.page_ptr(index, page.remote, page.len)?;
            let (from, to) = match direction {
                CopyDirection::ToHost => (engine, host),
                CopyDirection::ToEngine => (host, engine),
            };
            // SAFETY: both ranges are in bounds. The guards lock `from` for reading and `to` for
            // writing, and fence the stores when dropped.
            unsafe { copy::copy_page(from, to, page.len as usize, false) };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs;

    use super::*;
    use crate::checksum::page_checksum;

    const SIZE: usize = 32_768;

    fn page(local: u64, remote: u64, len: u32) -> Page {
        Page { local, remote, len }
    }

    /// Returns the engine's own mapping and the node's view of it.
    fn open(host: &Region) -> (Region, SharedEngineMemory) {
        let fd = fs::memfd_create("engine", fs::MemfdFlags::ALLOW_SEALING).unwrap();
        fs::ftruncate(&fd, SIZE as u64).unwrap();
        fs::fcntl_add_seals(&fd, fs::SealFlags::SHRINK).unwrap();

        let engine = Region::from_peer_fd(fd.try_clone().unwrap(), true).unwrap();
        let memory = SharedEngineMemory::open(fd, host).unwrap();
        (engine, memory)
    }

    #[test]
    fn pages_round_trip_through_the_host_pool() {
        let host = Region::private(SIZE).unwrap();
        let (engine, memory) = open(&host);
        let bytes: Vec<u8> = (0..8195).map(|index| (index % 251) as u8).collect();
        engine.write(101, &bytes[..8192]).unwrap();
        engine.write(7, &bytes[8192..]).unwrap();

        let pages = [page(0, 101, 8192), page(8192, 7, 3)];
        memory.copy(CopyDirection::ToHost, &pages).unwrap();
        assert_eq!(host.checksum(0, 8195), Some(page_checksum(&bytes)));

        memory
            .copy(CopyDirection::ToEngine, &[page(0, 16_384, 8195)])
            .unwrap();
        assert_eq!(engine.checksum(16_384, 8195), Some(page_checksum(&bytes)));
        assert_eq!(engine.checksum(1, u64::MAX), None);
    }

    #[test]
    fn invalid_page_fails_the_copy_before_any_write() {
        let host = Region::private(SIZE).unwrap();
        let (engine, memory) = open(&host);
        host.write(0, &[1; 8]).unwrap();
        let out_of_bounds = TransferError::OutOfBounds { page: 1 };
        for (invalid, error) in [
            (page(SIZE as u64, 8, 1), out_of_bounds.clone()),
            (page(8, SIZE as u64 - 1, 2), out_of_bounds.clone()),
            (page(8, u64::MAX, 2), out_of_bounds),
            (page(8, 4, 8), TransferError::Overlap),
        ] {
            let pages = [page(0, 0, 8), invalid];
            assert_eq!(memory.copy(CopyDirection::ToEngine, &pages), Err(error));
        }
        assert_eq!(engine.checksum(0, 8), Some(page_checksum(&[0; 8])));
    }

    #[test]
    fn unsealed_memfd_is_rejected() {
        let fd = fs::memfd_create("engine", fs::MemfdFlags::CLOEXEC).unwrap();
        fs::ftruncate(&fd, 4096).unwrap();
        let opened = SharedEngineMemory::open(fd, &Region::private(1).unwrap());
        assert!(matches!(opened, Err(TransferError::Unsealed)));
    }
}
