//! Verdicts on paired probes.

use starling_protocol::routing::{AttemptFailure, FailureKind};

use super::*;
use crate::router::core::{Effect, TICK_INTERVAL};
use crate::router::workers::outliers::ProbeOutcome::{self, *};

/// Runs five seconds in which worker 0 fails its requests. Returns whether it is ejected.
fn is_ejected_after(fixture: &mut Fixture, outcomes: [ProbeOutcome; 2]) -> bool {
    let failure = AttemptFailure {
        kind: FailureKind::Error,
        is_retryable: false,
    };
    for prefix in 0..10 {
        fixture.now += TICK_INTERVAL;
        let decision = fixture.route(&hashes(prefix, 2), &[], None);
        let router = &mut fixture.router;
        if decision.worker == worker(0) {
            router.record_failure(decision.reservation, failure, fixture.now);
        }
        router.release(decision.reservation);

        for effect in router.check_workers(fixture.now) {
            if let Effect::Probe(probe) = effect {
                router.record_probe(&probe, outcomes, fixture.now);
            }
        }
    }
    !fixture.router.workers().all_healthy()
}

#[test]
fn only_a_comparison_ejects_a_worker_or_keeps_it_ejected() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 2);
    assert!(!is_ejected_after(&mut fixture, [Failed, Failed]));
    assert!(is_ejected_after(&mut fixture, [Unanswered, Completed(4)]));

    fixture.now += Duration::from_secs(60);
    assert!(!is_ejected_after(&mut fixture, [Inconclusive; 2]));
}

#[test]
fn worker_that_serves_other_requests_may_keep_a_probe_waiting() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 2);
    for prefix in 0..2 {
        let running = fixture.route(&hashes(prefix, 2), &[], None).reservation;
        fixture.router.record_first_token(running, fixture.now);
    }

    assert!(!is_ejected_after(&mut fixture, [Unanswered, Completed(4)]));
    assert!(!is_ejected_after(&mut fixture, [Busy, Completed(4)]));
}

#[test]
fn observed_ejection_is_counted_once() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 2);
    fixture.router.interventions.modes = "ejection=observe".parse().unwrap();

    assert!(!is_ejected_after(&mut fixture, [Failed, Completed(4)]));
    assert_eq!(fixture.router.interventions.drain().count(), 1);
}
