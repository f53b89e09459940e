//! Vectored socket I/O directly from and into KV memory, with no user-space copy
//! other than for TLS.
//!
//! A transfer is a list of *pages* (byte ranges of a memory region), sent in *segments* of up to 1
//! MiB.

use std::hash::Hasher;
use std::io::IoSlice;
use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::batch::{Segment, segments};
use crate::checksum::{page_checksum, verify_page};
use crate::deadline_io::WaitContext;
use crate::error::TransferError;
use crate::region::{Region, RegionGuard, page_range};
use crate::stream::MaybeTlsStream;

/// Pages as (offset, length), in stream order.
pub(crate) type PageList<'a> = &'a [(u64, u32)];

const MAX_SEGMENT_PAGES: usize = 256;

/// Splits pages into segments. Both peers compute the same split, so boundaries need not be sent.
pub(crate) fn split_segments(pages: PageList<'_>) -> impl Iterator<Item = Segment> + '_ {
    let can_extend = |first, next| next - first < MAX_SEGMENT_PAGES;
    segments(|page| pages[page].1, pages.len(), can_extend)
}

/// Returns a segment's byte ranges, coalescing adjacent pages.
fn segment_ranges(pages: PageList<'_>, segment: &Segment) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::with_capacity(segment.pages.len());
    for page in segment.pages.clone() {
        let (offset, len) = pages[page];
        let is_whole_page =
            segment.pages.len() > 1 || (segment.page_offset == 0 && segment.bytes == len);
        let range = if is_whole_page {
            page_range(offset, len)
        } else {
            page_range(offset + u64::from(segment.page_offset), segment.bytes)
        };
        match ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => ranges.push(range),
        }
    }
    ranges
}

/// Sends `header` followed by one segment.
pub(crate) fn send_segment(
    stream: &MaybeTlsStream,
    header: &[u8],
    region: &Region,
    pages: PageList<'_>,
    segment: &Segment,
    wait: &impl WaitContext,
) -> Result<(), TransferError> {
    let ranges = segment_ranges(pages, segment);
    stream.send_with(header.len() + segment.bytes as usize, wait, |sent| {
        // Locked for one non-blocking call at a time: a peer that stops reading must not block the
        // reuse of these pages.
        let guard = region.lock_while(ranges.clone(), Vec::new(), || wait.check_active())?;

        let mut slices = Vec::with_capacity(ranges.len() + 1);
        slices.push(IoSlice::new(header));
        for range in &ranges {
            let bytes = page_bytes(&guard, segment.pages.start, range)?;
            slices.push(IoSlice::new(bytes));
        }

        let mut unsent = &mut slices[..];
        IoSlice::advance_slices(&mut unsent, sent);
        Ok(stream.try_write(unsent))
    })?;

    wait.check_active()
}

/// Receives and verifies a stream of pages.
pub(crate) struct PageReceiver<'a> {
    guard: &'a mut RegionGuard,
    pages: PageList<'a>,
    checksums: Option<&'a [u64]>,
    /// Running hash of a page that spans segments.
    hasher: Option<XxHash3_64>,
}

impl<'a> PageReceiver<'a> {
    /// `guard` must hold the write lock on `pages`.
    pub(crate) fn new(
        guard: &'a mut RegionGuard,
        pages: PageList<'a>,
        checksums: Option<&'a [u64]>,
    ) -> Self {
        Self {
            guard,
            pages,
            checksums,
            hasher: None,
        }
    }

    /// Receives and verifies one segment. Returns the number of pages verified so far.
    pub(crate) fn receive_segment(
        &mut self,
        stream: &MaybeTlsStream,
        segment: &Segment,
        wait: &impl WaitContext,
    ) -> Result<usize, TransferError> {
        let page = segment.pages.start;
        let mut slices = self
            .guard
            .io_slices_mut(&segment_ranges(self.pages, segment))
            .ok_or(TransferError::OutOfBounds { page })?;
        stream.receive_vectored(&mut slices, wait)?;
        self.verify_segment(segment)
    }

    /// Verifies a segment that is already in the region. Returns the number of pages verified so
    /// far.
    pub(crate) fn verify_segment(&mut self, segment: &Segment) -> Result<usize, TransferError> {
        let verified = segment.pages.end - usize::from(!segment.ends_page);
        if self.checksums.is_none() {
            return Ok(verified);
        }

        if segment.page_offset == 0 && segment.ends_page {
            for page in segment.pages.clone() {
                let (offset, len) = self.pages[page];
                let bytes = page_bytes(self.guard, page, &page_range(offset, len))?;
                verify_page(self.checksums, page, page_checksum(bytes))?;
            }
            return Ok(verified);
        }

        let page = segment.pages.start;
        let offset = self.pages[page].0 + u64::from(segment.page_offset);
        let bytes = page_bytes(self.guard, page, &page_range(offset, segment.bytes))?;
        self.hasher.get_or_insert_with(XxHash3_64::new).write(bytes);
        if let Some(hasher) = self.hasher.take_if(|_| segment.ends_page) {
            verify_page(self.checksums, page, hasher.finish())?;
        }
        Ok(verified)
    }
}

fn page_bytes<'a>(
    guard: &'a RegionGuard,
    page: usize,
    range: &Range<u64>,
) -> Result<&'a [u8], TransferError> {
    guard
        .bytes(range)
        .ok_or(TransferError::OutOfBounds { page })
}
