//! Fused copy and checksum of a page, one contiguous byte range of a transfer.
//!
//! With AVX2, the source is read once: each register is hashed and written with a non-temporal
//! store, which avoids loading the destination's cache lines. Other CPUs, and short or misaligned
//! pages, copy first and then hash.

#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::ptr;

use crate::checksum::page_checksum;

/// Smaller pages use regular stores, because they are likely to be read again soon.
#[cfg(target_arch = "x86_64")]
const MIN_NON_TEMPORAL_BYTES: usize = 4096;

/// Copies `len` bytes and returns their XXH3-64 hash if `checksum` is set, otherwise 0. The ranges
/// may overlap. Call [`fence`] before publishing the data to another thread.
///
/// # Safety
/// `from` has `len` readable bytes and `to` has `len` writable ones. The caller has exclusive
/// access to `to`, and no other thread of this process writes through `from`. No reference to
/// `from` is created, so it may be another process's memory.
pub(crate) unsafe fn copy_page(from: *const u8, to: *mut u8, len: usize, checksum: bool) -> u64 {
    let disjoint = (from as usize).abs_diff(to as usize) >= len;
    #[cfg(target_arch = "x86_64")]
    if disjoint
        && len >= MIN_NON_TEMPORAL_BYTES
        && (to as usize).is_multiple_of(32)
        && std::is_x86_feature_detected!("avx2")
    {
        // SAFETY: the caller guarantees valid ranges. Disjointness, alignment and AVX2 are checked
        // above.
        return unsafe {
            if checksum {
                x86::copy::<true>(from, to, len)
            } else {
                x86::copy::<false>(from, to, len)
            }
        };
    }

    if disjoint {
        // SAFETY: the caller guarantees valid ranges, and they do not overlap.
        unsafe { ptr::copy_nonoverlapping(from, to, len) };
    } else {
        // SAFETY: the caller guarantees valid ranges.
        unsafe { ptr::copy(from, to, len) };
    }

    if checksum {
        // SAFETY: the caller has exclusive access to `to`.
        page_checksum(unsafe { std::slice::from_raw_parts(to, len) })
    } else {
        0
    }
}

/// Orders the non-temporal stores of [`copy_page`] before later stores.
pub(crate) fn fence() {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: every x86-64 CPU supports `sfence`.
    unsafe {
        std::arch::x86_64::_mm_sfence();
    }
}
