//! Tracks reservations and reconciles them with load reports.
//!
//! A reservation is the load that the router expects a routed request to put on its worker. It is
//! added to the worker's reported load until a report includes the request, so each request is
//! counted once.

use std::time::Duration;

use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_protocol::cache_miss::CacheMiss;
use starling_protocol::decision::AttemptStatus;
use starling_protocol::disagg::KvSource;

use super::ModelRouter;
use super::monitoring::{Measurements, Observation};
use crate::router::core::decision::{LoadedBlocks, RoutingDecision};
use crate::router::disagg::KvSourcePlan;
use crate::router::explain::cache_miss::{CacheState, Checkpoint};
use crate::router::policy::{ScoringContext, Selection};
use crate::router::request::{ReservationId, SchedulingRequest, uncached_demand};
use crate::router::scheduling::mechanisms::Mechanism;
use crate::router::workers::offloaded_hits::OffloadedHits;
use crate::router::workers::rebalance::{RebalancePlan, StepEstimate};
use crate::router::workers::table::{ReportedLoad, WorkerSlot};

/// How long a request must run on a worker before it may be migrated.
const MIN_AGE_FOR_MIGRATION: Duration = Duration::from_secs(3);

/// If the worker's admission of a request is not confirmed within this time, the request is
/// presumed lost and no longer added to the reported load.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Reservation {
    request_id: RequestId,
    pub(super) slot: WorkerSlot,
    sequences: u32,
    /// Equals `sequences` for a line of a batch, and is otherwise 0.
    line_sequences: u32,
    output_tokens: u64,
    on_demand_adapter: Option<String>,
    /// Prompt tokens and KV blocks not yet included in a load report.
    unreported: Option<(u64, u64)>,
    /// The reservation on the remote prefill worker, held until the first token.
    remote_prefill: Option<ReservationId>,
    created_at: Duration,
    /// Set at the first token and cleared when a migration is requested.
    can_migrate: bool,
    /// Prefixes that enter the prompt history at the first token, once they are cached.
    new_prefixes: Vec<Checkpoint>,
    /// `None` for the reservation on a remote prefill worker.
    pub(super) observation: Option<Observation>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct UnreportedReservation {
    id: ReservationId,
    created_at: Duration,
    /// How many requests the worker had admitted, including this one; `None` until the admission is
    /// confirmed. Load reports with at least this count include the request.
    admission_seq: Option<u64>,
}

impl ModelRouter {
    /// Removes a worker and its reservations.
    pub fn remove_worker(&mut self, worker: &WorkerId) {
        let Some(slot) = self.workers.remove(worker) else {
            return;
        };

        let mut remote_prefills = Vec::new();
        for (id, reservation) in self.reservations.extract_if(|_, entry| entry.slot == slot) {
            self.inflight.remove(id);
            remote_prefills.extend(reservation.remote_prefill);
        }

        // The removed worker will not decode these requests, so release their reservations on
        // prefill workers too.
        for remote_prefill in remote_prefills {
            self.release(remote_prefill);
        }

        self.unreported[slot].clear();
        self.eligibility.reset_slot(slot);
        self.outliers.reset_slot(slot);
        self.measurements[slot] = Measurements::default();
        self.owner_slots.clear();
        for scorer in &mut self.policy.scorers {
            scorer.on_worker_removed(slot);
        }
    }

    /// Applies a load report. Reservations that the report includes, or whose confirmation timed
    /// out, are no longer added to the reported load.
    pub fn update_load(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        report: ReportedLoad,
    ) {
        let Some(slot) = self.workers.slot(worker) else {
            return;
        };
        let identity = self.workers.identity(slot);
        if identity.is_none_or(|(_, current)| *current != incarnation) {
            return;
        }

        if report.tokens_generated != self.workers.reports[slot].tokens_generated {
            self.measurements[slot].last_output_at = report.received_at;
        }
        self.workers.update_load(slot, report);
        self.eligibility.on_load_report(slot);

        let mut unreported = std::mem::take(&mut self.unreported[slot]);
        unreported.retain(|pending| {
            let is_reported = match pending.admission_seq {
                Some(admission_seq) => admission_seq <= report.admitted,
                None => pending.created_at + CONFIRM_TIMEOUT <= report.received_at,
            };
            if is_reported {
                self.clear_unreported(slot, pending.id);
            }
            !is_reported
        });
        self.unreported[slot] = unreported;
    }

