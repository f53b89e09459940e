//! Capacity queries and prefill time estimates for queued requests. None of them reserves anything.

use std::time::Duration;

use starling_ids::WorkerId;
use starling_kv::index::{CacheOwner, Overlap};

use super::ModelRouter;
use crate::router::disagg::native::retain_decode_capable;
use crate::router::policy::{ScoringContext, apply_filters};
use crate::router::request::{Placement, SchedulingRequest};
use crate::router::workers::saturation_thresholds::{QueueReason, best_effort_limit};
use crate::router::workers::table::WorkerSlot;

/// The KV blocks each worker can offer to a request. Computing this scans all workers, so requests
/// with equal constraints share it.
#[derive(Debug, Default)]
pub struct AvailableBlocks {
    /// Indexed by worker slot (row in the worker table); negative for unavailable workers.
    free_blocks: Vec<f64>,
    /// `free_blocks` restricted to workers that decode; empty if every worker does both prefill and
    /// decode.
    decode_free_blocks: Vec<f64>,
}

impl ModelRouter {
    /// Returns whether any worker is below the admission thresholds. Always true without
    /// thresholds.
    pub fn has_capacity(&self, now: Duration) -> bool {
        self.eligibility.has_capacity(&self.workers, now)
    }

    /// Returns whether an eligible worker has capacity for the request.
    pub fn has_capacity_for(&mut self, request: &SchedulingRequest<'_>, now: Duration) -> bool {
        self.collect_available(request, false, 0, now);
        !self.eligible.is_empty()
    }

    /// Whether an eligible worker can run the request and still keep headroom for new arrivals: a
    /// quarter of its sequence slots and KV blocks, and less than one step of queued prefill. A choice
    /// that is placed with its first choice adds no prefill.
    pub fn has_spare_capacity(&mut self, request: &SchedulingRequest<'_>, now: Duration) -> bool {
        self.collect_available(request, false, 0, now);
        let workers = &self.workers;
        let sequences = request.num_choices.max(1);
        let shares_prefill = matches!(request.placement, Placement::On(_));
        self.eligible.iter().any(|&slot| {
            let limits = workers.limits[slot];
            let in_flight = workers.in_flight(slot).saturating_add(sequences);
            let max_blocks = u64::from(best_effort_limit(limits.kv_blocks));
            in_flight <= best_effort_limit(limits.max_num_seqs)
                && (shares_prefill
                    || workers.queued_tokens(slot) < u64::from(limits.max_num_batched_tokens))
                && (limits.kv_blocks == 0 || workers.used_blocks(slot) <= max_blocks)
        })
    }

    /// Returns whether any worker passes the filters and has not failed the request, regardless of
    /// capacity.
    pub fn has_eligible_worker(&mut self, request: &SchedulingRequest<'_>) -> bool {
        let request = SchedulingRequest {
            exclude: request.failed,
            ..*request
        };
        let ctx = ScoringContext::new(&request, &self.workers, &self.hits, &self.offloaded, 0);
        self.eligible.clear();
        self.eligible.extend(self.workers.occupied_slots());
        apply_filters(&ctx, &mut self.eligible);
        retain_decode_capable(&self.workers, &mut self.eligible);
        !self.eligible.is_empty()
    }

    /// Returns the workers that could generate the request's output if they had capacity.
    pub(crate) fn eligible_workers(&mut self, request: &SchedulingRequest<'_>) -> Vec<WorkerSlot> {
        self.collect_eligible(request, 0);
        self.prefer_decoding_workers();
        self.eligible.clone()
    }

    /// Returns why a request could not be routed. If all workers are saturated, this is their most
    /// common bottleneck.
    pub fn queue_reason(&self) -> QueueReason {
        self.eligibility
            .queue_reason(&self.workers)
            .unwrap_or(QueueReason::NoEligibleWorker)
    }

