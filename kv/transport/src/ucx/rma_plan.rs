//! Plans the RMA operations for a batch by coalescing adjacent pages and splitting large ones.

use super::super::batch::{Page, Segment};

/// Keeps operations short so that timeouts, cancellation and lease expiry are noticed promptly.
const MAX_RMA_BYTES: u32 = 1 << 20;

fn is_adjacent(last: &Page, next: &Page) -> bool {
    let len = u64::from(last.len);
    last.local.checked_add(len) == Some(next.local)
        && last.remote.checked_add(len) == Some(next.remote)
}

/// Returns segments in batch order, each contiguous in both regions.
pub(super) fn rma_segments(pages: &[Page]) -> impl Iterator<Item = Segment> + '_ {
    let mut index = 0;
    let mut page_offset = 0_u32;
    std::iter::from_fn(move || {
        let page = pages.get(index)?;
        let remaining = page.len - page_offset;
        if page_offset > 0 || remaining > MAX_RMA_BYTES {
            let bytes = remaining.min(MAX_RMA_BYTES);
            let segment = Segment {
                pages: index..index + 1,
                page_offset,
                bytes,
                ends_page: bytes == remaining,
            };
            (index, page_offset) = if bytes == remaining {
                (index + 1, 0)
            } else {
                (index, page_offset + bytes)
            };
            return Some(segment);
        }
        let first = index;
        let mut bytes = page.len;
        index += 1;
        while let Some(next) = pages.get(index)
            && is_adjacent(&pages[index - 1], next)
            && next.len <= MAX_RMA_BYTES - bytes
        {
            bytes += next.len;
            index += 1;
        }
        Some(Segment {
            pages: first..index,
            page_offset: 0,
            bytes,
            ends_page: true,
        })
    })
}