    /// Records that the worker admitted the request. `admission_seq` is the worker's count of
    /// admitted requests, including this one.
    pub fn confirm(&mut self, id: ReservationId, admission_seq: u64) {
        let Some(&Reservation { slot, .. }) = self.reservations.get(&id) else {
            return;
        };
        let unreported = &mut self.unreported[slot];
        if admission_seq <= self.workers.reports[slot].admitted {
            unreported.retain(|pending| pending.id != id);
            self.clear_unreported(slot, id);
        } else if let Some(pending) = unreported.iter_mut().find(|pending| pending.id == id) {
            pending.admission_seq = Some(admission_seq);
        }
    }

    /// Records a request's first token.
    pub fn record_first_token(&mut self, id: ReservationId, now: Duration) {
        let Some(reservation) = self.reservations.get_mut(&id) else {
            return;
        };

        reservation.can_migrate = true;
        let new_prefixes = std::mem::take(&mut reservation.new_prefixes);
        self.prompt_history.insert(&new_prefixes);
        let slot = reservation.slot;
        let remote_prefill = reservation.remote_prefill.take();
        if let Some(name) = &reservation.on_demand_adapter {
            for slot in reservation.observation.iter().flat_map(Observation::slots) {
                self.workers.adapters[slot].loaded.insert(name.clone());
            }
        }

        // Requests with transferred KV blocks get no `admission_seq`. Using 0 treats them as
        // included in the next load report.
        let unreported = &mut self.unreported[slot];
        if let Some(pending) = unreported.iter_mut().find(|pending| pending.id == id) {
            pending.admission_seq.get_or_insert(0);
        }

        for scorer in &mut self.policy.scorers {
            scorer.on_first_token(reservation.request_id, slot);
        }
        if let Some(remote_prefill) = remote_prefill {
            self.release(remote_prefill);
        }
        self.observe_first_token(id, now);
    }

    /// Selects a running request to migrate off a slow worker. Each reservation is selected at most
    /// once.
    pub fn rebalance(&mut self, now: Duration) -> Option<(ReservationId, RebalancePlan)> {
        let estimates: Vec<StepEstimate> = (0..self.workers.num_slots())
            .filter_map(|slot| self.estimate_step(slot))
            .collect();
        let plan = self.rebalancer.evaluate(&estimates, now)?;

        let is_candidate = |reservation: &Reservation| {
            reservation.slot == plan.source
                && reservation.can_migrate
                && now.saturating_sub(reservation.created_at) >= MIN_AGE_FOR_MIGRATION
        };
        // The newest request likely has the fewest blocks to transfer and the most output
        // remaining.
        let (&id, reservation) = self
            .reservations
            .iter_mut()
            .filter(|(_, reservation)| is_candidate(reservation))
            .max_by_key(|(id, _)| **id)?;
        reservation.can_migrate = false;
        if !self.interventions.propose(Mechanism::Rebalancing) {
            return None;
        }

        if let Some(target) = self.workers.worker_id(plan.target).cloned()
            && let Some(annotations) = self.decision_log.annotations_mut(id)
        {
            annotations.migration = Some((target, plan.source_step_ms, plan.target_step_ms));
        }
        Some((id, plan))
    }

    /// Estimates a worker's step time from its last load report, if any.
    fn estimate_step(&self, slot: WorkerSlot) -> Option<StepEstimate> {
        let workers = &self.workers;
        if workers.identity(slot).is_none() || !workers.has_reported[slot] {
            return None;
        }

        let report = &workers.reports[slot];
        let rates = &workers.rates[slot];
        let limits = &workers.limits[slot];
        let prefill_tokens = report
            .prefill_tokens
            .min(u64::from(limits.max_num_batched_tokens));
        let base_ms = rates.step_ms + prefill_tokens as f64 * rates.prefill_ms_per_token;
        let step = |running: u32| base_ms + f64::from(running) * rates.decode_ms_per_sequence;

        Some(StepEstimate {
            slot,
            step_ms: step(report.running),
            step_ms_with_extra_seq: step(report.running + 1),
            running: report.running,
            waiting: report.waiting,
            accepts_migration: workers.can_transfer(slot)
                && limits.role.can_decode()
                && workers.in_flight(slot) < limits.max_num_seqs,
        })
    }

