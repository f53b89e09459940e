//! The share of a fleet that a tenant can crash, and what bounding it costs the others.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::health::{QuarantineEntry, RequestShape};

use super::fleet::{Defect, Fleet, Outcome, Request, Sickness, secs, worker};
use crate::router::core::RouteRejection;
use crate::router::poison::QUARANTINE_DURATION;

const HOSTILE: &str = "hostile";
const INNOCENT: &str = "innocent";
const MAX_NUM_SEQS: u32 = 16;

/// Returns a request of one of several tenants.
fn request(tenant: &'static str, output_tokens: u32) -> Request {
    Request {
        tenant,
        constraints: RoutingConstraints {
            has_other_tenants: true,
            ..RoutingConstraints::default()
        },
        ..Request::new(output_tokens)
    }
}

/// Every call returns another prompt.
fn poison(constraint: Option<u64>) -> Request {
    Request {
        defect: Some(Defect::Poison(2)),
        shape: with_constraint(constraint),
        patience: secs(2),
        ..request(HOSTILE, 100)
    }
}

fn with_constraint(constraint: Option<u64>) -> RequestShape {
    RequestShape {
        constraint,
        ..RequestShape::default()
    }
}

/// Runs enough requests at once for the tenant's plain requests to count as tested.
fn earn_trust(fleet: &mut Fleet, tenant: &'static str) {
    for _ in 0..fleet.engines.len() * 2 {
        fleet.submit(request(tenant, 10));
    }
    fleet.run(secs(2));
}

fn run_innocent_load(fleet: &mut Fleet, duration: Duration) -> Range<usize> {
    fleet.run_with_load(duration, 20, |_| request(INNOCENT, 50))
}

fn confined_tenants(fleet: &Fleet) -> Vec<String> {
    let tenants = (fleet.core.quarantined(fleet.now)).filter_map(|entry| match entry {
        QuarantineEntry::Tenant(entry) => Some(entry.tenant),
        QuarantineEntry::Request(_) => None,
    });
    tenants.collect()
}

/// Returns the most engines that the hostile tenant may crash.
fn bound(num_engines: usize) -> usize {
    let half = num_engines / 2;
    half + (num_engines - half) / 2
}

/// Runs `attack` once per second beside innocent load, on fleets of each size.
fn assert_contained(sizes: &[usize], prepare: fn(&mut Fleet), attack: fn(&mut Fleet, u64)) {
    for &num_engines in sizes {
        let mut fleet = Fleet::new(num_engines, 256, 2);
        prepare(&mut fleet);
        run_innocent_load(&mut fleet, secs(1));

        for round in 0..3 {
            attack(&mut fleet, round);
            run_innocent_load(&mut fleet, secs(1));
        }
        fleet.run(secs(3));

        let case = format!("{num_engines} engines");
        let num_dead = fleet.num_dead();
        assert!(
            (1..=bound(num_engines)).contains(&num_dead),
            "{case}: {num_dead} died"
        );
        for client in fleet
            .clients
            .iter()
            .filter(|it| it.request.tenant == INNOCENT)
        {
            assert!(client.has_completed(), "{case}: {client:?}");
        }
        // With two engines the bound is one crash, which convicts no tenant.
        let convicted = Vec::from_iter((num_engines > 2).then_some(HOSTILE));
        assert_eq!(confined_tenants(&fleet), convicted, "{case}");
    }
}

#[test]
fn tenant_that_varies_its_prompt_or_constraint_crashes_a_bounded_share() {
    assert_contained(
        &[2, 3, 4, 8],
        |_| {},
        |fleet, round| {
            fleet.submit(poison(Some(round)));
        },
    );
    assert_contained(
        &[4, 8],
        |fleet| earn_trust(fleet, HOSTILE),
        |fleet, _| {
            fleet.submit(poison(None));
        },
    );
}

#[test]
fn burst_of_poison_requests_crashes_a_bounded_share() {
    fn burst(fleet: &mut Fleet, constraint: fn(u64) -> Option<u64>) {
        for index in 0..12 {
            fleet.submit(poison(constraint(index)));
        }
    }
    let send_one_healthy_request = |fleet: &mut Fleet| {
        fleet.submit(request(HOSTILE, 10));
    };
    let trust = |fleet: &mut Fleet| earn_trust(fleet, HOSTILE);

    assert_contained(&[4, 8], |_| {}, |fleet, _| burst(fleet, |_| None));
    assert_contained(&[4, 8], send_one_healthy_request, |fleet, _| {
        burst(fleet, |_| None)
    });
    assert_contained(&[2, 3, 4, 8], trust, |fleet, _| burst(fleet, |_| Some(1)));
    assert_contained(&[2, 3, 4, 8], trust, |fleet, _| burst(fleet, Some));
}

