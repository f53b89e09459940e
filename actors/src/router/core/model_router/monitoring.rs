//! Turns the progress of reservations into evidence on their workers' health and speed.

use std::collections::HashMap;
use std::time::Duration;

use starling_ids::{ModelId, WorkerId};
use starling_protocol::decision::{AttemptStatus, RequestOutcome};
use starling_protocol::health::{Ejection, Symptom, WorkerStats};
use starling_protocol::routing::{AttemptFailure, BlamedWorker, FailureKind};

use super::ModelRouter;
use crate::router::core::effect::Effect;
use crate::router::request::{ReservationId, SchedulingRequest};
use crate::router::scheduling::mechanisms::Mechanism;
use crate::router::stats::moving_average::MovingAverage;
use crate::router::stats::service_time::ServiceTime;
use crate::router::workers::outliers::Probe;
use crate::router::workers::outliers::ProbeOutcome::{
    self, Busy, Completed, Failed, Stalled, Unanswered,
};
use crate::router::workers::outliers::history::{RETENTION, RecentCount};
use crate::router::workers::table::WorkerSlot;

/// A request is delayed once it has taken this multiple of its predicted time, plus [`MIN_DELAY`].
const DELAY_RATIO: f64 = 4.0;
const MIN_DELAY: Duration = Duration::from_secs(2);

/// Output lengths differ grossly beyond this factor.
const LENGTH_RATIO: f64 = 2.0;

const OUTPUT_EWMA_ALPHA: f64 = 0.02;

/// What is observed about one reservation.
#[derive(Debug)]
pub(super) struct Observation {
    slot: WorkerSlot,
    /// The remote prefill worker, until the first token.
    prefill_slot: Option<WorkerSlot>,
    dispatched_at: Duration,
    adapter: Option<String>,
    /// Whether the first token waits for an adapter, and so says nothing about the worker.
    awaits_adapter: bool,
    /// The predicted TTFT without the adapter's load, if the rest measures one load.
    ttft_without_load_ms: Option<f64>,
    expected_ttft_ms: f64,
    expected_output_tokens: f64,
    /// When the request will count as delayed. `None` once it has, or has ended.
    delayed_at: Option<Duration>,
    pub(super) first_token_at: Option<Duration>,
    prefill_ms: f64,
    /// False if the output is only the rest of a response, or the sum of several.
    is_whole_output: bool,
    blamed: Vec<BlamedWorker>,
}

impl Observation {
    pub(super) fn slots(&self) -> impl Iterator<Item = WorkerSlot> + use<> {
        std::iter::once(self.slot).chain(self.prefill_slot)
    }

    fn awaits_prefill_on(&self, slot: WorkerSlot) -> bool {
        self.first_token_at.is_none() && self.prefill_slot.unwrap_or(self.slot) == slot
    }

    /// Returns how late a first token at `now` is, or 0 if it does not count as delayed.
    fn lateness_ms(&self, now: Duration) -> f64 {
        if now < self.dispatched_at + max_delay(self.expected_ttft_ms) {
            return 0.0;
        }
        elapsed_ms(self.dispatched_at, now) - self.expected_ttft_ms
    }
}

/// What this router has measured on one worker.
#[derive(Debug, Clone, Default)]
pub(super) struct Measurements {
    requests: RecentCount,
    failures: RecentCount,
    ttft_ms: MovingAverage,
    itl_ms: MovingAverage,
    log_output_tokens: MovingAverage,
    last_first_token_at: Duration,
    last_completion_at: Duration,
    last_delay_at: Duration,
    /// When a load report last showed new output tokens.
    pub(super) last_output_at: Duration,
    /// When the last unanswered probe that counted as a lost pair was sent.
    last_unanswered_at: Option<Duration>,
}

/// The medians over the workers, which show what the current load explains.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Medians {
    ttft_ms: f64,
    itl_ms: f64,
    output_tokens: f64,
}

impl Medians {
    fn of(workers: &[Measurements]) -> Self {
        let median = |field: fn(&Measurements) -> MovingAverage| {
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
            output_tokens: median(|worker| worker.log_output_tokens).exp_m1(),
        }
    }
}

fn max_delay(predicted_ms: f64) -> Duration {
    // The cast saturates and maps NaN to 0.
    MIN_DELAY + Duration::from_millis((DELAY_RATIO * predicted_ms) as u64)
}