    /// Releases a reservation. Returns `false` if it was already released or its worker left or
    /// restarted.
    pub fn release(&mut self, id: ReservationId) -> bool {
        if let Some(annotations) = self.decision_log.annotations_mut(id)
            && annotations.status == AttemptStatus::Running
        {
            annotations.status = AttemptStatus::Stopped;
        }
        let Some(&Reservation { slot, .. }) = self.reservations.get(&id) else {
            return false;
        };

        self.clear_unreported(slot, id);
        self.unreported[slot].retain(|pending| pending.id != id);
        self.inflight.remove(id);

        let Some(reservation) = self.reservations.remove(&id) else {
            return false;
        };
        if let Some(name) = &reservation.on_demand_adapter {
            self.workers.adapters[slot].release(name);
        }
        self.workers.burst_started_at[slot] = None;
        self.workers.requests[slot] -= 1;
        self.workers.sequences[slot] -= reservation.sequences;
        self.workers.line_sequences[slot] -= reservation.line_sequences;
        self.workers.output_tokens[slot] -= reservation.output_tokens;
        self.workers.refresh(slot);
        debug_assert!(
            self.workers.unreported_seqs[slot] <= self.workers.sequences[slot],
            "unreported load outlived its reservation"
        );

        for scorer in &mut self.policy.scorers {
            scorer.on_release(reservation.request_id, slot);
        }
        if let Some(remote_prefill) = reservation.remote_prefill {
            self.release(remote_prefill);
        }

        true
    }

    /// Subtracts a reservation from the worker's unreported load.
    fn clear_unreported(&mut self, slot: WorkerSlot, id: ReservationId) {
        let Some(reservation) = self.reservations.get_mut(&id) else {
            return;
        };
        let Some((tokens, blocks)) = reservation.unreported.take() else {
            return;
        };
        self.workers.unreported_seqs[slot] -= reservation.sequences;
        self.workers.unreported_tokens[slot] -= tokens;
        self.workers.unreported_blocks[slot] -= blocks;
        self.workers.refresh(slot);
    }

    pub(super) fn reserve(
        &mut self,
        request: &SchedulingRequest<'_>,
        selection: Selection,
        source: Option<KvSourcePlan>,
        predicted_ttft_ms: f64,
        now: Duration,
    ) -> Option<RoutingDecision> {
        let slot = selection.slot;
        let (worker, incarnation) = self.workers.identity(slot)?.clone();
        let hit_blocks = self.hits[slot];
        let (mut tokens, blocks) = uncached_demand(request, hit_blocks);
        let offloaded = self.offloaded.get(slot);
        if self.policy.uses_latency_cost && offloaded.is_some_and(OffloadedHits::has_blocks) {
            // Blocks loaded from host memory or disk need KV capacity but no prefill.
            let ctx = ScoringContext::new(request, &self.workers, &self.hits, &self.offloaded, 0);
            tokens = u64::from(ctx.prefill_tokens(slot));
        }

        let sequences = request.num_choices.max(1);
        let prefill_tokens = match source {
            Some(source) if source.remote_prefill => {
                uncached_demand(request, self.hits[source.slot]).0
            }
            Some(source) => tokens.min(uncached_demand(request, hit_blocks.max(source.blocks)).0),
            None => tokens,
        };

        // Prefill tokens are charged to the prefill worker; the decode worker still needs the
        // blocks.
        let remote_prefill = source.filter(|source| source.remote_prefill);
        let tokens = if remote_prefill.is_some() {
            1
        } else {
            prefill_tokens
        };
        if self.workers.in_flight(slot) < self.workers.limits[slot].max_num_seqs {
            self.workers.record_turnover(slot, now);
        }
        let id = self.add_reservation(request, slot, sequences, tokens, blocks, now);
        let output_tokens = request.expected_output_tokens * f64::from(sequences);
        self.workers.record_work(slot, tokens, output_tokens, now);

        let prefill_slot = remote_prefill.map(|source| source.slot);
        let remote_prefill = remote_prefill.map(|source| {
            let (tokens, blocks) = uncached_demand(request, self.hits[source.slot]);
            self.workers.record_work(source.slot, tokens, 0.0, now);
            self.add_reservation(request, source.slot, 1, tokens, blocks, now)
        });

        let (cache_misses, new_prefixes) = self.explain_misses(request, slot, prefill_tokens);
        let observation = self.observe(
            request,
            slot,
            prefill_slot,
            prefill_tokens,
            predicted_ttft_ms,
            now,
        );
        if let Some(reservation) = self.reservations.get_mut(&id) {
            reservation.observation = Some(observation);
            reservation.remote_prefill = remote_prefill;
            reservation.new_prefixes = new_prefixes;
        }

        if self.policy.uses_latency_cost && source.is_none() {
            self.inflight.insert(id, slot, request.hashes);
        }
        let pull = source.filter(|source| !source.remote_prefill);
        let reused_blocks = pull.map_or(hit_blocks, |pull| pull.blocks);
        for scorer in &mut self.policy.scorers {
            scorer.on_reserve(request, slot, reused_blocks);
        }

        let source = source.and_then(|source| {
            let (worker, incarnation) = self.workers.identity(source.slot)?.clone();
            Some(KvSource {
                worker,
                incarnation,
                compute: source.remote_prefill,
                blocks: source.blocks,
                host: source.reads.host,
                disk: source.reads.disk,
                // The cast saturates and maps NaN to 0.
                read_ms: (source.reads.wait_ms + source.reads.duration_ms).ceil() as u32,
                path: source.path,
                is_move: request.is_next_turn && !source.remote_prefill,
            })
        });

        Some(RoutingDecision {
            reservation: id,
            worker,
            incarnation,
            hit_blocks,
            loaded_blocks: self.count_loaded_blocks(request, slot, pull),
            prefill_tokens,
            selection,
            source,
            cache_misses,
        })
    }