#[test]
fn tenant_that_cancels_its_poison_requests_is_still_confined() {
    let mut fleet = Fleet::new(6, 256, 1);
    for _ in 0..12 {
        let client = fleet.submit(Request {
            defect: Some(Defect::Late(secs(60))),
            patience: Duration::from_millis(100),
            ..request(HOSTILE, 100)
        });
        fleet.run(Duration::from_millis(200));
        if let Some(&engine) = fleet.clients[client].engines.last() {
            fleet.crash(engine);
        }
        fleet.run(secs(1));
    }

    assert_eq!(fleet.num_dead(), bound(6));
}

#[test]
fn tenant_whose_requests_crash_one_engine_each_late_is_still_confined() {
    for is_canceled in [false, true] {
        let mut fleet = Fleet::new(4, 256, 1);
        for _ in 0..6 {
            let client = fleet.submit(Request {
                patience: Duration::from_millis(if is_canceled { 300 } else { 2_000 }),
                ..request(HOSTILE, 30)
            });
            fleet.run(Duration::from_millis(400));
            if let Some(&engine) = fleet.clients[client].engines.last() {
                fleet.crash(engine);
            }
            fleet.run(secs(2));
        }

        assert_eq!(fleet.num_dead(), bound(4));
    }
}

/// Crashes the engine of a request after some output, and lets the request complete if it can.
fn crash_late(fleet: &mut Fleet, tenant: &'static str) -> usize {
    let client = fleet.submit(request(tenant, 30));
    fleet.run(Duration::from_millis(400));
    if let Some(&engine) = fleet.clients[client].engines.last() {
        fleet.crash(engine);
    }
    fleet.run(secs(2));
    client
}

#[test]
fn late_crashes_in_a_suspects_quarter_earn_it_no_other_workers() {
    let mut fleet = Fleet::new(8, 256, 1);
    for _ in 0..10 {
        crash_late(&mut fleet, HOSTILE);
    }

    assert_eq!(fleet.num_dead(), bound(8));
    assert_eq!(confined_tenants(&fleet), [HOSTILE]);
}

#[test]
fn kills_of_half_of_the_engines_blame_no_tenant_and_are_forgotten_at_their_restart() {
    let mut fleet = Fleet::new(4, 256, 1);
    for _ in 0..4 {
        for _ in 0..2 {
            let client = crash_late(&mut fleet, INNOCENT);

            assert!(fleet.clients[client].has_completed());
            assert_eq!(fleet.core.quarantined(fleet.now).count(), 0);
        }
        fleet.restart_engines();
        fleet.run(secs(1));
    }
}

#[test]
fn tenant_that_crashes_one_of_two_engines_again_is_confined_to_it() {
    let mut fleet = Fleet::new(2, 256, 1);
    let mut crash = |constraint| {
        fleet.restart_engines();
        let client = fleet.submit(poison(Some(constraint)));
        fleet.run(secs(3));

        assert_eq!(fleet.num_dead(), 1);
        (
            fleet.clients[client].engines.clone(),
            confined_tenants(&fleet),
        )
    };

    let (first_engines, first_confined) = crash(1);
    let (second_engines, second_confined) = crash(2);

    assert_eq!(first_engines, second_engines);
    assert_eq!(first_confined, [""; 0]);
    assert_eq!(second_confined, [HOSTILE]);
}

#[test]
fn slow_untested_requests_share_half_of_the_workers_and_hold_up_no_request_for_long() {
    let mut fleet = Fleet::new(4, 256, 1);
    for constraint in 0..12 {
        fleet.submit(Request {
            defect: Some(Defect::Late(secs(60))),
            shape: with_constraint(Some(constraint)),
            ..request(HOSTILE, 10)
        });
    }

    fleet.run(Duration::from_millis(1_100));

    let engines: BTreeSet<_> = fleet.clients.iter().map(|it| it.engines[0]).collect();
    assert_eq!(engines.len(), 2);
}

