//! Tests of the price of on-demand adapters.

use std::collections::BTreeSet;

use starling_protocol::disagg::{KvTransferRate, WorkerRole};
use starling_protocol::routing::{AttemptFailure, BlamedWorker, FailureKind};
use starling_protocol::status::WorkerStatus;

use super::*;

fn adapter(index: usize) -> String {
    format!("a@{index:016x}")
}

fn advertise(fixture: &mut Fixture, index: usize, adapters: &[usize]) {
    let loaded = |index: &usize| (adapter(*index), String::new());
    let status = WorkerStatus {
        adapters: adapters.iter().map(loaded).collect(),
        num_adapter_slots: 2,
        ..WorkerStatus::default()
    };
    fixture
        .router
        .set_attributes(&worker(index), &Arc::new(status.into()));
}

fn fixture(num_workers: usize) -> Fixture {
    let mut fixture = Fixture::new(PolicyName::Starling, num_workers);
    let report = ReportedLoad {
        rates: Some(fixture.use_large_workers()),
        transfer_rate: Some(KvTransferRate {
            block_bytes: 1_000,
            bytes_per_ms: 1e6,
        }),
        ..ReportedLoad::default()
    };
    for index in 0..num_workers {
        advertise(&mut fixture, index, &[]);
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }
    fixture
}

fn route_to(
    fixture: &mut Fixture,
    index: usize,
    pinned: Option<usize>,
    blamed: &[BlamedWorker],
) -> RoutingDecision {
    let constraints = RoutingConstraints {
        adapter: Some(adapter(index)),
        worker: pinned.map(worker),
        ..RoutingConstraints::default()
    };
    let request = SchedulingRequest {
        prompt_tokens: 512,
        max_output_tokens: 128,
        constraints: Some(&constraints),
        blamed,
        ..SchedulingRequest::default()
    };
    fixture
        .router
        .select_worker(&request, &[], fixture.now)
        .unwrap()
}

fn route(fixture: &mut Fixture, index: usize) -> RoutingDecision {
    route_to(fixture, index, None, &[])
}

#[test]
fn requests_follow_a_load_before_it_is_advertised() {
    for index in 0..4 {
        let mut fixture = fixture(4);
        let first = route_to(&mut fixture, 0, Some(index), &[]);
        advertise(&mut fixture, index, &[1]);
        let second = route(&mut fixture, 0);
        assert_eq!(second.worker, first.worker);

        fixture
            .router
            .record_first_token(first.reservation, fixture.now);
        fixture.router.release(first.reservation);
        fixture.router.release(second.reservation);
        advertise(&mut fixture, index, &[1]);
        assert_eq!(route(&mut fixture, 0).worker, first.worker);
    }
}

#[test]
fn popular_adapter_spreads() {
    let mut fixture = fixture(4);
    advertise(&mut fixture, 2, &[0]);
    let slots: Vec<_> = (0..100)
        .map(|_| route(&mut fixture, 0).selection.slot)
        .collect();
    assert_eq!(slots[..16], [2; 16]);
    assert_eq!(BTreeSet::from_iter(slots).len(), 4);
}

#[test]
fn load_avoids_a_worker_whose_slots_are_busy() {
    let mut fixture = fixture(2);
    for index in 0..2 {
        advertise(&mut fixture, index, &[0, 1]);
        route_to(&mut fixture, index, Some(0), &[]);
    }
    for index in 2..20 {
        let decision = route(&mut fixture, index);
        assert_eq!(decision.worker, worker(1));
        fixture.router.release(decision.reservation);
    }
}

#[test]
fn prefill_goes_to_the_worker_with_the_adapter() {
    let mut fixture = fixture(4);
    advertise(&mut fixture, 0, &[1, 2]);
    let limits = WorkerLimits {
        role: WorkerRole::Prefill,
        ..fixture.router.workers().limits[0]
    };
    for index in 1..4 {
        fixture.router.add_worker(
            &worker(index),
            Incarnation(1),
            limits,
            WorkerHealth::Healthy,
        );
        advertise(&mut fixture, index, &[index]);
    }
    for index in [2, 1] {
        assert_eq!(
            route(&mut fixture, index).source.unwrap().worker,
            worker(index)
        );
    }
}

#[test]
fn slow_load_is_measured_but_not_held_against_the_worker() {
    let mut fixture = fixture(1);
    let decision = route(&mut fixture, 0);
    let router = &mut fixture.router;
    let now = fixture.now + Duration::from_secs(30);
    router.check_workers(now);
    router.record_first_token(decision.reservation, now);

    assert_eq!(router.workers().lateness_ms, [0.0]);
    assert_eq!(
        router.service_time(Duration::ZERO, 0.0).first_token,
        Duration::ZERO
    );
    assert_eq!(router.workers().adapter_load_ms(), 1_000.0);
}

#[test]
fn failed_loads_eject_no_worker() {
    for (kind, num_ejections) in [
        (FailureKind::Busy, 0),
        (FailureKind::Invalid, 0),
        (FailureKind::Error, 1),
    ] {
        let mut fixture = fixture(4);
        let blamed = [BlamedWorker {
            worker: worker(0),
            had_output: false,
        }];
        for _ in 0..10 {
            fixture.now += Duration::from_secs(1);
            let failed = route_to(&mut fixture, 0, Some(0), &[]).reservation;
            let failure = AttemptFailure {
                kind,
                is_retryable: true,
            };
            fixture.router.record_failure(failed, failure, fixture.now);
            fixture.router.release(failed);

            let retry = route_to(&mut fixture, 0, Some(1), &blamed).reservation;
            fixture.router.record_first_token(retry, fixture.now);
        }
        assert_eq!(
            fixture.router.ejections(fixture.now).count(),
            num_ejections,
            "{kind:?}"
        );
    }
}
