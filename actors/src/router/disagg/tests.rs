use std::time::Duration;

use starling_ids::{Incarnation, NodeId, RequestId, WorkerId};
use starling_protocol::constraints::WorkerAttributes;
use starling_protocol::disagg::{DirectRate, KvTransferRate};
use starling_protocol::load::StepRates;
use starling_protocol::status::WorkerStatus;

use super::*;
use crate::router::core::model_router::ModelRouter;
use crate::router::policy::{PolicyConfig, PolicyName};
use crate::router::request::{Placement, SchedulingRequest};
use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

fn worker(index: u16) -> WorkerId {
    WorkerId {
        node: NodeId::new("n").expect("valid name"),
        index,
    }
}

fn new_router(roles: &[WorkerRole]) -> ModelRouter {
    router_with_policy(PolicyName::Starling, roles)
}

fn router_with_policy(policy: PolicyName, roles: &[WorkerRole]) -> ModelRouter {
    let policy = PolicyConfig::named(policy).build();
    let mut router = ModelRouter::new(policy, 1);
    for (index, role) in (0..).zip(roles) {
        let limits = WorkerLimits {
            max_num_seqs: 16,
            max_waiting: 64,
            max_num_batched_tokens: 512,
            kv_blocks: 1_000,
            role: *role,
        };
        router.add_worker(
            &worker(index),
            Incarnation(1),
            limits,
            WorkerHealth::Healthy,
        );
        report_load(&mut router, index, 0);
    }
    router
}

fn report_load(router: &mut ModelRouter, index: u16, prefill_tokens: u64) {
    let transfer_rate = Some(KvTransferRate {
        block_bytes: 368_640,
        bytes_per_ms: 2e6,
    });
    let report = ReportedLoad {
        prefill_tokens,
        transfer_rate,
        ..ReportedLoad::default()
    };
    router.update_load(&worker(index), Incarnation(1), report);
}

fn request(prompt_tokens: u32) -> SchedulingRequest<'static> {
    SchedulingRequest {
        id: RequestId(1),
        prompt_tokens,
        block_size: 16,
        max_output_tokens: 100,
        ..SchedulingRequest::default()
    }
}

#[test]
fn long_prompt_is_disaggregated() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    let decision = router
        .select_worker(&request(1_500), &[], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(decision.worker, worker(1));
    let source = decision.source.expect("remote prefill");
    assert_eq!(
        (source.worker, source.compute, source.blocks),
        (worker(0), true, 93)
    );
    assert_eq!(
        router.num_reservations(),
        2,
        "the prefill worker also holds a reservation"
    );
    router.record_first_token(decision.reservation, Duration::ZERO);
    assert_eq!(router.num_reservations(), 1);
    router.release(decision.reservation);
    assert_eq!(router.num_reservations(), 0);
    assert_eq!(router.workers().requests, [0, 0]);
}

#[test]
fn h100_prefill_is_disaggregated_only_over_a_fast_direct_path() {
    // Llama 70B on four H100s computes 8,192 tokens in 0.55 s, and stores 320 KiB for each.
    let report = ReportedLoad {
        rates: Some(StepRates {
            prefill_ms_per_token: 550.0 / 8_192.0,
            decode_ms_per_sequence: 0.1,
            step_ms: 1.0,
        }),
        transfer_rate: Some(KvTransferRate {
            block_bytes: 16 * (320 << 10),
            bytes_per_ms: 2e6,
        }),
        ..ReportedLoad::default()
    };
    let are_remote = |gb_per_second: f64| {
        let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
        for index in [0, 1] {
            router.update_load(&worker(index), Incarnation(1), report);
        }
        let rate = DirectRate {
            source: worker(0),
            path: DirectPath::Ipc,
            bytes_per_ms: gb_per_second * 1e6,
        };
        router.set_direct_rates(&worker(1), &[rate]);

        [(); 12].map(|()| {
            let decision = router.select_worker(&request(8_192), &[], Duration::ZERO);
            let decision = decision.expect("a worker is available");
            router.release(decision.reservation);
            decision.source.is_some()
        })
    };

    assert_eq!(are_remote(200.0), [true; 12]);
    assert_eq!(are_remote(1.0), [false; 12]);
}

