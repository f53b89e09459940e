//! The crash rule for one tenant in one pool of workers.
//!
//! Untested requests reach half of the workers before any crash is known. Strikes on that half make
//! the tenant a suspect, which gets a further quarter and no more. That is the bound: three quarters.
//!
//! A busy innocent tenant is present at the same crashes as the one that causes them, so both become
//! suspects. They get different quarters. There the innocent tenant's requests succeed, which withdraws
//! its strikes, while the other's crash engines again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::quality::FixedState;
use starling_ids::{RequestId, WorkerId};
use starling_protocol::health::{ConfinedTenant, Fingerprint, RequestShape};

use super::ISOLATION_TIMEOUT;
use super::attempt::{Attempt, TenantKey, Trust};
use super::deaths::QUARANTINE_DURATION;
use super::outages::{Exit, Outages};
use super::shapes::TestedShapes;
use super::tenant_strikes::{Strike, TenantStrikes};

/// In a smaller pool, one worker is half. Any two overlapping requests would reach the limit, and any
/// crash would make suspects. The rule then covers only the riskiest requests: untested constraints.
const MIN_POOL_SIZE: usize = 4;

/// Where a tenant's request may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantVerdict {
    Anywhere,
    /// The request is untested, and the tenant has already put these workers at risk.
    Untested(Vec<WorkerId>),
    /// The tenant is a suspect or confined.
    Only(Vec<WorkerId>),
    /// The tenant is a suspect, and waits for workers of its own or for a crash to be confirmed.
    Wait,
    /// The tenant is confined, and none of its workers is serving.
    Refused(Box<ConfinedTenant>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Suspect,
    Confined,
}

/// The workers of a tenant that has strikes on half of them.
#[derive(Debug)]
struct Isolation {
    status: Status,
    since: Duration,
    /// The half of the workers whose strikes made the tenant a suspect.
    half: Vec<WorkerId>,
    /// The further workers that the tenant has to itself. Empty while it waits for some.
    quarter: Vec<WorkerId>,
    /// Those of `half` and `quarter` that can take a request now.
    usable: Vec<WorkerId>,
}

impl Isolation {
    fn workers(&self) -> impl Iterator<Item = &WorkerId> {
        self.half.iter().chain(&self.quarter)
    }

    /// Returns whether the strike's attempt was routed under this isolation.
    fn covers(&self, strike: &Strike) -> bool {
        strike.trust == Trust::Suspect && self.since <= strike.loss.dispatched_at
    }
}

/// What a suspect tenant's workers depend on, besides its own strikes.
pub(super) struct Surroundings<'a> {
    pub(super) serving: &'a BTreeSet<WorkerId>,
    /// The workers of the other suspects, tenants and requests alike.
    pub(super) taken: BTreeSet<WorkerId>,
    /// Those of `taken` that belong to a confined tenant.
    pub(super) unsafe_workers: BTreeSet<WorkerId>,
    /// When each worker got the latest of the requests that it has run well.
    pub(super) last_success: &'a BTreeMap<WorkerId, Duration>,
    pub(super) has_quarantined_request: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tenant {
    pub(super) strikes: TenantStrikes,
    pub(super) outages: Outages,
    pub(super) shapes: TestedShapes,
    pub(super) last_dispatch_at: Duration,
    /// The size of the pool. It does not shrink while the tenant may be the reason.
    num_workers: usize,
    /// The workers with strikes, as of the last review.
    struck: BTreeSet<WorkerId>,
    /// The untested and suspect attempts that are not yet decoding, by request and time of dispatch.
    starting: BTreeMap<WorkerId, BTreeSet<(RequestId, Duration)>>,
    isolation: Option<Isolation>,
}

impl Tenant {
    pub(super) fn new(num_workers: usize) -> Self {
        Self {
            num_workers,
            ..Self::default()
        }
    }

    fn half(&self) -> usize {
        (self.num_workers / 2).max(1)
    }

    pub(super) fn trust(&self, shape: RequestShape, now: Duration) -> Trust {
        // One healthy request must not earn a burst, so a shape has to work once per exposed worker.
        let is_untested = self.shapes.is_untested(shape, self.half(), now);
        let is_risky = is_untested && shape.constraint.is_some();
        let min_pool_size = if is_risky { 2 } else { MIN_POOL_SIZE };

        if self.num_workers < min_pool_size {
            Trust::Exempt
        } else if self.isolation.is_some() {
            Trust::Suspect
        } else if is_untested {
            Trust::Untested
        } else {
            Trust::Tested
        }
    }

