//! The workers that crashed under a tenant's requests and are still down.
//!
//! A request may crash one engine and then complete on another, which withdraws its strike. A tenant
//! could take a whole fleet down that way, one request per engine. So these crashes count against the
//! tenant whatever became of the request, but only until the worker serves again. An operator who
//! restarts one engine after another therefore never adds them up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_ids::WorkerId;

use super::attempt::Trust;
use super::deaths::{CONFIRMATION_TIMEOUT, EngineDeaths, Loss, QUARANTINE_DURATION};
use super::tenant_strikes::Strike;

/// How an attempt left an engine that may have crashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exit {
    Lost,
    /// The client left after some output, which does not stop a crash that is under way.
    Canceled,
}

#[derive(Debug)]
struct Outage {
    strike: Strike,
    /// Whether the crash is among the strikes that make a tenant a suspect by themselves.
    is_explained: bool,
}

#[derive(Debug, Default)]
pub(super) struct Outages {
    outages: BTreeMap<(WorkerId, Exit), Outage>,
}

impl Outages {
    /// Keeps the attempt that started last on each worker, which shows whether crashes are a series.
    pub(super) fn record(&mut self, exit: Exit, mut strike: Strike) {
        let key = (strike.worker().clone(), exit);
        if let Some(Outage { strike: kept, .. }) = self.outages.get(&key)
            && kept.loss.dispatched_at > strike.loss.dispatched_at
        {
            return;
        }

        // An engine that hangs is declared down only after its stall timeout.
        if exit == Exit::Canceled {
            strike.loss.confirm_by += CONFIRMATION_TIMEOUT;
        }
        let outage = Outage {
            strike,
            is_explained: false,
        };
        self.outages.insert(key, outage);
    }

    /// Confirms crashes, and forgets those whose workers are `serving` again.
    pub(super) fn review(
        &mut self,
        deaths: &EngineDeaths,
        serving: &BTreeSet<WorkerId>,
        has_outlived: impl Fn(&Loss) -> bool,
        now: Duration,
    ) {
        self.outages.retain(|(worker, exit), outage| {
            let loss = &mut outage.strike.loss;
            if *exit == Exit::Canceled && !loss.is_confirmed() && has_outlived(loss) {
                return false;
            }

            let stays = loss.review(deaths, now) && now < loss.at + QUARANTINE_DURATION;
            // A stalled engine counts as dead before its worker stops being routable.
            let is_back = serving.contains(worker) && deaths.is_up(&loss.engine);
            stays && !(loss.is_confirmed() && is_back)
        });
    }

    /// Sets aside the crashes of the `explained` workers, at which the tenant was a bystander.
    pub(super) fn set_explained(&mut self, explained: &BTreeSet<WorkerId>) {
        for ((worker, _), outage) in &mut self.outages {
            outage.is_explained = explained.contains(worker);
        }
    }

    /// Iterates, with repeats, over the workers that the tenant may have taken down.
    pub(super) fn workers(&self) -> impl Iterator<Item = &WorkerId> {
        self.unexplained().map(Strike::worker)
    }

    /// Iterates over the crashes that count: those in a series, and those of a suspect's workers.
    pub(super) fn strikes(&self) -> impl Iterator<Item = &Strike> {
        let is_series = self.is_series();
        (self.unexplained())
            .filter(move |it| it.loss.is_confirmed() && (is_series || it.trust == Trust::Suspect))
    }

    fn unexplained(&self) -> impl Iterator<Item = &Strike> {
        let outages = self.outages.values().filter(|it| !it.is_explained);
        outages.map(|it| &it.strike)
    }

    /// Returns whether an attempt that started after one crash was lost in another. Engines that die
    /// together have a common cause, such as an operator.
    fn is_series(&self) -> bool {
        let crashes = self.unexplained().filter_map(|it| it.loss.confirmed_at());
        let Some(first_crash_at) = crashes.min() else {
            return false;
        };

        self.outages.iter().any(|((_, exit), outage)| {
            let loss = &outage.strike.loss;
            (*exit == Exit::Lost || loss.is_confirmed()) && loss.dispatched_at > first_crash_at
        })
    }
}
