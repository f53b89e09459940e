//! Corrects the matches of the prefix index for shared stores and for checkpoints.
//!
//! The prompt is walked back once for all workers. The walk stops only where the union of their
//! blocks has a complete checkpoint, so its cost does not multiply with the number of workers.

use std::collections::HashSet;

use starling_ids::BlockHash;

use super::state::{State, WorkerBlocks};
use crate::groups::CacheGroups;
use crate::hash::BuildFoldHasher;
use crate::index::{Overlap, PrefixIndex};
use crate::tier::Tier;

/// Extends the match of each worker that uses the shared store to the prefix in that store.
pub(super) fn add_shared_prefix(
    state: &State,
    index: &PrefixIndex,
    chain: &[BlockHash],
    overlaps: &mut Vec<Overlap>,
) {
    let shared = chain.iter().take_while(|hash| state.is_shared(**hash));
    let depth = shared.count() as u32;
    if depth == 0 {
        return;
    }

    let workers = state.workers.iter();
    let users = workers.filter(|(_, worker)| worker.uses_shared_store());
    let mut owners: HashSet<_> = users.filter_map(|(id, _)| index.owner(id, 0)).collect();
    for overlap in overlaps.iter_mut() {
        if owners.remove(&overlap.owner) && overlap.total < depth {
            overlap.disk += depth - overlap.total;
            overlap.total = depth;
        }
    }

    overlaps.extend(owners.into_iter().map(|owner| Overlap {
        owner,
        device: 0,
        total: depth,
        host: 0,
        disk: depth,
        branch_point: 0,
    }));
}

/// Shortens the matches of hybrid models to their last checkpoints.
pub(super) fn end_at_checkpoints(
    state: &State,
    index: &PrefixIndex,
    chain: &[BlockHash],
    prompt_tokens: usize,
    overlaps: &mut Vec<Overlap>,
) {
    let mut matches = Vec::new();
    let mut searches = Vec::new();
    overlaps.retain(|overlap| {
        let worker = match index.resolve_owner(overlap.owner) {
            // Events describe only rank 0.
            Some((id, _, 0)) => state.workers.get(&id),
            _ => None,
        };
        let Some((worker, groups)) = worker.zip(worker.and_then(|worker| worker.groups.as_ref()))
        else {
            return true;
        };

        let max_blocks = prompt_tokens.saturating_sub(1) / groups.block_size;
        let search = |tiers, blocks: u32| Search {
            worker,
            groups,
            tiers,
            blocks: max_blocks.min(blocks as usize),
        };
        matches.push((
            overlap.owner,
            max_blocks.min(overlap.device as usize) as u32,
        ));
        searches.extend([
            search(&[Tier::Device][..], overlap.device),
            search(&[Tier::Host], overlap.total - overlap.disk),
            search(&[Tier::Host, Tier::Disk], overlap.total),
        ]);
        false
    });

    // The workers of a model version differ in their groups only if their engines' flags do.
    let mut remaining: Vec<_> = searches.iter_mut().collect();
    while let Some(groups) = remaining.first().map(|search| search.groups) {
        let similar = remaining.extract_if(.., |search| search.groups == groups);
        walk_back(state, groups, chain, similar.collect());
    }

    for ((owner, matched), searches) in matches.into_iter().zip(searches.chunks_exact(3)) {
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

/// A search for the last checkpoint in some tiers of a worker.
struct Search<'a> {
    worker: &'a WorkerBlocks,
    groups: &'a CacheGroups,
    tiers: &'a [Tier],
    /// An upper bound on the checkpoint's position, and in the end the position or 0.
    blocks: usize,
}

impl Search<'_> {
    fn includes_shared_store(&self) -> bool {
        self.tiers.contains(&Tier::Disk) && self.worker.uses_shared_store()
    }

    fn sets(&self) -> impl Iterator<Item = &HashSet<BlockHash, BuildFoldHasher>> {
        let tiers = self.tiers.iter();
        tiers.map(|tier| &self.worker.tiers[*tier as usize].hashes)
    }

    fn contains(&self, state: &State, hash: BlockHash) -> bool {
        self.sets().any(|set| set.contains(&hash))
            || self.includes_shared_store() && state.is_shared(hash)
    }
}

/// Completes `pending`, whose workers all have `groups`.
fn walk_back(
    state: &State,
    groups: &CacheGroups,
    chain: &[BlockHash],
    mut pending: Vec<&mut Search<'_>>,
) {
    // A search in empty tiers would otherwise keep the walk going to the start of the prompt.
    for search in &mut pending {
        if search.sets().all(HashSet::is_empty) {
            search.blocks = 0;
        }
    }

    let block_size = groups.block_size;
    let has_shared = pending.iter().any(|search| search.includes_shared_store());
    let is_anywhere = |hash| state.contains(hash) || has_shared && state.is_shared(hash);

    while let Some(bound @ 1..) = pending.iter().map(|search| search.blocks).max() {
        let num_tokens = groups.longest_hit(chain, bound * block_size, is_anywhere);
        let position = num_tokens / block_size;
        let parts: Vec<_> = groups.checkpoint(chain, num_tokens).collect();

        pending.retain_mut(|search| {
            if search.blocks < position {
                return true;
            }
            let is_found = parts.iter().all(|part| search.contains(state, part.hash));
            search.blocks = position.saturating_sub(usize::from(!is_found));
            !is_found
        });
    }
}
