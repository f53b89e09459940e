//! Copies between an engine's KV cache and the node's host cache.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{EngineCache, Rank};
use crate::batch::Page;
use crate::device::{Access, CopyList, DeviceError, Extent, RawCopy, Stream};
use crate::region::{Region, page_range};

/// Direction of a copy between an engine and the host cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyDirection {
    /// Saves the engine's pages.
    ToHost,
    /// Loads pages into the engine.
    ToEngine,
}

/// Runs one copy at a time, on a stream of its own on each rank.
#[derive(Debug)]
pub struct HostCopier {
    cache: Arc<EngineCache>,
    host: Region,
    streams: Mutex<Vec<Stream>>,
}

impl HostCopier {
    /// Creates a copier between `cache` and `host`.
    pub fn new(cache: &Arc<EngineCache>, host: &Region) -> Result<Self, DeviceError> {
        let streams = cache.ranks.iter().map(|rank| rank.device.create_stream());
        Ok(Self {
            streams: Mutex::new(streams.collect::<Result<_, _>>()?),
            cache: cache.clone(),
            host: host.clone(),
        })
    }

    /// Waits for the engine's `step`, then copies the pages of all ranks concurrently, in one batch
    /// each. [`Page::local`] is an offset in the host cache and [`Page::remote`] one in the rank.
    ///
    /// Nothing is written after the call returns, even with an error.
    pub fn copy(
        &self,
        direction: CopyDirection,
        step: u64,
        pages_by_rank: &[Vec<Page>],
    ) -> Result<(), DeviceError> {
        let ranks = || self.cache.ranks.iter().zip(pages_by_rank);
        for (rank, _) in ranks().filter(|(_, pages)| !pages.is_empty()) {
            rank.wait_for_step(step)?;
        }

        let pages = pages_by_rank.iter().flatten();
        let ranges = pages.map(|page| page_range(page.local, page.len)).collect();
        let _guard = match direction {
            CopyDirection::ToHost => self.host.lock(Vec::new(), ranges)?,
            CopyDirection::ToEngine => self.host.lock(ranges, Vec::new())?,
        };

        let mut lists = Vec::new();
        for (rank, pages) in ranks() {
            let mut list = CopyList::default();
            for page in pages {
                let copy = self.resolve(direction, rank, page)?;
                if rank.memory.starts_allocation(page.remote) {
                    list.begin_allocation();
                }
                // SAFETY: both ranges are in bounds, and `_guard` and `self` outlive the list.
                unsafe { list.add_raw(copy) };
            }
            lists.push(list);
        }
        Stream::copy_concurrently(self.streams.lock().iter_mut().zip(&lists))
    }

    fn resolve(
        &self,
        direction: CopyDirection,
        rank: &Rank,
        page: &Page,
    ) -> Result<RawCopy, DeviceError> {
        let extent = Extent {
            offset: page.remote,
            len: page.len,
        };
        let engine = rank.memory.locate(extent, Access::ReadWrite)?;
        let host = self.host.ptr_at(page.local, page.len.into());
        let host = host.ok_or(DeviceError::OutOfBounds)? as u64;

        let (from, to) = match direction {
            CopyDirection::ToHost => (engine, host),
            CopyDirection::ToEngine => (host, engine),
        };
        let len = page.len as usize;
        Ok(RawCopy { from, to, len })
    }
}
