//! Bounds the share of a model's workers that one tenant can crash with different requests.
//!
//! Its [untested requests](super::canaries) reach only half of the workers. If [crashes that count
//! against it](super::losses) take half of the workers, it is [confined](super::confinement).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
use starling_ids::{ModelId, WorkerId};
use starling_protocol::health::{ConfinedTenant, Fingerprint, RequestShape};

use super::attempt::{Attempt, RequestKey, Stage, TenantKey};
use super::canaries::Canaries;
use super::confinement::{CanaryLimit, Crash, Evidence, Exposure};
use super::deaths::{EngineDeaths, Loss, MACHINE_LOSS_WINDOW, QUARANTINE_DURATION};
use super::losses::Losses;
use crate::catalog::snapshot::Catalog;

/// How long the shapes of an idle tenant are remembered.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Minimum age of a confinement before its crashes can be attributed to another tenant. Innocent
/// tenants look responsible too, until their retries succeed.
const MIN_CONFINEMENT: Duration = Duration::from_secs(10);
/// How long a tenant waits for workers of its own before it shares those of another.
const MAX_WAIT_FOR_WORKERS: Duration = Duration::from_secs(10);

/// Where a tenant's request may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantVerdict {
    Anywhere,
    /// The request is untested, and may only join the tenant's canaries on these workers.
    Canary(Arc<[WorkerId]>),
    /// The request must wait for a crash to be confirmed.
    Wait,
    Confined(Arc<[WorkerId]>),
    /// The tenant is confined, and none of its workers is serving.
    Refused(Box<ConfinedTenant>),
}

#[derive(Debug)]
struct Confinement {
    /// Empty while the tenant waits for another's confinement to end.
    workers: Arc<[WorkerId]>,
    since: Duration,
    has_serving_worker: bool,
    /// [`Losses::awaits_confirmation`] for the serving `workers` that decode. Requests then wait,
    /// because each further failure would extend the confinement.
    awaits_confirmation: bool,
}

#[derive(Debug, Default)]
struct Tenant {
    canaries: Canaries,
    losses: Losses,
    /// The crashes that count against the tenant, as of the last review.
    crashes: Vec<Crash>,
    confinement: Option<Confinement>,
    /// The workers of the latest confinement, while any loss is remembered. Another tenant's crashes
    /// can end a confinement for a moment, and the next must not expose further workers.
    last_workers: Arc<[WorkerId]>,
    last_dispatch_at: Duration,
}

impl Tenant {
    fn has_new_constraint(&self, shape: RequestShape) -> bool {
        shape.constraint.is_some() && self.canaries.shapes.is_new(shape)
    }

    fn evidence_against(&self, attempt: &Attempt) -> Evidence {
        let confinement = self.confinement.as_ref();
        let ran_confined = confinement.is_some_and(|it| it.since < attempt.dispatched_at);
        if self.has_new_constraint(attempt.key.shape) {
            Evidence::NewConstraint
        } else if ran_confined || self.canaries.shapes.is_new(attempt.key.shape) {
            Evidence::Distrusted
        } else {
            Evidence::Present
        }
    }

    fn describe(&self, key: &TenantKey, now: Duration) -> Option<ConfinedTenant> {
        let confinement = self.confinement.as_ref()?;
        let last_loss_at = self.losses.last_loss_at()?;
        let crashed = self.crashes.iter().map(|crash| crash.worker.clone());
        let time_left = (last_loss_at + QUARANTINE_DURATION).saturating_sub(now);
        Some(ConfinedTenant {
            fingerprint: fingerprint_of(key).to_string(),
            tenant: key.name.to_string(),
            model: key.model.clone(),
            crashed: crashed.collect(),
            confined_to: confinement.workers.to_vec(),
            expires_in_secs: time_left.as_secs(),
        })
    }
}

/// The canaries, crashes and confinements of all tenants of one router shard.
#[derive(Debug, Default)]
pub(super) struct Tenants {
    tenants: BTreeMap<TenantKey, Tenant>,
    /// Lacks the models that have a single worker.
    canary_limits: BTreeMap<ModelId, CanaryLimit>,
    /// When each worker got the latest of the requests that it has run well.
    last_success: BTreeMap<WorkerId, Duration>,
    /// Whether a loss may have changed a verdict since the last review.
    pub(super) needs_review: bool,
}

