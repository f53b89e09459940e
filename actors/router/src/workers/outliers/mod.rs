//! Outlier detection: ejects workers whose responses differ from those of their peers.
//!
//! The design follows Envoy's outlier detection and slow start. A worker is ejected if
//!
//! - it fails [`CONSECUTIVE_ERRORS`] requests in a row that other workers then serve, or
//! - it shows a [`Symptom`] far more often than the other workers do over the same period, as judged
//!   by a G-test. Bad requests and changes in the workload affect all workers, so they cancel out.
//!
//! After a backoff the worker may run one request, and one more for each that ends well. The same
//! symptom during this recovery ejects it for twice as long. At most half of the workers of a role
//! are ejected or recovering at a time.

mod affinity;
mod history;

use std::collections::VecDeque;
use std::time::Duration;

pub(crate) use affinity::AffinityKey;
use affinity::{Diversions, KeyTallies, Recurrence};
use history::{Counts, History, Proportion, RETENTION, are_alike};
use starling_ids::RequestId;
use starling_protocol::health::{Ejection, Symptom};
use strum::VariantArray;

use super::table::{WorkerSlot, WorkerTable};

const CONSECUTIVE_ERRORS: u32 = 3;
/// The first backoff if other workers serve the failed requests, which makes a probe harmless.
const MIN_RETRIED_BACKOFF: Duration = Duration::from_secs(1);
/// The first backoff if clients may see the symptom.
const MIN_VISIBLE_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A worker that has served for this long starts again at the first backoff.
const BACKOFF_RESET: Duration = Duration::from_secs(300);

/// Short periods find a broken worker quickly, and long ones an intermittent fault.
const PERIODS: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(10), RETENTION];
/// An outlier shows a symptom at this multiple of its peers' rate, or nearly always.
const MIN_RATE_RATIO: f64 = 3.0;
const NEARLY_ALWAYS: f64 = 0.9;
const MIN_SYMPTOMS: u32 = 3;

/// Recovery ends when the worker may run this many requests.
const RECOVERED_LIMIT: u32 = 16;
/// The limit also doubles at this interval, because requests may run for minutes.
const LIMIT_DOUBLING_INTERVAL: Duration = Duration::from_secs(10);
/// The log-likelihood ratio at which a recovering worker is ejected again.
const RELAPSE_EVIDENCE: f64 = 3.0;
const MIN_EXPECTED_RATE: f64 = 0.01;

/// Failures per worker that may await the result of their retry.
const MAX_UNCONFIRMED_FAILURES: usize = 64;
/// The typical output length is an average over this many responses.
const OUTPUT_LENGTH_WINDOW: u32 = 256;
/// An output is short or long if it differs from the typical length by this factor.
const OUTPUT_LENGTH_RATIO: f64 = 2.0;

/// Returns the log-likelihood ratio at which a difference counts. Chance exceeds `x` with a
/// probability below `e^-x`. Errors are rare, whereas lengths and delays vary all the time.
fn min_evidence(symptom: Symptom) -> f64 {
    match symptom {
        Symptom::Errors => 7.0,
        _ => 12.0,
    }
}

/// Returns the rate below which a symptom ejects no worker. A worker that is late now and then is
/// better than the load that its ejection would put on the others.
fn min_rate(symptom: Symptom) -> f64 {
    match symptom {
        Symptom::Delays => 0.25,
        _ => 0.05,
    }
}

/// A dispatched request, as outlier detection sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) request: RequestId,
    pub(crate) slot: WorkerSlot,
    pub(crate) dispatched_at: Duration,
    /// Unset if the client restricted the choice of worker, so that peers get other requests.
    pub(crate) is_comparable: bool,
    pub(crate) affinity_key: Option<AffinityKey>,
}

#[derive(Debug, Clone, Copy)]
struct Ejected {
    reason: Symptom,
    until: Duration,
    /// How often the other workers showed the symptom.
    expected_rate: f64,
    /// The requests since `until`.
    recovery: Proportion,
    /// When a request last failed during the recovery and was retried on another worker.
    failed_at: Option<Duration>,
}

