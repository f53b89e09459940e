//! Turns the progress of reservations into evidence on their workers' health and speed.

use std::time::Duration;

use starling_ids::{ModelId, WorkerId};
use starling_protocol::decision::{AttemptStatus, RequestOutcome};
use starling_protocol::health::{Ejection, Symptom, WorkerStats};
use starling_protocol::routing::{AttemptFailure, BlamedWorker, FailureKind};

use super::ModelRouter;
use crate::request::{ReservationId, SchedulingRequest};
use crate::stats::moving_average::MovingAverage;
use crate::stats::service_time::ServiceTime;
use crate::workers::outliers::{AffinityKey, Sample};
use crate::workers::table::WorkerSlot;

/// A request is delayed once it has taken this multiple of its predicted time, plus [`MIN_DELAY`].
const DELAY_RATIO: f64 = 4.0;
const MIN_DELAY: Duration = Duration::from_secs(2);

/// A worker's own TTFT excuses delays up to this multiple of the median worker's.
const MAX_EXCUSED_SLOWDOWN: f64 = 4.0;

const OUTPUT_EWMA_ALPHA: f64 = 0.02;

/// What is observed about one reservation.
#[derive(Debug)]
pub(super) struct Observation {
    sample: Sample,
    /// The same request on its prefill worker, until the first token.
    prefill_sample: Option<Sample>,
    /// When the request will count as delayed. `None` once its result has been recorded.
    delayed_at: Option<Duration>,
    pub(super) first_token_at: Option<Duration>,
    prefill_ms: f64,
    pub(super) max_output_tokens: u32,
    /// Unset if the output is only the rest of a response, or the sum of several.
    is_whole_output: bool,
    blamed: Vec<BlamedWorker>,
}

impl Observation {
    fn is_due(&self, now: Duration) -> bool {
        self.delayed_at.is_some_and(|at| at <= now)
    }
}

/// The latencies that this router has measured on one worker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WorkerLatency {
    ttft_ms: MovingAverage,
    itl_ms: MovingAverage,
    last_completion_at: Duration,
}

/// The median latencies of the workers, which show what the current load explains.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MedianLatency {
    ttft_ms: f64,
    itl_ms: f64,
}

impl MedianLatency {
    fn of(workers: &[WorkerLatency]) -> Self {
        let median = |field: fn(&WorkerLatency) -> MovingAverage| {
            let mut means: Vec<_> = workers
                .iter()
                .filter_map(|worker| field(worker).mean())
                .collect();
            means.sort_unstable_by(f64::total_cmp);
            let lower_middle = means.len().saturating_sub(1) / 2;
            means.get(lower_middle).copied().unwrap_or(0.0)
        };
        Self {
            ttft_ms: median(|worker| worker.ttft_ms),
            itl_ms: median(|worker| worker.itl_ms),
        }
    }
}

fn delayed_at(now: Duration, predicted_ms: f64) -> Option<Duration> {
    let allowed = Duration::try_from_secs_f64(DELAY_RATIO * predicted_ms / 1e3).ok()?;
    now.checked_add(allowed.checked_add(MIN_DELAY)?)
}

fn elapsed_ms(since: Duration, now: Duration) -> f64 {
    now.saturating_sub(since).as_secs_f64() * 1e3
}

