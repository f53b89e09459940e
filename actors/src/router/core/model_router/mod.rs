//! Worker selection and load accounting for one model version.
//!
//! Selection and reservation are one step, so each request in a burst sees the load of the previous
//! ones. A reservation lasts until [`ModelRouter::release`] or until its worker leaves or restarts;
//! later events for it are ignored.

mod capacity;
mod monitoring;
mod reservations;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use capacity::AvailableBlocks;
use monitoring::{Measurements, Medians};
use reservations::{Reservation, UnreportedReservation};
use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_kv::index::{CacheOwner, Overlap};
use starling_protocol::constraints::WorkerAttributes;
use starling_protocol::decision::{
    CandidateScore, DecisionRecord, MAX_RECORDED_CANDIDATES, OffloadEstimate,
};
use starling_protocol::disagg::DirectRate;

use super::decision::RoutingDecision;
use super::effect::Effect;
use crate::router::disagg;
use crate::router::explain::cache_miss::PromptHistory;
use crate::router::explain::decision_log::{DecisionHeader, DecisionLog};
use crate::router::integer_hash::mix;
use crate::router::policy::{
    LatencyScorer, Policy, ScoringBuffers, ScoringContext, Selection, apply_filters,
};
use crate::router::request::{PeerPull, Placement, ReservationId, SchedulingRequest};
use crate::router::scheduling::mechanisms::{Interventions, Mechanism};
use crate::router::stats::service_time::ServiceTimeModel;
use crate::router::workers::cost_coefficients::OwnerSlotCache;
use crate::router::workers::eligibility::{CachedPrefixes, Eligibility, collect_candidates};
use crate::router::workers::inflight_prefixes::{InflightHit, InflightPrefixes};
use crate::router::workers::offloaded_hits::OffloadedHits;
use crate::router::workers::outliers::OutlierDetector;
use crate::router::workers::rebalance::Rebalancer;
use crate::router::workers::saturation_thresholds::AdmissionThresholds;
use crate::router::workers::speed::rate_probes::RateProbes;
use crate::router::workers::table::{
    DEFAULT_OUTPUT_TOKENS, WorkerHealth, WorkerLimits, WorkerSlot, WorkerTable,
};

/// A request that measures a worker's speed may prefill this many more tokens than it has to.
const MAX_PROBE_RECOMPUTE_TOKENS: u32 = 1_024;

/// Selects workers for one model version and tracks the load reserved on them.
#[derive(Debug)]
pub struct ModelRouter {
    workers: WorkerTable,
    policy: Policy,
    reservations: HashMap<ReservationId, Reservation>,
    /// Reservations not yet included in a load report, oldest first. Indexed by worker slot (the
    /// worker's row in `workers`).
    unreported: Vec<VecDeque<UnreportedReservation>>,
    /// The current request's cached prefix length in blocks, indexed by worker slot.
    hits: Vec<u32>,
    owner_slots: OwnerSlotCache,
    slot_hits: Vec<(WorkerSlot, u32)>,
    /// Offload-tier hits of the current request, per slot; empty if there are none.
    offloaded: Vec<OffloadedHits>,
    /// Branch points of the current request, per slot; empty if there are none.
    branch_points: Vec<u32>,
    inflight: InflightPrefixes,
    /// The original values of the `hits` entries that `add_inflight_hits` raised, so that they can
    /// be restored.
    indexed_hits: Vec<(WorkerSlot, u32)>,
    eligible: Vec<WorkerSlot>,
    scratch: ScoringBuffers,
    /// Worker slots and costs of the candidates to list in the current decision record.
    top_candidates: Vec<(WorkerSlot, f64)>,
    pub(crate) decision_log: DecisionLog,
    prompt_history: PromptHistory,
    eligibility: Eligibility,
    pub(crate) interventions: Interventions,
    rebalancer: Rebalancer,
    rate_probes: RateProbes,
    service_times: ServiceTimeModel,
    /// Indexed by worker slot.
    measurements: Vec<Measurements>,
    medians: Medians,
    outliers: OutlierDetector,
    new_ejections: Vec<Effect>,
    num_decisions: u64,
    seed: u64,
    mean_output_tokens: f64,
}