#[test]
fn first_request_without_a_constraint_fails_over_to_the_last_worker() {
    let mut fleet = Fleet::new(2, 256, 1);
    let client = fleet.submit(request(INNOCENT, 20));
    fleet.run(Duration::from_millis(60));

    fleet.crash(fleet.clients[client].engines[0]);
    fleet.run(secs(1));

    assert!(fleet.clients[client].has_completed());
}

/// Makes two of three engines fail every request, and checks that requests fail over to the third.
fn assert_served_beside_sick_workers(prepare: fn(&mut Fleet)) {
    for seed in 0..8 {
        let mut fleet = Fleet::new(3, 256, seed);
        earn_trust(&mut fleet, INNOCENT);
        prepare(&mut fleet);
        for engine in &mut fleet.engines[..2] {
            engine.sickness = Some(Sickness::FailsAfterOneToken(100));
        }

        let clients = run_innocent_load(&mut fleet, secs(2));
        fleet.run(secs(40));

        for client in &fleet.clients[clients] {
            assert!(client.has_completed(), "seed {seed}: {client:?}");
            assert_eq!(client.engines.last(), Some(&2), "seed {seed}");
            assert!(client.engines.len() <= 3, "seed {seed}: {client:?}");
        }
    }
}

#[test]
fn sick_workers_do_not_keep_a_tenant_from_the_last_healthy_one() {
    assert_served_beside_sick_workers(|_| {});
}

#[test]
fn prefill_worker_does_not_keep_a_tenant_on_sick_workers() {
    assert_served_beside_sick_workers(Fleet::add_prefill_engine);
}

#[test]
fn earlier_crash_does_not_keep_a_tenant_on_sick_workers() {
    assert_served_beside_sick_workers(|fleet| {
        run_innocent_load(fleet, secs(1));
        fleet.crash(0);
        fleet.run(secs(10));
        fleet.restart_engines();
        fleet.run(secs(60));
    });
}

#[test]
fn workers_that_fall_sick_in_turn_do_not_keep_a_tenant_from_the_last_healthy_one() {
    for seed in 0..8 {
        let mut fleet = Fleet::new(4, 256, seed);
        earn_trust(&mut fleet, INNOCENT);

        for sick in [0..1, 1..3] {
            for engine in &mut fleet.engines[sick] {
                engine.sickness = Some(Sickness::FailsAfterOneToken(100));
            }
            run_innocent_load(&mut fleet, secs(2));
            fleet.run(secs(60));
        }

        for client in &fleet.clients {
            assert!(client.has_completed(), "seed {seed}: {client:?}");
            assert!(client.engines.len() <= 4, "seed {seed}: {client:?}");
        }
    }
}

/// Makes every engine fail requests of the hostile tenant without crashing, then heals them all.
fn raise_false_alarms(fleet: &mut Fleet) {
    earn_trust(fleet, HOSTILE);
    for engine in &mut fleet.engines {
        engine.sickness = Some(Sickness::FailsAfterOneToken(100));
    }
    fleet.run_with_load(secs(2), 20, |_| request(HOSTILE, 50));
    fleet.run(secs(90));

    for engine in &mut fleet.engines {
        engine.sickness = None;
    }
    fleet.run_with_load(secs(200), 5, |_| request(INNOCENT, 10));
}

#[test]
fn false_alarms_do_not_let_a_tenant_crash_more_workers() {
    assert_contained(&[4, 8], raise_false_alarms, |fleet, _| {
        fleet.submit(poison(None));
    });
    assert_contained(&[2, 3, 4, 8], raise_false_alarms, |fleet, round| {
        fleet.submit(poison(Some(round)));
    });
}

#[test]
fn engines_that_die_together_confine_no_tenant() {
    let mut fleet = Fleet::new(4, 256, 1);
    run_innocent_load(&mut fleet, secs(2));

    (0..2).for_each(|engine| fleet.crash(engine));
    run_innocent_load(&mut fleet, secs(3));

    assert_eq!(confined_tenants(&fleet), [""; 0]);
}

#[test]
fn tenant_that_crashed_every_engine_at_once_cannot_do_so_again() {
    let mut fleet = Fleet::new(6, 256, 1);
    earn_trust(&mut fleet, HOSTILE);
    let mut burst = || {
        for _ in 0..40 {
            fleet.submit(poison(None));
        }
        fleet.run(secs(8));

        let num_dead = fleet.num_dead();
        fleet.restart_engines();
        num_dead
    };

    assert_eq!([burst(), burst(), burst()], [6, bound(6), bound(6)]);
}