impl ModelRouter {
    /// Starts to observe a request that is being dispatched to `slot`.
    pub(super) fn observe(
        &mut self,
        request: &SchedulingRequest<'_>,
        slot: WorkerSlot,
        prefill_slot: Option<WorkerSlot>,
        prefill_tokens: u64,
        predicted_ttft_ms: f64,
        now: Duration,
    ) -> Observation {
        let is_restricted = request.constraints.is_some_and(|constraints| {
            constraints.worker.is_some()
                || !constraints.selector.is_empty()
                || !constraints.tolerations.is_empty()
        });
        // A worker that is merely slow is left to the cost model: ejecting it would overload the rest.
        let median_ms = self.median_latency.ttft_ms;
        let own_ms = self.latencies[slot].ttft_ms.mean().unwrap_or(0.0);
        let usual_ms = own_ms.min(MAX_EXCUSED_SLOWDOWN * median_ms).max(median_ms);
        // A worker whose speed is overestimated attracts long prompts, and is not late with them.
        let backlog_ms = self.workers.typical_backlog_ms(slot);
        let expected_ttft_ms = predicted_ttft_ms.max(usual_ms).max(backlog_ms);

        let mut record_dispatch = |slot| {
            let sample = Sample {
                request: request.id,
                slot,
                dispatched_at: now,
                is_comparable: !is_restricted,
                affinity_key: self.affinity_key(request, slot),
            };
            self.eligibility.outliers.record_dispatch(sample);
            self.rate_probes.record_dispatch(slot, now);
            sample
        };

        Observation {
            sample: record_dispatch(slot),
            prefill_sample: prefill_slot.map(record_dispatch),
            delayed_at: delayed_at(now, expected_ttft_ms),
            first_token_at: None,
            prefill_ms: prefill_tokens as f64 * self.workers.rates[slot].prefill_ms_per_token,
            max_output_tokens: request.max_output_tokens,
            is_whole_output: !request.is_resumed && request.num_choices <= 1,
            blamed: request.blamed.to_vec(),
        }
    }

    fn affinity_key(
        &self,
        request: &SchedulingRequest<'_>,
        slot: WorkerSlot,
    ) -> Option<AffinityKey> {
        // A diversion spreads the prefix, which would change its key.
        if let Some(diversion) = self.eligibility.outliers.diversions.find(request) {
            return Some(diversion.key);
        }

        AffinityKey::find(request, self.hits[slot], || {
            let slots = self.workers.occupied_slots();
            let mut hits: Vec<_> = slots.map(|slot| self.hits[slot]).collect();
            let lower_quartile = (hits.len() - 1) / 4;
            *hits.select_nth_unstable(lower_quartile).1
        })
    }

    pub(super) fn observe_first_token(&mut self, id: ReservationId, now: Duration) {
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        let Sample { slot, .. } = observation.sample;
        let ttft_ms = elapsed_ms(observation.sample.dispatched_at, now);
        let wait_ms = (ttft_ms - observation.prefill_ms).max(0.0);
        let max_output_tokens = f64::from(observation.max_output_tokens);
        observation.first_token_at = Some(now);

        self.latencies[slot].ttft_ms.record(ttft_ms);
        self.service_times.wait_ms.record(wait_ms);
        self.workers.record_turnover(slot, now);
        self.eligibility.outliers.record_first_token(slot);
        self.confirm_failures(id, false, now);

        self.check_delay(id, now);
        let typical_tokens = self.service_times.output_tokens.mean().unwrap_or(f64::MAX);
        let decode_ms = max_output_tokens.min(typical_tokens) * self.expected_itl_ms(slot);
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        observation.delayed_at = observation.delayed_at.and(delayed_at(now, decode_ms));

        let is_pending = observation.delayed_at.is_some();
        if let Some(sample) = observation.prefill_sample.take() {
            self.eligibility.outliers.record_first_token(sample.slot);
            if is_pending {
                self.eligibility.outliers.record_result(sample, None, now);
            }
        }
    }

    /// Unlike the step time, this includes the prefills of other requests.
    fn expected_itl_ms(&self, slot: WorkerSlot) -> f64 {
        let step_ms = self.workers.columns.worker(slot).step_ms;
        let measured_ms = self.latencies[slot].itl_ms.mean().unwrap_or(0.0);
        step_ms.max(measured_ms).max(self.median_latency.itl_ms)
    }