#[test]
fn short_and_mostly_cached_prompts_prefill_locally() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    assert_eq!(
        router
            .select_worker(&request(100), &[], Duration::ZERO)
            .expect("a worker is available")
            .source,
        None
    );
    let decision = router
        .select_worker(&request(1_500), &[(1, 80)], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!((decision.worker, decision.source), (worker(1), None));
    let mut multi_choice = request(1_500);
    multi_choice.num_choices = 2;
    assert_eq!(
        router
            .select_worker(&multi_choice, &[], Duration::ZERO)
            .expect("a worker is available")
            .source,
        None
    );
}

#[test]
fn media_avoids_a_prefill_worker_without_the_token_endpoint() {
    for token_media in [false, true] {
        let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
        let status = WorkerStatus {
            lacks_token_media: true,
            ..WorkerStatus::default()
        };
        router.set_attributes(&worker(0), &std::sync::Arc::new(status.into()));

        let constraints = RoutingConstraints {
            token_media,
            ..RoutingConstraints::default()
        };
        let request = SchedulingRequest {
            constraints: Some(&constraints),
            ..request(1_500)
        };
        let decision = router.select_worker(&request, &[], Duration::ZERO);
        let source = decision.expect("a worker is available").source;
        assert_eq!(source.is_none(), token_media);
    }
}

#[test]
fn backlogged_prefill_worker_is_bypassed() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    report_load(&mut router, 0, 40_000);
    let decision = router
        .select_worker(&request(1_500), &[], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!((decision.worker, decision.source), (worker(1), None));
}

#[test]
fn aggregated_workers_and_lone_prefill_worker_do_not_disaggregate() {
    let mut aggregated = new_router(&[WorkerRole::Both, WorkerRole::Both]);
    assert_eq!(
        aggregated
            .select_worker(&request(1_500), &[], Duration::ZERO)
            .expect("a worker is available")
            .source,
        None
    );
    let mut prefill_only = new_router(&[WorkerRole::Prefill]);
    let decision = prefill_only
        .select_worker(&request(1_500), &[], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!((decision.worker, decision.source), (worker(0), None));
}

#[test]
fn failed_worker_is_not_a_kv_source() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    let failed = [worker(0)];
    let decision = router.select_worker(
        &SchedulingRequest {
            exclude: &failed,
            failed: &failed,
            ..request(1_500)
        },
        &[],
        Duration::ZERO,
    );
    assert_eq!(decision.expect("a worker is available").source, None);
}

