//! The invariants of an idle cluster. [`super::gateway`] checks those of individual requests.

use std::rc::Rc;
use std::time::Duration;

use starling_ids::Incarnation;
use starling_kv::index::CacheId;

use super::executor::timeout;
use super::history::{Invariant, Violation};
use super::node::Node;

fn ensure(
    holds: bool,
    invariant: Invariant,
    detail: impl FnOnce() -> String,
) -> Result<(), Violation> {
    holds.then_some(()).ok_or_else(|| Violation {
        invariant,
        detail: detail(),
    })
}

/// Returns the first invariant that does not hold yet. All nodes must be running.
pub(super) async fn check_idle(nodes: &[Rc<Node>]) -> Result<(), Violation> {
    let running: Vec<_> = nodes.iter().filter_map(|node| node.running()).collect();
    assert_eq!(running.len(), nodes.len());

    for (node, process) in nodes.iter().zip(&running) {
        let name = &node.name;
        if let Some(shard) = &*process.shard.borrow() {
            let core = shard.core.borrow();
            let held = [
                core.num_queued(),
                core.num_running(),
                core.num_reservations(),
            ];
            ensure(held == [0; 3], Invariant::ReservationsReturn, || {
                format!("{name} has {held:?} queued routes, running routes and reservations")
            })?;
        }

        if let Some(client) = &process.client {
            for (peer, peer_process) in nodes.iter().zip(&running) {
                let in_flight: u32 = (1..=peer_process.incarnation.0)
                    .map(|count| {
                        client
                            .in_flight
                            .get(&(peer.worker_id(), Incarnation(count)))
                    })
                    .sum();
                ensure(in_flight == 0, Invariant::ReservationsReturn, || {
                    format!("{name} counts {in_flight} requests on {}", peer.name)
                })?;
            }
        }
    }

    let mut caches = Vec::new();
    for (node, process) in nodes.iter().zip(&running) {
        let name = &node.name;
        let Some(worker) = process.worker.borrow().clone() else {
            continue;
        };
        let num_leases = worker.transfers.num_leases();
        ensure(num_leases == 0, Invariant::LeasesEnd, || {
            format!("{name} has {num_leases} leases")
        })?;

        let state = timeout(Duration::from_millis(1), worker.inspect()).await;
        let mut state = state.flatten().ok_or_else(|| Violation {
            invariant: Invariant::BlocksReturn,
            detail: format!("the engine of {name} is busy"),
        })?;
        let load = state.load;
        let held = [load.running, load.waiting, load.blocks_pinned];
        ensure(held == [0; 3], Invariant::BlocksReturn, || {
            format!("{name} has {held:?} running sequences, waiting sequences and pinned blocks")
        })?;

        state.cached.sort_unstable();
        caches.push((node.worker_id(), state.cached));
    }

    for (node, process) in nodes.iter().zip(&running) {
        let name = &node.name;
        let Some(handle) = &process.index else {
            continue;
        };
        for (worker, cached) in &caches {
            let mut indexed = handle.index.cached_blocks(worker, CacheId::default(), None);
            indexed.sort_unstable();
            ensure(indexed == *cached, Invariant::IndexConverges, || {
                let missing = cached.iter().filter(|hash| !indexed.contains(hash)).count();
                let stale = indexed.len() + missing - cached.len();
                format!("{name} lacks {missing} blocks of {worker} and lists {stale} evicted ones")
            })?;
        }

        let num_cached: usize = caches.iter().map(|(_, cached)| cached.len()).sum();
        let expected = (caches.len(), num_cached);
        let actual = (handle.num_synced_workers(), handle.num_entries());
        ensure(actual == expected, Invariant::IndexConverges, || {
            format!("{name} has {actual:?} healthy workers and entries; expected {expected:?}")
        })?;
    }

    Ok(())
}
