//! A list of pages as a stream of bytes on a socket, both ways.
//!
//! Called by the `tcp` session and by the serving side. Adjacent pages become one slice of a vectored call, so no byte
//! is copied in this process. Never: keeps an address beyond one call.

use std::hash::Hasher;
use std::io::IoSlice;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use twox_hash::XxHash3_64;

use crate::batch::Checksums;
use crate::batch::Segment;
use crate::batch::Verifier;
use crate::checksum::page_sum;
use crate::batch::segments;
use crate::error::TransferError;
use crate::region::Region;
use crate::region::RegionGuard;
use crate::region::page_range;
use crate::poll::Bounds;
use crate::poll::receive;
use crate::poll::receive_all;
use crate::poll::send_with;

/// Pages of one region, in the order of the stream: (offset, bytes).
pub(crate) type PageList<'a> = &'a [(u64, u32)];

/// The segments of a page list.
pub(crate) fn cut(pages: PageList<'_>) -> impl Iterator<Item = Segment> + '_ {
    segments(|page| pages[page].1, pages.len())
}

/// Where a segment's bytes lie in memory, adjacent pages joined.
fn runs(pages: PageList<'_>, segment: &Segment) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::with_capacity(segment.pages.len());
    for page in segment.pages.clone() {
        let (at, len) = pages[page];
        let whole = segment.pages.len() > 1 || (segment.skip == 0 && segment.bytes == len);
        let (at, len) = if whole { (at, len) } else { (at + u64::from(segment.skip), segment.bytes) };
        let range = page_range(at, len);
        match runs.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => runs.push(range),
        }
    }
    runs
}

/// Sends one segment after `head`.
pub(crate) fn send_segment(
    fd: BorrowedFd<'_>,
    head: &[u8],
    region: &Region, pages: PageList<'_>,
    segment: &Segment,
    bounds: &impl Bounds,
) -> Result<(), TransferError> {
    let runs = runs(pages, segment);
    send_with(fd, head.len() + segment.bytes as usize, bounds, |sent| {
        // Locked for one non-blocking call at a time: a peer that stops reading must not block the reuse of these pages.
        let guard = region.lock_while(runs.clone(), Vec::new(), || bounds.halted())?;
        let mut slices = Vec::with_capacity(runs.len() + 1);
        slices.push(IoSlice::new(head));
        for run in &runs {
            slices
                .push(IoSlice::new(guard.bytes(run).ok_or(TransferError::OutOfBounds { page: segment.pages.start })?));
        }
        let mut unsent = &mut slices[..];
        IoSlice::advance_slices(&mut unsent, sent);
        Ok(rustix::io::writev(fd, unsent))
    })
}

/// The receiving end of a stream of pages.
pub(crate) struct Intake<'a> {
    guard: &'a mut RegionGuard,
    pages: PageList<'a>,
    verifier: Verifier<'a>,
    /// The sum of a page that spans segments.
    open: Option<XxHash3_64>,
    good: usize,
}

impl<'a> Intake<'a> {
    /// For pages that `guard` has write-locked.
    pub(crate) fn new(guard: &'a mut RegionGuard, pages: PageList<'a>, checksums: &'a Checksums) -> Self {
        Self { guard, pages, verifier: Verifier::new(checksums, pages.len()), open: None, good: 0 }
    }

    /// Receives one segment into place and compares the pages that end in it. Returns the pages that are good by now.
    pub(crate) fn take(
        &mut self,
        fd: BorrowedFd<'_>,
        segment: &Segment,
        bounds: &impl Bounds,
    ) -> Result<usize, TransferError> {
        let slices = self.guard.io_slices_mut(&runs(self.pages, segment));
        receive_all(fd, &mut slices.ok_or(TransferError::OutOfBounds { page: segment.pages.start })?, bounds)?;
        self.compare(segment)
    }

    /// Takes a segment that lies in place and says how many pages, from the first on, are good by now.
    pub(crate) fn compare(&mut self, segment: &Segment) -> Result<usize, TransferError> {
        if segment.skip == 0 && segment.ends_page {
            for page in segment.pages.clone() {
                let (at, len) = self.pages[page];
                let sum = if self.verifier.wanted() { page_sum(page_bytes(self.guard, page, at, len)?) } else { 0 };
                self.good = self.verifier.next(sum)?;
            }
            return Ok(self.good);
        }
        let page = segment.pages.start;
        if self.verifier.wanted() {
            let bytes = page_bytes(self.guard, page, self.pages[page].0 + u64::from(segment.skip), segment.bytes)?;
            self.open.get_or_insert_with(XxHash3_64::new).write(bytes);
        }
        if segment.ends_page {
            let sum = self.open.take().map_or(0, |open| open.finish());
            self.good = self.verifier.next(sum)?;
        }
        Ok(self.good)
    }
}

fn page_bytes(guard: &RegionGuard, page: usize, at: u64, len: u32) -> Result<&[u8], TransferError> {
    guard.bytes(&page_range(at, len)).ok_or(TransferError::OutOfBounds { page })
}

/// Receives and forgets what comes until the peer closes the connection.
pub(crate) fn drain(fd: BorrowedFd<'_>, bounds: &impl Bounds) -> Result<(), TransferError> {
    let mut scratch = vec![0; 64 << 10];
    loop {
        receive(fd, &mut scratch[..1], bounds)?;
        while rustix::io::read(fd, &mut scratch[..]).is_ok_and(|got| got == 64 << 10) {
            bounds.halted()?;
        }
    }
}