impl ModelRouter {
    /// Creates a router with no workers. `seed` breaks ties.
    pub fn new(policy: Policy, seed: u64) -> Self {
        Self {
            workers: WorkerTable::default(),
            policy,
            reservations: HashMap::new(),
            unreported: Vec::new(),
            hits: Vec::new(),
            owner_slots: OwnerSlotCache::default(),
            slot_hits: Vec::new(),
            offloaded: Vec::new(),
            branch_points: Vec::new(),
            inflight: InflightPrefixes::default(),
            indexed_hits: Vec::new(),
            eligible: Vec::new(),
            scratch: ScoringBuffers::default(),
            top_candidates: Vec::new(),
            decision_log: DecisionLog::default(),
            prompt_history: PromptHistory::default(),
            eligibility: Eligibility::default(),
            interventions: Interventions::default(),
            rebalancer: Rebalancer::default(),
            rate_probes: RateProbes::default(),
            service_times: ServiceTimeModel::default(),
            measurements: Vec::new(),
            medians: Medians::default(),
            outliers: OutlierDetector::default(),
            new_ejections: Vec::new(),
            num_decisions: 0,
            seed,
            mean_output_tokens: DEFAULT_OUTPUT_TOKENS,
        }
    }

    /// Enables admission control: no worker is selected while all exceed `thresholds`.
    #[must_use]
    pub fn with_thresholds(mut self, thresholds: AdmissionThresholds) -> Self {
        self.workers.set_thresholds(thresholds, 1);
        self
    }

    /// Returns the EWMA of output lengths, capped at `max_tokens`.
    pub fn expected_output_tokens(&self, max_tokens: u32) -> f64 {
        self.mean_output_tokens.min(f64::from(max_tokens.max(1)))
    }

    /// Returns the worker table.
    pub fn workers(&self) -> &WorkerTable {
        &self.workers
    }

    /// Returns the number of active reservations.
    pub fn num_reservations(&self) -> usize {
        self.reservations.len()
    }

    /// Returns the slot of a reservation's worker, unless that has left or restarted.
    pub(crate) fn reserved_slot(&self, id: ReservationId) -> Option<WorkerSlot> {
        Some(self.reservations.get(&id)?.slot)
    }

    /// Adds or updates a worker. If `incarnation` changed, the worker has restarted and its old
    /// state is dropped.
    pub fn add_worker(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        limits: WorkerLimits,
        health: WorkerHealth,
    ) -> WorkerSlot {
        let previous = self
            .workers
            .slot(worker)
            .and_then(|slot| self.workers.identity(slot))
            .map(|(_, incarnation)| *incarnation);
        if previous.is_some_and(|previous| previous != incarnation) {
            self.remove_worker(worker);
        }
        if previous != Some(incarnation) {
            self.owner_slots.clear();
        }

        let slot = self.workers.insert(worker, incarnation, limits);
        self.workers.health[slot] = health;
        if self.unreported.len() < self.workers.num_slots() {
            self.unreported
                .resize_with(self.workers.num_slots(), VecDeque::new);
            self.hits.resize(self.workers.num_slots(), 0);
            self.measurements
                .resize(self.workers.num_slots(), Measurements::default());
            let evidence = &mut self.outliers.evidence;
            evidence.resize_with(self.workers.num_slots(), Default::default);
            self.eligibility.resize(self.workers.num_slots());
        }

        slot
    }

    /// Replaces a worker's labels and status.
    pub fn set_attributes(&mut self, worker: &WorkerId, attributes: &Arc<WorkerAttributes>) {
        if let Some(slot) = self.workers.slot(worker) {
            self.workers.set_attributes(slot, attributes);
        }
    }

    /// Replaces the direct paths that lead to a worker.
    pub fn set_direct_rates(&mut self, worker: &WorkerId, rates: &[DirectRate]) {
        self.workers.set_direct_rates(worker, rates);
    }

    /// Replaces the workers from which a worker cannot pull.
    pub fn set_unreachable_sources(&mut self, worker: &WorkerId, sources: &[WorkerId]) {
        self.workers.set_unreachable_sources(worker, sources);
    }

