//! The isolation and quarantine of requests that crash engines.

use std::time::Duration;

use super::fleet::{Defect, Fleet, Outcome, Request, secs};
use crate::router::core::RouteRejection;
use crate::router::poison::QUARANTINE_DURATION;

fn poison(tokens_before_crash: u32) -> Request {
    Request {
        defect: Some(Defect::Poison(tokens_before_crash)),
        fingerprint: Some(7),
        ..Request::new(1_000)
    }
}

fn is_quarantined(fleet: &Fleet, client: usize) -> bool {
    let outcome = &fleet.clients[client].outcome;
    matches!(
        outcome,
        Some((Outcome::Refused(RouteRejection::Quarantined { .. }), _))
    )
}

#[test]
fn poison_request_crashes_three_engines_and_its_batch_finishes() {
    for seed in 0..8 {
        for tokens_before_crash in [0, 2, 50] {
            // Twenty bystanders on every engine.
            let mut fleet = Fleet::new(6, 256, seed);
            let bystanders: Vec<_> = (0..120).map(|_| fleet.submit(Request::new(300))).collect();
            fleet.run(secs(1));

            let culprit = fleet.submit(poison(tokens_before_crash));
            fleet.run(secs(60));
            let retry = fleet.submit(poison(tokens_before_crash));
            fleet.run(secs(1));

            let case = format!("seed {seed}, {tokens_before_crash} tokens");
            assert_eq!(fleet.num_dead(), 3, "{case}");
            assert!(
                is_quarantined(&fleet, culprit) && is_quarantined(&fleet, retry),
                "{case}"
            );
            assert!(
                bystanders
                    .iter()
                    .all(|index| fleet.clients[*index].has_completed()),
                "{case}"
            );
        }
    }
}

#[test]
fn poison_request_that_limps_to_its_end_keeps_its_strikes() {
    let mut fleet = Fleet::new(6, 8, 1);
    let limping = || Request {
        output_tokens: 100,
        ..poison(40)
    };
    let first = fleet.submit(limping());
    fleet.run(secs(10));
    assert!(fleet.clients[first].has_completed());

    let retry = fleet.submit(limping());
    fleet.run(secs(10));

    assert!(is_quarantined(&fleet, retry));
    assert_eq!(fleet.num_dead(), 3);
}

#[test]
fn identical_suspects_share_their_isolation() {
    let mut fleet = Fleet::new(3, 8, 1);
    for _ in 0..6 {
        fleet.submit(Request {
            fingerprint: Some(7),
            ..Request::new(3_000)
        });
    }
    for engine in 0..2 {
        fleet.run(secs(2));
        fleet.crash(engine);
    }

    fleet.run(secs(2));

    assert!(
        fleet
            .clients
            .iter()
            .all(|client| client.engines.last() == Some(&2))
    );
}

#[test]
fn quarantine_is_per_tenant_and_ends_when_cleared_or_expired() {
    let harmless = |tenant| Request {
        tenant,
        fingerprint: Some(7),
        ..Request::new(1)
    };
    let endings: [fn(&mut Fleet); 2] = [
        |fleet| assert_eq!(fleet.core.clear_quarantine(None, fleet.now).len(), 1),
        |fleet| fleet.run(QUARANTINE_DURATION),
    ];
    for end_quarantine in endings {
        let mut fleet = Fleet::new(6, 8, 1);
        fleet.submit(poison(0));
        fleet.run(secs(5));

        let same = fleet.submit(harmless(""));
        let other = fleet.submit(harmless("other"));
        fleet.run(secs(1));
        assert!(is_quarantined(&fleet, same) && fleet.clients[other].has_completed());

        end_quarantine(&mut fleet);
        let later = fleet.submit(harmless(""));
        fleet.run(secs(1));
        assert!(fleet.clients[later].has_completed());
    }
}

#[test]
fn request_that_fails_without_a_crash_is_not_quarantined() {
    let mut fleet = Fleet::new(6, 8, 1);
    let client = fleet.submit(Request {
        defect: Some(Defect::FailsAfterOneToken),
        ..Request::new(100)
    });

    fleet.run(secs(60));

    assert!(matches!(
        fleet.clients[client].outcome,
        Some((Outcome::Failed, _))
    ));
    assert_eq!(fleet.core.quarantined(fleet.now).count(), 0);
}

#[test]
fn engines_that_die_together_do_not_incriminate_a_popular_request() {
    let mut fleet = Fleet::new(6, 8, 1);
    for _ in 0..12 {
        fleet.submit(Request {
            fingerprint: Some(7),
            ..Request::new(50)
        });
    }
    fleet.run(Duration::from_millis(440));

    (0..4).for_each(|engine| fleet.crash(engine));
    fleet.run(secs(10));

    assert!(fleet.clients.iter().all(|client| client.has_completed()));
}

#[test]
fn long_stream_survives_engines_that_are_killed_one_after_another() {
    let mut fleet = Fleet::new(6, 8, 1);
    let client = fleet.submit(Request::new(1_500));

    for _ in 0..4 {
        fleet.run(secs(5));
        fleet.crash(*fleet.clients[client].engines.last().unwrap());
    }
    fleet.run(secs(20));

    assert!(fleet.clients[client].has_completed());
}

#[test]
fn streams_that_made_progress_resume_at_once_after_a_second_crash() {
    let mut fleet = Fleet::new(3, 64, 1);
    for _ in 0..24 {
        fleet.submit(Request::new(1_500));
    }
    for engine in 0..2 {
        fleet.run(secs(5));
        fleet.crash(engine);
    }

    fleet.run(secs(2));

    for client in &fleet.clients {
        assert_eq!(client.engines.last(), Some(&2));
    }
}

#[test]
fn request_that_completes_after_each_kill_is_never_quarantined() {
    let mut fleet = Fleet::new(4, 8, 1);
    for _ in 0..5 {
        let client = fleet.submit(Request {
            fingerprint: Some(7),
            ..Request::new(100)
        });
        for _ in 0..2 {
            fleet.run(Duration::from_millis(700));
            fleet.crash(*fleet.clients[client].engines.last().unwrap());
        }
        fleet.run(secs(2));
        fleet.restart_engines();

        assert!(fleet.clients[client].has_completed());
    }
}

#[test]
fn request_that_crashes_every_engine_after_long_output_stops_at_six() {
    let mut fleet = Fleet::new(10, 8, 1);
    let client = fleet.submit(Request {
        defect: Some(Defect::Poison(200)),
        ..Request::new(3_000)
    });

    fleet.run(secs(60));

    assert!(is_quarantined(&fleet, client));
    assert_eq!(fleet.num_dead(), 6);
}