impl Ejected {
    /// Returns whether the worker awaits a retry that shows whether it or a request was at fault.
    fn is_paused(&self, now: Duration) -> bool {
        self.failed_at
            .is_some_and(|at| now < at + MIN_RETRIED_BACKOFF)
    }

    /// Returns how many requests the worker may run.
    fn limit(&self, now: Duration) -> u32 {
        let Some(elapsed) = now.checked_sub(self.until) else {
            return 0;
        };
        let doublings = elapsed.as_secs() / LIMIT_DOUBLING_INTERVAL.as_secs();
        let num_good = self.recovery.trials - self.recovery.hits;
        (1 + num_good).min(RECOVERED_LIMIT) << doublings.min(RECOVERED_LIMIT.ilog2().into())
    }
}

#[derive(Debug, Default)]
struct WorkerRecord {
    history: History,
    consecutive_errors: u32,
    /// Newest first.
    unconfirmed_failures: VecDeque<Sample>,
    tallies: KeyTallies,
    ejected: Option<Ejected>,
    backoff: Duration,
    /// The end of the last backoff. Earlier requests are no longer evidence.
    returned_at: Duration,
}

impl WorkerRecord {
    fn eject(&mut self, reason: Symptom, expected_rate: f64, min_backoff: Duration, now: Duration) {
        if now > self.returned_at + BACKOFF_RESET {
            self.backoff = Duration::ZERO;
        }
        self.backoff = (2 * self.backoff).clamp(min_backoff, MAX_BACKOFF);
        self.returned_at = now + self.backoff;
        self.consecutive_errors = 0;
        self.ejected = Some(Ejected {
            reason,
            until: self.returned_at,
            expected_rate: expected_rate.max(MIN_EXPECTED_RATE),
            recovery: Proportion::default(),
            failed_at: None,
        });
    }

    fn add_evidence(&mut self, sample: Sample, symptom: Symptom) {
        let at = sample.dispatched_at;
        if !sample.is_comparable || self.ejected.is_some() || at < self.returned_at {
            return;
        }
        if let Some(counts) = self.history.at(at) {
            counts.add_symptom(symptom);
        }
    }
}

/// A worker whose symptom rate is far above that of its peers.
#[derive(Debug, Clone, Copy)]
struct Outlier {
    slot: WorkerSlot,
    symptom: Symptom,
    evidence: f64,
    peer_rate: f64,
}

/// The evidence on the workers of one model version, and which of them are ejected.
#[derive(Debug, Default)]
pub(crate) struct OutlierDetector {
    /// Indexed by worker slot.
    records: Vec<WorkerRecord>,
    /// Sorted slots that are ejected or recovering. Usually empty, which skips all checks.
    restricted: Vec<WorkerSlot>,
    pub(crate) diversions: Diversions,
    /// The mean of `ln(1 + output tokens)`.
    mean_log_output: f64,
    num_outputs: u32,
    /// Ejections that have not been reported yet.
    new_ejections: Vec<(WorkerSlot, Symptom)>,
    /// Diversions that have not been reported yet.
    new_diversions: Vec<(WorkerSlot, Symptom)>,
}

impl OutlierDetector {
    pub(crate) fn resize(&mut self, num_slots: usize) {
        self.records.resize_with(num_slots, WorkerRecord::default);
    }

    pub(crate) fn reset_slot(&mut self, slot: WorkerSlot) {
        self.records[slot] = WorkerRecord::default();
        self.restricted.retain(|other| *other != slot);
        self.diversions.reset_slot(slot);
    }

    pub(crate) fn restricts_any(&self) -> bool {
        !self.restricted.is_empty()
    }

