//! Tests of the admission thresholds.

use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::router::workers::saturation_thresholds::reference::ResourceDemand;

#[test]
fn server_saturates_only_beyond_the_capacity_that_it_reports() {
    use starling_protocol::load::ServerCapacity;

    use crate::router::workers::table::{ReportedLoad, WorkerLimits};

    let worker = starling_ids::WorkerId {
        node: starling_ids::NodeId::new("n").expect("valid name"),
        index: 0,
    };
    let advertised = WorkerLimits {
        max_num_seqs: 256,
        max_waiting: 16_384,
        max_num_batched_tokens: 1_000,
        ..WorkerLimits::default()
    };
    let reason = |running, output_tokens, prefill_tokens| {
        let mut workers = WorkerTable::default();
        let slot = workers.insert(&worker, starling_ids::Incarnation(1), advertised);
        workers.requests[slot] = 1;
        workers.output_tokens[slot] = output_tokens;
        let report = ReportedLoad {
            running,
            prefill_tokens,
            capacity: ServerCapacity {
                max_num_seqs: Some(1_024),
                unqueued_tokens: 50_000,
            },
            ..ReportedLoad::default()
        };
        workers.update_load(slot, report);

        // Each change of the catalog repeats the advertised limits.
        workers.insert(&worker, starling_ids::Incarnation(1), advertised);
        AdmissionThresholds::default().saturation_reason(&workers, slot, 16)
    };

    assert_eq!(reason(1_279, 128, 52_999), None);
    assert_eq!(reason(1_280, 128, 0), Some(QueueReason::BatchFull));
    assert_eq!(reason(1, 128, 53_000), Some(QueueReason::PrefillBacklog));
    assert_eq!(reason(4_095, 1, 0), None);
    assert_eq!(reason(4_096, 1, 0), Some(QueueReason::BatchFull));
}

#[test]
fn worker_saturates_on_sequences_and_prefill_backlog() {
    use crate::router::workers::table::{ReportedLoad, WorkerLimits, WorkerTable};

    let worker = starling_ids::WorkerId {
        node: starling_ids::NodeId::new("n").expect("valid name"),
        index: 0,
    };
    let mut workers = WorkerTable::default();
    let limits = WorkerLimits {
        max_num_seqs: 8,
        max_waiting: 16,
        max_num_batched_tokens: 512,
        kv_blocks: 4_096,
        ..WorkerLimits::default()
    };
    let slot = workers.insert(&worker, starling_ids::Incarnation(1), limits);
    let thresholds = AdmissionThresholds::default();

    let mut check = |running, waiting, prefill_tokens| {
        workers.update_load(
            slot,
            ReportedLoad {
                running,
                waiting,
                prefill_tokens,
                ..ReportedLoad::default()
            },
        );
        (
            thresholds.has_capacity(&workers, slot, 16),
            thresholds.fits(
                &workers,
                slot,
                ResourceDemand {
                    sequences: 1,
                    blocks: 1,
                },
                16,
            ),
        )
    };

    assert_eq!(check(8, 1, 0), (true, true));
    assert_eq!(check(8, 2, 0), (false, true));
    assert_eq!(check(8, 15, 0), (false, true));
    assert_eq!(check(8, 16, 0), (false, false));
    assert_eq!(check(1, 1, 3 * 512 - 1), (true, true));
    assert_eq!(check(1, 1, 3 * 512), (false, true));

    check(0, 0, 0);
    let huge = ResourceDemand {
        sequences: 100,
        blocks: 100_000,
    };
    assert!(
        thresholds.has_capacity(&workers, slot, 16) && thresholds.fits(&workers, slot, huge, 16),
        "an idle worker accepts a request of any size"
    );
}

