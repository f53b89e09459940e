//! XXH3-64 checksums of pages, the contiguous byte ranges that make up a transfer.

use twox_hash::XxHash3_64;

/// Returns the XXH3-64 hash of a page.
pub fn page_checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}