impl Tenants {
    pub(super) fn verdict(&self, key: &RequestKey, now: Duration) -> TenantVerdict {
        let Some(tenant) = self.tenants.get(&key.tenant) else {
            return TenantVerdict::Anywhere;
        };

        // A single crash incriminates only new constraints.
        let applies = tenant.crashes.len() > 1 || tenant.has_new_constraint(key.shape);
        match tenant.confinement.as_ref().filter(|_| applies) {
            Some(confinement) if confinement.awaits_confirmation => return TenantVerdict::Wait,
            Some(confinement) if confinement.has_serving_worker => {
                return TenantVerdict::Confined(confinement.workers.clone());
            }
            Some(confinement) if confinement.workers.is_empty() => return TenantVerdict::Wait,
            Some(confinement) => {
                let is_settled = now >= confinement.since + MACHINE_LOSS_WINDOW;
                let entry = is_settled.then(|| tenant.describe(&key.tenant, now));
                return entry.flatten().map_or(TenantVerdict::Wait, |entry| {
                    TenantVerdict::Refused(entry.into())
                });
            }
            None => {}
        }

        // Crashes shrink the fleet, which must not release the requests that wait.
        let is_suspect = tenant.canaries.has_waited
            || !tenant.crashes.is_empty()
            || tenant.has_new_constraint(key.shape);
        let limit = (self.canary_limits.get(&key.tenant.model))
            .filter(|limit| is_suspect || !limit.is_only_for_constraints)
            .map(|limit| limit.num_workers.saturating_sub(tenant.crashes.len()));
        match limit.and_then(|limit| tenant.canaries.restrict(key.shape, limit)) {
            Some(workers) => TenantVerdict::Canary(workers.into()),
            None => TenantVerdict::Anywhere,
        }
    }

    pub(super) fn has_crashes(&self, key: &TenantKey) -> bool {
        let tenant = self.tenants.get(key);
        tenant.is_some_and(|tenant| !tenant.crashes.is_empty())
    }

    pub(super) fn knows_shape(&self, key: &RequestKey) -> bool {
        let tenant = self.tenants.get(&key.tenant);
        tenant.is_some_and(|tenant| tenant.canaries.shapes.contains(key.shape))
    }

    /// Iterates over the workers of the other confined tenants, once per tenant.
    pub(super) fn workers_of_others(&self, key: &TenantKey) -> impl Iterator<Item = &WorkerId> {
        let others = self.tenants.iter().filter(move |(other, _)| *other != key);
        let confinements = others.filter_map(|(_, other)| other.confinement.as_ref());
        confinements.flat_map(|confinement| confinement.workers.iter())
    }

    /// Iterates over the workers whose crashes count against the other confined tenants.
    pub(super) fn crashes_of_others(&self, key: &TenantKey) -> impl Iterator<Item = &WorkerId> {
        let others = self.tenants.iter().filter(move |(other, _)| *other != key);
        let confined = others.filter(|(_, other)| other.confinement.is_some());
        confined.flat_map(|(_, other)| other.crashes.iter().map(|crash| &crash.worker))
    }

    pub(super) fn record_wait(&mut self, key: &TenantKey) {
        if let Some(tenant) = self.tenants.get_mut(key) {
            tenant.canaries.has_waited = true;
        }
    }

    pub(super) fn record_dispatch(&mut self, attempt: &Attempt) {
        let tenant = self.tenants.entry(attempt.key.tenant.clone()).or_default();
        tenant.last_dispatch_at = attempt.dispatched_at;
        tenant.canaries.record_dispatch(attempt);
    }

    /// Records that an attempt has reached `stage`. [`Stage::Ended`] stands for its completion.
    pub(super) fn record_success(&mut self, attempt: &Attempt, stage: Stage) {
        let worker = attempt.engine.worker.clone();
        let last_success = self.last_success.entry(worker).or_default();
        *last_success = attempt.dispatched_at.max(*last_success);

        if let Some(tenant) = self.tenants.get_mut(&attempt.key.tenant) {
            tenant.canaries.record_success(attempt);
            tenant.losses.record_success(attempt.key.fingerprint, stage);
        }
    }