    /// Returns whether a worker that runs `num_requests` may get another.
    pub(crate) fn allows(&self, slot: WorkerSlot, num_requests: u32, now: Duration) -> bool {
        let ejected = self.records[slot].ejected;
        ejected.is_none_or(|ejected| num_requests < ejected.limit(now) && !ejected.is_paused(now))
    }

    pub(crate) fn ejection(&self, slot: WorkerSlot, now: Duration) -> Option<Ejection> {
        self.records[slot].ejected.map(|ejected| Ejection {
            reason: ejected.reason,
            is_recovering: now >= ejected.until,
        })
    }

    /// Iterates over the workers that are ejected or recovering.
    pub(crate) fn ejections(&self, now: Duration) -> impl Iterator<Item = (WorkerSlot, Ejection)> {
        let slots = self.restricted.iter();
        slots.filter_map(move |slot| Some((*slot, self.ejection(*slot, now)?)))
    }

    pub(crate) fn take_new_ejections(&mut self) -> Vec<(WorkerSlot, Symptom)> {
        std::mem::take(&mut self.new_ejections)
    }

    pub(crate) fn take_new_diversions(&mut self) -> Vec<(WorkerSlot, Symptom)> {
        std::mem::take(&mut self.new_diversions)
    }

    /// Returns a worker's requests and failures in the last minute.
    pub(crate) fn recent_counts(&self, slot: WorkerSlot, now: Duration) -> (u32, u32) {
        let history = &self.records[slot].history;
        let counts = history.since(now.saturating_sub(RETENTION));
        (counts.requests, counts.failures)
    }

    pub(crate) fn record_dispatch(&mut self, sample: Sample) {
        let record = &mut self.records[sample.slot];
        let counts = record.history.current(sample.dispatched_at);
        counts.requests += 1;
        counts.samples += u32::from(sample.is_comparable && record.ejected.is_none());
    }

    pub(crate) fn record_first_token(&mut self, slot: WorkerSlot) {
        self.records[slot].consecutive_errors = 0;
    }

    /// Records a failure that is not yet known to be the worker's fault.
    pub(crate) fn record_failure(&mut self, sample: Sample, is_retryable: bool, now: Duration) {
        let record = &mut self.records[sample.slot];
        record.history.current(now).failures += 1;
        if !is_retryable {
            return self.record_result(sample, Some(Symptom::Errors), now);
        }

        let failures = &mut record.unconfirmed_failures;
        failures.truncate(MAX_UNCONFIRMED_FAILURES - 1);
        failures.push_front(sample);
        if let Some(ejected) = &mut record.ejected
            && sample.dispatched_at >= ejected.until
        {
            ejected.failed_at = Some(now);
        }
    }

    /// Records that another worker has served a request that failed on `slot`.
    pub(crate) fn confirm_failure(
        &mut self,
        slot: WorkerSlot,
        request: RequestId,
        workers: &WorkerTable,
        now: Duration,
    ) {
        let record = &mut self.records[slot];
        let failures = &mut record.unconfirmed_failures;
        let position = failures.iter().position(|other| other.request == request);
        let Some(sample) = position.and_then(|position| failures.remove(position)) else {
            return;
        };
        if record.ejected.is_some() {
            return self.record_recovery(sample, Some(Symptom::Errors), now);
        }

        record.add_evidence(sample, Symptom::Errors);
        record.consecutive_errors += 1;
        if record.consecutive_errors >= CONSECUTIVE_ERRORS && self.may_eject(slot, workers) {
            self.eject(slot, Symptom::Errors, 0.0, MIN_RETRIED_BACKOFF, now);
        }
    }

