//! Transfers pages (byte ranges of KV memory) as UCX active messages, over shared memory or TCP.
//!
//! Without hardware support, UCX emulates RMA with messages, and verification needs a second pass
//! over the data. Explicit messages let the receiver copy and hash from UCX's buffer in one pass.
//! Out-of-sequence messages fail the transfer.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::hash::Hasher;

use twox_hash::XxHash3_64;
use ucx_sys::{Endpoint, Request};

use super::{MAX_INFLIGHT_OPS, classify_error};
use crate::batch::Batch;
use crate::checksum::verify_page;
use crate::copy;
use crate::error::{PeerRejection, TransferError};
use crate::page_io::PageList;
use crate::region::{Region, RegionGuard};

/// Maximum payload per message. With its header it fits one shared-memory segment
/// ([`super::SHM_SEGMENT_BYTES`]), which avoids a reassembly copy.
pub(super) const MAX_MESSAGE_BYTES: u32 = 16 << 10;

/// One-byte message headers, one per sequence number. They are static because UCX may read a header
/// after its request is dropped. Sequence numbers wrap at 256, four times the in-flight limit.
static SEQUENCE_HEADERS: [u8; 256] = {
    let mut numbers = [0; 256];
    let mut index = 0;
    while index < 256 {
        numbers[index] = index as u8;
        index += 1;
    }
    numbers
};

/// The part of a page carried by one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fragment {
    /// Index of the page.
    pub(super) page: usize,
    /// Byte offset in the region.
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) starts_page: bool,
    pub(super) ends_page: bool,
    pub(super) header: &'static [u8],
}

/// Splits pages into messages. Sender and receiver compute the same split.
#[derive(Debug, Default)]
pub(super) struct Fragmenter {
    page: usize,
    page_offset: u32,
    sequence: u8,
}

impl Fragmenter {
    pub(super) fn next_fragment(&mut self, pages: PageList<'_>) -> Option<Fragment> {
        let page = self.page;
        let page_offset = self.page_offset;
        let (offset, bytes) = *pages.get(page)?;
        let len = (bytes - page_offset).min(MAX_MESSAGE_BYTES);
        let ends_page = page_offset + len == bytes;
        let header = &SEQUENCE_HEADERS[usize::from(self.sequence)..=usize::from(self.sequence)];
        self.page_offset += len;
        if ends_page {
            self.page += 1;
            self.page_offset = 0;
        }
        self.sequence = self.sequence.wrapping_add(1);
        // An overflowing offset saturates and fails the bounds check.
        Some(Fragment {
            page,
            offset: offset.saturating_add(u64::from(page_offset)),
            len,
            starts_page: page_offset == 0,
            ends_page,
            header,
        })
    }
}

/// Sends all pages. Calls `wait(false)` after each message and `wait(true)` while blocked on the
/// peer.
pub(super) fn send_pages(
    endpoint: &Endpoint,
    region: &Region,
    pages: PageList<'_>,
    mut wait: impl FnMut(bool) -> Result<(), TransferError>,
) -> Result<(), TransferError> {
    let mut fragmenter = Fragmenter::default();
    let mut inflight: VecDeque<Request> = VecDeque::with_capacity(MAX_INFLIGHT_OPS);

    loop {
        while inflight.len() < MAX_INFLIGHT_OPS
            && let Some(fragment) = fragmenter.next_fragment(pages)
        {
            let from = region.page_ptr(fragment.page, fragment.offset, fragment.len)?;
            // SAFETY: the range is within the region, which the caller keeps alive until all
            // requests complete or the worker is destroyed.
            let request = unsafe { endpoint.send(fragment.header, from, fragment.len as usize) }
                .map_err(classify_error)?;
            if !request.is_complete().map_err(classify_error)? {
                inflight.push_back(request);
            }
            wait(false)?;
        }

        let Some(request) = inflight.front() else {
            return Ok(());
        };
        if request.is_complete().map_err(classify_error)? {
            inflight.pop_front();
        } else {
            wait(true)?;
        }
    }
}

struct ReceiveState {
    guard: RegionGuard,
    pages: Vec<(u64, u32)>,
    checksums: Option<Vec<u64>>,
    fragmenter: Fragmenter,
    /// Running hash of a partially received page.
    hasher: Option<XxHash3_64>,
    verified: usize,
    error: Option<TransferError>,
}

/// Writes incoming messages to their pages. Discards messages when no receive is active.
#[derive(Default)]
pub(super) struct MessageReceiver(RefCell<Option<ReceiveState>>);

impl MessageReceiver {
    /// Starts receiving into the batch's local pages, which `guard` has write-locked.
    pub(super) fn start_receive(&self, guard: RegionGuard, batch: &Batch) {
        *self.0.borrow_mut() = Some(ReceiveState {
            guard,
            pages: batch.local_pages(),
            checksums: batch.checksums.clone(),
            fragmenter: Fragmenter::default(),
            hasher: None,
            verified: 0,
            error: None,
        });
    }

    /// Stops receiving and unlocks the pages.
    pub(super) fn close(&self) {
        *self.0.borrow_mut() = None;
    }

    pub(super) fn handle_message(&self, header: &[u8], bytes: &[u8]) {
        if let Some(state) = &mut *self.0.borrow_mut()
            && state.error.is_none()
        {
            state.error = state.handle_message(header, bytes).err();
        }
    }

    /// Returns the number of verified pages and whether the receive is complete.
    pub(super) fn status(&self) -> Result<(usize, bool), TransferError> {
        let state = self.0.borrow();
        let Some(state) = &*state else {
            return Ok((0, true));
        };
        copy::fence();
        match &state.error {
            Some(error) => Err(error.clone()),
            None => Ok((state.verified, state.fragmenter.page == state.pages.len())),
        }
    }
}

impl ReceiveState {
    fn handle_message(&mut self, header: &[u8], bytes: &[u8]) -> Result<(), TransferError> {
        let fragment = self
            .fragmenter
            .next_fragment(&self.pages)
            .ok_or(PeerRejection::Malformed)?;
        if header != fragment.header || bytes.len() != fragment.len as usize {
            return Err(PeerRejection::Malformed.into());
        }

        let region = self.guard.region();
        let to = region.page_ptr(fragment.page, fragment.offset, fragment.len)?;
        let verify = self.checksums.is_some();
        let is_whole_page = fragment.starts_page && fragment.ends_page;
        if verify && !is_whole_page {
            self.hasher.get_or_insert_with(XxHash3_64::new).write(bytes);
        }

        // SAFETY: `to` is in bounds and part of a page that `guard` has write-locked; `bytes` is
        // UCX's buffer.
        let checksum =
            unsafe { copy::copy_page(bytes.as_ptr(), to, bytes.len(), verify && is_whole_page) };

        if fragment.ends_page {
            let checksum = self
                .hasher
                .take()
                .map_or(checksum, |hasher| hasher.finish());
            verify_page(self.checksums.as_deref(), fragment.page, checksum)?;
            self.verified += 1;
        }
        Ok(())
    }
}
