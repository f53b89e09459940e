//! All tenants of one pool of workers: passes events to [each](super::tenant), and keeps suspects apart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_ids::{ModelId, WorkerId};
use starling_protocol::health::{ConfinedTenant, Fingerprint};

use super::attempt::{Attempt, Pool, RequestKey, Stage, TenantKey, Trust};
use super::deaths::{EngineDeaths, Loss, QUARANTINE_DURATION};
use super::outages::Exit;
use super::requests::Requests;
use super::shapes::IDLE_TIMEOUT;
use super::tenant::{Surroundings, Tenant, TenantVerdict, fingerprint_of};
use super::tenant_strikes::Strike;
use crate::catalog::snapshot::Catalog;

static NO_WORKERS: BTreeSet<WorkerId> = BTreeSet::new();

#[derive(Debug)]
pub(super) struct Tenants {
    pool: Pool,
    tenants: BTreeMap<TenantKey, Tenant>,
    /// Each model's routable workers in the pool, as of the last review.
    serving: BTreeMap<ModelId, BTreeSet<WorkerId>>,
    /// When each worker got the latest of the requests that it has run well.
    last_success: BTreeMap<WorkerId, Duration>,
    /// Whether a verdict may have changed since the last review.
    needs_review: bool,
}

impl Tenants {
    pub(super) fn new(pool: Pool) -> Self {
        Self {
            pool,
            tenants: BTreeMap::new(),
            serving: BTreeMap::new(),
            last_success: BTreeMap::new(),
            needs_review: false,
        }
    }

    pub(super) fn verdict(&self, key: &RequestKey, now: Duration) -> TenantVerdict {
        match self.tenants.get(&key.tenant) {
            Some(tenant) => tenant.verdict(&key.tenant, tenant.trust(key.shape, now), now),
            None => TenantVerdict::Anywhere,
        }
    }

    pub(super) fn serving(&self, model: &ModelId) -> Vec<WorkerId> {
        let workers = self.serving.get(model).into_iter().flatten();
        workers.cloned().collect()
    }

    pub(super) fn has_strikes(&self, key: &TenantKey) -> bool {
        let tenant = self.tenants.get(key);
        tenant.is_some_and(|tenant| !tenant.struck().is_empty())
    }

    /// Iterates over the workers on which suspect or confined tenants other than `key` run.
    pub(super) fn workers_of_others(&self, key: &TenantKey) -> impl Iterator<Item = &WorkerId> {
        self.others(key).flat_map(Tenant::usable_workers)
    }

    fn others(&self, key: &TenantKey) -> impl Iterator<Item = &Tenant> {
        let others = self.tenants.iter().filter(move |(other, _)| *other != key);
        others.map(|(_, tenant)| tenant)
    }

    pub(super) fn needs_review(&self) -> bool {
        self.needs_review
    }

    /// Returns how the rule treats the attempt in this pool.
    pub(super) fn record_dispatch(&mut self, attempt: &Attempt) -> Trust {
        let key = &attempt.key;
        let worker = &attempt.engine_in(self.pool).worker;
        let serving = self.serving.get(&key.tenant.model);
        let Some(serving) = serving.filter(|serving| serving.contains(worker)) else {
            return Trust::Exempt;
        };

        let tenant = self.tenants.entry(key.tenant.clone());
        let tenant = tenant.or_insert_with(|| Tenant::new(serving.len()));
        tenant.last_dispatch_at = attempt.dispatched_at;
        let trust = tenant.trust(key.shape, attempt.dispatched_at);
        if matches!(trust, Trust::Untested | Trust::Suspect) {
            tenant.begin_start(worker, attempt);
        }
        trust
    }

    /// Records that an attempt is decoding, or has ended without a failure.
    pub(super) fn record_success(&mut self, attempt: &Attempt, now: Duration) {
        let Some(tenant) = self.tenants.get_mut(&attempt.key.tenant) else {
            return;
        };

        let worker = &attempt.engine_in(self.pool).worker;
        tenant.shapes.record_success(attempt.key.shape, now);
        tenant.end_start(worker, attempt);

        // The frontend of a failing engine still renders.
        if !attempt.is_rendering {
            tenant.strikes.record_success(worker, attempt.dispatched_at);
            let last_success = self.last_success.entry(worker.clone()).or_default();
            *last_success = attempt.dispatched_at.max(*last_success);
        }
    }

    pub(super) fn withdraw_strikes(&mut self, key: &RequestKey) {
        if let Some(tenant) = self.tenants.get_mut(&key.tenant) {
            self.needs_review |= tenant.strikes.withdraw(key.fingerprint) && tenant.is_isolated();
        }
    }

    pub(super) fn record_loss(&mut self, attempt: &Attempt, loss: &Loss) {
        let trust = attempt.trust[self.pool as usize];
        if trust == Trust::Exempt || loss.engine != *attempt.engine_in(self.pool) {
            return;
        }

        if let Some(tenant) = self.tenants.get_mut(&attempt.key.tenant) {
            // A crash strikes a whole batch, and one review covers all of it.
            let worker = &loss.engine.worker;
            let was_usable = tenant.usable_workers().any(|it| it == worker);
            // A second strike also makes the request's first one count, on another worker.
            let is_new_evidence = !tenant.struck().contains(worker) || attempt.is_resumed;
            let strike = Strike::new(attempt, trust, loss.clone());
            let counts = tenant.strikes.record_loss(attempt.key.fingerprint, strike);
            self.needs_review |= was_usable || (counts && is_new_evidence);

            tenant.record_outage(Exit::Lost, Strike::new(attempt, trust, loss.clone()));
        }
    }