    /// Records the outcome of a request that has produced output.
    pub fn record_outcome(&mut self, id: ReservationId, outcome: RequestOutcome, now: Duration) {
        self.mean_output_tokens +=
            (f64::from(outcome.output_tokens) - self.mean_output_tokens) * OUTPUT_EWMA_ALPHA;
        let regret_ms = self.regret_estimator.record_outcome(id, outcome.ttft_ms);
        if let Some(annotations) = self.decision_log.annotations_mut(id) {
            annotations.outcome = Some(outcome);
            annotations.regret_ms = regret_ms;
            annotations.status = outcome.status();
        }

        self.confirm_failures(id, !outcome.is_stopped_early, now);
        self.check_delay(id, now);
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        let is_pending = observation.delayed_at.take().is_some();
        let Observation {
            sample,
            first_token_at,
            max_output_tokens,
            is_whole_output,
            ..
        } = *observation;

        let mut symptom = None;
        if is_whole_output {
            let output_tokens = f64::from(outcome.output_tokens);
            self.service_times.output_tokens.record(output_tokens);
            if let Some(start) = first_token_at.filter(|_| outcome.output_tokens > 1) {
                let itl_ms = elapsed_ms(start, now) / (output_tokens - 1.0);
                self.latencies[sample.slot].itl_ms.record(itl_ms);
                self.service_times.itl_ms.record(itl_ms);
            }
            if !outcome.is_stopped_early {
                self.latencies[sample.slot].last_completion_at = now;
                let outliers = &mut self.eligibility.outliers;
                symptom =
                    outliers.classify_output(sample, outcome.output_tokens, max_output_tokens);
            }
        }
        if is_pending {
            self.eligibility
                .outliers
                .record_result(sample, symptom, now);
        }
    }

    /// Records that a request failed on its worker.
    pub fn record_failure(&mut self, id: ReservationId, failure: AttemptFailure, now: Duration) {
        if let Some(annotations) = self.decision_log.annotations_mut(id) {
            annotations.status = AttemptStatus::Failed;
        }
        let Some(observation) = self.observation_mut(id) else {
            return;
        };

        observation.delayed_at = None;
        let sample = match failure.kind {
            FailureKind::PrefillLost => observation.prefill_sample,
            _ => Some(observation.sample),
        };
        if let Some(sample) = sample {
            self.eligibility
                .record_failure(sample, failure, &mut self.workers, now);
        }
    }

    /// Counts the failures of earlier attempts against their workers, now that this attempt has come
    /// further than they did.
    fn confirm_failures(&mut self, id: ReservationId, is_complete: bool, now: Duration) {
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        let current = observation.sample;
        let blamed = &mut observation.blamed;
        let confirmed = blamed.extract_if(.., |blamed| is_complete || !blamed.had_output);
        let confirmed: Vec<_> = confirmed.collect();

        for BlamedWorker { worker, .. } in confirmed {
            if let Some(slot) = self
                .workers
                .slot(&worker)
                .filter(|slot| *slot != current.slot)
            {
                let outliers = &mut self.eligibility.outliers;
                outliers.confirm_failure(slot, current.request, &self.workers, now);
            }
        }
    }

    /// Counts a request against its worker if it has taken far longer than predicted.
    pub(crate) fn check_delay(&mut self, id: ReservationId, now: Duration) {
        let reservation = self.reservations.get(&id);
        let observation = reservation.and_then(|reservation| reservation.observation.as_ref());
        let Some(observation) = observation.filter(|observation| observation.is_due(now)) else {
            return;
        };
        let samples = [Some(observation.sample), observation.prefill_sample];

        // While the worker completes other requests, this one is presumably just long.
        let slot = observation.sample.slot;
        let max_decode_ms = f64::from(observation.max_output_tokens) * self.expected_itl_ms(slot);
        let postponed = observation
            .first_token_at
            .filter(|at| *at < self.latencies[slot].last_completion_at)
            .and_then(|at| delayed_at(at, max_decode_ms))
            .filter(|at| now < *at);
        if let Some(observation) = self.observation_mut(id) {
            observation.delayed_at = postponed;
        }

        // Either worker of a pair may be the cause. The comparison with their peers tells.
        for sample in samples
            .into_iter()
            .flatten()
            .filter(|_| postponed.is_none())
        {
            let outliers = &mut self.eligibility.outliers;
            outliers.record_result(sample, Some(Symptom::Delays), now);
        }
    }