    pub(super) fn verdict(&self, key: &TenantKey, trust: Trust, now: Duration) -> TenantVerdict {
        match (trust, &self.isolation) {
            (Trust::Untested, _) => {
                let at_risk: BTreeSet<_> = self.workers_at_risk().collect();
                if at_risk.len() < self.half() {
                    return TenantVerdict::Anywhere;
                }
                TenantVerdict::Untested(at_risk.into_iter().cloned().collect())
            }
            (Trust::Suspect, Some(isolation)) if !isolation.usable.is_empty() => {
                TenantVerdict::Only(isolation.usable.clone())
            }
            (Trust::Suspect, _) => {
                let is_settled = self.strikes.unconfirmed_workers().next().is_none();
                match self.describe_confinement(key, now) {
                    Some(entry) if is_settled => TenantVerdict::Refused(entry.into()),
                    _ => TenantVerdict::Wait,
                }
            }
            (Trust::Exempt | Trust::Tested, _) => TenantVerdict::Anywhere,
        }
    }

    /// Iterates, with repeats, over the workers that the tenant may have crashed or be about to.
    fn workers_at_risk(&self) -> impl Iterator<Item = &WorkerId> {
        let canceled = (self.strikes.canceled()).filter(|it| it.trust == Trust::Untested);
        (self.starting.keys().chain(&self.struck)).chain(canceled.map(Strike::worker))
    }

    pub(super) fn struck(&self) -> &BTreeSet<WorkerId> {
        &self.struck
    }

    /// Returns whether the tenant is a suspect or confined.
    pub(super) fn is_isolated(&self) -> bool {
        self.isolation.is_some()
    }

    pub(super) fn is_confined(&self) -> bool {
        (self.isolation.as_ref()).is_some_and(|it| it.status == Status::Confined)
    }

    /// Iterates over the workers that the tenant is limited to.
    pub(super) fn workers(&self) -> impl Iterator<Item = &WorkerId> {
        self.isolation.iter().flat_map(Isolation::workers)
    }

    /// Iterates over those of [`Self::workers`] that get the tenant's requests now.
    pub(super) fn usable_workers(&self) -> impl Iterator<Item = &WorkerId> {
        self.isolation.iter().flat_map(|it| &it.usable)
    }

    pub(super) fn begin_start(&mut self, worker: &WorkerId, attempt: &Attempt) {
        let attempts = self.starting.entry(worker.clone()).or_default();
        attempts.insert((attempt.request, attempt.dispatched_at));
    }

    pub(super) fn end_start(&mut self, worker: &WorkerId, attempt: &Attempt) {
        if let Some(attempts) = self.starting.get_mut(worker) {
            attempts.remove(&(attempt.request, attempt.dispatched_at));
            if attempts.is_empty() {
                self.starting.remove(worker);
            }
        }
    }

    /// In a small pool two crashes are most of it, so an operator's kills would soon add up.
    pub(super) fn record_outage(&mut self, exit: Exit, strike: Strike) {
        if self.num_workers >= MIN_POOL_SIZE {
            self.outages.record(exit, strike);
        }
    }

    /// Returns the workers with strikes of the tenant's requests, if those alone make it a suspect.
    pub(super) fn explained_workers(&self) -> BTreeSet<WorkerId> {
        let mut workers = self.workers_with_request_strikes();
        if workers.len() < self.half() {
            workers.clear();
        }
        workers
    }

    fn workers_with_request_strikes(&self) -> BTreeSet<WorkerId> {
        self.strikes.iter().map(|it| it.worker().clone()).collect()
    }

    fn all_strikes(&self) -> impl Iterator<Item = &Strike> {
        self.strikes.iter().chain(self.outages.strikes())
    }

    /// Counts the strikes, and makes the tenant a suspect or ends that.
    pub(super) fn count_strikes(&mut self, serving: &BTreeSet<WorkerId>, now: Duration) {
        self.struck = self.workers_with_request_strikes();

        let known = serving
            .iter()
            .chain(&self.struck)
            .chain(self.outages.workers());
        let num_workers = BTreeSet::from_iter(known).len();
        let is_at_rest = self.workers_at_risk().next().is_none();
        if is_at_rest || num_workers > self.num_workers {
            self.num_workers = num_workers;
        }

        // Every busy tenant has outages, so they have no effect until they make it a suspect.
        let all: BTreeSet<_> = self.all_strikes().map(|it| it.worker().clone()).collect();
        if all.len() >= self.half() {
            self.struck = all;
        }

        if self.struck.len() < self.half() {
            self.isolation = None;
        } else if self.isolation.is_none() {
            self.isolation = Some(Isolation {
                status: Status::Suspect,
                since: now,
                half: self.struck.iter().take(self.half()).cloned().collect(),
                quarter: Vec::new(),
                usable: Vec::new(),
            });
        }
    }

