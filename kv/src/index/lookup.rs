//! Prefix lookup within a shard: walks a prompt's block hashes while narrowing a bitmask of the
//! lanes (worker ranks) that still match.
//!
//! The hashes (the *chain*) are matched one *run* at a time: consecutive blocks that are stored
//! next to each other in a 64-slot page. Within a run, 16 blocks are skipped at once if every
//! remaining lane caches them all. The cost of the walk does not depend on the number of workers.

use starling_ids::BlockHash;

use super::blocks::PrefetchCursor;
use super::hash_table::Fingerprint;
use super::page::{PAGE_SLOTS, Page, SEGMENT_SLOTS, set_bits, split_slot};
use super::shard::{LANES, Shard};
use crate::tier::Tier;

/// One lane's prefix match, in blocks. See [`super::Overlap`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LaneOverlap {
    pub(super) device: u32,
    pub(super) total: u32,
    pub(super) host: u32,
    pub(super) disk: u32,
}

impl Shard {
    /// Calls `on_match` for each lane in `candidates` that caches the first block, shortest match
    /// first.
    pub(super) fn match_prefix(
        &self,
        chain: &[BlockHash],
        candidates: u64,
        mut on_match: impl FnMut(usize, LaneOverlap),
    ) {
        if self.offloaded > 0 {
            return self.match_prefix_tiered(chain, candidates, on_match);
        }

        let mut end_match = |lanes: u64, depth: usize| {
            let overlap = LaneOverlap {
                device: depth as u32,
                total: depth as u32,
                host: 0,
                disk: 0,
            };
            if depth > 0 {
                set_bits(lanes).for_each(|lane| on_match(lane, overlap));
            }
        };

        let mut matching = self.active & candidates;
        let depth = self.for_each_run(chain, |page, offset, len, depth| {
            matching = match_run(page, offset..offset + len, matching, |lanes, k| {
                end_match(lanes, depth + k)
            });
            matching != 0
        });
        end_match(matching, depth);
    }

    /// Calls `visit(page, offset, len, depth)` for each contiguous run of `chain` until it returns
    /// `false` or a block is missing. Returns the number of blocks visited.
    fn for_each_run(
        &self,
        chain: &[BlockHash],
        mut visit: impl FnMut(&Page, usize, usize, usize) -> bool,
    ) -> usize {
        let mut depth = 0;
        let mut next_slot = None;
        let mut prefetch_cursor = PrefetchCursor::default();

        while depth < chain.len() {
            let hash = chain[depth];
            let find_head = || self.blocks.find_head(Fingerprint::from_hash(hash), hash);
            let Some(slot) = next_slot.take().or_else(find_head) else {
                break;
            };

            let (page_id, offset) = split_slot(slot);
            let page = self.blocks.pages.get(page_id);
            let next = depth + PAGE_SLOTS - offset;
            if chain.len() >= next + PAGE_SLOTS {
                self.blocks
                    .prefetch_pages(chain, next, &mut prefetch_cursor);
            } else if chain.len() > next {
                // The chain usually continues on the next page.
                self.blocks.pages.get(page.next).prefetch_from(0);
            }

            let len = page.match_len(offset, &chain[depth..]);
            page.touch(offset, len);
            let keep_going = visit(page, offset, len, depth);
            depth += len;
            if !keep_going {
                break;
            }

            if let Some(hash) = chain.get(depth) {
                next_slot = self.blocks.next_slot(page, page_id, offset + len, *hash);
            }
        }

        depth
    }

    /// Slow path for shards with offloaded blocks.
    fn match_prefix_tiered(
        &self,
        chain: &[BlockHash],
        candidates: u64,
        mut on_match: impl FnMut(usize, LaneOverlap),
    ) {
        let mut overlaps = [LaneOverlap::default(); LANES];
        let mut matching = self.active & candidates;
        let mut device = self.active & candidates;

        let depth = self.for_each_run(chain, |page, offset, len, depth| {
            for k in 0..len {
                let on_device = page.device[offset + k];
                let host = page.owners_on(Tier::Host, offset + k);
                let disk = page.owners_on(Tier::Disk, offset + k);

                set_bits(device & !on_device)
                    .for_each(|lane| overlaps[lane].device = (depth + k) as u32);
                device &= on_device;

                let dropped = matching & !(on_device | host | disk);
                matching &= on_device | host | disk;
                for lane in set_bits(dropped).filter(|_| depth + k > 0) {
                    overlaps[lane].total = (depth + k) as u32;
                    on_match(lane, overlaps[lane]);
                }

                set_bits(matching & !on_device & host).for_each(|lane| overlaps[lane].host += 1);
                set_bits(matching & !on_device & !host).for_each(|lane| overlaps[lane].disk += 1);
            }
            matching != 0
        });

        for lane in set_bits(matching).filter(|_| depth > 0) {
            if device >> lane & 1 == 1 {
                overlaps[lane].device = depth as u32;
            }
            overlaps[lane].total = depth as u32;
            on_match(lane, overlaps[lane]);
        }
    }
}

/// Returns the lanes of `matching` that cache every block in `offsets` on the device. Passes the
/// other lanes to `end_match`, with the number of these blocks they matched.
fn match_run(
    page: &Page,
    offsets: std::ops::Range<usize>,
    mut matching: u64,
    mut end_match: impl FnMut(u64, usize),
) -> u64 {
    let mut offset = offsets.start;
    while offset < offsets.end {
        if offset.is_multiple_of(SEGMENT_SLOTS)
            && offsets.end - offset >= SEGMENT_SLOTS
            && matching & !page.common_owners[offset / SEGMENT_SLOTS] == 0
        {
            offset += SEGMENT_SLOTS;
            continue;
        }

        let dropped = matching & !page.device[offset];
        if dropped != 0 {
            end_match(dropped, offset - offsets.start);
            matching &= page.device[offset];
            if matching == 0 {
                break;
            }
        }

        offset += 1;
    }

    matching
}
