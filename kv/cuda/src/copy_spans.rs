//! Validates copy spans and converts them to kernel page lists. A page is one contiguous byte
//! range.

use crate::error::CudaError;

/// Maximum number of pages per call.
pub const MAX_GPU_PAGES: usize = 65_536;
/// Required alignment of page addresses and lengths, in bytes.
pub const PAGE_ALIGN: u64 = 16;
/// Smallest page hashed on the GPU, in bytes. XXH3 treats short inputs differently, and the host
/// hashes them faster.
pub const MIN_CHECKSUM_BYTES: u64 = 256;

/// A GPU-addressable memory range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceRange {
    pub(crate) base: u64,
    pub(crate) len: u64,
}

impl DeviceRange {
    /// Size in bytes.
    #[allow(clippy::len_without_is_empty, reason = "a device range is never empty")]
    pub fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn checked_address(&self, offset: u64, len: u64) -> Option<u64> {
        offset
            .checked_add(len)
            .filter(|end| *end <= self.len)
            .map(|_| self.base + offset)
    }
}

/// A copy that is contiguous in both source and destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// Source offset in bytes.
    pub from: u64,
    /// Destination offset in bytes.
    pub to: u64,
    /// Length in bytes.
    pub len: u64,
}

/// Page descriptor passed to the kernels.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct KernelPage {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) bytes: u64,
}

// SAFETY: three u64 in C layout, as `struct Page` in pages.cu; every bit pattern is valid and
// nothing is padding.
unsafe impl cudarc::driver::DeviceRepr for KernelPage {}
// SAFETY: as above.
unsafe impl cudarc::driver::ValidAsZeroBits for KernelPage {}

/// Validates `spans` and builds the copy kernel's page list, coalescing adjacent spans.
pub(crate) fn copy_list(
    from: DeviceRange,
    to: DeviceRange,
    spans: &[Span],
) -> Result<Vec<KernelPage>, CudaError> {
    check_page_count(spans)?;
    let mut list: Vec<KernelPage> = Vec::with_capacity(spans.len());
    for (page, span) in spans.iter().enumerate() {
        let src = from.checked_address(span.from, span.len);
        let dst = to.checked_address(span.to, span.len);
        let (src, dst) = src.zip(dst).ok_or(CudaError::OutOfBounds { page })?;
        if span.len == 0 || (src | dst | span.len) % PAGE_ALIGN != 0 {
            return Err(CudaError::Misaligned { page });
        }
        match list.last_mut() {
            Some(last) if last.from + last.bytes == src && last.to + last.bytes == dst => {
                last.bytes += span.len
            }
            _ => list.push(KernelPage {
                from: src,
                to: dst,
                bytes: span.len,
            }),
        }
    }
    Ok(list)
}

/// Builds the checksum kernel's page list, one page per span. Ignores `Span::to`.
pub(crate) fn checksum_list(
    memory: DeviceRange,
    spans: &[Span],
) -> Result<Vec<KernelPage>, CudaError> {
    check_page_count(spans)?;
    let page = |(page, span): (usize, &Span)| {
        let src = memory
            .checked_address(span.from, span.len)
            .ok_or(CudaError::OutOfBounds { page })?;
        if span.len < MIN_CHECKSUM_BYTES || (src | span.len) % PAGE_ALIGN != 0 {
            return Err(CudaError::Misaligned { page });
        }
        Ok(KernelPage {
            from: src,
            to: src,
            bytes: span.len,
        })
    };
    spans.iter().enumerate().map(page).collect()
}

fn check_page_count(spans: &[Span]) -> Result<(), CudaError> {
    if spans.len() > MAX_GPU_PAGES {
        Err(CudaError::TooManyPages { pages: spans.len() })
    } else {
        Ok(())
    }
}

/// Returns how many thread blocks share the copy of each page, so that even a few large pages
/// saturate the GPU. Aims for `min_grid_size` thread blocks in total, each copying at least 4 KiB
/// (one iteration of the kernel's loop).
pub(crate) fn slices_per_page(list: &[KernelPage], min_grid_size: u32) -> u32 {
    let largest = list.iter().map(|page| page.bytes).max().unwrap_or(0);
    let max_slices = u32::try_from(largest.div_ceil(4096))
        .unwrap_or(u32::MAX)
        .max(1);
    min_grid_size
        .div_ceil(u32::try_from(list.len()).unwrap_or(u32::MAX).max(1))
        .clamp(1, max_slices)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: DeviceRange = DeviceRange {
        base: 0x1_0000,
        len: 4096,
    };
    const TO: DeviceRange = DeviceRange {
        base: 0x9_0000,
        len: 8192,
    };

    fn span(from: u64, to: u64, len: u64) -> Span {
        Span { from, to, len }
    }

    #[test]
    fn adjacent_spans_are_coalesced() {
        let list = copy_list(
            FROM,
            TO,
            &[span(0, 512, 512), span(512, 1024, 256), span(768, 0, 16)],
        )
        .unwrap();
        let joined = KernelPage {
            from: 0x1_0000,
            to: 0x9_0000 + 512,
            bytes: 768,
        };
        assert_eq!(
            list,
            [
                joined,
                KernelPage {
                    from: 0x1_0000 + 768,
                    to: 0x9_0000,
                    bytes: 16
                }
            ]
        );
    }

    #[test]
    fn out_of_bounds_spans_are_rejected() {
        for bad in [
            span(4096, 0, 16),
            span(4080, 0, 32),
            span(0, 8192, 16),
            span(u64::MAX - 15, 0, 32),
        ] {
            assert_eq!(
                copy_list(FROM, TO, &[span(0, 0, 16), bad]),
                Err(CudaError::OutOfBounds { page: 1 }),
                "{bad:?}"
            );
        }
        assert_eq!(
            checksum_list(FROM, &[span(4000, 0, 256)]),
            Err(CudaError::OutOfBounds { page: 0 })
        );
    }

    #[test]
    fn misaligned_empty_and_excess_pages_are_rejected() {
        for bad in [
            span(8, 0, 16),
            span(0, 4, 16),
            span(0, 0, 24),
            span(0, 0, 0),
        ] {
            assert_eq!(
                copy_list(FROM, TO, &[bad]),
                Err(CudaError::Misaligned { page: 0 }),
                "{bad:?}"
            );
        }
        assert_eq!(
            checksum_list(FROM, &[span(0, 0, 240)]),
            Err(CudaError::Misaligned { page: 0 })
        );
        let many = vec![span(0, 0, 16); MAX_GPU_PAGES + 1];
        assert_eq!(
            copy_list(FROM, TO, &many),
            Err(CudaError::TooManyPages {
                pages: MAX_GPU_PAGES + 1
            })
        );
    }

    #[test]
    fn only_large_pages_are_sliced() {
        let pages = |bytes, count| {
            vec![
                KernelPage {
                    from: 0,
                    to: 0,
                    bytes
                };
                count
            ]
        };
        assert_eq!(slices_per_page(&pages(64 << 20, 1), 1024), 1024);
        assert_eq!(slices_per_page(&pages(16 << 10, 2000), 1024), 1);
        assert_eq!(slices_per_page(&pages(16 << 10, 10), 1024), 4);
        assert_eq!(slices_per_page(&[], 1024), 1);
    }
}