    /// Convicts a suspect or not, and updates its workers.
    pub(super) fn isolate(&mut self, around: &Surroundings<'_>, now: Duration) {
        let Some(mut isolation) = self.isolation.take() else {
            return;
        };

        let is_repeat = |strike: &Strike| isolation.covers(strike) && strike.loss.is_confirmed();
        let is_guilty = around.has_quarantined_request || self.all_strikes().any(is_repeat);
        isolation.status = if is_guilty {
            Status::Confined
        } else {
            Status::Suspect
        };

        let unconfirmed: BTreeSet<_> = self.strikes.unconfirmed_workers().collect();
        let is_up = |it: &WorkerId| around.serving.contains(it) && !unconfirmed.contains(it);

        let may_share = now >= isolation.since + ISOLATION_TIMEOUT;
        let quota = (self.num_workers * 3 / 4).saturating_sub(isolation.half.len());
        let mut quarter = self.keep_quarter(&isolation, is_up);
        let mut candidates: Vec<_> = (around.serving.iter())
            .filter(|it| is_up(it) && !isolation.half.contains(it) && !quarter.contains(it))
            .collect();
        candidates.sort_by_cached_key(|it| {
            let is_unsafe = around.unsafe_workers.contains(*it) || self.struck.contains(*it);
            (is_unsafe, Reverse(around.last_success.get(*it)))
        });
        let free = candidates.iter().filter(|it| !around.taken.contains(**it));
        let free = free.take(quota.saturating_sub(quarter.len()));
        quarter.extend(free.map(|it| (*it).clone()));
        if quarter.is_empty() && may_share {
            quarter.extend(candidates.into_iter().take(quota).cloned());
        }

        // If a suspect ran on a worker that it shares, a crash there would convict it for the other's
        // request. For the same reason, a suspect that waits for its quarter runs nowhere.
        let mut usable: Vec<_> = quarter.iter().filter(|it| is_up(it)).cloned().collect();
        let has_quarter = quota == 0 || !quarter.is_empty();
        let takes_shared = is_guilty || (may_share && usable.is_empty());
        let is_own = |worker: &WorkerId| has_quarter && !around.taken.contains(worker);
        let half = isolation.half.iter().filter(|it| is_up(it));
        usable.extend(half.filter(|it| takes_shared || is_own(it)).cloned());

        isolation.quarter = quarter;
        isolation.usable = usable;
        self.isolation = Some(isolation);
    }

    /// Returns the workers that stay in the tenant's quarter. One that is down is replaced, unless the
    /// tenant may have crashed it in isolation: replacing those would give up the bound.
    fn keep_quarter(
        &self,
        isolation: &Isolation,
        is_up: impl Fn(&WorkerId) -> bool,
    ) -> Vec<WorkerId> {
        let strikes = self.all_strikes().chain(self.strikes.canceled());
        let used = strikes.filter(|strike| isolation.covers(strike));
        let used: BTreeSet<_> = (used.map(Strike::worker))
            .chain(self.starting.keys())
            .collect();

        let quarter = isolation.quarter.iter();
        (quarter.filter(|worker| is_up(worker) || used.contains(*worker)))
            .cloned()
            .collect()
    }

    pub(super) fn describe_confinement(
        &self,
        key: &TenantKey,
        now: Duration,
    ) -> Option<ConfinedTenant> {
        if !self.is_confined() {
            return None;
        }

        let last_strike_at = self.all_strikes().map(|strike| strike.loss.at).max()?;
        let time_left = (last_strike_at + QUARANTINE_DURATION).saturating_sub(now);
        Some(ConfinedTenant {
            fingerprint: fingerprint_of(key).to_string(),
            tenant: key.name.to_string(),
            model: key.model.clone(),
            crashed: self.struck.iter().cloned().collect(),
            confined_to: self.workers().cloned().collect(),
            expires_in_secs: time_left.as_secs(),
        })
    }

    pub(super) fn forget_strikes(&mut self) {
        self.strikes = TenantStrikes::default();
        self.outages = Outages::default();
        self.struck.clear();
        self.isolation = None;
    }
}

/// Returns the name under which an operator can clear a confinement.
pub(super) fn fingerprint_of(key: &TenantKey) -> Fingerprint {
    Fingerprint(FixedState::default().hash_one(key))
}