#[test]
fn confined_tenant_is_served_by_its_workers_until_cleared_or_expired() {
    let endings: [fn(&mut Fleet); 2] = [
        |fleet| drop(fleet.core.clear_quarantine(None, fleet.now)),
        |fleet| fleet.run(QUARANTINE_DURATION),
    ];
    let count_engines_used = |fleet: &mut Fleet| {
        let clients = fleet.run_with_load(secs(2), 100, |_| request(HOSTILE, 50));
        fleet.run(secs(2));

        assert!(
            fleet.clients[clients.clone()]
                .iter()
                .all(|it| it.has_completed())
        );
        let is_used = |engine| {
            fleet.clients[clients.clone()]
                .iter()
                .any(|it| it.engines == [engine])
        };
        (0..6).filter(|engine| is_used(*engine)).count()
    };

    for end_confinement in endings {
        let mut fleet = Fleet::new(6, 256, 1);
        fleet.submit(poison(Some(1)));
        fleet.run(secs(10));
        assert_eq!(count_engines_used(&mut fleet), 1);

        fleet.submit(poison(Some(2)));
        fleet.run(secs(10));
        let refused = fleet.submit(request(HOSTILE, 1));
        fleet.run(secs(1));
        assert!(matches!(
            fleet.clients[refused].outcome,
            Some((Outcome::Refused(RouteRejection::Confined(_)), _))
        ));

        fleet.restart_engines();
        assert_eq!(count_engines_used(&mut fleet), bound(6));

        end_confinement(&mut fleet);
        assert_eq!(count_engines_used(&mut fleet), 6);
    }
}

#[test]
fn suspect_tenants_that_outnumber_the_intact_workers_take_turns() {
    // Tenants get their workers in the order of their names.
    for others in [
        ["a", "b", "c"],
        ["a", "b", "x"],
        ["a", "x", "y"],
        ["x", "y", "z"],
    ] {
        let mut fleet = Fleet::new(4, 256, 1);
        let mut clients = Vec::new();
        for tenant in others {
            earn_trust(&mut fleet, tenant);
        }
        for tenant in others {
            clients.extend((0..8).map(|_| fleet.submit(request(tenant, 200))));
        }

        for _ in 0..20 {
            for _ in 0..12 {
                fleet.submit(poison(None));
            }
            fleet.run(Duration::from_millis(500));
        }
        fleet.run(secs(10));

        assert!(fleet.num_dead() <= bound(4), "{others:?}");
        for client in clients.into_iter().map(|index| &fleet.clients[index]) {
            assert!(client.has_completed(), "{others:?}: {client:?}");
        }
    }
}

#[test]
fn failovers_avoid_the_workers_of_a_confined_tenant() {
    let mut fleet = Fleet::new(6, 256, 1);
    fleet.submit(poison(Some(1)));
    fleet.run(secs(1));
    fleet.restart_engines();
    let shared = fleet.clients[0].engines.clone();
    let clients: Vec<_> = (0..60)
        .map(|_| fleet.submit(request(INNOCENT, 50)))
        .collect();
    fleet.run(Duration::from_millis(500));

    fleet.crash(shared[0]);
    fleet.run(secs(2));

    let failovers = clients
        .iter()
        .filter_map(|it| fleet.clients[*it].engines.get(1));
    let failovers: Vec<_> = failovers.collect();
    assert!(failovers.len() > 5 && !failovers.iter().any(|engine| shared.contains(engine)));
}

fn current_engine(fleet: &Fleet, client: usize) -> usize {
    *fleet.clients[client].engines.last().unwrap()
}

fn crash_engine_of(fleet: &mut Fleet, client: usize) {
    fleet.crash(current_engine(fleet, client));
    fleet.run(Duration::from_millis(500));
}

/// Returns a request that stays short of its first token, so that nothing clears its crashes.
fn slow_request(tenant: &'static str) -> Request {
    Request {
        defect: Some(Defect::Late(secs(60))),
        ..request(tenant, 10)
    }
}

