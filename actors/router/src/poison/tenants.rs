//! Bounds the share of a model's workers that one tenant can crash with different requests.
//!
//! Before any crash, requests of a [shape](RequestShape) that the tenant has not run before, and
//! those of its first burst, are *canaries*: they reach at most half of the workers at a time, and
//! the others wait until one is decoding.
//!
//! Afterwards, a crash counts against a tenant until each request that it lost there has run well
//! elsewhere. A tenant with crashes on half of the workers is [confined](super::confinement).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
use starling_ids::{ModelId, RequestId, WorkerId};
use starling_protocol::health::{ConfinedTenant, Fingerprint, RequestShape};

use super::QUARANTINE_DURATION;
use super::attempt::{Attempt, RequestKey, Stage, TenantKey};
use super::confinement::{Crash, Exposure};
use super::deaths::{CONFIRMATION_TIMEOUT, EngineDeaths, Loss, MACHINE_LOSS_WINDOW};
use super::shapes::TestedShapes;
use crate::catalog::Catalog;

/// A canary that is this slow to decode no longer holds up other requests.
const CANARY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a canceled canary keeps its place, so that a crash can show.
const CANCELED_CANARY_TIMEOUT: Duration = Duration::from_secs(2);
/// A tenant's further lost requests are recorded as anonymous.
const MAX_LOST_REQUESTS: usize = 4_096;
/// A request that has lost this many engines is cleared only by its completion.
const REPEATED_LOSSES: usize = 3;
/// How long the shapes of an idle tenant are remembered.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Where a tenant's request may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantVerdict {
    Anywhere,
    /// The request must wait for the tenant's canaries, or for a crash to be confirmed.
    Wait,
    Confined(Arc<[WorkerId]>),
    /// The tenant is confined, and none of its workers is serving.
    Refused(Box<ConfinedTenant>),
}

#[derive(Debug)]
struct Canary {
    request: RequestId,
    dispatched_at: Duration,
    until: Duration,
}

impl Canary {
    fn is_of(&self, attempt: &Attempt) -> bool {
        self.request == attempt.request && self.dispatched_at == attempt.dispatched_at
    }
}

#[derive(Debug)]
struct LostRequest {
    loss: Loss,
    is_prefill: bool,
    /// Whether the request had a new shape, ran in confinement, or is now in quarantine. It then
    /// explains the crash better than the requests of other tenants.
    is_distrusted: bool,
    /// Whether the request had just lost another engine.
    is_repeat: bool,
    /// Whether the client left first. The loss then counts only once it is confirmed.
    was_canceled: bool,
    /// Whether the request has since run well on another worker.
    is_cleared: bool,
}

impl LostRequest {
    fn counts(&self) -> bool {
        !self.is_cleared && (self.loss.confirmed_at.is_some() || !self.was_canceled)
    }
}

#[derive(Debug)]
struct Confinement {
    workers: Arc<[WorkerId]>,
    since: Duration,
    has_serving_worker: bool,
}

#[derive(Debug, Default)]
struct Tenant {
    /// The shapes that have reached [`Stage::Decoding`] or completed.
    shapes: TestedShapes,
    /// Whether a request has waited for canaries.
    has_waited: bool,
    /// Whether a canary has succeeded since then. Only new shapes are canaries afterwards.
    may_burst: bool,
    canaries: Vec<Canary>,
    /// Canceled requests have no fingerprint here, so nothing clears them.
    lost: BTreeMap<Option<Fingerprint>, BTreeMap<WorkerId, LostRequest>>,
    /// The crashes that count against the tenant, as of the last review.
    crashes: Vec<Crash>,
    confinement: Option<Confinement>,
    last_dispatch_at: Duration,
}

impl Tenant {
    fn needs_canary(&self, shape: RequestShape) -> bool {
        !self.may_burst || self.shapes.is_new(shape)
    }

    fn lost_requests(&self) -> impl Iterator<Item = &LostRequest> {
        let all = self.lost.values().flat_map(BTreeMap::values);
        all.filter(|lost| lost.counts())
    }

    fn distrusted_workers(&self) -> impl Iterator<Item = &WorkerId> {
        let distrusted = self.lost_requests().filter(|lost| lost.is_distrusted);
        distrusted.map(|lost| &lost.loss.engine.worker)
    }

    /// Returns one crash per worker. On an `explained` worker, only distrusted requests count.
    fn list_crashes(&self, explained: &BTreeSet<WorkerId>) -> Vec<Crash> {
        let mut crashes = BTreeMap::new();
        for lost in self.lost_requests() {
            let worker = &lost.loss.engine.worker;
            if lost.is_distrusted || !explained.contains(worker) {
                let crash = crashes.entry(worker).or_insert_with(|| Crash {
                    worker: worker.clone(),
                    is_prefill: lost.is_prefill,
                    is_incriminating: false,
                });
                crash.is_incriminating |= lost.is_distrusted || lost.is_repeat;
            }
        }
        crashes.into_values().collect()
    }

