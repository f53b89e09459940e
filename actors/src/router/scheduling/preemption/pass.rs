//! Makes room for requests that wait behind lower priorities or behind a tenant over its share.
//!
//! A request waits either at a worker, which holds a few more than it can run, or in the router's
//! queue. In the second case it is dispatched past the admission thresholds, to the worker on which
//! the least work is lost.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use super::occupancy::{Occupant, WorkerOccupancy};
use super::victims::{Candidate, TenantShares, VictimRanks};
use crate::router::request::ReservationId;
use crate::router::scheduling::ledger::{Claim, Holdings, Resources};
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// How long a request waits for capacity to free up by itself.
const GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Workers that are considered for one queued request.
const MAX_WORKERS_PER_CLAIM: usize = 32;

/// Plans that one pass makes. Each sorts the requests on a worker.
const MAX_PLANS: usize = 2_048;

/// One round of preemption for one model version.
#[derive(Debug)]
pub(crate) struct PreemptionPass {
    shares: TenantShares,
    workers: BTreeMap<WorkerSlot, WorkerOccupancy>,
    ranks: VictimRanks,
    plans_left: Cell<usize>,
    pub(crate) victims: Vec<ReservationId>,
}

impl PreemptionPass {
    pub(crate) fn new(
        capacity: Resources,
        holdings: Holdings,
        workers: BTreeMap<WorkerSlot, WorkerOccupancy>,
    ) -> Self {
        let shares = TenantShares { capacity, holdings };
        let occupants = workers.values().flat_map(|worker| &worker.occupants);
        let preemptible = occupants.filter(|occupant| occupant.is_preemptible);
        Self {
            ranks: shares.rank(preemptible.map(|occupant| &occupant.claim)),
            plans_left: Cell::new(MAX_PLANS),
            shares,
            workers,
            victims: Vec::new(),
        }
    }

    /// Makes room for the requests that wait at workers.
    pub(crate) fn serve_dispatched(&mut self, workers: &WorkerTable, now: Duration) {
        let mut waiting = Vec::new();
        for (slot, worker) in &self.workers {
            // Without a backlog, a request that has no output is being prefilled.
            if workers.reports[*slot].waiting > 0 {
                let occupants = worker.occupants.iter();
                let overdue = occupants
                    .filter(|other| !other.has_started && now >= other.arrived_at + GRACE_PERIOD);
                let last = overdue.rev().take(workers.reports[*slot].waiting as usize);
                waiting.extend(last.map(|occupant| (occupant.id, *slot)));
            }
        }

        waiting.sort_unstable();
        for (id, slot) in waiting {
            let occupants = &self.workers[&slot].occupants;
            let Some(position) = occupants.iter().position(|other| other.id == id) else {
                continue;
            };

            let claim = occupants[position].claim.clone();
            self.shares.holdings.release(&claim);
            let victims = self.plan(workers, slot, position, &claim);
            let victims = victims.map(|victims| ids(&victims));
            self.shares.holdings.acquire(&claim);
            self.evict(slot, victims.unwrap_or_default());
        }
    }

    /// Returns whether a queued request has waited long enough, and outranks any running one.
    pub(crate) fn may_serve(&self, claim: &Claim, queue_time: Duration) -> bool {
        queue_time >= GRACE_PERIOD && self.shares.may_preempt(claim, &self.ranks)
    }

    /// Returns the `eligible` worker on which room for a queued request costs the least work, and the
    /// requests that must leave it.
    pub(crate) fn find_room(
        &self,
        claim: &Claim,
        workers: &WorkerTable,
        eligible: &[WorkerSlot],
    ) -> Option<(WorkerSlot, Vec<ReservationId>)> {
        let plans = eligible.iter().filter_map(|&slot| {
            let position = self.workers.get(&slot)?.occupants.len();
            let victims = self.plan(workers, slot, position, claim)?;
            let started = victims.iter().filter(|victim| victim.has_started);
            let lost_blocks: u64 = started.map(|victim| victim.claim.resources.blocks).sum();
            Some((lost_blocks, slot, ids(&victims)))
        });
        let (_, slot, victims) = plans.take(MAX_WORKERS_PER_CLAIM).min()?;
        Some((slot, victims))
    }

    /// Puts `occupant` on a worker in the place of `victims`.
    pub(crate) fn replace(
        &mut self,
        slot: WorkerSlot,
        victims: Vec<ReservationId>,
        occupant: Occupant,
    ) {
        self.evict(slot, victims);
        self.shares.holdings.acquire(&occupant.claim);
        self.workers
            .entry(slot)
            .or_default()
            .occupants
            .push(occupant);
    }

    /// Returns the requests that must leave a worker, or `None` if none must or too few may.
    fn plan(
        &self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        position: usize,
        claim: &Claim,
    ) -> Option<Vec<Candidate<'_>>> {
        if !self.shares.may_preempt(claim, &self.ranks) {
            return None;
        }
        self.plans_left.set(self.plans_left.get().checked_sub(1)?);

        let worker = self.workers.get(&slot)?;
        let shortfall = worker.shortfall(workers, slot, position, claim);
        if shortfall.is_zero() {
            return None;
        }
        let candidates = worker.candidates(position);
        self.shares.select_victims(claim, shortfall, candidates)
    }

    fn evict(&mut self, slot: WorkerSlot, victims: Vec<ReservationId>) {
        let Some(worker) = self.workers.get_mut(&slot) else {
            return;
        };
        let is_victim = |occupant: &mut Occupant| victims.contains(&occupant.id);
        for victim in worker.occupants.extract_if(.., is_victim) {
            self.shares.holdings.release(&victim.claim);
            worker.leaving = worker.leaving.plus(victim.held_on_worker());
        }
        self.victims.extend(victims);
    }
}

fn ids(victims: &[Candidate<'_>]) -> Vec<ReservationId> {
    victims.iter().map(|victim| victim.id).collect()
}