#[test]
fn worker_saturates_on_pinned_and_queued_blocks() {
    use crate::router::workers::table::{ReportedLoad, WorkerLimits, WorkerTable};

    let worker = starling_ids::WorkerId {
        node: starling_ids::NodeId::new("n").expect("valid name"),
        index: 0,
    };
    let mut workers = WorkerTable::default();
    let limits = WorkerLimits {
        max_num_seqs: 8,
        max_waiting: 16,
        max_num_batched_tokens: 512,
        kv_blocks: 200,
        ..WorkerLimits::default()
    };
    let slot = workers.insert(&worker, starling_ids::Incarnation(1), limits);
    let thresholds = AdmissionThresholds {
        kv_percent: 100,
        ..AdmissionThresholds::default()
    };

    let mut check = |blocks_pinned, prefill_tokens, blocks| {
        workers.update_load(
            slot,
            ReportedLoad {
                running: 1,
                blocks_pinned,
                prefill_tokens,
                ..ReportedLoad::default()
            },
        );
        (
            thresholds.has_capacity(&workers, slot, 16),
            thresholds.fits(
                &workers,
                slot,
                ResourceDemand {
                    sequences: 1,
                    blocks,
                },
                16,
            ),
        )
    };

    // The worker keeps 2 of its 200 blocks as a watermark.
    assert_eq!(check(190, 0, 8), (true, true));
    assert_eq!(check(190, 0, 9), (true, false));
    assert_eq!(check(190, 33, 5), (true, true));
    assert_eq!(check(190, 33, 6), (true, false));
    assert_eq!(check(190, 8 * 16, 1), (false, false));
    assert_eq!(
        check(198, 0, 0),
        (false, true),
        "a demand of zero blocks skips the KV check"
    );

    let unlimited = AdmissionThresholds {
        kv_percent: 0,
        ..AdmissionThresholds::default()
    };
    assert!(
        unlimited.has_capacity(&workers, slot, 16)
            && unlimited.fits(
                &workers,
                slot,
                ResourceDemand {
                    sequences: 1,
                    blocks: 1_000
                },
                16
            )
    );
}

proptest! {
    /// The blocks reserved on a worker stay within its pool under any interleaving of arrivals,
    /// load reports and completions. Only an idle worker may accept a larger prompt.
    #[test]
    fn reserved_blocks_never_exceed_pool(
        arrivals in prop::collection::vec((1u32..1_200, 0u8..4), 1..120),
        pool in 64u32..400,
    ) {
        use crate::router::core::model_router::ModelRouter;
        use crate::router::request::SchedulingRequest;
        use crate::router::workers::table::{ReportedLoad, WorkerLimits, WorkerHealth};
        use crate::router::policy::PolicyConfig;
        let policy = PolicyConfig::default().build();
        let thresholds = AdmissionThresholds { kv_percent: 100, lookahead_percent: 1_000, prefill_steps: 0 };
        let mut router = ModelRouter::new(policy, 3).with_thresholds(thresholds);
                let worker = |index| starling_ids::WorkerId { node: starling_ids::NodeId::new("n").expect("valid name"), index };
        let incarnation = starling_ids::Incarnation(1);
        let limits = WorkerLimits { max_num_seqs: 512, max_waiting: 512, max_num_batched_tokens: 512, kv_blocks: pool, ..WorkerLimits::default() };
        for index in 0..3 {
            router.add_worker(&worker(index), incarnation, limits, WorkerHealth::Healthy);
        }
        // The worker index, reservation and blocks of each running request.
        let mut running: Vec<(u16, crate::router::request::ReservationId, u64)> = Vec::new();
        let mut admitted = [0u64; 3];
        for (step, (prompt_tokens, action)) in arrivals.into_iter().enumerate() {
            let now = Duration::from_millis(step as u64);
            let request_id = starling_ids::RequestId(step as u128);
            if let Some(decision) = router.select_worker(&SchedulingRequest { id: request_id, prompt_tokens, ..SchedulingRequest::default() }, &[], now) {
                let index = decision.worker.index;
                let blocks = u64::from(prompt_tokens.div_ceil(16));
                let on_worker = running.iter().filter(|(other, ..)| *other == index).map(|(.., blocks)| blocks);
                let reserved: u64 = on_worker.clone().sum();
                prop_assert!(on_worker.count() == 0 || reserved + blocks <= u64::from(pool - pool / 100), "{reserved} and {blocks}");
                admitted[usize::from(index)] += 1;
                router.confirm(decision.reservation, admitted[usize::from(index)]);
                running.push((index, decision.reservation, blocks));
            }
            if action == 0 && !running.is_empty() {
                let (_, reservation, _) = running.swap_remove(step % running.len());
                router.release(reservation);
            }
            if action <= 1 {
                for index in 0..3u16 {
                    let on_worker = running.iter().filter(|(other, ..)| *other == index);
                    let blocks: u64 = on_worker.clone().map(|(.., blocks)| blocks).sum();
                    let running = on_worker.count() as u32;
                    let blocks_pinned = blocks as u32;
                    let admitted = admitted[usize::from(index)];
                    router.update_load(&worker(index), incarnation, ReportedLoad { received_at: now, running, blocks_pinned, admitted, ..ReportedLoad::default() });
                }
            }
        }
    }
}

