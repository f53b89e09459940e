//! Outlier detection: ejects workers that fail where a peer succeeds.
//!
//! A symptom may be the fault of the requests, so it only nominates a worker for a comparison. A
//! *pair* is one request on the worker and on a peer: a [`Probe`], or a failed request and its retry.
//! A worker that loses two of three pairs is ejected for a backoff. It is probed throughout the second
//! half of the backoff, and a lost pair starts one of twice the length. A worker that cannot be probed
//! therefore returns too.

pub(crate) mod history;

use std::collections::BTreeMap;
use std::time::Duration;

use history::RETENTION;
use starling_ids::WorkerId;
use starling_protocol::health::{Ejection, Symptom};

use super::table::{WorkerHealth, WorkerSlot, WorkerTable};
use crate::router::integer_hash::mix;

/// Two lost pairs among this many convict a worker.
const PAIR_WINDOW: u32 = 3;
/// The first backoff. A worker that passes a probe is left alone for half as long.
const MIN_BACKOFF: Duration = Duration::from_secs(4);

/// One short greedy request to send to two workers. The driver must report both outcomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The worker that has shown a symptom.
    pub suspect: WorkerId,
    /// The worker to compare it with.
    pub peer: WorkerId,
    /// The LoRA adapter to use, which both workers have.
    pub adapter: Option<String>,
    /// The longest gap between two tokens that the workers' load and speed explain.
    pub stall_timeout: Duration,
    pub(crate) sent_at: Duration,
}

/// What became of a probe on one worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ProbeOutcome {
    /// The response had this many tokens.
    Completed(u32),
    /// The worker or its engine reported an error.
    Failed,
    /// The engine claimed to be overloaded.
    Busy,
    /// No token arrived.
    Unanswered,
    /// Tokens stopped arriving.
    Stalled,
    /// The probe says nothing about the engine, for example because of a pause.
    Inconclusive,
}

/// A pair in which only the suspect showed a symptom.
#[derive(Debug, Clone, Copy)]
struct LostPair {
    at: Duration,
    /// `None` if the pair was a retry.
    probed_peer: Option<WorkerSlot>,
    num_passed_since: u32,
}

/// The evidence against one worker.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The adapter of the last request with a symptom.
    adapter: Option<String>,
    num_probes_due: u32,
    next_probe_at: Duration,
    /// When the probe in flight was sent.
    pub(crate) probe_sent_at: Option<Duration>,
    last_failure_at: Option<Duration>,
    /// The failures since the last success whose retries may yet complete a pair.
    pub(crate) num_open_pairs: u32,
    lost: Option<LostPair>,
    backoff: Duration,
    backoff_end: Duration,
    next_recovery_round_at: Duration,
}

impl Evidence {
    /// Asks for a probe, unless one was sent recently. A deferred one would miss a passing fault.
    pub(crate) fn nominate(&mut self, adapter: Option<&str>, now: Duration) {
        if now >= self.next_probe_at {
            self.num_probes_due = self.num_probes_due.max(1);
        }
        if self.lost.is_none_or(|lost| lost.probed_peer.is_none()) {
            self.adapter = adapter.map(str::to_owned);
        }
    }

    /// Asks for enough probes to convict the worker, without pauses between them.
    pub(crate) fn expedite(&mut self) {
        self.num_probes_due = PAIR_WINDOW;
    }

    /// Records a failure, and returns whether it repeats a recent one. The requests that were running
    /// together count once, because one broken connection fails them all.
    pub(crate) fn record_failure(&mut self, dispatched_at: Duration, now: Duration) -> bool {
        if self.last_failure_at > Some(dispatched_at) {
            return false;
        }

        let previous = self.last_failure_at.replace(now);
        let is_repeated = previous.is_some_and(|at| now < at + RETENTION);
        let num_recent = if is_repeated { self.num_open_pairs } else { 0 };
        self.num_open_pairs = num_recent.saturating_add(1);
        is_repeated
    }

    /// Records a served request. Only failures are retried, so without this, retries would convict a
    /// worker whose failures are rare.
    pub(crate) fn record_success(&mut self, dispatched_at: Duration) {
        if self.last_failure_at < Some(dispatched_at) {
            self.num_open_pairs = 0;
            self.lost.take_if(|lost| lost.probed_peer.is_none());
        }
    }

    pub(crate) fn record_passed_pair(&mut self) {
        self.lost.take_if(|lost| {
            lost.num_passed_since += 1;
            lost.num_passed_since + 1 >= PAIR_WINDOW
        });
    }

    fn start_backoff(&mut self, now: Duration) {
        if now > self.backoff_end + RETENTION {
            self.backoff = Duration::ZERO;
        }
        self.backoff = (2 * self.backoff).clamp(MIN_BACKOFF, RETENTION);
        self.backoff_end = now + self.backoff;
        self.next_recovery_round_at = now + self.backoff / 2;
    }

    fn accepts_probes(&self, now: Duration) -> bool {
        now + self.backoff / 2 >= self.backoff_end
    }
}

/// The evidence on the workers of one model version, and which of them are convicted.
#[derive(Debug, Default)]
pub(crate) struct OutlierDetector {
    /// Indexed by worker slot.
    pub(crate) evidence: Vec<Evidence>,
    /// These are ejected, unless ejection is only observed.
    convicted: BTreeMap<WorkerSlot, Symptom>,
}