    fn describe(&self, key: &TenantKey, now: Duration) -> Option<ConfinedTenant> {
        let confinement = self.confinement.as_ref()?;
        let last_loss_at = self.lost_requests().map(|lost| lost.loss.at).max()?;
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
    max_canaries: BTreeMap<ModelId, usize>,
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

        // A single crash incriminates only new shapes.
        let applies = tenant.crashes.len() > 1 || tenant.shapes.is_new(key.shape);
        match tenant.confinement.as_ref().filter(|_| applies) {
            Some(confinement) if confinement.has_serving_worker => {
                return TenantVerdict::Confined(confinement.workers.clone());
            }
            Some(confinement) => {
                let is_settled = now >= confinement.since + MACHINE_LOSS_WINDOW;
                let entry = is_settled.then(|| tenant.describe(&key.tenant, now));
                return entry.flatten().map_or(TenantVerdict::Wait, |entry| {
                    TenantVerdict::Refused(entry.into())
                });
            }
            None => {}
        }

        let canaries = tenant.canaries.iter().filter(|canary| now < canary.until);
        let num_canaries = canaries.count();
        let limit = self.max_canaries.get(&key.tenant.model);
        let is_at_limit = limit.is_some_and(|limit| num_canaries + tenant.crashes.len() >= *limit);
        if num_canaries > 0 && is_at_limit && tenant.needs_canary(key.shape) {
            TenantVerdict::Wait
        } else {
            TenantVerdict::Anywhere
        }
    }

    pub(super) fn knows_shape(&self, key: &RequestKey) -> bool {
        let tenant = self.tenants.get(&key.tenant);
        tenant.is_some_and(|tenant| tenant.shapes.contains(key.shape))
    }

    /// Iterates over the workers of the other confined tenants, once per tenant.
    pub(super) fn workers_of_others(&self, key: &TenantKey) -> impl Iterator<Item = &WorkerId> {
        let others = self.tenants.iter().filter(move |(other, _)| *other != key);
        let confinements = others.filter_map(|(_, other)| other.confinement.as_ref());
        confinements.flat_map(|confinement| confinement.workers.iter())
    }

    pub(super) fn record_wait(&mut self, key: &TenantKey) {
        if let Some(tenant) = self.tenants.get_mut(key) {
            tenant.has_waited = true;
        }
    }

    pub(super) fn record_dispatch(&mut self, attempt: &Attempt) {
        let tenant = self.tenants.entry(attempt.key.tenant.clone()).or_default();
        tenant.last_dispatch_at = attempt.dispatched_at;
        tenant.shapes.advance_to(attempt.dispatched_at);
        if attempt.has_other_tenants && tenant.needs_canary(attempt.key.shape) {
            tenant.canaries.push(Canary {
                request: attempt.request,
                dispatched_at: attempt.dispatched_at,
                until: attempt.dispatched_at + CANARY_TIMEOUT,
            });
        }
    }

    /// Records that an attempt has reached `stage`. [`Stage::Ended`] stands for its completion.
    pub(super) fn record_success(&mut self, attempt: &Attempt, stage: Stage) {
        let worker = attempt.engine.worker.clone();
        let last_success = self.last_success.entry(worker).or_default();
        *last_success = attempt.dispatched_at.max(*last_success);

        let Some(tenant) = self.tenants.get_mut(&attempt.key.tenant) else {
            return;
        };

        tenant.canaries.retain(|canary| !canary.is_of(attempt));
        tenant.may_burst |= tenant.has_waited;
        tenant.shapes.insert(attempt.key.shape);

        if let Some(losses) = tenant.lost.get_mut(&Some(attempt.key.fingerprint))
            && (stage == Stage::Ended
                || stage == Stage::Sustained && losses.len() < REPEATED_LOSSES)
        {
            losses.values_mut().for_each(|lost| lost.is_cleared = true);
        }
    }

    /// Records that an engine failed while it ran `attempt`.
    pub(super) fn record_loss(&mut self, attempt: &Attempt, loss: Loss, is_prefill: bool) {
        let Some(tenant) = self.tenant_of(attempt) else {
            return;
        };

        let mut lost = describe_lost(tenant, attempt, loss, is_prefill);
        let has_room = tenant.lost.len() < MAX_LOST_REQUESTS;
        let fingerprint = has_room.then_some(attempt.key.fingerprint);
        let losses = tenant.lost.entry(fingerprint).or_default();
        let is_earlier = |other: &LostRequest| other.loss.at <= attempt.dispatched_at;
        lost.is_repeat = attempt.stage < Stage::Sustained
            && (losses.values()).any(|other| other.counts() && is_earlier(other));

        let worker = lost.loss.engine.worker.clone();
        let is_incriminating = lost.is_distrusted || lost.is_repeat;
        let mut known = tenant.crashes.iter().filter(|crash| crash.worker == worker);
        let is_known = known.any(|crash| crash.is_incriminating || !is_incriminating);

        losses.insert(worker, lost);
        let keeps_losing = losses.len() >= REPEATED_LOSSES;
        if keeps_losing {
            losses.values_mut().for_each(|lost| lost.is_cleared = false);
        }
        self.needs_review |= !is_known || keeps_losing;
    }