    /// Records how a request went, at most once for each.
    pub(crate) fn record_result(
        &mut self,
        sample: Sample,
        symptom: Option<Symptom>,
        now: Duration,
    ) {
        let tallies = &mut self.records[sample.slot].tallies;
        let Some(symptom) = symptom.filter(|_| sample.is_comparable) else {
            if let Some(key) = sample.affinity_key {
                tallies.record_success(key);
            }
            return self.record_recovery(sample, None, now);
        };

        if let Some(key) = sample.affinity_key {
            let recurrence = tallies.record_symptom(key, symptom, now);
            if recurrence == Recurrence::Persistent && self.diversions.record(key, sample.slot, now)
            {
                self.new_diversions.push((sample.slot, symptom));
            }
            if recurrence != Recurrence::Independent {
                return;
            }
        }
        self.record_recovery(sample, Some(symptom), now);
        self.records[sample.slot].add_evidence(sample, symptom);
    }

    /// Compares the length of a complete output with the typical one, and updates the latter.
    pub(crate) fn classify_output(
        &mut self,
        sample: Sample,
        num_tokens: u32,
        max_tokens: u32,
    ) -> Option<Symptom> {
        let length = f64::from(num_tokens);
        let typical = self.mean_log_output.exp_m1();
        self.num_outputs = OUTPUT_LENGTH_WINDOW.min(self.num_outputs + 1);
        self.mean_log_output +=
            (length.ln_1p() - self.mean_log_output) / f64::from(self.num_outputs);

        let has_high_limit = f64::from(max_tokens) > typical * OUTPUT_LENGTH_RATIO;
        if let Some(counts) = self.records[sample.slot].history.at(sample.dispatched_at) {
            let has_stopped = has_high_limit && num_tokens < max_tokens;
            counts.stops_below_high_limit += u32::from(has_stopped && sample.is_comparable);
        }

        if self.num_outputs == 1 {
            None
        } else if num_tokens >= max_tokens {
            has_high_limit.then_some(Symptom::LongOutputs)
        } else {
            let expected = typical.min(f64::from(max_tokens));
            (length * OUTPUT_LENGTH_RATIO < expected).then_some(Symptom::ShortOutputs)
        }
    }

    /// Ends the recoveries that are complete and returns their slots. Then ejects the clearest
    /// outlier: only one, because it may be what makes the others stand out.
    pub(crate) fn evaluate(&mut self, workers: &WorkerTable, now: Duration) -> Vec<WorkerSlot> {
        self.diversions.expire(now);

        let mut recovered = Vec::new();
        for slot in self.restricted.clone() {
            let ejected = self.records[slot].ejected;
            let is_complete = ejected.is_none_or(|ejected| ejected.limit(now) >= RECOVERED_LIMIT);
            // The share can exceed its bound when other workers leave.
            let (num_restricted, max_restricted) = self.restricted_share(slot, workers);
            if is_complete || num_restricted > max_restricted {
                self.records[slot].ejected = None;
                self.restricted.retain(|other| *other != slot);
                recovered.push(slot);
            }
        }

        let outliers = PERIODS
            .into_iter()
            .flat_map(|period| [(period, true), (period, false)])
            .flat_map(|(period, can_decode)| self.find_outliers(workers, can_decode, period, now));
        let clearest = outliers
            .filter(|outlier| self.may_eject(outlier.slot, workers))
            .max_by(|a, b| a.evidence.total_cmp(&b.evidence));
        if let Some(outlier) = clearest {
            let Outlier { slot, symptom, .. } = outlier;
            self.eject(slot, symptom, outlier.peer_rate, MIN_VISIBLE_BACKOFF, now);
        }
        recovered
    }