impl OutlierDetector {
    pub(crate) fn reset_slot(&mut self, slot: WorkerSlot) {
        self.evidence[slot] = Evidence::default();
        self.convicted.remove(&slot);
    }

    pub(crate) fn ejections(
        &self,
        workers: &WorkerTable,
        now: Duration,
    ) -> impl Iterator<Item = (WorkerSlot, Ejection)> {
        let ejected = self
            .convicted
            .iter()
            .filter(|(slot, _)| workers.is_ejected[**slot]);
        ejected.map(move |(&slot, &reason)| {
            let ejection = Ejection {
                reason,
                is_recovering: self.evidence[slot].accepts_probes(now),
            };
            (slot, ejection)
        })
    }

    /// Records that only `slot` showed `symptom` in a pair, and returns whether that convicts it.
    pub(crate) fn record_lost_pair(
        &mut self,
        slot: WorkerSlot,
        symptom: Symptom,
        probed_peer: Option<WorkerSlot>,
        workers: &WorkerTable,
        now: Duration,
    ) -> bool {
        let may_convict = self.spare_convictions(slot, workers) > 0;
        let evidence = &mut self.evidence[slot];
        if self.convicted.contains_key(&slot) {
            if probed_peer.is_some() && evidence.accepts_probes(now) {
                evidence.start_backoff(now);
            }
            return false;
        }

        let lost = LostPair {
            at: now,
            probed_peer,
            num_passed_since: 0,
        };
        let previous = evidence.lost.replace(lost);
        let Some(previous) = previous.filter(|lost| now < lost.at + RETENTION) else {
            if probed_peer.is_some() {
                evidence.expedite();
            }
            return false;
        };

        // It takes a third worker to tell which of two lengths is wrong.
        let is_length = matches!(symptom, Symptom::ShortOutputs | Symptom::LongOutputs);
        if !may_convict || (is_length && previous.probed_peer == probed_peer) {
            return false;
        }
        evidence.start_backoff(now);
        self.convicted.insert(slot, symptom);
        true
    }

    /// Readmits the workers whose backoff has ended, or too many of whose peers have left.
    /// Asks for probes of those that are still recovering.
    pub(crate) fn readmit(&mut self, workers: &mut WorkerTable, now: Duration) {
        for slot in self.convicted.clone().into_keys() {
            let is_excess = self.spare_convictions(slot, workers) < 0;
            let evidence = &mut self.evidence[slot];
            if is_excess || (now >= evidence.backoff_end && evidence.probe_sent_at.is_none()) {
                self.convicted.remove(&slot);
                workers.readmit(slot);
            } else if (evidence.next_recovery_round_at..evidence.backoff_end).contains(&now) {
                // Four rounds, so that a long backoff is no harder to pass than a short one.
                evidence.next_recovery_round_at = now + evidence.backoff / 8;
                evidence.expedite();
            }
        }
    }

    /// Returns the next probe of `slot`, if one is due and a peer exists.
    pub(crate) fn start_probe(
        &mut self,
        slot: WorkerSlot,
        workers: &WorkerTable,
        stall_timeout: impl Fn(WorkerSlot) -> Duration,
        now: Duration,
    ) -> Option<Probe> {
        let evidence = &mut self.evidence[slot];
        let is_due = evidence.num_probes_due > 0 && evidence.accepts_probes(now);
        if !is_due || evidence.probe_sent_at.is_some() {
            return None;
        }
        evidence.num_probes_due -= 1;
        evidence.next_probe_at = now + MIN_BACKOFF / 2;

        let adapter = evidence.adapter.clone();
        let digest = |slot| workers.status(slot)?.adapters.get(adapter.as_ref()?);
        let shares_adapter = |peer| digest(slot).is_some() && digest(peer) == digest(slot);
        let last_peer = evidence.lost.and_then(|lost| lost.probed_peer);
        let peers = same_role(slot, workers).filter(|peer| {
            let is_healthy = workers.health[*peer] == WorkerHealth::Healthy;
            *peer != slot && is_healthy && !self.convicted.contains_key(peer)
        });
        let peer = peers.min_by_key(|&peer| {
            let random = mix(mix(now.as_millis() as u64, slot as u64), peer as u64);
            let is_repeated = Some(peer) == last_peer;
            let is_full = workers.is_full(peer);
            (!shares_adapter(peer), is_repeated, is_full, random)
        })?;

        evidence.probe_sent_at = Some(now);
        Some(Probe {
            suspect: workers.worker_id(slot)?.clone(),
            peer: workers.worker_id(peer)?.clone(),
            adapter: adapter.clone().filter(|_| shares_adapter(peer)),
            stall_timeout: stall_timeout(slot).max(stall_timeout(peer)),
            sent_at: now,
        })
    }

    /// Returns how many more workers with the role of `slot` may be convicted, up to half of them.
    fn spare_convictions(&self, slot: WorkerSlot, workers: &WorkerTable) -> isize {
        let convicted = same_role(slot, workers).filter(|peer| self.convicted.contains_key(peer));
        (same_role(slot, workers).count() / 2) as isize - convicted.count() as isize
    }
}

fn same_role(slot: WorkerSlot, workers: &WorkerTable) -> impl Iterator<Item = WorkerSlot> {
    let role = workers.limits[slot].role;
    let slots = workers.occupied_slots();
    slots.filter(move |peer| workers.limits[*peer].role == role)
}
