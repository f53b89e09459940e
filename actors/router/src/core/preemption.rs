//! Makes room for requests that wait behind lower priorities or behind a tenant over its share.
//!
//! A request waits either at a worker, which holds a few more than it can run, or in the router's
//! queue. In the second case it is dispatched past the admission thresholds, to the worker on which
//! the least work is lost. [`crate::preemption`] decides who yields.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use super::decision::RoutingDecision;
use super::dispatch::{CacheIndex, Schedulable, select_worker};
use super::model_router::ModelRouter;
use crate::preemption::{
    Candidate, Claim, Occupant, Resources, TenantShares, VictimRanks, WorkerOccupancy,
};
use crate::queue::{FairQueue, QueueEntry};
use crate::request::{Placement, ReservationId, SchedulingRequest};
use crate::workers::table::{WorkerSlot, WorkerTable};

/// How long a request waits for capacity to free up by itself.
const GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Queued requests that one pass considers.
const MAX_QUEUED_CLAIMS: usize = 32;
/// Workers that are considered for one queued request.
const MAX_WORKERS_PER_CLAIM: usize = 32;

/// Plans that one pass makes. Each sorts the requests on a worker.
const MAX_PLANS: usize = 2_048;

/// One round of preemption for one model version.
#[derive(Debug)]
pub(super) struct PreemptionPass {
    shares: TenantShares,
    workers: BTreeMap<WorkerSlot, WorkerOccupancy>,
    ranks: VictimRanks,
    plans_left: Cell<usize>,
    pub(super) victims: Vec<ReservationId>,
}

impl PreemptionPass {
    pub(super) fn new(router: &ModelRouter, now: Duration) -> Self {
        let limits = router.workers().limits.iter();
        let decoding = limits.filter(|limits| limits.role.can_decode());
        let capacity = decoding.fold(Resources::default(), |sum, limits| {
            sum.plus(Resources {
                sequences: limits.max_num_seqs.into(),
                blocks: limits.kv_blocks.into(),
            })
        });

        let workers = router.occupancy(now);
        let mut shares = TenantShares::new(capacity);
        let occupants = workers.values().flat_map(|worker| &worker.occupants);
        occupants
            .clone()
            .for_each(|occupant| shares.acquire(&occupant.claim));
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
    pub(super) fn serve_dispatched(&mut self, workers: &WorkerTable, now: Duration) {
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
            self.shares.release(&claim);
            let victims = self.plan(workers, slot, position, &claim);
            let victims = victims.map(|victims| ids(&victims));
            self.shares.acquire(&claim);
            self.evict(slot, victims.unwrap_or_default());
        }
    }

    /// Dispatches the queued requests for which room can be made, and returns them.
    pub(super) fn serve_queued<T: Schedulable>(
        &mut self,
        queue: &mut FairQueue<T>,
        router: &mut ModelRouter,
        caches: &impl CacheIndex,
        now: Duration,
    ) -> Vec<(QueueEntry<T>, RoutingDecision)> {
        let mut dispatched = Vec::new();
        for _ in 0..MAX_QUEUED_CLAIMS {
            let Some(entry_id) = queue.peek_by_priority(now) else {
                break;
            };
            let decision = queue.get(entry_id).and_then(|entry| {
                let request = SchedulingRequest {
                    exclusions_recorded: true,
                    ..entry.payload.scheduling_request()
                };
                let queue_time = now.saturating_sub(entry.enqueued_at);
                (queue_time >= GRACE_PERIOD)
                    .then(|| self.place(request, queue_time, router, caches, now))?
            });

            let Some(decision) = decision else {
                queue.suspend_tenant(entry_id);
                continue;
            };
            if let Some(entry) = queue.dequeue_with_cost(entry_id, decision.prefill_tokens, now) {
                let queue_time = now.saturating_sub(entry.enqueued_at);
                router.record_queue_time(decision.reservation, queue_time, entry.queue_reason);
                dispatched.push((entry, decision));
            }
        }

        queue.unpark_all();
        dispatched
    }

    fn place(
        &mut self,
        request: SchedulingRequest<'_>,
        queue_time: Duration,
        router: &mut ModelRouter,
        caches: &impl CacheIndex,
        now: Duration,
    ) -> Option<RoutingDecision> {
        // A migrating request is running already.
        let claim = router
            .claim(&request)
            .filter(|_| request.migration_source.is_none())
            .filter(|claim| self.shares.may_preempt(claim, &self.ranks))?;
        let eligible = router.workers_for_preemption(&request);

        let plans = eligible.into_iter().filter_map(|slot| {
            let position = self.workers.get(&slot)?.occupants.len();
            let victims = self.plan(router.workers(), slot, position, &claim)?;
            let started = victims.iter().filter(|victim| victim.has_started);
            let lost_blocks: u64 = started.map(|victim| victim.claim.resources.blocks).sum();
            Some((lost_blocks, slot, ids(&victims)))
        });
        let (_, slot, victims) = plans.take(MAX_WORKERS_PER_CLAIM).min()?;

        let request = SchedulingRequest {
            placement: Placement::On(slot),
            ..request
        };
        let overlaps = caches.overlaps(request.hashes, request.prompt_tokens);
        let decision = select_worker(router, caches, request, queue_time, &overlaps, now)?;

        self.evict(slot, victims);
        self.shares.acquire(&claim);
        self.workers.get_mut(&slot)?.occupants.push(Occupant {
            id: decision.reservation,
            claim,
            arrived_at: now,
            has_started: false,
            is_preemptible: false,
        });
        Some(decision)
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
            self.shares.release(&victim.claim);
            worker.leaving = worker.leaving.plus(victim.held_on_worker());
        }
        self.victims.extend(victims);
    }
}

fn ids(victims: &[Candidate<'_>]) -> Vec<ReservationId> {
    victims.iter().map(|victim| victim.id).collect()
}