    pub(super) fn release(&mut self, attempt: &Attempt, deaths: &EngineDeaths, now: Duration) {
        let trust = attempt.trust[self.pool as usize];
        let tenant = self.tenants.get_mut(&attempt.key.tenant);
        let Some(tenant) = tenant.filter(|_| trust != Trust::Exempt) else {
            return;
        };

        let engine = attempt.engine_in(self.pool);
        tenant.end_start(&engine.worker, attempt);
        if attempt.stage != Stage::Ended
            && let Some(loss) = deaths.describe_loss(engine, attempt.dispatched_at, now)
        {
            let strike = Strike::new(attempt, trust, loss);
            if attempt.stage == Stage::Dispatched {
                tenant.strikes.record_cancellation(strike);
            } else {
                tenant.record_outage(Exit::Canceled, strike);
            }
        }
    }

    /// Confirms or drops strikes, updates the suspects, and returns the confinements that have begun.
    pub(super) fn review(
        &mut self,
        catalog: &Catalog,
        deaths: &EngineDeaths,
        requests: &Requests,
        now: Duration,
    ) -> Vec<ConfinedTenant> {
        self.needs_review = false;
        self.update_workers(catalog, now);

        // Cancellations are common, and so are deliberate restarts.
        let has_outlived = |Loss { engine, at, .. }: &Loss| {
            let stopping = catalog.draining.values().chain(catalog.paused.values());
            let last_success = self.last_success.get(&engine.worker);
            last_success.is_some_and(|success| success > at)
                || !(catalog.engines).contains_key(&(engine.worker.clone(), engine.incarnation))
                || (stopping.flat_map(|model| &model.workers)).any(|it| it.id == engine.worker)
        };

        let mut explained = BTreeSet::new();
        for tenant in self.tenants.values_mut() {
            tenant.strikes.review(deaths, has_outlived, now);
            explained.extend(tenant.explained_workers());
        }

        let mut suspects = Vec::new();
        self.tenants.retain(|key, tenant| {
            let serving = self.serving.get(&key.model).unwrap_or(&NO_WORKERS);
            tenant.outages.review(deaths, serving, has_outlived, now);
            tenant.outages.set_explained(&explained);
            tenant.count_strikes(serving, now);
            if tenant.is_isolated() {
                suspects.push(key.clone());
            }
            now < tenant.last_dispatch_at + IDLE_TIMEOUT
        });

        let suspects = suspects.iter();
        suspects
            .filter_map(|key| self.isolate(key, requests, now))
            .collect()
    }

    fn update_workers(&mut self, catalog: &Catalog, now: Duration) {
        self.serving.clear();
        for (card, worker) in catalog.workers() {
            if worker.role.can_decode() == (self.pool == Pool::Decode) {
                let serving = self.serving.entry(card.id.clone()).or_default();
                serving.insert(worker.id.clone());
            }
        }
        (self.last_success).retain(|_, at| now < *at + QUARANTINE_DURATION);
    }

    /// Updates a suspect's workers, and returns its confinement if that has begun.
    fn isolate(
        &mut self,
        key: &TenantKey,
        requests: &Requests,
        now: Duration,
    ) -> Option<ConfinedTenant> {
        let taken = self.others(key).flat_map(Tenant::workers);
        let taken = taken.chain(requests.workers_of_other_tenants(key));
        let confined = self.others(key).filter(|other| other.is_confined());
        let around = Surroundings {
            serving: self.serving.get(&key.model).unwrap_or(&NO_WORKERS),
            taken: taken.cloned().collect(),
            unsafe_workers: confined.flat_map(Tenant::workers).cloned().collect(),
            last_success: &self.last_success,
            has_quarantined_request: requests.has_quarantined_request(key),
        };

        let tenant = self.tenants.get_mut(key)?;
        let was_confined = tenant.is_confined();
        tenant.isolate(&around, now);
        tenant
            .describe_confinement(key, now)
            .filter(|_| !was_confined)
    }

    pub(super) fn confined(&self, now: Duration) -> impl Iterator<Item = ConfinedTenant> {
        let tenants = self.tenants.iter();
        tenants.filter_map(move |(key, tenant)| tenant.describe_confinement(key, now))
    }

    /// Forgets the strikes of the tenant with this fingerprint or of all. Returns the confined ones.
    pub(super) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<ConfinedTenant> {
        let mut cleared = Vec::new();
        for (key, tenant) in &mut self.tenants {
            if fingerprint.is_none_or(|wanted| wanted == fingerprint_of(key)) {
                cleared.extend(tenant.describe_confinement(key, now));
                tenant.forget_strikes();
            }
        }
        cleared
    }
}
