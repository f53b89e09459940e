//! Computes how many sequence slots and KV blocks a worker must free to admit a request.

use std::time::Duration;

use super::victims::Candidate;
use crate::router::request::ReservationId;
use crate::router::scheduling::ledger::{Claim, Resources};
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// A request that is on a worker.
#[derive(Debug, Clone)]
pub(crate) struct Occupant {
    pub(crate) id: ReservationId,
    pub(crate) claim: Claim,
    pub(crate) arrived_at: Duration,
    pub(crate) has_started: bool,
    pub(crate) is_preemptible: bool,
}

impl Occupant {
    /// Returns what the request adds to the worker's load report. It has no blocks while it waits.
    pub(crate) fn held_on_worker(&self) -> Resources {
        let resources = self.claim.resources;
        Resources {
            blocks: if self.has_started {
                resources.blocks
            } else {
                0
            },
            ..resources
        }
    }
}

/// The requests on one worker, in the order of dispatch.
#[derive(Debug, Default)]
pub(crate) struct WorkerOccupancy {
    pub(crate) occupants: Vec<Occupant>,
    /// The resources of preempted requests that the worker's last load report still includes.
    pub(crate) leaving: Resources,
}

impl WorkerOccupancy {
    /// Returns what `claim` lacks when the first `position` occupants go before it.
    pub(crate) fn shortfall(
        &self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        position: usize,
        claim: &Claim,
    ) -> Resources {
        let limits = workers.limits[slot];
        let (ahead, behind) = self.occupants.split_at(position);

        // Reports include the requests of other routers, and count a shared prefix only once.
        let mut used = Resources {
            sequences: workers.in_flight(slot).into(),
            blocks: workers.reports[slot].blocks_pinned.into(),
        };
        used = used.minus(self.leaving);
        for occupant in behind {
            used.sequences = used
                .sequences
                .saturating_sub(occupant.claim.resources.sequences);
        }
        let waiting = ahead.iter().rev().filter(|occupant| !occupant.has_started);
        let num_waiting = workers
            .in_flight(slot)
            .saturating_sub(workers.reports[slot].running);
        for occupant in waiting.take(num_waiting as usize) {
            used.blocks += occupant.claim.resources.blocks;
        }

        // A limit of zero is unknown.
        let limit = |limit: u32| if limit == 0 { u64::MAX } else { limit.into() };
        used.plus(claim.resources).minus(Resources {
            sequences: limit(limits.max_num_seqs),
            blocks: limit(limits.kv_blocks),
        })
    }

    /// Returns the preemptible requests among the first `position`.
    pub(crate) fn candidates(&self, position: usize) -> Vec<Candidate<'_>> {
        let ahead = self.occupants[..position].iter();
        let candidates = ahead.filter(|occupant| occupant.is_preemptible);
        candidates
            .map(|occupant| Candidate {
                id: occupant.id,
                claim: &occupant.claim,
                has_started: occupant.has_started,
            })
            .collect()
    }
}
