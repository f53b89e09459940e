//! The cache miss reasons in routing decisions and their records.

use starling_protocol::cache_miss::CacheMissReason::{self, *};

use super::*;

fn ranges(decision: &RoutingDecision) -> Vec<(CacheMissReason, u32, u32)> {
    let misses = decision.cache_misses.iter();
    misses
        .map(|miss| (miss.reason, miss.start_token, miss.end_token))
        .collect()
}

/// Routes a prompt and completes its request.
fn serve(fixture: &mut Fixture, hashes: &[BlockHash], hits: &[(usize, u32)]) -> RoutingDecision {
    let decision = fixture.route(hashes, hits, None);
    fixture
        .router
        .record_first_token(decision.reservation, fixture.now);
    fixture.router.release(decision.reservation);
    decision
}

#[test]
fn prompt_is_first_seen_then_cached_then_evicted() {
    let mut fixture = Fixture::new(PolicyName::Starling, 1);
    let prompt = hashes(1, 10);
    assert_eq!(
        ranges(&serve(&mut fixture, &prompt, &[])),
        [(FirstSeen, 0, 160)]
    );
    assert_eq!(ranges(&serve(&mut fixture, &prompt, &[(0, 10)])), []);
    assert_eq!(
        ranges(&serve(&mut fixture, &prompt, &[(0, 3)])),
        [(Evicted, 48, 160)]
    );
}

#[test]
fn divergence_is_reported_whether_or_not_the_shared_prefix_is_cached() {
    let mut fixture = Fixture::new(PolicyName::Starling, 1);
    serve(&mut fixture, &hashes(1, 10), &[]);
    let fork = |id| [hashes(1, 6), hashes(id, 4)].concat();
    assert_eq!(
        ranges(&serve(&mut fixture, &fork(2), &[(0, 6)])),
        [(Diverged, 96, 160)]
    );
    assert_eq!(
        ranges(&serve(&mut fixture, &fork(3), &[])),
        [(Evicted, 0, 96), (Diverged, 96, 160)]
    );
}

#[test]
fn prompt_that_was_never_prefilled_is_not_reported_as_evicted() {
    let mut fixture = Fixture::new(PolicyName::Starling, 1);
    let cancelled = fixture.route(&hashes(1, 10), &[], None);
    fixture.router.release(cancelled.reservation);
    assert_eq!(
        ranges(&serve(&mut fixture, &hashes(1, 10), &[])),
        [(FirstSeen, 0, 160)]
    );
}

#[test]
fn unused_cache_names_its_worker_and_the_reason() {
    let mut fixture = Fixture::new(PolicyName::Starling, 2);
    let load = ReportedLoad {
        running: 8,
        waiting: 40,
        prefill_tokens: 100_000,
        ..ReportedLoad::default()
    };
    fixture.router.update_load(&worker(0), Incarnation(1), load);
    let decision = serve(&mut fixture, &hashes(1, 10), &[(0, 8), (1, 2)]);
    assert_eq!(decision.worker, worker(1));
    assert_eq!(
        ranges(&decision),
        [(WorkerBusy, 32, 128), (Diverged, 128, 160)]
    );
    assert_eq!(decision.cache_misses[0].worker, Some(worker(0)));

    fixture.router.set_health(&worker(0), WorkerHealth::Suspect);
    let decision = serve(&mut fixture, &hashes(2, 10), &[(0, 10)]);
    assert_eq!(ranges(&decision), [(WorkerIneligible, 0, 160)]);
}

#[test]
fn record_omits_predicted_misses_that_the_worker_served_from_cache() {
    let mut fixture = Fixture::new(PolicyName::Starling, 1);
    serve(&mut fixture, &hashes(1, 10), &[]);
    let reservation = fixture.route(&hashes(1, 10), &[], None).reservation;
    let mut starts_after = |cached_tokens| {
        let outcome = RequestOutcome {
            cached_tokens,
            ..RequestOutcome::default()
        };
        fixture
            .router
            .record_outcome(reservation, outcome, fixture.now);
        let record = fixture.router.decision_record(reservation).unwrap();
        let misses = record.cache_misses.iter();
        misses.map(|miss| miss.start_token).collect::<Vec<_>>()
    };
    assert_eq!(starts_after(0), [0]);
    assert_eq!(starts_after(64), [64]);
    // An engine recomputes the last block of a fully cached prompt.
    assert_eq!(starts_after(144), [0_u32; 0]);
}
