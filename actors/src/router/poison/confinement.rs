//! Chooses the workers of a confined tenant, by shuffle sharding (MacCárthaigh, "Workload isolation
//! using shuffle-sharding", 2019).
//!
//! An innocent tenant with requests on every worker is present at the same crashes as the one that
//! causes them. Each therefore keeps some workers that have not crashed, and different tenants keep
//! different ones. There, the innocent tenant's requests succeed and clear it. If there are too few
//! workers for that, the tenants take turns.

use std::collections::{BTreeMap, BTreeSet};

use starling_ids::{ModelId, WorkerId};

use crate::catalog::snapshot::Catalog;

/// How strongly a lost request points to its tenant as the cause of a crash, in ascending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// The request was running.
    #[default]
    Present,
    /// The request had just lost another engine.
    Repeated,
    /// The request had a new shape, ran in confinement, or is now in quarantine.
    Distrusted,
    /// The request had a constraint that has never worked.
    NewConstraint,
}

/// A worker whose engine may have died of a tenant's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Crash {
    pub(super) worker: WorkerId,
    pub(super) is_prefill: bool,
    /// The strongest of those requests' evidence.
    pub(super) evidence: Evidence,
}

/// The workers of a model that can replace each other: those that only prefill, or the others.
#[derive(Debug, Default)]
struct Pool<'a> {
    crashed: Vec<&'a WorkerId>,
    /// Serving workers that are not among `crashed`.
    intact: Vec<&'a WorkerId>,
    evidence: Evidence,
}

impl Pool<'_> {
    fn len(&self) -> usize {
        self.crashed.len() + self.intact.len()
    }

    fn half(&self) -> usize {
        (self.len() / 2).max(1)
    }

    /// One crash is too common to confine anyone, unless the next would take the last worker.
    fn has_lost_half(&self) -> bool {
        let is_urgent = self.evidence == Evidence::NewConstraint && self.len() == 2;
        self.crashed.len() >= self.half().max(if is_urgent { 1 } else { 2 })
    }

    /// Returns half of the workers and half of the rest, or the only other one if that seems safe.
    fn quota(&self) -> usize {
        let rest = self.len().saturating_sub(self.half());
        let is_last_safe = rest == 1 && self.evidence == Evidence::Present;
        self.half() + (rest / 2).max(is_last_safe.into())
    }
}

/// How far a tenant's untested requests may spread.
#[derive(Debug, Clone, Copy)]
pub(super) struct CanaryLimit {
    /// Half of the smallest pool.
    pub(super) num_workers: usize,
    /// Set for fewer than four workers, where any two requests that overlap would reach the limit.
    pub(super) is_only_for_constraints: bool,
}

/// A model's workers, given the crashes at which one tenant was present.
#[derive(Debug)]
pub(super) struct Exposure<'a>([Pool<'a>; 2]);

impl<'a> Exposure<'a> {
    pub(super) fn new(catalog: &'a Catalog, model: &ModelId, crashes: &'a [Crash]) -> Self {
        let workers = catalog.versions(model).flat_map(|(_, each)| &each.workers);
        let mut is_prefill: BTreeMap<_, _> = workers
            .map(|worker| (&worker.id, !worker.role.can_decode()))
            .collect();

        let mut pools = <[Pool<'_>; 2]>::default();
        for crash in crashes {
            let is_prefill = is_prefill.remove(&crash.worker).unwrap_or(crash.is_prefill);
            let pool = &mut pools[usize::from(is_prefill)];
            pool.crashed.push(&crash.worker);
            pool.evidence = crash.evidence.max(pool.evidence);
        }
        for (worker, is_prefill) in is_prefill {
            pools[usize::from(is_prefill)].intact.push(worker);
        }
        Self(pools)
    }

    /// Returns `None` if no pool has a worker to spare.
    pub(super) fn canary_limit(&self) -> Option<CanaryLimit> {
        let pools = self.0.iter().filter(|pool| pool.len() > 1);
        Some(CanaryLimit {
            num_workers: pools.map(Pool::half).min()?,
            is_only_for_constraints: self.0.iter().all(|pool| pool.half() == 1),
        })
    }

    pub(super) fn needs_confinement(&self) -> bool {
        self.0.iter().any(Pool::has_lost_half)
    }

    /// Returns the tenant's workers. Those of `previous` stay even if they crash, which bounds the
    /// damage. `taken` has the workers of the other confined tenants, once per tenant.
    pub(super) fn choose_workers(
        &self,
        previous: &[WorkerId],
        taken: &[&WorkerId],
    ) -> Vec<WorkerId> {
        let previous: BTreeSet<_> = previous.iter().collect();
        let least_used = |workers: &[&'a WorkerId]| {
            let mut workers = workers.to_vec();
            workers.sort_by_cached_key(|worker| taken.iter().filter(|it| *it == worker).count());
            workers
        };

        let chosen = self.0.iter().flat_map(|pool| {
            let crashed = least_used(&pool.crashed);
            let (first_half, other_crashed) = crashed.split_at(pool.half().min(crashed.len()));
            let mut intact = least_used(&pool.intact);
            if pool.evidence > Evidence::Present && intact.len() == 1 && !crashed.is_empty() {
                intact.retain(|last| previous.contains(last));
            }

            let mut ranked = [first_half, &intact, other_crashed].concat();
            ranked.sort_by_key(|worker| !previous.contains(worker));
            ranked.into_iter().take(pool.quota())
        });
        chosen.cloned().collect()
    }
}