    /// Returns the KV blocks available to requests with these constraints.
    pub fn available_blocks(
        &mut self,
        request: &SchedulingRequest<'_>,
        now: Duration,
    ) -> AvailableBlocks {
        self.collect_eligible(request, 0);
        let free_blocks =
            self.eligibility
                .available_blocks(request, &self.workers, &self.eligible, now);
        let mut decode_free_blocks = Vec::new();
        if self.workers.has_dedicated_roles() {
            let decode_only = std::iter::zip(&self.workers.limits, &free_blocks)
                .map(|(limits, &free)| if limits.role.can_decode() { free } else { -1.0 });
            decode_free_blocks.extend(decode_only);
        }
        AvailableBlocks {
            free_blocks,
            decode_free_blocks,
        }
    }

    /// Returns the shortest time among available workers to prefill the prompt, including
    /// onboarding (loading offloaded blocks onto the device). Returns `None` if the prompt fits on
    /// no worker.
    pub fn min_prefill_time(
        &mut self,
        available: &AvailableBlocks,
        request: &SchedulingRequest<'_>,
        overlaps: &[Overlap],
        resolve_owner: impl Fn(CacheOwner) -> Option<WorkerId>,
    ) -> Option<Duration> {
        let slot_hits = self.resolve_overlaps(overlaps, resolve_owner);
        self.set_hits(request, &slot_hits);
        let ctx = ScoringContext::new(request, &self.workers, &self.hits, &self.offloaded, 0);
        let min_ms = [&available.decode_free_blocks, &available.free_blocks]
            .into_iter()
            .find_map(|free_blocks| min_prefill_ms(&ctx, free_blocks));

        self.clear_hits(&slot_hits);
        self.offloaded.clear();
        self.branch_points.clear();
        self.slot_hits = slot_hits;
        Duration::try_from_secs_f64(min_ms? / 1e3).ok()
    }

    /// Like [`Self::min_prefill_time`], but over all workers regardless of capacity.
    pub fn estimate_prefill_time(
        &mut self,
        request: &SchedulingRequest<'_>,
        overlaps: &[Overlap],
        resolve_owner: impl Fn(CacheOwner) -> Option<WorkerId>,
    ) -> Option<Duration> {
        let unlimited = |slot| self.workers.identity(slot).map_or(-1.0, |_| f64::INFINITY);
        let available = AvailableBlocks {
            free_blocks: (0..self.workers.num_slots()).map(unlimited).collect(),
            decode_free_blocks: Vec::new(),
        };
        self.min_prefill_time(&available, request, overlaps, resolve_owner)
    }
}

