//! XXH3-64 checksums of pages, the contiguous byte ranges that make up a transfer.

use twox_hash::XxHash3_64;

use crate::error::TransferError;

/// Returns the XXH3-64 hash of a page.
pub fn page_checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Checks `checksum` against entry `page` of `expected`. `None` disables verification.
pub(crate) fn verify_page(
    expected: Option<&[u64]>,
    page: usize,
    checksum: u64,
) -> Result<(), TransferError> {
    if expected.is_some_and(|expected| expected.get(page) != Some(&checksum)) {
        return Err(TransferError::Checksum { page });
    }
    Ok(())
}