    /// Compares the workers that decode, or those that only prefill.
    fn find_outliers(
        &self,
        workers: &WorkerTable,
        can_decode: bool,
        period: Duration,
        now: Duration,
    ) -> Vec<Outlier> {
        let since = now.saturating_sub(period);
        let with_counts = |slot: WorkerSlot| {
            let record = &self.records[slot];
            let counts = record.history.since(since.max(record.returned_at));
            (record.ejected.is_none() && counts.samples > 0).then_some((slot, counts))
        };
        let is_peer = |slot: &WorkerSlot| workers.limits[*slot].role.can_decode() == can_decode;
        let peers = workers.occupied_slots().filter(is_peer);
        let active: Vec<_> = peers.filter_map(with_counts).collect();
        let all_counts = active.iter().map(|(_, counts)| *counts);
        let total = all_counts.fold(Counts::default(), |sum, counts| sum + counts);

        let last_minute = |slot: WorkerSlot| {
            self.records[slot]
                .history
                .since(now.saturating_sub(RETENTION))
        };
        let all_counts = active.iter().map(|(slot, _)| last_minute(*slot));
        let minute_total = all_counts.fold(Counts::default(), |sum, counts| sum + counts);

        let mut outliers = Vec::new();
        for &(slot, counts) in &active {
            let peers_in_minute = minute_total - last_minute(slot);
            for &symptom in Symptom::VARIANTS {
                // With two workers, nothing tells which of two lengths is the wrong one.
                let is_length = matches!(symptom, Symptom::ShortOutputs | Symptom::LongOutputs);
                let own = counts.proportion(symptom);
                let peers = (total - counts).proportion(symptom);
                // Busy peers have yet to finish their recent requests, which would hide their lengths.
                let usual_rate = peers_in_minute.proportion(symptom).rate();
                let peer_rate = peers.rate().max(if is_length { usual_rate } else { 0.0 });
                let threshold =
                    (MIN_RATE_RATIO * peer_rate).clamp(min_rate(symptom), NEARLY_ALWAYS);
                if own.hits < MIN_SYMPTOMS
                    || own.rate() < threshold
                    || own.rate() <= peer_rate
                    || (is_length && active.len() < 3)
                {
                    continue;
                }

                let evidence = own.evidence_of_difference(peers);
                outliers.extend((evidence >= min_evidence(symptom)).then_some(Outlier {
                    slot,
                    symptom,
                    evidence,
                    peer_rate,
                }));
            }
        }
        outliers
    }

    fn record_recovery(&mut self, sample: Sample, symptom: Option<Symptom>, now: Duration) {
        let ejected = self.records[sample.slot].ejected.as_mut();
        let Some(ejected) = ejected.filter(|ejected| sample.dispatched_at >= ejected.until) else {
            return;
        };

        let is_relapse = symptom.is_some_and(|symptom| are_alike(symptom, ejected.reason));
        if symptom == Some(Symptom::Errors) && !is_relapse {
            return;
        }
        ejected.recovery.trials += 1;
        ejected.recovery.hits += u32::from(is_relapse);

        let Ejected {
            reason,
            expected_rate,
            recovery,
            ..
        } = *ejected;
        if recovery.rate() > expected_rate && recovery.surprise(expected_rate) >= RELAPSE_EVIDENCE {
            self.eject(sample.slot, reason, expected_rate, MIN_RETRIED_BACKOFF, now);
        }
    }

    fn eject(
        &mut self,
        slot: WorkerSlot,
        reason: Symptom,
        expected_rate: f64,
        min_backoff: Duration,
        now: Duration,
    ) {
        self.records[slot].eject(reason, expected_rate, min_backoff, now);
        self.new_ejections.push((slot, reason));
        if let Err(index) = self.restricted.binary_search(&slot) {
            self.restricted.insert(index, slot);
        }
    }

    fn may_eject(&self, slot: WorkerSlot, workers: &WorkerTable) -> bool {
        let (num_restricted, max_restricted) = self.restricted_share(slot, workers);
        num_restricted < max_restricted
    }

    /// Returns how many workers with the role of `slot` are restricted, and how many may be.
    fn restricted_share(&self, slot: WorkerSlot, workers: &WorkerTable) -> (usize, usize) {
        let is_peer = |other: &WorkerSlot| workers.limits[*other].role == workers.limits[slot].role;
        let num_restricted = self.restricted.iter().copied().filter(is_peer).count();
        let num_peers = workers.occupied_slots().filter(is_peer).count();
        (num_restricted, num_peers / 2)
    }
}
