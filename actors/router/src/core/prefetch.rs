//! Decides which queued sessions have their blocks loaded before their turn, and where.

use starling_kv::index::Overlap;
use starling_protocol::routing::PrefetchPlan;

use super::dispatch::CacheIndex;
use super::route_request::PendingRoute;
use crate::disagg::MIN_TRANSFER_TOKENS;
use crate::workers::table::WorkerTable;

/// As many requests are prefetched as there are workers, up to this many. Loading further ahead would evict blocks
/// that are needed sooner.
pub(super) const MAX_PREFETCH_DEPTH: usize = 64;

/// Returns a plan if the session's longest prefix is on disk, or on a worker without room for it.
pub(super) fn plan_prefetch(
    route: &PendingRoute,
    workers: &WorkerTable,
    caches: &impl CacheIndex,
) -> Option<PrefetchPlan> {
    let request = &route.input.request;
    if route.turn.is_none() || request.constraints.is_restricted() {
        return None;
    }

    let overlaps = caches.overlaps(&request.hashes, request.prompt_tokens);
    let locate = |overlap: Overlap| {
        let slot = workers.slot(&caches.resolve_owner(overlap.owner)?)?;
        workers.can_transfer(slot).then_some((slot, overlap))
    };
    let holders: Vec<_> = overlaps.into_iter().filter_map(locate).collect();
    let rank = |overlap: &Overlap| (overlap.total, overlap.total.saturating_sub(overlap.disk));
    let (source, best) = holders.iter().max_by_key(|(_, overlap)| rank(overlap))?;

    let preferred = &route.preferred_workers;
    let target = match preferred.first() {
        Some(first) if !preferred.contains(source) => *first,
        _ => *source,
    };
    let in_memory = holders.iter().filter(|(slot, _)| *slot == target);
    let in_memory = in_memory.map(|(_, overlap)| rank(overlap).1).max();
    let missing_blocks = best.total.saturating_sub(in_memory.unwrap_or(0));
    if missing_blocks.saturating_mul(route.block_size) < MIN_TRANSFER_TOKENS {
        return None;
    }

    let (source, source_incarnation) = workers.identity(*source)?.clone();
    Some(PrefetchPlan {
        target: workers.worker_id(target)?.clone(),
        source,
        source_incarnation,
    })
}
