//! Decides which crashes count against a tenant.
//!
//! A crash counts until each request that the tenant lost there has run well elsewhere. A request may
//! also crash an engine once and then complete, so crashes that follow one another count for as long
//! as their workers are down.
//!
//! A *false alarm* is a lost request whose engine turns out not to have died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_ids::WorkerId;
use starling_protocol::health::Fingerprint;

use super::attempt::{Attempt, Stage};
use super::confinement::{Crash, Evidence};
use super::deaths::{CONFIRMATION_TIMEOUT, EngineDeaths, Loss, QUARANTINE_DURATION};

/// A tenant's further lost requests are recorded without their fingerprints.
const MAX_LOST_REQUESTS: usize = 4_096;
/// A request that has lost this many engines is cleared only by its completion.
const REPEATED_LOSSES: usize = 3;

#[derive(Debug)]
struct LostRequest {
    loss: Loss,
    is_prefill: bool,
    /// `None` once the request has run well.
    evidence: Option<Evidence>,
    /// Whether the client left first.
    was_canceled: bool,
    /// Whether the worker was known to fail requests without crashing.
    follows_false_alarm: bool,
}

impl LostRequest {
    /// Returns whether the loss needs a confirmed crash to count, and has none yet.
    fn is_pending(&self) -> bool {
        (self.was_canceled || self.follows_false_alarm) && self.loss.confirmed_at.is_none()
    }
}

/// The requests that one tenant has lost on one model's engines.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Canceled requests have no fingerprint here, so nothing clears them.
    requests: BTreeMap<Option<Fingerprint>, BTreeMap<WorkerId, LostRequest>>,
    /// Each worker's latest loss that was not a crash, until it expires, or the worker crashes or runs
    /// any request well. Keeping it longer would let a tenant delay its confinement on healthy workers.
    false_alarms: BTreeMap<WorkerId, Loss>,
}

impl Losses {
    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns whether a lost request has yet to run well elsewhere.
    pub(super) fn has_uncleared_requests(&self) -> bool {
        self.iter().any(|lost| lost.evidence.is_some())
    }

    fn iter(&self) -> impl Iterator<Item = &LostRequest> + Clone {
        let all = self.requests.values().flat_map(BTreeMap::values);
        all.filter(|lost| !lost.is_pending())
    }

    /// Returns whether all `workers` fail requests without a known crash, and a crash of at least one
    /// may yet be confirmed.
    pub(super) fn awaits_confirmation(&self, workers: &[&WorkerId]) -> bool {
        let is_failing = |it| self.is_unconfirmed(it) || self.false_alarms.contains_key(it);
        workers.iter().any(|it| self.is_unconfirmed(it)) && workers.iter().copied().all(is_failing)
    }

    /// Returns whether requests were lost on `worker`, but its engine is not known to have died.
    fn is_unconfirmed(&self, worker: &WorkerId) -> bool {
        // An earlier crash says nothing about the engine that has replaced it.
        let is_past = |it: &LostRequest| it.evidence.is_none() && it.loss.confirmed_at.is_some();
        let mut there = (self.iter().filter(|lost| !is_past(lost)))
            .map(|lost| &lost.loss)
            .filter(|loss| loss.engine.worker == *worker)
            .peekable();
        there.peek().is_some() && there.all(|loss| loss.confirmed_at.is_none())
    }

    pub(super) fn last_loss_at(&self) -> Option<Duration> {
        self.iter().map(|lost| lost.loss.at).max()
    }

    /// Records that an engine failed while it ran `attempt`, and returns the evidence.
    pub(super) fn record_loss(
        &mut self,
        attempt: &Attempt,
        loss: Loss,
        is_prefill: bool,
        mut evidence: Evidence,
    ) -> Evidence {
        let has_room = self.requests.len() < MAX_LOST_REQUESTS;
        let fingerprint = has_room.then_some(attempt.key.fingerprint);
        let losses = self.requests.entry(fingerprint).or_default();

        let is_earlier =
            |it: &LostRequest| it.evidence.is_some() && it.loss.at <= loss.dispatched_at;
        if attempt.stage < Stage::Sustained && losses.values().any(is_earlier) {
            evidence = evidence.max(Evidence::Repeated);
        }

        let worker = loss.engine.worker.clone();
        let lost = LostRequest {
            loss,
            is_prefill,
            evidence: Some(evidence),
            was_canceled: false,
            follows_false_alarm: self.false_alarms.contains_key(&worker),
        };
        losses.insert(worker, lost);
        if losses.len() >= REPEATED_LOSSES {
            for lost in losses.values_mut() {
                lost.evidence.get_or_insert(Evidence::Present);
            }
        }
        evidence
    }