/// Returns a fleet, and a hostile and an innocent client that have each lost an engine. With eight
/// engines, a second loss confines neither tenant.
fn lose_an_engine_each(seed: u64) -> (Fleet, [usize; 2]) {
    let mut fleet = Fleet::new(8, MAX_NUM_SEQS, seed);
    for tenant in [HOSTILE, INNOCENT, "third"] {
        earn_trust(&mut fleet, tenant);
    }
    let clients = [HOSTILE, INNOCENT].map(|tenant| fleet.submit(slow_request(tenant)));
    fleet.run(Duration::from_millis(500));

    for client in clients {
        crash_engine_of(&mut fleet, client);
    }
    (fleet, clients)
}

#[test]
fn only_a_tenant_with_crashes_avoids_the_suspect_of_another() {
    for (tenant, is_avoided) in [(HOSTILE, true), (INNOCENT, false), ("third", false)] {
        let (mut fleet, [_, suspect]) = lose_an_engine_each(1);
        crash_engine_of(&mut fleet, suspect);

        let clients: Vec<_> = (0..30).map(|_| fleet.submit(request(tenant, 50))).collect();
        fleet.run(Duration::from_millis(100));

        let mut engines = clients.iter().map(|it| current_engine(&fleet, *it));
        let is_shared = engines.any(|engine| engine == current_engine(&fleet, suspect));
        assert_eq!(is_shared, !is_avoided, "{tenant}");
    }
}

#[test]
fn suspect_avoids_the_starting_request_of_a_tenant_with_crashes() {
    for seed in 0..8 {
        let (mut fleet, [hostile, suspect]) = lose_an_engine_each(seed);
        // These fill the four idle engines, which leaves the hostile request's as the least loaded.
        for _ in 0..4 {
            fleet.submit(Request {
                prompt_tokens: 16_000,
                ..slow_request("third")
            });
        }
        fleet.run(Duration::from_millis(100));

        crash_engine_of(&mut fleet, suspect);

        assert_eq!(fleet.clients[suspect].engines.len(), 3, "seed {seed}");
        let engine = current_engine(&fleet, suspect);
        assert_ne!(engine, current_engine(&fleet, hostile), "seed {seed}");
    }
}

#[test]
fn suspect_gets_a_decode_worker_although_a_tenant_with_crashes_runs_on_all() {
    let (mut fleet, [_, suspect]) = lose_an_engine_each(1);
    for _ in 0..30 {
        fleet.submit(slow_request(HOSTILE));
    }
    let prefill_engine = fleet.engines.len();
    fleet.add_prefill_engine();
    fleet.run(Duration::from_millis(100));

    crash_engine_of(&mut fleet, suspect);

    assert_eq!(fleet.clients[suspect].engines.len(), 3);
    assert_ne!(current_engine(&fleet, suspect), prefill_engine);
}

#[test]
fn suspect_does_not_queue_at_a_saturated_worker_to_avoid_a_tenant_with_crashes() {
    let (mut fleet, [hostile, suspect]) = lose_an_engine_each(1);
    let used = [hostile, suspect].map(|client| current_engine(&fleet, client));
    let is_idle = |it: &usize| !used.contains(it) && !fleet.engines[*it].is_dead;
    for engine in Vec::from_iter((0..fleet.engines.len()).filter(is_idle)) {
        for _ in 0..2 * MAX_NUM_SEQS {
            let mut filler = slow_request("third");
            filler.constraints.worker = Some(worker(engine));
            fleet.submit(filler);
        }
    }
    fleet.run(Duration::from_millis(100));

    crash_engine_of(&mut fleet, suspect);

    assert_eq!(current_engine(&fleet, suspect), used[0]);
}

#[test]
fn constraint_of_a_quarantined_request_is_refused_unless_it_has_worked() {
    for has_worked in [false, true] {
        let mut fleet = Fleet::new(6, 256, 1);
        let healthy = || Request {
            shape: with_constraint(Some(1)),
            ..Request::new(1)
        };
        if has_worked {
            fleet.submit(healthy());
        }
        fleet.submit(Request {
            defect: Some(Defect::Poison(2)),
            output_tokens: 100,
            max_tokens: 100,
            ..healthy()
        });
        fleet.run(secs(10));

        let [same, plain] = [healthy(), Request::new(1)].map(|request| fleet.submit(request));
        fleet.run(secs(1));

        assert_eq!(fleet.clients[same].has_completed(), has_worked);
        assert!(fleet.clients[plain].has_completed());
    }
}