    /// Sets a worker's health. Unknown workers are ignored.
    pub fn set_health(&mut self, worker: &WorkerId, health: WorkerHealth) {
        if let Some(slot) = self.workers.slot(worker) {
            self.workers.health[slot] = health;
        }
    }

    /// Selects a worker and reserves capacity on it. `hits` lists cached prefix lengths in blocks.
    /// Returns `None` if all workers are excluded or saturated.
    pub fn select_worker(
        &mut self,
        request: &SchedulingRequest<'_>,
        hits: &[(WorkerSlot, u32)],
        now: Duration,
    ) -> Option<RoutingDecision> {
        let request = SchedulingRequest {
            expected_output_tokens: self.expected_output_tokens(request.max_output_tokens),
            ..*request
        };
        self.eligibility
            .record_exclusions(&request, &mut self.workers, now);
        self.set_hits(&request, hits);
        let branch_points = std::mem::take(&mut self.branch_points);
        let request = SchedulingRequest {
            branch_points: &branch_points,
            ..request
        };

        let seed = mix(self.seed, self.num_decisions);
        // Only the latency cost includes the wait for KV blocks.
        let allow_kv_overcommit =
            self.policy.uses_latency_cost && request.migration_source.is_none();
        self.collect_available(&request, allow_kv_overcommit, seed, now);
        let probed = self.apply_rate_probe(&request, now);

        let peer_pulls = self.plan_peer_pulls(&request);
        let scored = SchedulingRequest {
            peer_pulls: &peer_pulls,
            ..request
        };
        let ctx = ScoringContext::new(&scored, &self.workers, &self.hits, &self.offloaded, seed);
        let selection = self.policy.select(&ctx, &self.eligible, &mut self.scratch);
        let decision = selection.and_then(|selection| {
            let source = self.plan_kv_source(&request, selection.slot, probed, seed);
            let ttft_ms = self.log_decision(&scored, selection, now, seed);
            let ttft_ms = source.map_or(ttft_ms, |source| source.cost_ms.max(ttft_ms));
            self.reserve(&request, selection, source, ttft_ms, now)
        });

        if let Some(decision) = &decision
            && let Some(annotations) = self.decision_log.annotations_mut(decision.reservation)
        {
            let source = decision.source.clone();
            annotations.source = source.map(|source| (decision.worker.clone(), source));
            annotations.tenant = request.tenant.cloned();
            annotations.cache_misses.clone_from(&decision.cache_misses);
        }

        self.clear_hits(hits);
        decision
    }

    /// Fills `self.hits` for the current request, from the prefix index and from the prefixes that
    /// running requests are about to cache.
    fn set_hits(&mut self, request: &SchedulingRequest<'_>, hits: &[(WorkerSlot, u32)]) {
        for (slot, depth) in hits {
            if let Some(hit) = self.hits.get_mut(*slot) {
                // A worker with several caches (one per rank) is credited with its longest hit.
                *hit = (*hit).max(*depth);
            }
        }
        if self.policy.uses_latency_cost {
            self.add_inflight_hits(request);
        }
    }

    fn clear_hits(&mut self, hits: &[(WorkerSlot, u32)]) {
        if hits.len() * 4 > self.hits.len() {
            self.hits.fill(0);
            return self.indexed_hits.clear();
        }
        for (slot, _) in hits.iter().chain(&self.indexed_hits) {
            if let Some(hit) = self.hits.get_mut(*slot) {
                *hit = 0;
            }
        }
        self.indexed_hits.clear();
    }

    /// Counts the prefixes that running requests are about to cache as hits.
    fn add_inflight_hits(&mut self, request: &SchedulingRequest<'_>) {
        self.inflight.for_each_hit(request.hashes, |inflight| {
            let InflightHit { slot, depth, .. } = inflight;
            let num_slots = self.hits.len();
            let Some(hit) = self.hits.get_mut(slot).filter(|hit| **hit < depth) else {
                return;
            };

            if inflight.is_whole_prompt || !self.workers.reports[slot].needs_checkpoints() {
                self.indexed_hits.push((slot, *hit));
                *hit = depth;
            } else {
                self.branch_points.resize(num_slots, 0);
                self.branch_points[slot] = self.branch_points[slot].max(depth);
            }
        });
    }

