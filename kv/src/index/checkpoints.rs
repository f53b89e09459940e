//! Ends the matches of hybrid models at their last [checkpoints](crate::groups).
//!
//! Checkpoints are not sampled, so such a match is exact. The prompt is walked back once for all
//! workers, and the walk stops only where the union of the searched tiers has a complete checkpoint.

use starling_ids::BlockHash;

use super::Overlap;
use super::lookup::{Block, IndexView};
use super::update::{DEVICE, DISK, HOST, Media, SHARED};
use crate::groups::CacheGroups;

/// The places of the checkpoint for a hit on the device, in host memory, and in any offload tier.
const SOURCES: [Media; 3] = [DEVICE, HOST, HOST | DISK | SHARED];

/// A search for the last checkpoint in some tiers of a cache.
struct Search<'a> {
    slot: usize,
    groups: &'a CacheGroups,
    /// An index into [`SOURCES`].
    source: usize,
    /// An upper bound on the checkpoint's position, and in the end the position or 0.
    blocks: usize,
}

impl IndexView<'_> {
    /// A hybrid model's cache can appear twice: for the device, and for the offload tiers, which have
    /// their own checkpoints.
    pub(super) fn end_at_checkpoints(
        self,
        chain: &[BlockHash],
        prompt_tokens: usize,
        overlaps: &mut Vec<Overlap>,
    ) {
        let mut matches = Vec::new();
        let mut searches = Vec::new();
        overlaps.retain(|overlap| {
            let cache = self.caches.get(overlap.owner);
            let Some((cache, groups)) = cache.zip(cache.and_then(|it| it.groups.as_ref())) else {
                return true;
            };

            let max_blocks = chain
                .len()
                .min(prompt_tokens.saturating_sub(1) / groups.block_size);
            matches.push((overlap.owner, overlap.device.min(max_blocks as u32)));

            let bounds = [overlap.device, overlap.total - overlap.disk, overlap.total];
            searches.extend(bounds.into_iter().enumerate().map(|(source, blocks)| {
                let media = SOURCES[source];
                // A checkpoint after the last sample implies the blocks in between. A search without
                // any checkpoint would keep the walk going to the start of the prompt.
                let has_any = cache.has_checkpoints(media) || self.may_share(overlap, media);
                let blocks = self.precision.round_up(blocks) as usize;
                Search {
                    slot: overlap.owner.slot(),
                    groups,
                    source,
                    blocks: if has_any { blocks.min(max_blocks) } else { 0 },
                }
            }));
            false
        });

        // The workers of a model version differ in their groups only if their engines' flags do.
        let mut remaining = Vec::from_iter(&mut searches);
        while let Some(groups) = remaining.first().map(|search| search.groups) {
            let similar = remaining.extract_if(.., |search| search.groups == groups);
            self.walk_back(groups, chain, similar.collect());
        }

        for ((owner, matched), searches) in matches.into_iter().zip(searches.as_chunks::<3>().0) {
            let [device, host, total] = [0, 1, 2].map(|index| searches[index].blocks as u32);
            let on_device = Overlap {
                owner,
                device,
                total: device,
                host: 0,
                disk: 0,
                branch_point: if matched > device { matched } else { 0 },
            };
            let offloaded = Overlap {
                owner,
                device: 0,
                total,
                host,
                disk: total - host,
                branch_point: 0,
            };

            overlaps.extend((matched > 0).then_some(on_device));
            overlaps.extend((total > 0).then_some(offloaded));
        }
    }

    /// Returns whether another worker may have written the checkpoint to this one's shared store.
    fn may_share(self, overlap: &Overlap, media: Media) -> bool {
        let slot = overlap.owner.slot();
        media & SHARED != 0 && self.caches.store_users[slot / 64] >> (slot % 64) & 1 == 1
    }

    /// Completes `pending`, whose caches all have `groups`.
    fn walk_back(
        self,
        groups: &CacheGroups,
        chain: &[BlockHash],
        mut pending: Vec<&mut Search<'_>>,
    ) {
        let block_size = groups.block_size;
        while let Some(bound @ 1..) = pending.iter().map(|search| search.blocks).max() {
            // For each word and source, the caches that are still searching.
            let mut candidates = vec![[0; SOURCES.len()]; self.caches.active.len()];
            for search in &pending {
                candidates[search.slot / 64][search.source] |= 1 << (search.slot % 64);
            }

            // A device can have a window at every position, which must not stop a search of the host.
            let is_cached = |hash| {
                let block = self.find(hash);
                let mut words = candidates.iter().enumerate();
                block.has_holders()
                    && words.any(|(index, caches)| holders_among(*caches, &block, index) != [0; 3])
            };
            let num_tokens = groups.longest_hit(chain, bound * block_size, is_cached);
            let position = num_tokens / block_size;

            for part in groups.checkpoint(chain, num_tokens) {
                let block = self.find(part.hash);
                for (index, caches) in candidates.iter_mut().enumerate() {
                    *caches = holders_among(*caches, &block, index);
                }
            }

            pending.retain_mut(|search| {
                if search.blocks < position {
                    return true;
                }
                let caches = candidates[search.slot / 64][search.source];
                let is_found = caches >> (search.slot % 64) & 1 == 1;
                search.blocks = position.saturating_sub(usize::from(!is_found));
                !is_found
            });
        }
    }
}

/// Returns, for each source, those `caches` of word `index` that have `block` there.
fn holders_among(caches: [u64; 3], block: &Block<'_>, index: usize) -> [u64; 3] {
    let [device, host, disk] = block.tiers(index);
    [
        caches[0] & device,
        caches[1] & host,
        caches[2] & (host | disk),
    ]
}