    /// Ends an attempt. If it was canceled early, its engine may yet die of it: the client could
    /// otherwise avoid all blame by leaving at once.
    pub(super) fn release(&mut self, attempt: &Attempt, deaths: &EngineDeaths, now: Duration) {
        let Some(tenant) = self.tenant_of(attempt) else {
            return;
        };
        if attempt.stage != Stage::Dispatched {
            return tenant.canaries.retain(|canary| !canary.is_of(attempt));
        }

        for canary in tenant.canaries.iter_mut().filter(|c| c.is_of(attempt)) {
            canary.until = canary.until.min(now + CANCELED_CANARY_TIMEOUT);
        }

        let Some(mut loss) = deaths.describe_loss(&attempt.engine, attempt.dispatched_at, now)
        else {
            return;
        };
        // An engine that hangs is declared down only after its stall timeout.
        loss.confirm_by += CONFIRMATION_TIMEOUT;
        let lost = LostRequest {
            was_canceled: true,
            ..describe_lost(tenant, attempt, loss, false)
        };

        let canceled = tenant.lost.entry(None).or_default();
        let worker = &attempt.engine.worker;
        if !canceled.get(worker).is_some_and(LostRequest::counts) {
            canceled.insert(worker.clone(), lost);
        }
    }

    pub(super) fn record_quarantine(&mut self, key: &RequestKey) {
        let tenant = self.tenants.get_mut(&key.tenant);
        let losses = tenant.and_then(|tenant| tenant.lost.get_mut(&Some(key.fingerprint)));
        for lost in losses.into_iter().flat_map(BTreeMap::values_mut) {
            lost.is_distrusted = true;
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
        self.max_canaries = (catalog.announced.iter())
            .filter_map(|model| {
                let limit = Exposure::new(catalog, model, &[]).max_canaries()?;
                Some((model.clone(), limit))
            })
            .collect();

        self.review_losses(catalog, deaths, now);

        let explained = self.find_explained_crashes(catalog);
        let mut to_confine = Vec::new();
        for (key, tenant) in &mut self.tenants {
            tenant.crashes = tenant.list_crashes(&explained);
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
        let is_current = |lost: &mut LostRequest| {
            let is_pending = lost.was_canceled && lost.loss.confirmed_at.is_none();
            !(is_pending && has_outlived(&lost.loss))
                && lost.loss.review(deaths, now)
                && now < lost.loss.at + QUARANTINE_DURATION
        };

        self.tenants.retain(|_, tenant| {
            tenant.shapes.advance_to(now);
            tenant.canaries.retain(|canary| now < canary.until);
            tenant.lost.retain(|_, losses| {
                losses.retain(|_, lost| is_current(lost));
                !losses.is_empty()
            });
            now < tenant.last_dispatch_at + IDLE_TIMEOUT
        });
    }

    /// Returns the workers on which a tenant with many crashes has lost a distrusted request.
    fn find_explained_crashes(&self, catalog: &Catalog) -> BTreeSet<WorkerId> {
        let culprits = self.tenants.iter().filter(|(key, tenant)| {
            needs_confinement(catalog, key, &tenant.list_crashes(&BTreeSet::new()))
        });
        let workers = culprits.flat_map(|(_, tenant)| tenant.distrusted_workers());
        workers.cloned().collect()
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
        let previous = tenant.confinement.as_ref();
        let workers = Exposure::new(catalog, &key.model, &tenant.crashes)
            .choose_workers(previous.map_or(&[], |previous| &previous.workers), &taken);
        let mut serving = (catalog.versions(&key.model)).flat_map(|(_, each)| &each.workers);
        let confinement = Confinement {
            has_serving_worker: serving
                .any(|worker| worker.role.can_decode() && workers.contains(&worker.id)),
            workers: workers.into(),
            since: previous.map_or(now, |previous| previous.since),
        };

        let tenant = self.tenants.get_mut(key)?;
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
                tenant.lost.clear();
                tenant.crashes.clear();
                tenant.confinement = None;
            }
        }
        cleared
    }

    fn tenant_of(&mut self, attempt: &Attempt) -> Option<&mut Tenant> {
        let tenant = self.tenants.get_mut(&attempt.key.tenant);
        tenant.filter(|_| attempt.has_other_tenants)
    }
}

fn describe_lost(tenant: &Tenant, attempt: &Attempt, loss: Loss, is_prefill: bool) -> LostRequest {
    let confinement = tenant.confinement.as_ref();
    let ran_confined = confinement.is_some_and(|it| it.since < attempt.dispatched_at);
    LostRequest {
        loss,
        is_prefill,
        is_distrusted: ran_confined || tenant.shapes.is_new(attempt.key.shape),
        is_repeat: false,
        was_canceled: false,
        is_cleared: false,
    }
}

fn needs_confinement(catalog: &Catalog, key: &TenantKey, crashes: &[Crash]) -> bool {
    !crashes.is_empty() && Exposure::new(catalog, &key.model, crashes).needs_confinement()
}

/// Returns the name under which an operator can clear a confinement.
fn fingerprint_of(key: &TenantKey) -> Fingerprint {
    Fingerprint(FixedState::default().hash_one(key))
}