    /// Runs `plan` on the hits of the prefix index. Blocks that running requests have yet to compute
    /// cannot be transferred, so they count as hits only on `selected`.
    fn with_indexed_hits<T>(
        &mut self,
        selected: Option<WorkerSlot>,
        plan: impl FnOnce(&Self) -> T,
    ) -> T {
        for (slot, saved_depth) in self.indexed_hits.iter_mut().rev() {
            if Some(*slot) != selected {
                std::mem::swap(saved_depth, &mut self.hits[*slot]);
            }
        }
        let result = plan(self);
        for (slot, saved_depth) in &mut self.indexed_hits {
            if Some(*slot) != selected {
                std::mem::swap(saved_depth, &mut self.hits[*slot]);
            }
        }
        result
    }

    /// Returns the pulls that the available workers would make, if the cost includes them.
    fn plan_peer_pulls(&mut self, request: &SchedulingRequest<'_>) -> Vec<PeerPull> {
        if !self.policy.uses_latency_cost {
            return Vec::new();
        }
        self.with_indexed_hits(None, |router| {
            ScoringContext::new(request, &router.workers, &router.hits, &router.offloaded, 0)
                .plan_peer_pulls(&router.eligible)
        })
    }

    /// Returns a worker whose speed this request should measure. If that worker decodes, it becomes
    /// the only eligible one.
    fn apply_rate_probe(
        &mut self,
        request: &SchedulingRequest<'_>,
        now: Duration,
    ) -> Option<WorkerSlot> {
        if !self.policy.uses_latency_cost || request.is_resumed || !request.exclude.is_empty() {
            return None;
        }

        let can_decode = |slot: WorkerSlot| self.workers.limits[slot].role.can_decode();
        let is_affordable = |slot: &WorkerSlot| {
            let max_hit = self.hits.iter().copied().max().unwrap_or(0);
            let recomputed = (max_hit - self.hits[*slot]).saturating_mul(request.block_size);
            recomputed <= MAX_PROBE_RECOMPUTE_TOKENS
                && (!can_decode(*slot) || self.eligible.contains(slot))
        };
        let due = self.rate_probes.due(&self.workers, self.num_decisions, now);
        let due = due.filter(is_affordable);
        let slot = due.min_by_key(|slot| !can_decode(*slot))?;
        if !self.interventions.propose(Mechanism::Exploration) {
            self.rate_probes.record_dispatch(slot, now);
            return None;
        }

        if can_decode(slot) {
            self.eligible.retain(|other| *other == slot);
        }
        Some(slot)
    }

    fn plan_kv_source(
        &mut self,
        request: &SchedulingRequest<'_>,
        selected: WorkerSlot,
        probed: Option<WorkerSlot>,
        seed: u64,
    ) -> Option<disagg::KvSourcePlan> {
        self.with_indexed_hits(Some(selected), |router| {
            let ctx = ScoringContext::new(
                request,
                &router.workers,
                &router.hits,
                &router.offloaded,
                seed,
            );
            disagg::plan_kv_source(&ctx, selected, probed)
        })
    }

    /// Fills `self.eligible` with the eligible workers that have capacity for the request.
    fn collect_available(
        &mut self,
        request: &SchedulingRequest<'_>,
        allow_kv_overcommit: bool,
        seed: u64,
        now: Duration,
    ) {
        self.collect_eligible(request, seed);
        let workers = &self.workers;
        match request.placement {
            Placement::WithCapacity | Placement::Preferring(_) => {
                self.retain_with_capacity(request, allow_kv_overcommit, now);
            }
            Placement::Among(slots) => {
                (self.eligible).retain(|slot| slots.binary_search(slot).is_ok());
                self.retain_with_capacity(request, allow_kv_overcommit, now);
            }
            Placement::On(slot) => self.eligible.retain(|other| *other == slot),
            Placement::AwayFrom(occupied) => self.eligible.retain(|slot| {
                let worker = workers.worker_id(*slot);
                worker.is_some_and(|worker| !occupied.contains(worker))
            }),
        }

        self.prefer_decoding_workers();
        let has_preference = matches!(request.placement, Placement::Preferring([_, ..]));
        if has_preference && self.eligible.iter().any(|slot| request.prefers(*slot)) {
            self.eligible.retain(|slot| request.prefers(*slot));
        }

        if !request.avoided.is_empty() {
            let all = self.eligible.clone();
            (self.eligible).retain(|slot| request.avoided.binary_search(slot).is_err());
            // `AwayFrom` has not checked capacity.
            self.retain_with_capacity(request, allow_kv_overcommit, now);
            if self.eligible.is_empty() {
                self.eligible = all;
            }
        }
    }

