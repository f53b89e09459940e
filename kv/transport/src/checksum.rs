//! XXH3-64 checksums of transferred pages.

use twox_hash::XxHash3_64;

/// Returns the XXH3-64 hash of a page.
pub fn page_checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Returns a group's checksum: XXH3-64 over its page checksums in little-endian order.
pub fn combine_checksums(checksums: &[u64]) -> u64 {
    let bytes: Vec<u8> = checksums
        .iter()
        .flat_map(|checksum| checksum.to_le_bytes())
        .collect();
    XxHash3_64::oneshot(&bytes)
}