#[test]
fn prefix_is_pulled_when_faster_than_prefill() {
    let mut router = new_router(&[WorkerRole::Decode, WorkerRole::Decode]);
    // The worker that caches the prefix is backlogged.
    report_load(&mut router, 0, 40_000);
    let decision = router
        .select_worker(&request(1_500), &[(0, 93)], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(decision.worker, worker(1));
    let source = decision.source.expect("prefix is pulled from a peer");
    assert_eq!(
        (source.worker, source.compute, source.blocks),
        (worker(0), false, 93)
    );
    assert_eq!(router.num_reservations(), 1);
}

#[test]
fn pull_is_not_planned_from_an_unreachable_source_until_it_works() {
    for (unreachable, expected) in [(vec![worker(0)], worker(0)), (Vec::new(), worker(1))] {
        let mut router = new_router(&[WorkerRole::Both; 2]);
        report_load(&mut router, 0, 500);
        router.set_unreachable_sources(&worker(1), &[worker(0)]);
        router.set_unreachable_sources(&worker(1), &unreachable);

        let decision = router
            .select_worker(&request(4_000), &[(0, 240)], Duration::ZERO)
            .unwrap();

        assert_eq!(decision.source.is_some(), unreachable.is_empty());
        assert_eq!(decision.worker, expected);
    }
}

#[test]
fn agent_moves_to_an_idle_worker_unless_it_would_evict_another_session() {
    for (eviction_risks, is_moved) in [([0.0, 0.0], true), ([0.5, 0.5], false)] {
        let mut router = new_router(&[WorkerRole::Both; 2]);
        report_load(&mut router, 0, 500);
        let request = SchedulingRequest {
            is_next_turn: true,
            eviction_risks: &eviction_risks,
            ..request(4_000)
        };

        let decision = router
            .select_worker(&request, &[(0, 240)], Duration::ZERO)
            .unwrap();

        assert_eq!(
            decision.source.map(|source| source.is_move),
            is_moved.then_some(true)
        );
        assert_eq!(decision.worker, worker(is_moved.into()));
    }
}

#[test]
fn agent_moves_from_a_full_cache_to_one_with_free_memory() {
    for is_next_turn in [false, true] {
        let mut router = new_router(&[WorkerRole::Both; 2]);
        let request = SchedulingRequest {
            is_next_turn,
            eviction_risks: &[0.5, 0.0],
            ..request(4_000)
        };

        let decision = router
            .select_worker(&request, &[(0, 249)], Duration::ZERO)
            .unwrap();

        // Any other prompt would be copied, which frees nothing.
        assert_eq!(decision.worker, worker(is_next_turn.into()));
    }
}

#[test]
fn idle_worker_pulls_prefix_from_backlogged_worker() {
    let mut router = new_router(&[WorkerRole::Both, WorkerRole::Both]);
    // Worker 0's queue costs less than recomputing 1,500 tokens, but more than pulling them.
    report_load(&mut router, 0, 1_000);
    let hits = [(0, 93)];

    let without_pull = router
        .select_worker(
            &SchedulingRequest {
                num_choices: 2,
                ..request(1_500)
            },
            &hits,
            Duration::ZERO,
        )
        .expect("a worker is available");
    assert_eq!(
        (without_pull.worker, without_pull.source),
        (worker(0), None),
        "multi-choice requests do not pull"
    );
    router.release(without_pull.reservation);

    let decision = router
        .select_worker(&request(1_500), &hits, Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(decision.worker, worker(1));
    let source = decision.source.expect("prefix is pulled from a peer");
    assert_eq!(
        (source.worker, source.compute, source.blocks),
        (worker(0), false, 93)
    );
    router.release(decision.reservation);

    // A worker that failed the request is neither selected nor used as a source.
    for failed in [[worker(0)], [worker(1)]] {
        let decision = router.select_worker(
            &SchedulingRequest {
                exclude: &failed,
                failed: &failed,
                ..request(1_500)
            },
            &hits,
            Duration::ZERO,
        );
        let decision = decision.expect("a worker is available");
        assert_eq!(decision.source, None);
        router.release(decision.reservation);
    }
}

#[test]
fn selection_prices_a_peer_prefix_at_its_transfer_time() {
    let mut router = new_router(&[WorkerRole::Both, WorkerRole::Both]);
    // Prefilling the 1,488 cached tokens would take longer than worker 0's backlog.
    report_load(&mut router, 0, 1_000);
    let decision = router
        .select_worker(&request(3_000), &[(0, 93)], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(decision.worker, worker(1));
    assert_eq!(decision.source.expect("prefix is pulled").blocks, 93);
    assert_eq!(router.workers().queued_tokens(1), 3_000 - 1_488);
    let record = router.decision_record(decision.reservation);
    let candidates = record.expect("decision is recorded").candidates;
    let selected = candidates.iter().find(|score| score.worker == worker(1));
    let terms = &selected.expect("worker is a candidate").terms;
    let (_, load_ms) = terms.iter().find(|(name, _)| name == "kv-load").unwrap();
    assert!((load_ms - (93.0 * 368_640.0 / 2e6 + OVERHEAD_MS)).abs() < 1e-6);
}

#[test]
fn idle_worker_with_cache_hit_keeps_request() {
    let mut router = new_router(&[WorkerRole::Both, WorkerRole::Both]);
    let decision = router
        .select_worker(&request(1_500), &[(0, 93)], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!((decision.worker, decision.source), (worker(0), None));
}

#[test]
fn non_latency_policy_keeps_its_selection() {
    let mut router = router_with_policy(PolicyName::Session, &[WorkerRole::Both, WorkerRole::Both]);
    let session = SchedulingRequest {
        session: Some("a"),
        ..request(1_500)
    };

    let first = router
        .select_worker(&session, &[], Duration::ZERO)
        .expect("a worker is available");
    let (sticky, other) = if first.worker == worker(0) {
        (0, 1)
    } else {
        (1, 0)
    };

    // The request stays on its session's worker, which pulls the prefix from the other worker.
    let second = router
        .select_worker(&session, &[(other, 93)], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(
        (
            second.worker,
            second.source.expect("prefix is pulled from a peer").worker
        ),
        (worker(sticky), worker(other as u16))
    );
}

#[test]
fn roles_round_trip_through_strings() {
    for role in [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode] {
        assert_eq!(role.to_string().parse(), Ok(role));
    }
    assert!("worker".parse::<WorkerRole>().is_err());
}

#[test]
fn removing_decode_worker_releases_prefill_reservation() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    let decision = router
        .select_worker(&request(1_500), &[], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!(router.num_reservations(), 2);
    router.remove_worker(&worker(1));
    assert_eq!(
        (router.num_reservations(), router.workers().requests[0]),
        (0, 0)
    );
    assert!(!router.release(decision.reservation));
}

#[test]
fn tainted_prefill_worker_requires_toleration() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    let batch = WorkerAttributes {
        labels: [("taint.batch".to_owned(), "yes".to_owned())].into(),
        ..WorkerAttributes::default()
    };
    router.set_attributes(&worker(0), &std::sync::Arc::new(batch));
    let decision = router
        .select_worker(&request(1_500), &[], Duration::ZERO)
        .expect("a worker is available");
    assert_eq!((decision.worker, decision.source), (worker(1), None));
    let constraints = starling_protocol::constraints::RoutingConstraints {
        tolerations: vec!["batch".to_owned()],
        ..Default::default()
    };
    let tolerating = SchedulingRequest {
        constraints: Some(&constraints),
        ..request(1_500)
    };
    let source = router
        .select_worker(&tolerating, &[], Duration::ZERO)
        .expect("a worker is available")
        .source;
    assert_eq!(source.map(|source| source.worker), Some(worker(0)));
}

#[test]
fn rebalance_selects_each_request_once_and_records_it() {
    let mut router = new_router(&[WorkerRole::Both, WorkerRole::Prefill]);
    let select = |router: &mut ModelRouter| {
        router
            .select_worker(&request(100), &[], Duration::ZERO)
            .expect("a worker is available")
    };

    let decisions = [
        select(&mut router),
        select(&mut router),
        select(&mut router),
    ];
    assert!(
        decisions
            .iter()
            .all(|decision| decision.worker == worker(0)),
        "the prefill worker does not decode"
    );

    // The last request has no first token, so it cannot migrate.
    for decision in &decisions[..2] {
        router.record_first_token(decision.reservation, Duration::ZERO);
    }

    let limits = WorkerLimits {
        max_num_seqs: 16,
        max_waiting: 64,
        max_num_batched_tokens: 512,
        kv_blocks: 1_000,
        role: WorkerRole::Both,
    };
    router.add_worker(&worker(1), Incarnation(1), limits, WorkerHealth::Healthy);
    let transfer_rate = Some(KvTransferRate {
        block_bytes: 368_640,
        bytes_per_ms: 2e6,
    });
    for (index, running) in [(0, 12), (1, 0)] {
        router.update_load(
            &worker(index),
            Incarnation(1),
            ReportedLoad {
                running,
                transfer_rate,
                ..ReportedLoad::default()
            },
        );
    }

    let mut migrations = Vec::new();
    for tick in 0..100u64 {
        migrations.extend(
            router
                .rebalance(Duration::from_millis(tick * 100))
                .map(|(reservation, plan)| (tick, reservation, plan)),
        );
    }

    let reservations: Vec<_> = migrations
        .iter()
        .map(|(_, reservation, _)| *reservation)
        .collect();
    assert_eq!(
        reservations,
        [decisions[1].reservation, decisions[0].reservation],
        "newest first, once each"
    );
    assert!(migrations[0].0 >= 30, "{migrations:?}");

    let migration = router
        .decision_record(decisions[0].reservation)
        .and_then(|record| record.migration)
        .expect("migration is recorded");
    assert_eq!(migration.0, worker(1));
    assert!(migration.1 > 2.0 * migration.2, "{migration:?}");
}

/// Puts a worker in a native disaggregation group. It then reports no transfer rate.
fn set_native(router: &mut ModelRouter, index: u16, group: &str, is_single_phase: bool) {
    let status = WorkerStatus {
        native_group: Some(group.to_owned()),
        is_single_phase,
        ..WorkerStatus::default()
    };
    router.set_attributes(&worker(index), &std::sync::Arc::new(status.into()));
    router.update_load(&worker(index), Incarnation(1), ReportedLoad::default());
}

#[test]
fn native_workers_are_paired_only_within_their_group_and_never_pull() {
    for (groups, is_paired) in [
        ([Some("a"), Some("a")], true),
        ([Some("a"), Some("b")], false),
        ([Some("a"), None], false),
        ([None, Some("a")], false),
    ] {
        let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
        for (index, group) in (0..).zip(groups) {
            if let Some(group) = group {
                set_native(&mut router, index, group, false);
            }
        }
        let decision = router.select_worker(&request(1_500), &[(0, 80)], Duration::ZERO);
        let source = decision.expect("a worker is available").source;
        assert_eq!(
            source.map(|source| source.compute),
            is_paired.then_some(true),
            "{groups:?}"
        );
    }
}

#[test]
fn native_prefill_worker_that_looks_slow_is_measured_again() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    for (index, prefill_ms_per_token) in [(0, 50.0), (1, 1.0)] {
        set_native(&mut router, index, "a", false);
        let report = ReportedLoad {
            rates: Some(StepRates {
                prefill_ms_per_token,
                ..StepRates::default()
            }),
            ..ReportedLoad::default()
        };
        router.update_load(&worker(index), Incarnation(1), report);
    }

    let mut num_remote = 0;
    for now in (0..20).map(|index| index * Duration::from_millis(100)) {
        router.check_workers(now);
        let decision = router.select_worker(&request(1_500), &[], now);
        let decision = decision.expect("a worker is available");
        num_remote += usize::from(decision.source.is_some());
        router.release(decision.reservation);
    }

    assert_eq!(num_remote, 1);
}

#[test]
fn model_that_is_slower_than_the_default_rates_stays_disaggregated() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
    let mut now = Duration::ZERO;

    for _ in 0..3 {
        let decision = router.select_worker(&request(300), &[], now);
        let decision = decision.expect("a worker is available");
        assert!(decision.source.is_some(), "at {now:?}");

        now += Duration::from_secs(5);
        router.check_workers(now);
        router.record_first_token(decision.reservation, now);
        router.release(decision.reservation);
    }
}

#[test]
fn single_phase_workers_never_run_the_other_phase() {
    for is_single_phase in [false, true] {
        let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Decode]);
        set_native(&mut router, 0, "a", is_single_phase);
        set_native(&mut router, 1, "a", is_single_phase);
        let decision = router.select_worker(&request(5), &[], Duration::ZERO);
        assert_eq!(
            decision.expect("a worker is available").source.is_some(),
            is_single_phase
        );
        router.remove_worker(&worker(1));
        let decision = router.select_worker(&request(5), &[], Duration::ZERO);
        assert_eq!(decision.is_none(), is_single_phase);
    }
}

#[test]
fn failed_native_prefill_worker_is_the_last_resort() {
    let mut router = new_router(&[WorkerRole::Prefill, WorkerRole::Prefill, WorkerRole::Decode]);
    for index in 0..3 {
        set_native(&mut router, index, "a", true);
    }
    let failed = [worker(0)];
    let retry = SchedulingRequest {
        failed: &failed,
        exclude: &failed,
        ..request(5)
    };
    for expected in [worker(1), worker(0)] {
        let decision = router.select_worker(&retry, &[], Duration::ZERO).unwrap();
        assert_eq!(decision.source.unwrap().worker, expected);
        router.remove_worker(&expected);
    }
}

#[test]
fn preferred_prefill_worker_prefills_but_does_not_decode() {
    for preferred in [0, 1] {
        let mut router =
            new_router(&[WorkerRole::Prefill, WorkerRole::Prefill, WorkerRole::Decode]);
        let request = SchedulingRequest {
            placement: Placement::Preferring(&[usize::from(preferred)]),
            ..request(1_500)
        };

        let decision = router.select_worker(&request, &[], Duration::ZERO).unwrap();

        assert_eq!(decision.worker, worker(2));
        assert_eq!(decision.source.unwrap().worker, worker(preferred));
    }
}