    fn retain_with_capacity(
        &mut self,
        request: &SchedulingRequest<'_>,
        allow_kv_overcommit: bool,
        now: Duration,
    ) {
        self.eligibility.retain_with_capacity(
            request,
            &self.workers,
            CachedPrefixes {
                device: &self.hits,
                offloaded: &self.offloaded,
            },
            allow_kv_overcommit,
            now,
            &mut self.eligible,
        );
    }

    fn prefer_decoding_workers(&mut self) {
        let can_decode = |slot: &WorkerSlot| self.workers.limits[*slot].role.can_decode();
        if self.workers.has_dedicated_roles() && self.eligible.iter().any(can_decode) {
            self.eligible.retain(can_decode);
        }
    }

    /// Fills `self.eligible` regardless of capacity. Workers that are suspected to have failed, are
    /// ejected or have failed this request are included only if no other worker qualifies.
    fn collect_eligible(&mut self, request: &SchedulingRequest<'_>, seed: u64) {
        // Another prefill worker would pass the request on before generating a token.
        let can_decode = |slot: &WorkerSlot| self.workers.limits[*slot].role.can_decode();
        let source = request.migration_source;
        let source = source.and_then(|worker| self.workers.slot(worker));
        let leaves_prefill_worker = source.is_some_and(|slot| !can_decode(&slot));

        let ctx = ScoringContext::new(request, &self.workers, &self.hits, &self.offloaded, seed);
        for last_resort in [false, true] {
            collect_candidates(request, &self.workers, last_resort, &mut self.eligible);
            apply_filters(&ctx, &mut self.eligible);
            if request.confinement.is_some() {
                self.eligible.retain(|slot| !ctx.is_off_limits(*slot));
            }
            disagg::native::retain_decode_capable(&self.workers, &mut self.eligible);
            if leaves_prefill_worker {
                self.eligible.retain(can_decode);
            }
            if !self.eligible.is_empty() {
                break;
            }
        }
    }

    /// Like [`Self::select_worker`], but takes raw prefix index results. Results of `resolve_owner`
    /// are cached across requests.
    pub fn select_from_overlaps(
        &mut self,
        request: &SchedulingRequest<'_>,
        overlaps: &[Overlap],
        resolve_owner: impl Fn(CacheOwner) -> Option<WorkerId>,
        now: Duration,
    ) -> Option<RoutingDecision> {
        for overlap in overlaps.iter().filter(|overlap| overlap.branch_point > 0) {
            let slot = self
                .owner_slots
                .slot(overlap.owner, &resolve_owner, &self.workers);
            if let Some(slot) = slot {
                self.branch_points.resize(self.workers.num_slots(), 0);
                self.branch_points[slot] = overlap.branch_point;
            }
        }

        let slot_hits = self.resolve_overlaps(overlaps, resolve_owner);
        let decision = self.select_worker(request, &slot_hits, now);
        self.slot_hits = slot_hits;
        self.offloaded.clear();
        decision
    }