    pub(super) fn record_rendering(&mut self, attempt: &Attempt) {
        if let Some(tenant) = self.tenants.get_mut(&attempt.key.tenant) {
            tenant.canaries.record_tested_shape(attempt);
            tenant
                .losses
                .record_success(attempt.key.fingerprint, Stage::Ended);
        }
    }

    /// Records that an engine failed while it ran `attempt`.
    pub(super) fn record_loss(&mut self, attempt: &Attempt, loss: Loss, is_prefill: bool) {
        let Some(tenant) = self.tenant_of(attempt) else {
            return;
        };

        let mut crashes = tenant.crashes.iter();
        let known = crashes.find(|crash| crash.worker == loss.engine.worker);
        let known = known.map(|crash| crash.evidence);
        let evidence = tenant.evidence_against(attempt);
        let evidence = (tenant.losses).record_loss(attempt, loss, is_prefill, evidence);
        self.needs_review |= known < Some(evidence);
    }

    pub(super) fn release(&mut self, attempt: &Attempt, deaths: &EngineDeaths, now: Duration) {
        let Some(tenant) = self.tenant_of(attempt) else {
            return;
        };

        tenant.canaries.release(attempt, now);
        if attempt.stage != Stage::Ended
            && let Some(loss) = deaths.describe_loss(&attempt.engine, attempt.dispatched_at, now)
        {
            let evidence = tenant.evidence_against(attempt);
            (tenant.losses).record_cancellation(attempt.stage, loss, evidence);
        }
    }

    pub(super) fn record_quarantine(&mut self, key: &RequestKey) {
        if let Some(tenant) = self.tenants.get_mut(&key.tenant) {
            tenant.losses.record_quarantine(key.fingerprint);
        }
    }

    /// Confirms or drops losses, updates the confinements, and returns those that have begun.
    pub(super) fn review(
        &mut self,
        catalog: &Catalog,
        deaths: &EngineDeaths,
        now: Duration,
    ) -> Vec<ConfinedTenant> {
        self.needs_review = false;
        self.canary_limits = (catalog.announced.iter())
            .filter_map(|model| {
                let limit = Exposure::new(catalog, model, &[]).canary_limit()?;
                Some((model.clone(), limit))
            })
            .collect();

        self.review_losses(catalog, deaths, now);
        self.attribute_crashes(catalog, now);

        let mut to_confine = Vec::new();
        for (key, tenant) in &mut self.tenants {
            if needs_confinement(catalog, key, &tenant.crashes) {
                to_confine.push(key.clone());
            } else {
                tenant.confinement = None;
            }
        }

        let begun = to_confine.iter();
        begun
            .filter_map(|key| self.confine(key, catalog, now))
            .collect()
    }

    fn review_losses(&mut self, catalog: &Catalog, deaths: &EngineDeaths, now: Duration) {
        self.last_success
            .retain(|_, at| now < *at + QUARANTINE_DURATION);

        // Cancellations are common, and so are deliberate restarts.
        let has_outlived = |Loss { engine, at, .. }: &Loss| {
            let stopping = catalog.draining.values().chain(catalog.paused.values());
            let last_success = self.last_success.get(&engine.worker);
            last_success.is_some_and(|success| success > at)
                || !(catalog.engines).contains_key(&(engine.worker.clone(), engine.incarnation))
                || (stopping.flat_map(|model| &model.workers)).any(|it| it.id == engine.worker)
        };

        self.tenants.retain(|_, tenant| {
            tenant.canaries.review(deaths, now);
            tenant.losses.review(deaths, has_outlived, now);
            now < tenant.last_dispatch_at + IDLE_TIMEOUT
        });
    }

