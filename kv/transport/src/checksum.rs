//! XXH3-64 checksums of pages, the contiguous byte ranges that make up a transfer.

use twox_hash::XxHash3_64;

/// Returns the XXH3-64 hash of a page.
pub fn page_checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Returns one checksum for a group of pages: XXH3-64 over their checksums, each encoded
/// little-endian.
pub fn combine_checksums(checksums: &[u64]) -> u64 {
    let bytes: Vec<u8> = checksums
        .iter()
        .flat_map(|checksum| checksum.to_le_bytes())
        .collect();
    XxHash3_64::oneshot(&bytes)
}
