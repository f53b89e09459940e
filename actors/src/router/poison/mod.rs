//! The crash rule, which bounds how many engines a request or a tenant can take down.
//!
//! 1. When an engine dies while its machine stays up, the requests that it was running get a
//!    *strike*, which is withdrawn once the request completes or streams for three seconds, but stays
//!    with the tenant while engines that died one after another are down.
//! 2. A request with two strikes, or a tenant with strikes on half of a model's workers, is a
//!    *suspect* and runs apart from other suspects: the request on a worker of its own, the tenant on
//!    that half plus a quarter of its own.
//! 3. A suspect request that crashes its engine again is *quarantined* for ten minutes, and so is its
//!    schema if that has never worked.
//! 4. A suspect tenant that crashes an engine again, or has a request in quarantine, is *confined* to
//!    those three quarters for up to ten minutes.
//! 5. Until a schema or feature has worked for a tenant, its *untested* requests start on at most half
//!    of the workers, so that a burst cannot outrun the strikes.
//!
//! One crash never distinguishes a culprit from a bystander, or from an operator's `kill`. Only a repeat in
//! isolation does, which is why nothing is refused or reported before one.
//!
//! `requests` applies the rule to requests, and `tenants` to tenants. `deaths` decides what is a crash.

mod attempt;
mod deaths;
mod outages;
mod requests;
mod shapes;
mod tenant;
mod tenant_strikes;
mod tenants;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use attempt::{Attempt, RequestKey, Stage, TenantKey};
use attempt::{Pool, Trust};
use deaths::EngineDeaths;
pub(crate) use deaths::EngineRun;
pub use deaths::QUARANTINE_DURATION;
use requests::Requests;
pub(crate) use requests::{RequestVerdict, SuspectPlacement};
use starling_ids::WorkerId;
use starling_protocol::health::{Fingerprint, QuarantineEntry};
use starling_protocol::routing::FailureKind;
pub(crate) use tenant::TenantVerdict;
use tenants::Tenants;

use crate::catalog::snapshot::Catalog;

/// How long a suspect waits for workers of its own before it shares those of another.
pub(crate) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The strikes, the quarantine and the confinements of one router shard.
#[derive(Debug)]
pub(crate) struct PoisonTracker {
    deaths: EngineDeaths,
    requests: Requests,
    /// Prefill workers cannot replace the others, so the rule for tenants applies to each [`Pool`].
    pools: [Tenants; 2],
}

impl Default for PoisonTracker {
    fn default() -> Self {
        Self {
            deaths: EngineDeaths::default(),
            requests: Requests::default(),
            pools: [Pool::Decode, Pool::Prefill].map(Tenants::new),
        }
    }
}

impl PoisonTracker {
    pub(crate) fn request_verdict(&self, key: &RequestKey, now: Duration) -> RequestVerdict {
        self.requests.verdict(key, now)
    }

    /// Returns where a request may run if its tenant shares the cluster with others.
    pub(crate) fn tenant_verdict(&self, key: &RequestKey, now: Duration) -> TenantVerdict {
        let [decode, prefill] = &self.pools;
        let model = &key.tenant.model;

        // A decode worker can compute the prompt itself, so no request waits for a prefill worker.
        let prefill_workers = match prefill.verdict(key, now) {
            TenantVerdict::Anywhere => None,
            TenantVerdict::Untested(workers) | TenantVerdict::Only(workers) => Some(workers),
            TenantVerdict::Wait | TenantVerdict::Refused(_) => Some(Vec::new()),
        };
        let mut verdict = match decode.verdict(key, now) {
            TenantVerdict::Anywhere if prefill_workers.is_some() => {
                TenantVerdict::Only(decode.serving(model))
            }
            verdict => verdict,
        };
        if let TenantVerdict::Untested(workers) | TenantVerdict::Only(workers) = &mut verdict {
            workers.extend(prefill_workers.unwrap_or_else(|| prefill.serving(model)));
        }
        verdict
    }

    pub(crate) fn has_strikes(&self, tenant: &TenantKey) -> bool {
        self.pools.iter().any(|pool| pool.has_strikes(tenant))
    }

    /// Iterates over the workers on which other suspect or confined tenants run.
    pub(crate) fn workers_of_other_tenants(
        &self,
        tenant: &TenantKey,
    ) -> impl Iterator<Item = &WorkerId> {
        let pools = self.pools.iter();
        pools.flat_map(move |pool| pool.workers_of_others(tenant))
    }

    /// Iterates over the workers on which suspect requests of other tenants run.
    pub(crate) fn workers_of_other_tenants_requests(
        &self,
        tenant: &TenantKey,
    ) -> impl Iterator<Item = &WorkerId> {
        self.requests.workers_of_other_tenants(tenant)
    }