/// Returns the shortest prefill plus onboarding time among workers with enough free blocks.
fn min_prefill_ms(ctx: &ScoringContext<'_>, free_blocks: &[f64]) -> Option<f64> {
    let tokens = f64::from(ctx.request.prompt_tokens);
    let block_size = f64::from(ctx.request.block_size);
    let columns = &ctx.workers.columns;
    let compute_only_ms = columns.min_prefill_ms(free_blocks, ctx.hits, tokens, block_size);
    // Onboarding can only lower the time, so the few workers with offloaded hits get a second pass.
    let with_onboarding_ms = |slot: WorkerSlot| {
        let fits = ctx.offloaded[slot].has_blocks()
            && f64::from(ctx.uncached_tokens(slot)) <= free_blocks.get(slot)? * block_size;
        let rate = ctx.workers.rates[slot].prefill_ms_per_token;
        fits.then(|| {
            f64::from(ctx.prefill_tokens(slot)) * rate + ctx.kv_load_plan(slot).duration_ms
        })
    };
    let min_ms = (0..ctx.offloaded.len())
        .filter_map(with_onboarding_ms)
        .fold(compute_only_ms, f64::min);
    min_ms.is_finite().then_some(min_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_ids::{Incarnation, NodeId};
    use starling_protocol::disagg::WorkerRole;
    use starling_protocol::load::{StepRates, TierRates};

    use super::*;
    use crate::router::policy::PolicyConfig;
    use crate::router::workers::offloaded_hits::OffloadedHits;
    use crate::router::workers::saturation_thresholds::AdmissionThresholds;
    use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

    const NOW: Duration = Duration::from_secs(9);

    /// Running sequences, queued tokens, free blocks, role, prefill ms per token, device hits and
    /// host hits.
    type WorkerSpec = (u32, u64, u32, u8, u32, u32, u32);

    fn new_router(specs: &[WorkerSpec]) -> ModelRouter {
        let mut router = ModelRouter::new(PolicyConfig::default().build(), 1)
            .with_thresholds(AdmissionThresholds::default());

        for (index, (running, queued, free, role, speed, ..)) in specs.iter().enumerate() {
            let worker = WorkerId {
                node: NodeId::new("n").expect("valid name"),
                index: index as u16,
            };
            let role = [
                WorkerRole::Both,
                WorkerRole::Both,
                WorkerRole::Decode,
                WorkerRole::Prefill,
            ][usize::from(*role)];
            let limits = WorkerLimits {
                max_num_seqs: 8,
                max_waiting: 4,
                max_num_batched_tokens: 512,
                kv_blocks: 1_000,
                role,
            };
            router.add_worker(&worker, Incarnation(1), limits, WorkerHealth::Healthy);

            let report = ReportedLoad {
                running: *running,
                prefill_tokens: *queued,
                blocks_pinned: 1_089 - free,
                rates: Some(StepRates {
                    prefill_ms_per_token: f64::from(*speed),
                    ..StepRates::default()
                }),
                tiers: Some(TierRates {
                    host_ms: 1.0,
                    disk_ms: 1.0,
                    ..TierRates::default()
                }),
                ..ReportedLoad::default()
            };
            router.update_load(&worker, Incarnation(1), report);
        }

        router
    }

    /// Scalar reference implementation.
    fn reference_min_prefill_ms(
        router: &mut ModelRouter,
        request: &SchedulingRequest<'_>,
    ) -> Option<f64> {
        router.collect_available(request, false, 0, NOW);
        let ctx = ScoringContext {
            request,
            workers: &router.workers,
            hits: &router.hits,
            offloaded: &router.offloaded,
            seed: 0,
        };
        let ms = |slot: &WorkerSlot| {
            let rate = router.workers.rates[*slot].prefill_ms_per_token;
            f64::from(ctx.prefill_tokens(*slot)) * rate + ctx.kv_load_plan(*slot).duration_ms
        };
        router.eligible.iter().map(ms).min_by(f64::total_cmp)
    }

    proptest! {
        #[test]
        fn min_prefill_time_matches_reference(
            specs in prop::collection::vec(
                (0u32..14, 0u64..2_000, 0u32..120, 0u8..4, 1u32..4, 0u32..60, 0u32..60), 1..40),
            (prompt_tokens, num_choices, overdue) in (1u32..1_500, 1u32..3, any::<bool>()),
        ) {
            let mut router = new_router(&specs);
            let hits: Vec<(WorkerSlot, u32)> = specs.iter().enumerate().map(|(index, spec)| (index, spec.5)).collect();
            let request = SchedulingRequest { prompt_tokens, num_choices, overdue, ..SchedulingRequest::default() };
            router.set_hits(&request, &hits);
            router.offloaded = specs.iter().map(|spec| OffloadedHits { device: spec.5, host: spec.6, disk: 0 }).collect();
            let expected = reference_min_prefill_ms(&mut router, &request);
            let available = router.available_blocks(&request, NOW);
            let ctx = ScoringContext { request: &request, workers: &router.workers, hits: &router.hits, offloaded: &router.offloaded, seed: 0 };
            let actual = [&available.decode_free_blocks, &available.free_blocks].into_iter().find_map(|free_blocks| min_prefill_ms(&ctx, free_blocks));
            match (actual, expected) {
                (Some(actual), Some(expected)) => prop_assert!((actual - expected).abs() < 1e-6, "got {actual}, expected {expected}"),
                other => prop_assert!(other.0.is_none() && other.1.is_none(), "{other:?}"),
            }
        }
    }
}