    /// Records that an engine may yet die of a canceled attempt. A client could otherwise avoid all
    /// blame by leaving first.
    pub(super) fn record_cancellation(&mut self, stage: Stage, mut loss: Loss, evidence: Evidence) {
        let canceled = self.requests.entry(None).or_default();
        let worker = loss.engine.worker.clone();
        let counts = |it: &LostRequest| !it.is_pending() && it.evidence.is_some();
        if canceled.get(&worker).is_some_and(counts) {
            return;
        }

        // An engine that hangs is declared down only after its stall timeout.
        loss.confirm_by += CONFIRMATION_TIMEOUT;
        let lost = LostRequest {
            loss,
            is_prefill: false,
            evidence: (stage == Stage::Dispatched).then_some(evidence),
            was_canceled: true,
            follows_false_alarm: false,
        };
        canceled.insert(worker, lost);
    }

    /// Records that a request has reached `stage`. [`Stage::Ended`] stands for its completion.
    pub(super) fn record_success(&mut self, fingerprint: Fingerprint, stage: Stage) {
        if let Some(losses) = self.requests.get_mut(&Some(fingerprint))
            && (stage == Stage::Ended
                || stage == Stage::Sustained && losses.len() < REPEATED_LOSSES)
        {
            losses.values_mut().for_each(|lost| lost.evidence = None);
        }
    }

    pub(super) fn record_quarantine(&mut self, fingerprint: Fingerprint) {
        let losses = self.requests.get_mut(&Some(fingerprint));
        for lost in losses.into_iter().flat_map(BTreeMap::values_mut) {
            lost.evidence = lost.evidence.max(Some(Evidence::Distrusted));
        }
    }

    /// Confirms or drops losses. `has_outlived` tells whether an engine has run a request well since a
    /// loss, is draining or paused, or has left.
    pub(super) fn review(
        &mut self,
        deaths: &EngineDeaths,
        has_outlived: impl Fn(&Loss) -> bool,
        now: Duration,
    ) {
        self.requests.retain(|_, losses| {
            losses.retain(|worker, lost| {
                // Other losses stay, because an in-process engine also leaves the catalog by crashing.
                if lost.was_canceled && lost.is_pending() && has_outlived(&lost.loss) {
                    return false;
                }

                let counts = lost.loss.review(deaths, now);
                let is_false_alarm = !counts && !lost.was_canceled && now >= lost.loss.confirm_by;
                if is_false_alarm {
                    self.false_alarms.insert(worker.clone(), lost.loss.clone());
                }
                counts && now < lost.loss.at + QUARANTINE_DURATION
            });
            !losses.is_empty()
        });

        self.false_alarms.retain(|_, loss| {
            let is_alive = deaths.has_died(&loss.engine, loss.at) == Some(false);
            is_alive && !has_outlived(loss) && now < loss.at + QUARANTINE_DURATION
        });
    }

    /// Returns the crashes that count, one per worker.
    pub(super) fn crashes(&self, serving: &BTreeSet<&WorkerId>) -> Vec<Crash> {
        let is_down = |lost: &&LostRequest| !serving.contains(&lost.loss.engine.worker);
        let down = self.iter().filter(is_down);
        // Engines that die together have another cause.
        let first_end = down.clone().map(|lost| lost.loss.at).min();
        let last_start = down.map(|lost| lost.loss.dispatched_at).max();
        let is_series = last_start > first_end;

        let mut crashes = BTreeMap::new();
        for lost in self.iter() {
            let in_series = (is_series && is_down(&lost)).then_some(Evidence::Present);
            let Some(evidence) = lost.evidence.or(in_series) else {
                continue;
            };

            let worker = &lost.loss.engine.worker;
            let crash = crashes.entry(worker).or_insert_with(|| Crash {
                worker: worker.clone(),
                is_prefill: lost.is_prefill,
                evidence,
            });
            crash.evidence = evidence.max(crash.evidence);
        }
        crashes.into_values().collect()
    }
}