    pub(crate) fn record_dispatch(&mut self, attempt: &mut Attempt) {
        self.requests.record_dispatch(attempt);
        if attempt.has_other_tenants {
            let pools = self.pools.each_mut();
            attempt.trust = pools.map(|pool| pool.record_dispatch(attempt));
        }
    }

    /// Advances an attempt to [`Stage::Decoding`] or [`Stage::Sustained`].
    pub(crate) fn record_output(&mut self, attempt: &mut Attempt, stage: Stage, now: Duration) {
        self.record_success(attempt, now);
        attempt.stage = stage;

        if stage == Stage::Sustained && self.requests.record_sustained_output(&attempt.key) {
            self.withdraw_tenant_strikes(attempt);
        }
    }

    pub(crate) fn record_completion(&mut self, attempt: &mut Attempt, now: Duration) {
        self.record_success(attempt, now);
        attempt.stage = Stage::Ended;

        self.requests.record_completion(attempt);
        self.withdraw_tenant_strikes(attempt);
    }

    /// Records that a stop string or a disconnect ended an attempt. A client must not be able to shed
    /// its strikes by leaving before the crash, so the attempt has to outlast those that failed.
    pub(crate) fn record_early_stop(&mut self, attempt: &Attempt, now: Duration) {
        self.record_success(attempt, now);
        if !self.requests.has_outlasted_strikes(attempt, now) {
            return;
        }

        self.requests.record_completion(attempt);
        // A long prefill outlasts a crash too, and a tenant can choose one.
        if attempt.stage >= Stage::Decoding {
            self.withdraw_tenant_strikes(attempt);
        }
    }

    /// Counts each attempt once, when it is past the steps at which most crashes happen.
    fn record_success(&mut self, attempt: &Attempt, now: Duration) {
        if attempt.stage == Stage::Dispatched {
            self.requests.record_success(attempt, now);
            for pool in &mut self.pools {
                pool.record_success(attempt, now);
            }
        }
    }

    fn withdraw_tenant_strikes(&mut self, attempt: &Attempt) {
        if attempt.has_other_tenants {
            for pool in &mut self.pools {
                pool.withdraw_strikes(&attempt.key);
            }
        }
    }

    /// Records that an engine may have died while it ran `attempt`.
    pub(crate) fn record_loss(&mut self, attempt: &Attempt, kind: FailureKind, now: Duration) {
        let engine = match kind {
            FailureKind::PrefillLost => attempt.engine_in(Pool::Prefill),
            _ => &attempt.engine,
        };
        let Some(loss) = (self.deaths).describe_loss(engine, attempt.dispatched_at, now) else {
            return;
        };

        for pool in &mut self.pools {
            pool.record_loss(attempt, &loss);
        }
        self.requests.record_loss(attempt, loss);
    }

    pub(crate) fn release(&mut self, attempt: &Attempt, now: Duration) {
        self.requests.release(attempt);
        if attempt.trust != [Trust::Exempt; 2] {
            for pool in &mut self.pools {
                pool.release(attempt, &self.deaths, now);
            }
        }
    }

    /// Returns whether [`Self::review`] must run before the next request is routed.
    pub(crate) fn needs_review(&self) -> bool {
        self.pools.iter().any(Tenants::needs_review)
    }

    /// Confirms or drops strikes, and returns the requests and tenants that have now been convicted.
    pub(crate) fn review(&mut self, catalog: &Catalog, now: Duration) -> Vec<QuarantineEntry> {
        self.deaths.observe(catalog, now);

        let requests = self.requests.review(&self.deaths, now).into_iter();
        let mut convicted: Vec<_> = requests.map(QuarantineEntry::Request).collect();
        for pool in &mut self.pools {
            let tenants = pool.review(catalog, &self.deaths, &self.requests, now);
            convicted.extend(tenants.into_iter().map(QuarantineEntry::Tenant));
        }
        convicted
    }

    pub(crate) fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantineEntry> {
        let requests = self.requests.quarantined(now);
        let tenants = self.pools.iter().flat_map(move |pool| pool.confined(now));
        (requests.map(QuarantineEntry::Request)).chain(tenants.map(QuarantineEntry::Tenant))
    }

    /// Ends the quarantine or confinement with this fingerprint, or all of them, and returns them.
    pub(crate) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantineEntry> {
        let requests = self.requests.clear(fingerprint, now).into_iter();
        let mut cleared: Vec<_> = requests.map(QuarantineEntry::Request).collect();
        for pool in &mut self.pools {
            let tenants = pool.clear(fingerprint, now);
            cleared.extend(tenants.into_iter().map(QuarantineEntry::Tenant));
        }
        cleared
    }
}
