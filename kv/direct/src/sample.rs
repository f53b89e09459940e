//! Selects the bytes by which a device copy is verified.

use starling_kv_transport::Extent;

const SAMPLE_BYTES: u32 = 4 << 10;

/// Overwrites a sample's destination, so that bytes that were there before cannot pass for it.
pub(crate) const POISON: u8 = 0xa5;

/// Selects one of `pages`, which must not be empty.
pub(crate) fn select_page<T: Copy>(pages: &[T], random: u64) -> T {
    pages[(random % pages.len() as u64) as usize]
}

/// Selects up to 4 KiB of `page`.
pub(crate) fn select_bytes(page: Extent, random: u64) -> Extent {
    let len = page.len.min(SAMPLE_BYTES);
    let offset = page.offset + (random >> 32) % u64::from(page.len - len + 1);
    Extent { offset, len }
}