fn compare_lengths(own: f64, other: f64) -> Option<Symptom> {
    if own * LENGTH_RATIO < other {
        return Some(Symptom::ShortOutputs);
    }
    (own > other * LENGTH_RATIO).then_some(Symptom::LongOutputs)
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
        for slot in std::iter::once(slot).chain(prefill_slot) {
            self.measurements[slot].requests.increment(now);
            self.rate_probes.record_dispatch(slot, now);
        }

        // A worker whose speed is overestimated attracts long prompts, and is not late with them.
        let backlog_ms = self.workers.typical_backlog_ms(slot);
        let on_time_ms = predicted_ttft_ms - self.workers.lateness_ms[prefill_slot.unwrap_or(slot)];
        let expected_ttft_ms = on_time_ms.max(self.medians.ttft_ms).max(backlog_ms);

        let adapter = request.on_demand_adapter();
        let adapters = &self.workers.adapters;
        let backlog = |slot: usize| adapter.map_or((0, 0), |name| adapters[slot].backlog(name));
        let measures_load = backlog(slot) == (1, 0) && prefill_slot.is_none();
        let load_ms = self.workers.adapter_load_ms();

        let constraints = request.constraints;
        Observation {
            slot,
            prefill_slot,
            dispatched_at: now,
            adapter: constraints.and_then(|constraints| constraints.adapter.clone()),
            awaits_adapter: backlog(slot).0 > 0 || backlog(prefill_slot.unwrap_or(slot)).0 > 0,
            ttft_without_load_ms: measures_load.then_some(predicted_ttft_ms - load_ms),
            expected_ttft_ms,
            expected_output_tokens: request.expected_output_tokens,
            delayed_at: Some(now + max_delay(expected_ttft_ms)),
            first_token_at: None,
            prefill_ms: prefill_tokens as f64 * self.workers.rates[slot].prefill_ms_per_token,
            is_whole_output: !request.is_resumed && request.num_choices <= 1,
            blamed: request.blamed.to_vec(),
        }
    }

    pub(super) fn observe_first_token(&mut self, id: ReservationId, now: Duration) {
        let is_prediction_measured = self.workers.has_prefill_rate();
        let median_ms = Some(self.medians.ttft_ms).filter(|ms| *ms > 0.0);
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        let slot = observation.slot;
        let dispatched_at = observation.dispatched_at;
        let ttft_ms = elapsed_ms(dispatched_at, now);
        if !is_prediction_measured {
            // The default rates are a guess, so only other requests can show that this one is late.
            let usual_ms = median_ms.unwrap_or(ttft_ms);
            observation.expected_ttft_ms = observation.expected_ttft_ms.max(usual_ms);
        }

        let wait_ms = (ttft_ms - observation.prefill_ms).max(0.0);
        let lateness_ms = observation.lateness_ms(now);
        let slots = observation.slots();
        let prefill_slot = observation.prefill_slot.take();
        observation.first_token_at = Some(now);

        if !std::mem::take(&mut observation.awaits_adapter) {
            self.measurements[slot].ttft_ms.record(ttft_ms);
            self.service_times.wait_ms.record(wait_ms);
            let prefilled_on = prefill_slot.unwrap_or(slot);
            self.record_lateness(prefilled_on, dispatched_at, lateness_ms, now);
        } else if is_prediction_measured && let Some(other_ms) = observation.ttft_without_load_ms {
            // One slow download must not keep adapters from spreading.
            let usual_ms = self.workers.adapter_load_ms();
            let load_ms = (ttft_ms - other_ms).max(usual_ms / DELAY_RATIO);
            let load_ms = load_ms.min(usual_ms * DELAY_RATIO);
            self.workers.adapter_load_times.record(load_ms);
        }

        self.workers.record_turnover(slot, now);
        for slot in slots {
            self.measurements[slot].last_first_token_at = now;
            if lateness_ms <= 0.0 && self.workers.lateness_ms[slot] > 0.0 {
                self.workers.lateness_ms[slot] = 0.0;
                self.workers.refresh(slot);
            }
        }
        if let Some(slot) = prefill_slot {
            self.outliers.evidence[slot].record_success(dispatched_at);
        }
        self.confirm_failures(id, false, now);

        let itl_ms = self.expected_itl_ms(slot);
        if let Some(observation) = self.observation_mut(id) {
            let decode_ms = observation.expected_output_tokens * itl_ms;
            observation.delayed_at = Some(now + max_delay(decode_ms));
        }
    }

    /// Raises the cost of the worker that prefills a late request. If another request has had its
    /// first token there meanwhile, the delay may be the request's own.
    fn record_lateness(
        &mut self,
        slot: WorkerSlot,
        dispatched_at: Duration,
        lateness_ms: f64,
        now: Duration,
    ) {
        let measured = &mut self.measurements[slot];
        if lateness_ms > 0.0 && measured.last_first_token_at <= dispatched_at {
            self.workers.lateness_ms[slot] = lateness_ms;
            measured.last_delay_at = now;
        }
    }

    /// Unlike the step time, this includes the prefills of other requests.
    fn expected_itl_ms(&self, slot: WorkerSlot) -> f64 {
        let step_ms = self.workers.columns.worker(slot).step_ms;
        let measured_ms = self.measurements[slot].itl_ms.mean().unwrap_or(0.0);
        step_ms.max(measured_ms).max(self.medians.itl_ms)
    }

    /// Records the outcome of a request that has produced output.
    pub fn record_outcome(&mut self, id: ReservationId, outcome: RequestOutcome, now: Duration) {
        self.mean_output_tokens +=
            (f64::from(outcome.output_tokens) - self.mean_output_tokens) * OUTPUT_EWMA_ALPHA;
        if let Some(annotations) = self.decision_log.annotations_mut(id) {
            annotations.outcome = Some(outcome);
            annotations.status = outcome.status();
        }

        self.confirm_failures(id, !outcome.is_stopped_early, now);
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        observation.delayed_at = None;
        let adapter = observation.adapter.take();
        let Observation {
            slot,
            dispatched_at,
            first_token_at,
            is_whole_output,
            ..
        } = *observation;

        self.outliers.evidence[slot].record_success(dispatched_at);
        if is_whole_output {
            let output_tokens = f64::from(outcome.output_tokens);
            if let Some(start) = first_token_at.filter(|_| outcome.output_tokens > 1) {
                let itl_ms = elapsed_ms(start, now) / (output_tokens - 1.0);
                self.measurements[slot].itl_ms.record(itl_ms);
                self.service_times.itl_ms.record(itl_ms);
            }
            if !outcome.is_stopped_early {
                let measured = &mut self.measurements[slot];
                measured.last_completion_at = now;
                measured.log_output_tokens.record(output_tokens.ln_1p());
                let symptom = compare_lengths(output_tokens, self.medians.output_tokens);
                if symptom.is_some() && symptom == self.length_symptom(slot) {
                    self.outliers.evidence[slot].nominate(adapter.as_deref(), now);
                }
            }
        }
    }

    /// Compares a worker's output lengths with those of the median worker.
    fn length_symptom(&self, slot: WorkerSlot) -> Option<Symptom> {
        let average = self.measurements[slot].log_output_tokens;
        let mean = average.mean().filter(|_| average.is_warm())?;
        compare_lengths(mean.exp_m1(), self.medians.output_tokens)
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
        let adapter = observation.adapter.take();
        let dispatched_at = observation.dispatched_at;
        let awaits_adapter = observation.awaits_adapter;
        let slot = match (failure.kind, observation.prefill_slot) {
            (FailureKind::PrefillLost, Some(slot)) => slot,
            (FailureKind::PrefillLost, None) => return,
            _ => observation.slot,
        };

        let evidence = &mut self.outliers.evidence[slot];
        // A saturated engine is not sick.
        if failure.kind == FailureKind::Busy && self.workers.reports[slot].running > 1 {
            evidence.num_open_pairs = 0;
            return;
        }
        self.measurements[slot].failures.increment(now);
        if awaits_adapter && matches!(failure.kind, FailureKind::Busy | FailureKind::Invalid) {
            // The adapter may be at fault, so only a probe of the base model counts.
            evidence.nominate(None, now);
        } else if evidence.record_failure(dispatched_at, now) {
            evidence.nominate(adapter.as_deref(), now);
            if !failure.is_retryable {
                evidence.expedite();
            }
        }
    }

    /// Counts the failures of earlier attempts against their workers, now that this attempt has come
    /// further than they did.
    fn confirm_failures(&mut self, id: ReservationId, is_complete: bool, now: Duration) {
        let Some(observation) = self.observation_mut(id) else {
            return;
        };
        let current = observation.slot;
        let blamed = &mut observation.blamed;
        let confirmed = blamed.extract_if(.., |blamed| is_complete || !blamed.had_output);
        let confirmed: Vec<_> = confirmed.collect();

        for BlamedWorker { worker, .. } in confirmed {
            if let Some(slot) = self.workers.slot(&worker)
                && slot != current
                && self.outliers.evidence[slot].num_open_pairs > 0
            {
                self.outliers.evidence[slot].num_open_pairs -= 1;
                self.record_lost_pair(slot, Symptom::Errors, None, now);
            }
        }
    }

    /// Compares the outcomes of a probe on the suspect and on the peer.
    pub fn record_probe(&mut self, probe: &Probe, outcomes: [ProbeOutcome; 2], now: Duration) {
        let Some(slot) = self.workers.slot(&probe.suspect) else {
            return;
        };
        // The worker may have restarted or paused since.
        let sent_at = &mut self.outliers.evidence[slot].probe_sent_at;
        let is_current = sent_at.take_if(|at| *at == probe.sent_at).is_some();
        let (true, [outcome, Completed(peer_tokens)]) = (is_current, outcomes) else {
            return;
        };

        if matches!(outcome, Completed(_)) && now < probe.sent_at + MIN_DELAY {
            self.measurements[slot].last_first_token_at = now;
            self.workers.lateness_ms[slot] = 0.0;
        }

        let peer = self.workers.slot(&probe.peer);
        let has_room = !self.may_be_saturated(slot, probe);
        let report = &self.workers.reports[slot];
        let symptom = match outcome {
            // Not every engine is deterministic, so the worker's other responses must agree.
            Completed(tokens) => compare_lengths(tokens.into(), peer_tokens.into())
                .filter(|symptom| self.length_symptom(slot) == Some(*symptom)),
            Failed => Some(Symptom::Errors),
            Busy if has_room && report.running <= 1 => Some(Symptom::Errors),
            Unanswered if self.has_frozen_streams(slot, probe) => Some(Symptom::Delays),
            Unanswered if has_room && !self.is_same_delay(slot) => {
                self.measurements[slot].last_unanswered_at = Some(probe.sent_at);
                Some(Symptom::Delays)
            }
            // A long prefill or a preemption also interrupts a response.
            Stalled if report.waiting == 0 && report.prefill_tokens == 0 => Some(Symptom::Delays),
            _ => return,
        };
        match symptom {
            Some(symptom) => self.record_lost_pair(slot, symptom, peer, now),
            None => self.outliers.evidence[slot].record_passed_pair(),
        }
    }

    /// Returns whether other requests may have kept a probe from starting. An engine can have fewer
    /// slots than its worker advertises.
    fn may_be_saturated(&self, slot: WorkerSlot, probe: &Probe) -> bool {
        let report = &self.workers.reports[slot];
        self.workers.is_full(slot)
            || (report.running > 0 && report.waiting > 0)
            || self.measurements[slot].last_first_token_at > probe.sent_at
            || self.has_streams(slot)
    }

    fn has_streams(&self, slot: WorkerSlot) -> bool {
        self.observations()
            .any(|other| other.slot == slot && other.first_token_at.is_some())
    }

    /// Returns whether a worker with streams and a free slot reports no output since a probe was sent.
    fn has_frozen_streams(&self, slot: WorkerSlot, probe: &Probe) -> bool {
        let measured = &self.measurements[slot];
        self.has_streams(slot)
            && !self.workers.is_full(slot)
            && self.workers.reports[slot].received_at > probe.sent_at
            && measured.last_output_at.max(measured.last_first_token_at) <= probe.sent_at
    }

    /// Returns whether a request that was ahead of the last unanswered probe still has no token. On a
    /// worker that serves one request at a time, it holds up every probe.
    fn is_same_delay(&self, slot: WorkerSlot) -> bool {
        let counted_at = self.measurements[slot].last_unanswered_at;
        let mut waiting = self
            .observations()
            .filter(|other| other.awaits_prefill_on(slot));
        !self.workers.is_ejected[slot]
            && waiting.any(|other| Some(other.dispatched_at) <= counted_at)
    }

    fn record_lost_pair(
        &mut self,
        slot: WorkerSlot,
        symptom: Symptom,
        peer: Option<WorkerSlot>,
        now: Duration,
    ) {
        let outliers = &mut self.outliers;
        if outliers.record_lost_pair(slot, symptom, peer, &self.workers, now)
            && self.interventions.propose(Mechanism::Ejection)
            && let Some(worker) = self.workers.worker_id(slot).cloned()
        {
            self.workers.is_ejected[slot] = true;
            self.new_ejections.push(Effect::Ejected(worker, symptom));
        }
    }

    /// Nominates the workers on which a request takes far longer than predicted while no other makes
    /// progress. An overdue first token also raises the worker's cost.
    fn check_delays(&mut self, now: Duration) {
        let reservations = self.reservations.values_mut();
        for observation in reservations.flat_map(|entry| &mut entry.observation) {
            if observation.delayed_at.take_if(|at| *at <= now).is_none() {
                continue;
            }

            for slot in observation.slots() {
                let measured = &mut self.measurements[slot];
                let is_stalled = match observation.first_token_at {
                    Some(at) => measured.last_completion_at <= at,
                    None => measured.last_first_token_at <= observation.dispatched_at,
                };
                if is_stalled && !self.workers.is_full(slot) {
                    self.outliers.evidence[slot].nominate(observation.adapter.as_deref(), now);
                }
                if is_stalled && observation.awaits_prefill_on(slot) && !observation.awaits_adapter
                {
                    let lateness_ms = &mut self.workers.lateness_ms[slot];
                    *lateness_ms = lateness_ms.max(observation.lateness_ms(now));
                    measured.last_delay_at = now;
                }
            }
        }
    }

    /// Updates the conclusions that depend on the passage of time.
    pub fn check_workers(&mut self, now: Duration) -> Vec<Effect> {
        self.medians = Medians::of(&self.measurements);
        self.check_delays(now);
        for (slot, measured) in self.measurements.iter().enumerate() {
            if now > measured.last_delay_at + RETENTION {
                self.workers.lateness_ms[slot] = 0.0;
            }
        }
        self.outliers.readmit(&mut self.workers, now);
        self.workers.update_slot_waits(now);
        self.rate_probes.update(&self.workers, now);
        self.poll_outliers(now)
    }

    /// Returns the new ejections and the probes to send.
    pub(crate) fn poll_outliers(&mut self, now: Duration) -> Vec<Effect> {
        let mut effects = std::mem::take(&mut self.new_ejections);
        if !self.interventions.is_off(Mechanism::Ejection) {
            let workers = &self.workers;
            let stall_timeout = |slot: WorkerSlot| {
                let ttft_ms = self.measurements[slot].ttft_ms.mean().unwrap_or(0.0);
                max_delay(ttft_ms + workers.typical_backlog_ms(slot))
            };
            let start = |slot| self.outliers.start_probe(slot, workers, stall_timeout, now);
            let probes = workers.occupied_slots().filter_map(start);
            effects.extend(probes.map(Effect::Probe));
        }
        effects
    }

    /// Iterates over the workers that are ejected or recovering.
    pub fn ejections(&self, now: Duration) -> impl Iterator<Item = (&WorkerId, Ejection)> {
        let ejections = self.outliers.ejections(&self.workers, now);
        ejections.filter_map(|(slot, ejection)| Some((self.workers.worker_id(slot)?, ejection)))
    }

    /// Estimates how long a request would take from its dispatch.
    pub fn service_time(&self, prefill: Duration, output_tokens: f64) -> ServiceTime {
        self.service_times.estimate(prefill, output_tokens)
    }

    /// Describes each worker of `model`.
    pub fn worker_stats(&self, model: &ModelId, now: Duration) -> Vec<WorkerStats> {
        let ejections: HashMap<_, _> = self.ejections(now).collect();
        let describe = |(worker, slot): (&WorkerId, WorkerSlot)| {
            let report = &self.workers.reports[slot];
            let kv_blocks = self.workers.limits[slot].kv_blocks;
            let sources = self.workers.unreachable_sources[slot].iter();
            let sources = sources.filter_map(|source| self.workers.worker_id(*source));
            WorkerStats {
                worker: worker.to_string(),
                model: model.clone(),
                requests: self.measurements[slot].requests.get(now),
                errors: self.measurements[slot].failures.get(now),
                ttft_ms: self.measurements[slot].ttft_ms.mean(),
                itl_ms: self.measurements[slot].itl_ms.mean(),
                running: report.running,
                waiting: report.waiting,
                kv_usage: (kv_blocks > 0)
                    .then(|| f64::from(report.blocks_pinned) / f64::from(kv_blocks)),
                is_slow: self.workers.is_slow(slot),
                ejection: ejections.get(worker).copied(),
                unreachable_sources: sources.map(WorkerId::to_string).collect(),
            }
        };
        self.workers.iter_slots().map(describe).collect()
    }

    fn observations(&self) -> impl Iterator<Item = &Observation> {
        self.reservations
            .values()
            .flat_map(|entry| &entry.observation)
    }

    fn observation_mut(&mut self, id: ReservationId) -> Option<&mut Observation> {
        self.reservations.get_mut(&id)?.observation.as_mut()
    }
}