    /// Updates each tenant's crashes. Where a tenant with many crashes has lost a distrusted request,
    /// other requests were bystanders.
    fn attribute_crashes(&mut self, catalog: &Catalog, now: Duration) {
        let is_explanation = |crash: &Crash| crash.evidence >= Evidence::Distrusted;
        let mut explained = BTreeSet::new();
        for (key, tenant) in &mut self.tenants {
            tenant.crashes.clear();
            if tenant.losses.is_empty() {
                tenant.last_workers = Arc::default();
                continue;
            }

            let serving = catalog.versions(&key.model).flat_map(|(_, it)| &it.workers);
            tenant.crashes = tenant.losses.crashes(&serving.map(|it| &it.id).collect());
            if needs_confinement(catalog, key, &tenant.crashes) {
                let explanations = tenant.crashes.iter().filter(|crash| is_explanation(crash));
                explained.extend(explanations.map(|crash| crash.worker.clone()));
            }
        }

        for tenant in self.tenants.values_mut() {
            let confinement = tenant.confinement.as_ref();
            let is_new = confinement.is_some_and(|it| now < it.since + MIN_CONFINEMENT);
            if is_new && tenant.losses.has_uncleared_requests() {
                continue;
            }

            let crashes = &mut tenant.crashes;
            crashes.retain(|crash| is_explanation(crash) || !explained.contains(&crash.worker));
        }
    }

    /// Begins or updates a confinement, and returns it if it has begun.
    fn confine(
        &mut self,
        key: &TenantKey,
        catalog: &Catalog,
        now: Duration,
    ) -> Option<ConfinedTenant> {
        let taken: Vec<_> = self.workers_of_others(key).collect();
        let tenant = self.tenants.get(key)?;
        let since = (tenant.confinement.as_ref()).map_or(now, |previous| previous.since);
        let mut workers = Exposure::new(catalog, &key.model, &tenant.crashes)
            .choose_workers(&tenant.last_workers, &taken);

        // On shared workers, the next crash would again count against both tenants.
        let is_shared = workers.iter().all(|worker| taken.contains(&worker));
        let may_wait = tenant.last_workers.is_empty() && now < since + MAX_WAIT_FOR_WORKERS;
        if is_shared && may_wait {
            workers.clear();
        }

        let serving: Vec<_> = (catalog.versions(&key.model))
            .flat_map(|(_, each)| &each.workers)
            .filter(|worker| worker.role.can_decode() && workers.contains(&worker.id))
            .map(|worker| &worker.id)
            .collect();
        let confinement = Confinement {
            has_serving_worker: !serving.is_empty(),
            awaits_confirmation: tenant.losses.awaits_confirmation(&serving),
            workers: workers.into(),
            since,
        };

        let tenant = self.tenants.get_mut(key)?;
        tenant.last_workers = confinement.workers.clone();
        let has_begun = tenant.confinement.replace(confinement).is_none();
        has_begun.then(|| tenant.describe(key, now))?
    }

    pub(super) fn confined(&self, now: Duration) -> impl Iterator<Item = ConfinedTenant> {
        let tenants = self.tenants.iter();
        tenants.filter_map(move |(key, tenant)| tenant.describe(key, now))
    }

    /// Forgets the crashes of the confined tenant with this fingerprint or of all, and returns them.
    pub(super) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<ConfinedTenant> {
        let mut cleared = Vec::new();
        for (key, tenant) in &mut self.tenants {
            let is_named = fingerprint.is_none_or(|wanted| wanted == fingerprint_of(key));
            if is_named && tenant.confinement.is_some() {
                cleared.extend(tenant.describe(key, now));
                tenant.losses = Losses::default();
                tenant.crashes.clear();
                tenant.confinement = None;
                tenant.last_workers = Arc::default();
            }
        }
        cleared
    }

    fn tenant_of(&mut self, attempt: &Attempt) -> Option<&mut Tenant> {
        let tenant = self.tenants.get_mut(&attempt.key.tenant);
        tenant.filter(|_| attempt.has_other_tenants)
    }
}

fn needs_confinement(catalog: &Catalog, key: &TenantKey, crashes: &[Crash]) -> bool {
    !crashes.is_empty() && Exposure::new(catalog, &key.model, crashes).needs_confinement()
}

/// Returns the name under which an operator can clear a confinement.
fn fingerprint_of(key: &TenantKey) -> Fingerprint {
    Fingerprint(FixedState::default().hash_one(key))
}