    fn count_loaded_blocks(
        &self,
        request: &SchedulingRequest<'_>,
        slot: WorkerSlot,
        pull: Option<KvSourcePlan>,
    ) -> LoadedBlocks {
        let ctx = ScoringContext::new(request, &self.workers, &self.hits, &self.offloaded, 0);
        let num_local = ctx.local_onboard_plan(slot).blocks;
        let offloaded = self.offloaded.get(slot).copied().unwrap_or_default();
        let host = num_local.min(offloaded.with_device_hits(self.hits[slot]).host);

        LoadedBlocks {
            host,
            disk: num_local - host,
            peer: pull.map_or(0, |pull| {
                pull.blocks.saturating_sub(self.hits[slot] + num_local)
            }),
        }
    }

    /// Returns the request's cache misses, and its prefixes that the prompt history lacks.
    fn explain_misses(
        &self,
        request: &SchedulingRequest<'_>,
        selected: WorkerSlot,
        prefill_tokens: u64,
    ) -> (Vec<CacheMiss>, Vec<Checkpoint>) {
        // A migration transfers its KV blocks, and a pass-through request has no token hashes.
        if request.migration_source.is_some() || request.is_pass_through() {
            return (Vec::new(), Vec::new());
        }

        let (seen_blocks, new_prefixes) = self.prompt_history.lookup(request.hashes);
        let caches = CacheState {
            workers: &self.workers,
            hits: &self.hits,
            offloaded: &self.offloaded,
            selected,
            prefill_tokens,
            seen_blocks,
        };

        let is_ejected = |slot: WorkerSlot| self.workers.is_ejected[slot];
        (caches.explain_misses(request, is_ejected), new_prefixes)
    }

    fn add_reservation(
        &mut self,
        request: &SchedulingRequest<'_>,
        slot: WorkerSlot,
        sequences: u32,
        tokens: u64,
        blocks: u64,
        now: Duration,
    ) -> ReservationId {
        self.num_decisions += 1;
        self.workers.last_selected[slot] = self.num_decisions;
        let id = ReservationId(self.num_decisions);

        // A prefill worker produces one token.
        let output_tokens = if self.workers.limits[slot].role.can_decode() {
            request.expected_output_tokens as u64
        } else {
            1
        };
        if let Some(name) = request.on_demand_adapter() {
            self.workers.adapters[slot].reserve(name);
        }
        if self.workers.requests[slot] == 0 {
            self.workers.burst_started_at[slot] = Some(now);
        }
        let line_sequences = if request.is_batch_line { sequences } else { 0 };
        self.workers.output_tokens[slot] += output_tokens;
        self.workers.requests[slot] += 1;
        self.workers.sequences[slot] += sequences;
        self.workers.line_sequences[slot] += line_sequences;
        self.workers.unreported_seqs[slot] += sequences;
        self.workers.unreported_tokens[slot] += tokens;
        self.workers.unreported_blocks[slot] += blocks;
        self.workers.refresh(slot);

        self.unreported[slot].push_back(UnreportedReservation {
            id,
            created_at: now,
            admission_seq: None,
        });

        let reservation = Reservation {
            request_id: request.id,
            slot,
            sequences,
            line_sequences,
            output_tokens,
            on_demand_adapter: request.on_demand_adapter().map(str::to_owned),
            unreported: Some((tokens, blocks)),
            remote_prefill: None,
            created_at: now,
            can_migrate: false,
            new_prefixes: Vec::new(),
            observation: None,
        };
        self.reservations.insert(id, reservation);
        id
    }
}
