//! Checks the vectorized code paths against scalar references.

use proptest::prelude::*;

use super::super::pickers;
use super::*;
use crate::router::workers::saturation_thresholds::AdmissionThresholds;
use crate::router::workers::saturation_thresholds::reference::ResourceDemand;

/// Running, waiting, queued tokens, used blocks, step time and `max_num_seqs`.
type WorkerSpec = (u32, u32, u64, u32, u32, u32);

fn new_router(specs: &[WorkerSpec]) -> ModelRouter {
    let mut router = ModelRouter::new(PolicyConfig::named(PolicyName::Starling).build(), 7);

    for (index, (running, waiting, queued, used_blocks, speed, max_num_seqs)) in
        specs.iter().copied().enumerate()
    {
        let limits = WorkerLimits {
            max_num_seqs,
            max_waiting: 4,
            max_num_batched_tokens: 300,
            kv_blocks: 900,
            ..WorkerLimits::default()
        };
        router.add_worker(
            &worker(index),
            Incarnation(1),
            limits,
            WorkerHealth::Healthy,
        );

        let speed = f64::from(speed);
        let rates = StepRates {
            prefill_ms_per_token: speed / 64.0,
            decode_ms_per_sequence: speed / 9.0,
            step_ms: speed,
        };
        let report = ReportedLoad {
            received_at: Duration::from_secs(1),
            running,
            waiting,
            prefill_tokens: queued,
            blocks_pinned: used_blocks,
            rates: Some(rates),
            ..ReportedLoad::default()
        };
        router.update_load(&worker(index), Incarnation(1), report);
    }

    router
}

proptest! {
    #[test]
    fn vectorized_costs_match_scalar_costs(
        specs in prop::collection::vec((0u32..9, 0u32..4, 0u64..3_000, 0u32..1_200, 1u32..5, 0u32..8), 1..70),
        depths in prop::collection::vec(0u32..20, 70),
    ) {
        let router = new_router(&specs);
        let request = SchedulingRequest { prompt_tokens: 311, block_size: 16, expected_output_tokens: 70.0, ..SchedulingRequest::default() };
        let hits = &depths[..router.workers().num_slots()];
        let ctx = ScoringContext { request: &request, workers: router.workers(), hits, offloaded: &[], seed: 0 };
        let mut scorer = LatencyScorer::default();
        scorer.prepare(&ctx);
        let mut costs = vec![0.0; hits.len()];
        scorer.add_costs(&ctx, &mut costs);
        for (slot, vectorized) in costs.iter().enumerate() {
            prop_assert_eq!(vectorized.to_bits(), scorer.cost(&ctx, slot).to_bits(), "worker {}", slot);
        }
    }

    #[test]
    fn top_k_and_argmin_match_sorting(
        costs in prop::collection::vec(0u32..30, 1..90), count in 0usize..10, limit in 0u32..40,
    ) {
        let costs: Vec<f64> = costs.into_iter().map(f64::from).collect();
        let slots: Vec<usize> = (0..costs.len()).map(|index| index * 2).collect();
        let scratch = ScoringBuffers { costs: Vec::new(), slots: slots.clone(), candidate_costs: costs.clone() };
        let mut best = Vec::new();
        scratch.cheapest(count, &mut best);
        let mut sorted: Vec<(usize, f64)> = slots.iter().copied().zip(costs.iter().copied()).collect();
        sorted.sort_by(|a, b| a.1.total_cmp(&b.1));
        prop_assert_eq!(&best[..], &sorted[..count.min(sorted.len())]);
        let first = costs.iter().position(|cost| *cost <= sorted[0].1);
        prop_assert_eq!(pickers::argmin(&costs), first);
        // Bit reversal gives a rank that is unrelated to slot order.
        let limit = f64::from(limit);
        let rank = |slot: usize| slot.reverse_bits();
        let within_limit: Vec<usize> = slots.iter().zip(&costs).filter(|(_, cost)| **cost <= limit).map(|(slot, _)| *slot).collect();
        let expected = within_limit.iter().copied().min_by_key(|slot| (rank(*slot), *slot)).map(|slot| (slot, within_limit.len()));
        let found = pickers::pick_within_limit(&slots, &costs, limit, rank);
        prop_assert_eq!(found, expected.unwrap_or((slots[0], slots.len())));
    }

    #[test]
    fn capacity_columns_match_per_worker_checks(
        specs in prop::collection::vec((0u32..9, 0u32..4, 0u64..3_000, 0u32..1_200, Just(1u32), 0u32..8), 1..70),
        (sequences, blocks, kv_percent) in (1u32..6, 0u64..400, prop::sample::select(vec![0u32, 50, 100, 125])),
    ) {
        let thresholds = AdmissionThresholds { kv_percent, ..AdmissionThresholds::default() };
        let demand = ResourceDemand { sequences, blocks };
        let mut router = new_router(&specs).with_thresholds(thresholds);
        let request = SchedulingRequest { block_size: 16, prompt_tokens: 16, ..SchedulingRequest::default() };
        // The first request sets the block size.
        router.select_worker(&request, &[], Duration::from_secs(1));
        let workers = router.workers();
        let has_free_seqs = |slot: usize| {
            let limits = workers.limits[slot];
            let in_flight = workers.in_flight(slot);
            limits.max_num_seqs == 0 || in_flight == 0 || in_flight + sequences <= limits.max_num_seqs + limits.max_waiting
        };
        for slot in 0..workers.num_slots() {
            prop_assert_eq!(workers.free_seqs(slot) >= sequences, has_free_seqs(slot));
            prop_assert_eq!(workers.columns.has_capacity[slot], thresholds.has_capacity(workers, slot, 16));
        }
        let open = workers.columns.has_capacity.iter().filter(|open| **open).count();
        prop_assert_eq!(workers.columns.num_with_capacity, open);
        let fit = (0..workers.num_slots()).all(|slot| thresholds.fits(workers, slot, demand, 16));
        prop_assert_eq!(workers.columns.all_fit(sequences, blocks as f64 * 16.0, 16.0), fit);
        prop_assert!(workers.all_healthy());
    }
}