    /// Updates the conclusions that depend on the passage of time.
    pub fn check_workers(&mut self, now: Duration) {
        self.median_latency = MedianLatency::of(&self.latencies);

        let is_delayed = |observation: &Observation| observation.is_due(now);
        let mut delayed: Vec<_> = (self.reservations.iter())
            .filter(|(_, reservation)| reservation.observation.as_ref().is_some_and(is_delayed))
            .map(|(id, _)| *id)
            .collect();
        delayed.sort_unstable();
        delayed.into_iter().for_each(|id| self.check_delay(id, now));

        for slot in self.eligibility.outliers.evaluate(&self.workers, now) {
            // The worker would otherwise look underused and attract a burst.
            self.workers.mark_recovered(slot);
        }
        for slot in 0..self.workers.num_slots() {
            let num_requests = self.workers.requests[slot];
            self.workers.is_ejected[slot] =
                !self.eligibility.outliers.allows(slot, num_requests, now);
        }
        self.workers.update_slot_waits(now);
        self.rate_probes.update(&self.workers, now);
    }

    /// Returns the workers that were ejected since the last call.
    pub(crate) fn take_new_ejections(&mut self) -> Vec<(WorkerId, Symptom)> {
        let ejections = self.eligibility.outliers.take_new_ejections();
        self.with_worker_ids(ejections)
    }

    /// Returns the workers from which requests were diverted since the last call.
    pub(crate) fn take_new_diversions(&mut self) -> Vec<(WorkerId, Symptom)> {
        let diversions = self.eligibility.outliers.take_new_diversions();
        self.with_worker_ids(diversions)
    }

    fn with_worker_ids(&self, events: Vec<(WorkerSlot, Symptom)>) -> Vec<(WorkerId, Symptom)> {
        let with_id = |(slot, reason)| Some((self.workers.worker_id(slot)?.clone(), reason));
        events.into_iter().filter_map(with_id).collect()
    }

    /// Iterates over the workers that are ejected or recovering.
    pub fn ejections(&self, now: Duration) -> impl Iterator<Item = (&WorkerId, Ejection)> {
        let ejections = self.eligibility.outliers.ejections(now);
        ejections.filter_map(|(slot, ejection)| Some((self.workers.worker_id(slot)?, ejection)))
    }

    /// Estimates how long a request would take from its dispatch.
    pub fn service_time(&self, prefill: Duration, max_output_tokens: u32) -> ServiceTime {
        self.service_times.estimate(prefill, max_output_tokens)
    }

    /// Describes each worker of `model`.
    pub fn worker_stats(&self, model: &ModelId, now: Duration) -> Vec<WorkerStats> {
        let describe = |(worker, slot): (&WorkerId, WorkerSlot)| {
            let (requests, errors) = self.eligibility.outliers.recent_counts(slot, now);
            let report = &self.workers.reports[slot];
            let kv_blocks = self.workers.limits[slot].kv_blocks;
            WorkerStats {
                worker: worker.to_string(),
                model: model.clone(),
                requests,
                errors,
                ttft_ms: self.latencies[slot].ttft_ms.mean(),
                itl_ms: self.latencies[slot].itl_ms.mean(),
                running: report.running,
                waiting: report.waiting,
                kv_usage: (kv_blocks > 0)
                    .then(|| f64::from(report.blocks_pinned) / f64::from(kv_blocks)),
                is_slow: self.workers.is_slow(slot),
                ejection: self.eligibility.outliers.ejection(slot, now),
            }
        };
        self.workers.iter_slots().map(describe).collect()
    }

    fn observation_mut(&mut self, id: ReservationId) -> Option<&mut Observation> {
        self.reservations.get_mut(&id)?.observation.as_mut()
    }
}
