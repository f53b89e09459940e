//! Transfer batches: page lists and their segmentation.

use std::any::Any;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::TransferError;
use crate::grant::GrantToken;
use crate::region::{Region, RegionGuard, page_range};

/// Maximum number of pages per batch.
pub const MAX_PAGES: usize = 65_536;
/// Maximum page size in bytes.
pub const MAX_PAGE_BYTES: u32 = 256 << 20;

/// Index of a region (a memory area registered for transfers) in the process that owns it, in
/// registration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RegionId(pub u32);

/// A byte range that is contiguous in both the local and the remote region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Byte offset in the local region.
    pub local: u64,
    /// Byte offset in the peer's region.
    pub remote: u64,
    /// Length in bytes, at least 1.
    pub len: u32,
}

/// The pages and parameters of one pull.
#[derive(Debug)]
pub struct Batch {
    /// The destination.
    pub local: Region,
    /// The source, in the peer's memory.
    pub remote: RegionId,
    /// Pages to copy, in order. Destination ranges must not overlap.
    pub pages: Vec<Page>,
    /// The expected [`page_checksum`](crate::page_checksum) of each page. `None` skips
    /// verification.
    pub checksums: Option<Vec<u64>>,
    /// Token of the *grant*, the peer's time-limited permission to read these pages.
    pub grant: GrantToken,
    /// Time limit, measured from submission.
    pub timeout: Duration,
    /// Caller-owned resource, such as pinned blocks, that is dropped once the pages are no longer
    /// accessed.
    pub guard: Option<Box<dyn Any + Send>>,
}

impl Batch {
    /// Creates a batch with no checksums and a timeout of 2 s plus 1 s per 64 MiB.
    pub fn new(local: &Region, remote: RegionId, pages: Vec<Page>, grant: GrantToken) -> Self {
        let bytes: u64 = pages.iter().map(|page| u64::from(page.len)).sum();
        let timeout =
            Duration::from_secs(2) + Duration::from_millis(bytes.saturating_mul(1000) >> 26);

        Self {
            local: local.clone(),
            remote,
            pages,
            checksums: None,
            grant,
            timeout,
            guard: None,
        }
    }

    /// Sets the expected checksums.
    #[must_use]
    pub fn with_checksums(self, checksums: Vec<u64>) -> Self {
        let checksums = Some(checksums);
        Self { checksums, ..self }
    }

    /// Overrides the default timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Keeps `guard` alive until the pages are no longer accessed, even on failure or cancellation.
    #[must_use]
    pub fn with_guard(mut self, guard: impl Any + Send) -> Self {
        self.guard = Some(Box::new(guard));
        self
    }

    /// Total size in bytes.
    pub fn bytes(&self) -> u64 {
        self.pages.iter().map(|page| u64::from(page.len)).sum()
    }

    /// Local pages as (offset, length).
    pub(crate) fn local_pages(&self) -> Vec<(u64, u32)> {
        self.pages
            .iter()
            .map(|page| (page.local, page.len))
            .collect()
    }

    /// Remote pages as (offset, length).
    pub(crate) fn remote_pages(&self) -> Vec<(u64, u32)> {
        self.pages
            .iter()
            .map(|page| (page.remote, page.len))
            .collect()
    }

    /// Write-locks the local pages. Fails if two of them overlap.
    pub(crate) fn lock_local(
        &self,
        keep_waiting: impl FnMut() -> Result<(), TransferError>,
    ) -> Result<RegionGuard, TransferError> {
        let range = |page: &Page| page_range(page.local, page.len);
        let ranges = self.pages.iter().map(range).collect();
        self.local.lock_while(Vec::new(), ranges, keep_waiting)
    }

    pub(crate) fn remote_ranges(&self) -> Vec<Range<u64>> {
        self.pages
            .iter()
            .map(|page| page_range(page.remote, page.len))
            .collect()
    }

    /// Checks size limits, local bounds and the checksum count.
    pub(crate) fn validate(&self) -> Result<(), TransferError> {
        let pages = self.pages.len();
        if pages > MAX_PAGES {
            return Err(TransferError::TooManyPages {
                pages,
                limit: MAX_PAGES,
            });
        }

        let is_invalid = |page: &Page| {
            page.len == 0
                || page.len > MAX_PAGE_BYTES
                || !self.local.contains(page.local, u64::from(page.len))
        };
        if let Some(page) = self.pages.iter().position(is_invalid) {
            return Err(TransferError::OutOfBounds { page });
        }

        match self.checksums.as_ref().map(Vec::len) {
            Some(checksums) if checksums != pages => {
                Err(TransferError::ChecksumCount { checksums, pages })
            }
            _ => Ok(()),
        }
    }
}

/// A unit of I/O of up to 1 MiB: whole pages, or part of one large page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) pages: Range<usize>,
    /// Byte offset in the first page. Nonzero only for single-page segments.
    pub(crate) page_offset: u32,
    pub(crate) bytes: u32,
    /// Whether the segment reaches the end of its last page.
    pub(crate) ends_page: bool,
}

/// Keeps each I/O operation short so that timeouts, cancellation and grant expiry are noticed
/// promptly.
const MAX_SEGMENT_BYTES: u32 = 1 << 20;

/// Splits pages into segments. `can_extend(first, next)` decides whether page `next` may join the
/// segment that starts at page `first`.
pub(crate) fn segments(
    page_len: impl Fn(usize) -> u32,
    num_pages: usize,
    can_extend: impl Fn(usize, usize) -> bool,
) -> impl Iterator<Item = Segment> {
    let mut index = 0;
    let mut page_offset = 0_u32;

    std::iter::from_fn(move || {
        if index >= num_pages {
            return None;
        }

        let remaining = page_len(index) - page_offset;
        if page_offset > 0 || remaining > MAX_SEGMENT_BYTES {
            let bytes = remaining.min(MAX_SEGMENT_BYTES);
            let segment = Segment {
                pages: index..index + 1,
                page_offset,
                bytes,
                ends_page: bytes == remaining,
            };
            page_offset += bytes;
            if segment.ends_page {
                index += 1;
                page_offset = 0;
            }
            return Some(segment);
        }

        let first = index;
        let mut bytes = remaining;
        index += 1;
        while index < num_pages
            && can_extend(first, index)
            && page_len(index) <= MAX_SEGMENT_BYTES - bytes
        {
            bytes += page_len(index);
            index += 1;
        }

        Some(Segment {
            pages: first..index,
            page_offset: 0,
            bytes,
            ends_page: true,
        })
    })
}