/// Regression test: requests migrating off a draining worker queued for 2 s, because earlier
/// migrations counted as prefill backlog although they need no prefill.
#[test]
fn migrations_do_not_count_as_prefill_backlog() {
    use crate::router::core::model_router::ModelRouter;
    use crate::router::policy::PolicyConfig;
    use crate::router::request::SchedulingRequest;
    use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

    let worker = |index| starling_ids::WorkerId {
        node: starling_ids::NodeId::new("n").expect("valid name"),
        index,
    };
    let incarnation = starling_ids::Incarnation(1);
    let mut router =
        ModelRouter::new(PolicyConfig::default().build(), 3).with_thresholds(AdmissionThresholds {
            prefill_steps: 3,
            ..AdmissionThresholds::default()
        });
    for index in 0..2 {
        let limits = WorkerLimits {
            max_num_seqs: 16,
            max_waiting: 16,
            max_num_batched_tokens: 512,
            kv_blocks: 728,
            ..WorkerLimits::default()
        };
        router.add_worker(&worker(index), incarnation, limits, WorkerHealth::Healthy);
    }

    let now = Duration::from_millis(1);
    let migration_source = worker(0);
    let request = |request_id, migration_source| SchedulingRequest {
        id: starling_ids::RequestId(request_id),
        prompt_tokens: 480,
        migration_source,
        ..SchedulingRequest::default()
    };
    let migrated: Vec<_> = (0..8)
        .filter_map(|request_id| {
            router.select_worker(&request(request_id, Some(&migration_source)), &[], now)
        })
        .collect();

    assert_eq!(
        migrated
            .iter()
            .filter(|decision| decision.worker == worker(1))
            .count(),
        8
    );
    let slot = router
        .workers()
        .slot(&worker(1))
        .expect("worker is registered");
    assert_eq!(
        (
            router.workers().queued_tokens(slot),
            router.workers().used_blocks(slot)
        ),
        (8, 8 * 30),
        "migrated blocks need KV capacity"
    );

    // Workers do not confirm the admission of a migrated request, so the router assumes that the
    // load report after its first token includes it.
    router.record_first_token(migrated[0].reservation, Duration::ZERO);
    let blocks_pinned = 30;
    let now = Duration::from_millis(5);
    router.update_load(
        &worker(1),
        incarnation,
        ReportedLoad {
            running: 1,
            blocks_pinned,
            received_at: now,
            ..ReportedLoad::default()
        },
    );
    assert_eq!(router.workers().used_blocks(slot), 8 * 30, "counted once");

    let num_routed = (0..16)
        .filter_map(|request_id| router.select_worker(&request(100 + request_id, None), &[], now))
        .count();
    assert!(
        num_routed < 16,
        "requests that need prefill should hit the threshold"
    );
}
