//! Plans the one-sided (RMA) operations of a transfer by coalescing adjacent pages (byte ranges)
//! and splitting large ones.

use crate::batch::{Page, Segment, segments};

fn is_adjacent(last: &Page, next: &Page) -> bool {
    let len = u64::from(last.len);
    last.local.checked_add(len) == Some(next.local)
        && last.remote.checked_add(len) == Some(next.remote)
}

/// Returns segments in batch order, each contiguous in both regions.
pub(super) fn rma_segments(pages: &[Page]) -> impl Iterator<Item = Segment> + '_ {
    let can_extend = |_, next: usize| is_adjacent(&pages[next - 1], &pages[next]);
    segments(|page| pages[page].len, pages.len(), can_extend)
}