    /// Maps overlaps to slots and fills `self.offloaded`. The caller must clear `self.offloaded`
    /// and return the buffer to `self.slot_hits` for reuse.
    fn resolve_overlaps(
        &mut self,
        overlaps: &[Overlap],
        resolve_owner: impl Fn(CacheOwner) -> Option<WorkerId>,
    ) -> Vec<(WorkerSlot, u32)> {
        let mut slot_hits = std::mem::take(&mut self.slot_hits);
        slot_hits.clear();

        for overlap in overlaps {
            let has_offloaded = overlap.host | overlap.disk > 0;
            if overlap.device == 0 && !has_offloaded {
                continue;
            }
            let Some(slot) = self
                .owner_slots
                .slot(overlap.owner, &resolve_owner, &self.workers)
            else {
                continue;
            };

            slot_hits.push((slot, overlap.device));
            if has_offloaded && self.workers.reports[slot].tiers.is_some() {
                self.offloaded
                    .resize(self.workers.num_slots(), OffloadedHits::default());
                let Overlap {
                    device, host, disk, ..
                } = *overlap;
                self.offloaded[slot] =
                    self.offloaded[slot].longer(OffloadedHits { device, host, disk });
            }
        }

        slot_hits
    }

    /// Returns a reservation's decision record, if still retained.
    pub fn decision_record(&self, reservation: ReservationId) -> Option<DecisionRecord> {
        self.decision_log.get(reservation)
    }

    /// Returns the retained decision records of a request.
    pub fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        self.decision_log.for_request(request)
    }

    /// Logs the cost terms of the selected and cheapest candidates. Must run before the reservation
    /// changes their load. Returns the predicted TTFT on the selected worker, in milliseconds.
    fn log_decision(
        &mut self,
        request: &SchedulingRequest<'_>,
        selection: Selection,
        now: Duration,
        seed: u64,
    ) -> f64 {
        let workers = &self.workers;
        let ctx = ScoringContext::new(request, workers, &self.hits, &self.offloaded, seed);
        let candidates = &mut self.top_candidates;
        self.scratch.cheapest(MAX_RECORDED_CANDIDATES, candidates);
        let is_selected = |(slot, _): &(WorkerSlot, f64)| *slot == selection.slot;
        let selected_index = candidates.iter().position(is_selected).unwrap_or_else(|| {
            candidates.truncate(MAX_RECORDED_CANDIDATES - 1);
            candidates.push((selection.slot, selection.cost));
            candidates.len() - 1
        });

        let reservation = ReservationId(self.num_decisions + 1);
        let header = DecisionHeader {
            request: request.id,
            policy: self.policy.name,
            decided_at: now,
            num_workers: u32::try_from(workers.len()).unwrap_or(u32::MAX),
            prompt_tokens: request.prompt_tokens,
            block_size: request.block_size,
            num_ties: selection.num_ties,
            selected_index,
        };
        let predicted_ttft_ms =
            |slot: WorkerSlot| LatencyScorer::default().cost_terms(&ctx, slot).ttft_ms();

        let entry = self.decision_log.push(reservation, header);
        for (slot, ejection) in self.outliers.ejections(workers, now) {
            if let Some(worker) = workers.worker_id(slot) {
                entry.add_ejection(worker, ejection);
            }
        }

        for (slot, cost) in candidates.iter() {
            let Some((worker, incarnation)) = workers.identity(*slot) else {
                continue;
            };
            let candidate = CandidateScore {
                worker: worker.clone(),
                incarnation: *incarnation,
                hit_blocks: self.hits[*slot],
                in_flight: workers.in_flight(*slot),
                queued_tokens: workers.queued_tokens(*slot),
                cost: *cost,
                terms: Vec::new(),
                ttft_ms: predicted_ttft_ms(*slot),
                offloaded: offload_summary(&ctx, *slot),
            };
            entry.add_candidate(candidate, |emit| self.policy.explain(&ctx, *slot, emit));
        }

        predicted_ttft_ms(selection.slot)
    }
}

/// Summarizes a candidate's offload-tier hits for the decision record.
fn offload_summary(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> Option<OffloadEstimate> {
    let offloaded = ctx
        .offloaded
        .get(slot)
        .filter(|offloaded| offloaded.has_blocks())?
        .with_device_hits(ctx.hits[slot]);
    Some(OffloadEstimate {
        host_blocks: offloaded.host,
        disk_blocks: offloaded.disk,
        loaded: ctx.local_onboard_plan(slot).blocks,
        rates: ctx.workers.reports[slot].tiers?,
    })
}
