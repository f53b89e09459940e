//! Outlier ejection, and the aging of speed estimates.

use std::ops::Range;

use starling_protocol::health::Symptom;

use super::fleet::{Defect, Fleet, Request, Sickness, secs};

const SEEDS: Range<u64> = 0..8;
const RATE: u64 = 20;

/// A pass-through request, whose failures no failover hides, of 10 to 40 tokens.
fn ordinary(fleet: &mut Fleet) -> Request {
    Request {
        max_tokens: 200,
        is_resumable: false,
        patience: secs(30),
        ..Request::new(10 + fleet.random(31) as u32)
    }
}

fn warm_fleet(num_engines: usize, seed: u64) -> Fleet {
    let mut fleet = Fleet::new(num_engines, 32, seed);
    fleet.run_with_load(secs(5), RATE, ordinary);
    fleet
}

/// Returns the percentage of `clients` that were first sent to engine 0.
fn share_of_first_engine(fleet: &Fleet, clients: Range<usize>) -> usize {
    let clients = &fleet.clients[clients];
    let on_first = clients
        .iter()
        .filter(|client| client.engines.first() == Some(&0));
    100 * on_first.count() / clients.len()
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn few_responses_are_bad_ten_seconds_after_an_engine_turns_sick() {
    let sicknesses = [
        Sickness::RejectsAll,
        Sickness::FailsAfterOneToken(100),
        Sickness::FailsAfterOneToken(30),
        Sickness::StopsAtOnce,
        Sickness::NeverStops,
        Sickness::NeverAnswers,
        Sickness::Late(secs(3)),
        Sickness::HangsAfterOneToken,
        Sickness::Slow(3),
    ];
    for sickness in sicknesses {
        for seed in SEEDS {
            let mut fleet = warm_fleet(4, seed);
            fleet.engines[0].sickness = Some(sickness);
            fleet.run_with_load(secs(10), RATE, ordinary);

            let measured = fleet.run_with_load(secs(20), RATE, ordinary);
            fleet.run(secs(30));

            let clients = &fleet.clients[measured];
            let is_slow = matches!(sickness, Sickness::Slow(_) | Sickness::Late(_));
            let bad = clients
                .iter()
                .filter(|client| !client.has_completed() || is_slow && client.engines == [0]);
            let num_bad = bad.count();
            assert!(
                num_bad * 50 <= clients.len(),
                "{sickness:?}, seed {seed}: {num_bad} of {} are bad",
                clients.len()
            );
            assert!(
                fleet
                    .ejections
                    .iter()
                    .all(|(engine, _)| *engine == 0 && !is_slow),
                "{sickness:?}, seed {seed}: {:?}",
                fleet.ejections
            );
        }
    }
}

#[test]
fn engine_that_has_healed_gets_its_share_again() {
    for sickness in [
        Sickness::RejectsAll,
        Sickness::StopsAtOnce,
        Sickness::Slow(10),
        Sickness::Late(secs(3)),
    ] {
        let mut fleet = warm_fleet(4, 1);
        fleet.engines[0].sickness = Some(sickness);
        fleet.run_with_load(secs(5), RATE, ordinary);
        let sick = fleet.run_with_load(secs(5), RATE, ordinary);
        assert!(share_of_first_engine(&fleet, sick) <= 5, "{sickness:?}");

        fleet.engines[0].sickness = None;
        fleet.run_with_load(secs(20), RATE, ordinary);

        let healed = fleet.run_with_load(secs(10), RATE, ordinary);
        assert!(share_of_first_engine(&fleet, healed) >= 15, "{sickness:?}");
        assert_eq!(fleet.core.num_ejected(fleet.now), 0);
    }
}

#[test]
fn bad_requests_and_changing_workloads_eject_no_worker() {
    for seed in SEEDS {
        let mut fleet = warm_fleet(4, seed);
        for defect in [
            Some(Defect::Invalid),
            Some(Defect::FailsAfterOneToken),
            None,
        ] {
            for (percent, output_tokens) in [(10, 1), (90, 100), (50, 2)] {
                fleet.run_with_load(secs(8), RATE, |fleet| match fleet.random(100) < percent {
                    true => Request {
                        defect,
                        output_tokens,
                        ..ordinary(fleet)
                    },
                    false => ordinary(fleet),
                });
            }
        }
        assert_eq!(fleet.ejections, [], "seed {seed}");
    }
}

#[test]
fn uneven_fleet_near_its_capacity_has_no_outliers() {
    for seed in 0..4 {
        let mut fleet = Fleet::new(4, 64, seed);
        for engine in &mut fleet.engines[1..] {
            engine.sickness = Some(Sickness::Slow(3));
        }

        // A benchmark's traffic: each request runs to its limit, and the limits vary widely.
        fleet.run_with_load(secs(60), 40, |fleet| Request::new(8 << fleet.random(7)));

        assert_eq!(fleet.ejections, [], "seed {seed}");
    }
}

#[test]
fn bad_requests_do_not_keep_a_healed_worker_ejected() {
    let mut fleet = warm_fleet(4, 1);
    fleet.engines[0].sickness = Some(Sickness::RejectsAll);
    fleet.run_with_load(secs(5), RATE, ordinary);
    fleet.engines[0].sickness = None;
    fleet.run(secs(1));
    let num_ejections = fleet.ejections.len();

    fleet.run_with_load(secs(60), RATE, |fleet| Request {
        defect: (fleet.random(10) > 0).then_some(Defect::Invalid),
        ..ordinary(fleet)
    });

    assert_eq!(fleet.ejections.len(), num_ejections);
    assert_eq!(fleet.core.num_ejected(fleet.now), 0);
}

#[test]
fn one_session_is_enough_to_eject_a_sick_worker() {
    let mut fleet = warm_fleet(4, 1);
    fleet.engines[0].sickness = Some(Sickness::StopsAtOnce);
    let in_session = |fleet: &mut Fleet| Request {
        session: Some("one"),
        ..ordinary(fleet)
    };
    fleet.run_with_load(secs(10), RATE, in_session);

    let later = fleet.run_with_load(secs(20), RATE, in_session);

    assert_eq!(fleet.ejections.len(), 1);
    assert_eq!(share_of_first_engine(&fleet, later), 0);
}

#[test]
fn engine_that_cuts_short_half_of_its_sessions_turns_is_ejected() {
    const SESSIONS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let in_session = |fleet: &mut Fleet| Request {
        session: Some(SESSIONS[fleet.random(12) as usize]),
        ..ordinary(fleet)
    };
    for seed in SEEDS {
        let mut fleet = warm_fleet(4, seed);

        for _ in 0..5 {
            for sickness in [Some(Sickness::StopsAtOnce), None] {
                fleet.engines[0].sickness = sickness;
                fleet.run_with_load(secs(1), RATE, in_session);
            }
        }

        assert!(
            fleet.ejections.iter().any(|(engine, _)| *engine == 0),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn at_most_half_of_the_workers_are_ejected_and_never_the_last() {
    for (num_engines, num_sick, expected) in [(1, 1, 0), (2, 1, 1), (6, 5, 3)] {
        let mut fleet = warm_fleet(num_engines, 1);
        for engine in &mut fleet.engines[..num_sick] {
            engine.sickness = Some(Sickness::RejectsAll);
        }

        let mut max_ejected = 0;
        for _ in 0..60 {
            fleet.run_with_load(secs(1), RATE, ordinary);
            max_ejected = max_ejected.max(fleet.core.num_ejected(fleet.now));
        }
        assert_eq!(max_ejected, expected, "{num_sick} of {num_engines}");
    }
}

#[test]
fn one_slow_first_token_does_not_cost_a_worker_its_share() {
    // Without other requests, only a probe shows that the worker is on time.
    for rate in [0, RATE] {
        let mut fleet = warm_fleet(4, 1);
        fleet.run(secs(2));
        let slow = fleet.submit(Request {
            defect: Some(Defect::Late(secs(10))),
            ..Request::new(1_000)
        });
        fleet.run_with_load(secs(10), rate, ordinary);

        let later = fleet.run_with_load(secs(1), 5 * RATE, ordinary);

        let engines = &fleet.clients[slow].engines;
        let on_same = fleet.clients[later]
            .iter()
            .filter(|client| client.engines == *engines);
        assert!(on_same.count() >= 10, "rate {rate}");
    }
}

#[test]
fn engine_that_freezes_with_streams_in_flight_is_ejected() {
    let mut fleet = warm_fleet(4, 1);
    fleet.run_with_load(secs(1), RATE, |_| Request::new(500));

    fleet.engines[0].sickness = Some(Sickness::NeverAnswers);
    fleet.run_with_load(secs(30), RATE, |_| Request::new(20));

    assert_eq!(fleet.ejections, [(0, Symptom::Delays)]);
}

#[test]
fn one_request_that_holds_up_every_probe_ejects_no_worker() {
    let mut fleet = warm_fleet(4, 1);
    fleet.run(secs(2));
    let slow = fleet.submit(Request {
        defect: Some(Defect::Late(secs(40))),
        ..Request::new(10)
    });
    fleet.run(secs(1));

    let engine = fleet.clients[slow].engines[0];
    fleet.engines[engine].sickness = Some(Sickness::NeverAnswers);
    fleet.run(secs(39));

    assert!(fleet.num_probes >= 3);
    assert_eq!(fleet.ejections, []);
}

#[test]
fn recovery_from_a_long_backoff_takes_few_probes() {
    let mut fleet = warm_fleet(4, 1);
    fleet.engines[0].sickness = Some(Sickness::RejectsAll);
    fleet.run_with_load(secs(40), RATE, ordinary);

    fleet.engines[0].sickness = None;
    fleet.num_probes = 0;
    fleet.run(secs(61));

    assert!((1..=12).contains(&fleet.num_probes), "{}", fleet.num_probes);
    assert_eq!(fleet.core.num_ejected(fleet.now), 0);
}
