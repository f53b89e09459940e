//! Which of its requests' strikes count against a tenant.
//!
//! Every crash hits streams that were merely running, and some can never resume to show their
//! innocence. A strike therefore counts against the tenant only if the request was still starting, or
//! has a second one. [Outages](super::outages) cover the crashes that this lets pass.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::WorkerId;
use starling_protocol::health::Fingerprint;

use super::attempt::{Attempt, Stage, Trust};
use super::deaths::{CONFIRMATION_TIMEOUT, EngineDeaths, Loss, QUARANTINE_DURATION};

/// The strikes of a tenant's further requests are kept without their fingerprints.
const MAX_LOST_REQUESTS: usize = 4_096;

#[derive(Debug)]
pub(super) struct Strike {
    pub(super) loss: Loss,
    pub(super) trust: Trust,
    stage: Stage,
}

impl Strike {
    pub(super) fn new(attempt: &Attempt, trust: Trust, loss: Loss) -> Self {
        Self {
            loss,
            trust,
            stage: attempt.stage,
        }
    }

    pub(super) fn worker(&self) -> &WorkerId {
        &self.loss.engine.worker
    }

    /// A suspect tenant has its workers to itself, so there every strike counts.
    fn counts_alone(&self) -> bool {
        self.stage == Stage::Dispatched || self.trust == Trust::Suspect
    }
}

#[derive(Debug, Default)]
pub(super) struct TenantStrikes {
    /// The attempts that lost their engines. These count even before the crash is confirmed, because
    /// a failover is faster than service discovery.
    lost: BTreeMap<Option<Fingerprint>, BTreeMap<WorkerId, Strike>>,
    /// Each worker's latest attempt that was canceled while it was starting. It becomes a strike if the
    /// engine dies, because a client could otherwise avoid all strikes by leaving first.
    canceled: BTreeMap<WorkerId, Strike>,
}

impl TenantStrikes {
    /// Iterates over the strikes that count.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Strike> {
        let lost = self.lost.values().flat_map(|strikes| {
            let is_repeated = strikes.len() > 1;
            (strikes.values()).filter(move |strike| is_repeated || strike.counts_alone())
        });
        lost.chain(self.canceled.values().filter(|it| it.loss.is_confirmed()))
    }

    /// Iterates over the canceled attempts that have crashed their engines, or may yet.
    pub(super) fn canceled(&self) -> impl Iterator<Item = &Strike> {
        self.canceled.values()
    }

    /// Iterates over the workers that have lost a request, whether it counts or not, without a known
    /// crash. Each is either dead already or failing requests.
    pub(super) fn unconfirmed_workers(&self) -> impl Iterator<Item = &WorkerId> {
        let lost = self.lost.values().flat_map(BTreeMap::values);
        lost.filter(|it| !it.loss.is_confirmed())
            .map(Strike::worker)
    }

    /// Records a strike, and returns whether it counts.
    pub(super) fn record_loss(&mut self, fingerprint: Fingerprint, strike: Strike) -> bool {
        let is_below_limit = self.lost.len() < MAX_LOST_REQUESTS;
        let key = is_below_limit.then_some(fingerprint);
        let strikes = self.lost.entry(key).or_default();

        let counts_alone = strike.counts_alone();
        let earlier = strikes.get(strike.worker());
        if counts_alone || !earlier.is_some_and(Strike::counts_alone) {
            strikes.insert(strike.worker().clone(), strike);
        }
        counts_alone || strikes.len() > 1
    }

    pub(super) fn record_cancellation(&mut self, mut strike: Strike) {
        let earlier = self.canceled.get(strike.worker());
        if earlier.is_some_and(|it| it.loss.is_confirmed()) {
            return;
        }

        // An engine that hangs is declared down only after its stall timeout.
        strike.loss.confirm_by += CONFIRMATION_TIMEOUT;
        self.canceled.insert(strike.worker().clone(), strike);
    }

    /// Withdraws a request's strikes, and returns whether it had any.
    pub(super) fn withdraw(&mut self, fingerprint: Fingerprint) -> bool {
        self.lost.remove(&Some(fingerprint)).is_some()
    }

    /// Records that `worker` has run a request of the tenant well. A canceled request has no retry that
    /// could withdraw its strike, so that ends when the worker is back in the tenant's service.
    pub(super) fn record_success(&mut self, worker: &WorkerId, dispatched_at: Duration) {
        let canceled = self.canceled.get(worker);
        if canceled.is_some_and(|strike| strike.loss.at < dispatched_at) {
            self.canceled.remove(worker);
        }
    }

    /// Confirms or drops strikes. `has_outlived` returns whether an engine has survived a cancellation.
    pub(super) fn review(
        &mut self,
        deaths: &EngineDeaths,
        has_outlived: impl Fn(&Loss) -> bool,
        now: Duration,
    ) {
        let stays =
            |loss: &mut Loss| loss.review(deaths, now) && now < loss.at + QUARANTINE_DURATION;
        self.lost.retain(|_, strikes| {
            strikes.retain(|_, strike| stays(&mut strike.loss));
            !strikes.is_empty()
        });
        self.canceled.retain(|_, Strike { loss, .. }| {
            (loss.is_confirmed() || !has_outlived(loss)) && stays(loss)
        });
    }
}