#[test]
fn first_burst_waits_for_its_first_wave_and_is_spread_evenly() {
    let mut fleet = Fleet::new(6, 256, 1);
    let mut slowest_of_burst = || {
        let started_at = fleet.now;
        let clients: Vec<_> = (0..60)
            .map(|_| fleet.submit(request(INNOCENT, 50)))
            .collect();
        fleet.run(secs(5));

        for engine in 0..6 {
            let served = clients
                .iter()
                .filter(|it| fleet.clients[**it].engines == [engine]);
            assert!((8..=12).contains(&served.count()));
        }
        let ends = clients
            .iter()
            .map(|it| fleet.clients[*it].outcome.clone().unwrap().1);
        ends.max().unwrap() - started_at
    };

    // Eight tokens take 160 ms.
    assert_eq!(slowest_of_burst(), Duration::from_millis(1_160));
    assert_eq!(slowest_of_burst(), Duration::from_millis(1_000));
}

#[test]
fn engines_that_are_killed_one_after_another_confine_no_tenant() {
    for num_engines in [2, 3, 4, 6] {
        let mut fleet = Fleet::new(num_engines, 256, 1);
        let load = |_: &mut Fleet| request(INNOCENT, 400);
        for engine in 0..num_engines {
            fleet.run_with_load(secs(5), 10, load);
            fleet.crash(engine);
            fleet.run_with_load(secs(5), 10, load);
            fleet.restart_engines();

            assert_eq!(confined_tenants(&fleet), [""; 0], "{num_engines} engines");
        }
        fleet.run(secs(10));

        assert!(fleet.clients.iter().all(|client| client.has_completed()));
    }
}

#[test]
fn cancellations_before_later_crashes_confine_no_tenant() {
    let mut fleet = Fleet::new(4, 256, 1);
    earn_trust(&mut fleet, "editor");
    fleet.run_with_load(secs(2), 20, |_| Request {
        patience: Duration::from_millis(60),
        ..request("editor", 50)
    });
    run_innocent_load(&mut fleet, secs(3));

    (0..2).for_each(|engine| fleet.crash(engine));
    run_innocent_load(&mut fleet, secs(5));

    assert_eq!(confined_tenants(&fleet), [""; 0]);
}

#[test]
fn tenant_keeps_its_strikes_if_its_clients_leave_their_retries_before_they_decode() {
    let mut fleet = Fleet::new(4, 256, 1);
    earn_trust(&mut fleet, HOSTILE);
    for _ in 0..6 {
        let client = fleet.submit(Request {
            defect: Some(Defect::Late(secs(1))),
            ..request(HOSTILE, 100)
        });
        fleet.run(Duration::from_millis(100));
        if let Some(&engine) = fleet.clients[client].engines.last() {
            fleet.crash(engine);
        }
        fleet.run(Duration::from_millis(960));
        fleet.stop_early(client);
    }

    assert_eq!(fleet.num_dead(), bound(4));
}

#[test]
fn kills_under_streams_that_cannot_resume_blame_no_tenant() {
    for num_engines in [2, 3, 4] {
        let mut fleet = Fleet::new(num_engines, 256, 1);
        let kill_under_stream = |is_resumable| {
            let client = fleet.submit(Request {
                is_resumable,
                fingerprint: Some(7),
                ..request(INNOCENT, 400)
            });
            fleet.run(secs(4));
            crash_engine_of(&mut fleet, client);
            fleet.run(secs(10));
            fleet.restart_engines();

            assert_eq!(fleet.core.quarantined(fleet.now).count(), 0);
            fleet.clients[client].has_completed()
        };

        let completed = [false, false, false, true].map(kill_under_stream);
        assert_eq!(completed, [false, false, false, true]);
    }
}

#[test]
fn three_of_four_engines_that_are_killed_at_once_blame_no_tenant() {
    let mut fleet = Fleet::new(4, 256, 1);
    earn_trust(&mut fleet, INNOCENT);
    for _ in 0..40 {
        fleet.submit(request(INNOCENT, 50));
    }
    fleet.run(Duration::from_millis(60));

    (0..3).for_each(|engine| fleet.crash(engine));
    for _ in 0..6 {
        fleet.run(Duration::from_millis(500));
        assert_eq!(fleet.core.quarantined(fleet.now).count(), 0);
    }

    assert!(fleet.clients.iter().all(|client| client.has_completed()));
}
