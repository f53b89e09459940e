//! Decides which queued sessions have their blocks loaded before their turn, and where.

use starling_kv::index::Overlap;
use starling_protocol::routing::PrefetchPlan;

use super::route::PendingRoute;
use crate::router::core::context::CacheIndex;
use crate::router::disagg::MIN_TRANSFER_TOKENS;
use crate::router::workers::table::WorkerTable;

/// Returns a plan if the session's longest prefix is on disk, or on a worker without room for it.
pub(super) fn plan_prefetch(
    route: &PendingRoute,
    workers: &WorkerTable,
    caches: &dyn CacheIndex,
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
    let (source, target) = select_transfer(&holders, &route.preferred_workers, route.block_size)?;

    let (source, source_incarnation) = workers.identity(source)?.clone();
    Some(PrefetchPlan {
        target: workers.worker_id(target)?.clone(),
        source,
        source_incarnation,
    })
}

/// Returns the source and the target, which are equal for a read from disk. `with_room` lists the
/// workers whose working set can take the session, and is empty if any can.
fn select_transfer<W: Copy + Eq>(
    holders: &[(W, Overlap)],
    with_room: &[W],
    block_size: u32,
) -> Option<(W, W)> {
    let in_memory = |overlap: &Overlap| overlap.total.saturating_sub(overlap.disk);
    let rank = |overlap: &Overlap| (overlap.total, in_memory(overlap));
    let (source, best) = holders.iter().max_by_key(|(_, overlap)| rank(overlap))?;
    let target = match with_room.first() {
        Some(first) if !with_room.contains(source) => *first,
        _ => *source,
    };

    let on_target = holders.iter().filter(|(worker, _)| *worker == target);
    let num_present = on_target.map(|(_, overlap)| in_memory(overlap)).max();
    let num_missing = best.total.saturating_sub(num_present.unwrap_or(0));
    (num_missing.saturating_mul(block_size) >= MIN_TRANSFER_TOKENS).then_some((*source, target))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::scenarios::fleet::full_overlap;

    fn on_disk(blocks: u32) -> Overlap {
        Overlap {
            device: 0,
            disk: blocks,
            ..full_overlap(blocks as usize)
        }
    }

    #[test]
    fn prefix_moves_only_to_a_worker_with_room_that_lacks_it() {
        let holders = [
            ('a', full_overlap(500)),
            ('b', full_overlap(100)),
            ('c', full_overlap(495)),
        ];

        assert_eq!(select_transfer(&holders, &['b'], 16), Some(('a', 'b')));
        assert_eq!(select_transfer(&holders, &['d'], 16), Some(('a', 'd')));
        assert_eq!(select_transfer(&holders, &['c'], 16), None);
        assert_eq!(select_transfer(&holders, &['b', 'a'], 16), None);
        assert_eq!(select_transfer(&holders, &[], 16), None);
    }

    #[test]
    fn disk_is_read_unless_a_peer_has_the_prefix_in_memory() {
        let holders = [('a', full_overlap(500)), ('b', on_disk(500))];

        assert_eq!(select_transfer(&holders[1..], &[], 16), Some(('b', 'b')));
        assert_eq!(select_transfer(&holders, &['b'], 16), Some(('a', 'b')));
        assert_eq!(select_transfer(&holders, &[], 16), None);
    }
}
