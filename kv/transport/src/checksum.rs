//! XXH3-64 checksums of transferred pages.

use twox_hash::XxHash3_64;

/// The sum of one page.
#[must_use]
pub fn page_sum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// The sum of a group from the sums of its pages: xxh3-64 over them as little-endian bytes.
#[must_use]
pub fn fold(sums: &[u64]) -> u64 {
    let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_le_bytes()).collect();
    XxHash3_64::oneshot(&bytes)
}
