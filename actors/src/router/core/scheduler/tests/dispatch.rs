//! Worker selection for queued requests, and requests that block no others.

use super::*;
use crate::router::core::scheduler::pass::RESCORE_WINDOW;

fn pinned(tenant: &str, index: usize) -> RouteInput {
    edited(request(tenant, 0, 64), |request| {
        request.constraints.worker = Some(worker(index))
    })
}

fn failed_on(index: usize, input: RouteInput) -> RouteInput {
    edited(input, |request| request.failed = vec![worker(index)])
}

fn capped(percent: u8) -> RouteInput {
    edited(request("greedy", 0, 1), |request| {
        request.constraints.tenant_slots_percent = Some(percent)
    })
}

#[test]
fn queued_request_uses_cache_state_at_dispatch() {
    let mut fixture = Fixture::new();
    fixture.submit(with_prompt("", chain(1, 40)));
    fixture.submit(with_prompt("", chain(2, 40)));

    fixture.store(1, chain(2, 40));

    assert_eq!(fixture.dispatch([ROOM_FOR_ONE; 2]), [(1, 1), (0, 0)]);
}

#[test]
fn further_choices_join_the_worker_that_prefills_their_prompt() {
    for (content, choices, joins) in [(1, 1, true), (1, 3, true), (2, 1, false)] {
        let mut fixture = Fixture::new();
        fixture.report_backlogs([0; 2]);
        let first = fixture.submit(with_prompt("", chain(1, 400)));

        let further = edited(with_prompt("", chain(content, 400)), |request| {
            request.request = RequestId(first.into());
            request.choices = choices;
            request.best_effort = choices > 1;
        });
        fixture.run(|scheduler, cx| scheduler.submit(RouteId(1), further, &[], cx));

        let workers = [0, 1].map(|index| &fixture.routed[index].1.worker);
        assert_eq!(workers[0] == workers[1], joins);
    }
}

#[test]
fn evicted_prefix_loses_its_priority() {
    let mut fixture = Fixture::new();
    let blocks = chain(2, 40);
    fixture.store(0, blocks.clone());
    fixture.submit(with_prompt("", chain(1, 40)));
    fixture.submit(with_prompt("", blocks.clone()));

    fixture.apply(0, &KvEvent::Removed { blocks });

    assert_eq!(fixture.drain(), [0, 1]);
}

#[test]
fn requests_that_become_cached_deep_in_the_queue_move_up() {
    let mut fixture = Fixture::new();
    for content in 0..100 {
        fixture.submit(with_prompt("", chain(content.min(90), 40)));
    }

    fixture.store(0, chain(90, 40));

    assert!(fixture.drain()[60..].iter().all(|id| *id < 90));
}

#[test]
fn full_kv_cache_accepts_only_requests_for_its_prefixes() {
    let mut fixture = Fixture::new();
    for (index, running, blocks_pinned) in [(0, 20, 5_000), (1, 10, 10_890)] {
        let report = ReportedLoad {
            running,
            blocks_pinned,
            ..ReportedLoad::default()
        };
        fixture.report(index, report);
    }
    fixture.store(1, chain(1, 40));

    fixture.submit(with_prompt("", chain(1, 44)));
    fixture.submit(with_prompt("", chain(2, 44)));

    let workers = fixture.routed.iter().map(|(_, to)| to.worker.index);
    assert!(workers.eq([1, 0]));
}

#[test]
fn requests_pinned_to_saturated_worker_do_not_block_others() {
    let mut fixture = Fixture::new();
    fixture.submit_many(300, || pinned("", 0));
    let free = fixture.submit(request("", 0, 64));

    assert_eq!(fixture.dispatch([FULL, 0]), [(free, 1)]);
    assert_eq!(fixture.dispatch([ROOM_FOR_ONE, 0]), [(0, 0)]);
}

#[test]
fn tenants_with_many_blocked_constraints_do_not_block_others() {
    let mut fixture = Fixture::new();
    for number in 0..400 {
        let tenant = format!("picky-{}", number % 4);
        fixture.submit(failed_on(100 + number, pinned(&tenant, 0)));
    }
    fixture.submit(request("modest", 0, 64));
    fixture.submit(pinned("pinned", 1));

    assert_eq!(fixture.dispatch([FULL, 0]), [(400, 1), (401, 1)]);
    assert_eq!(fixture.pop(), Some(0));
}

#[test]
fn queued_request_exclusions_do_not_penalize_workers() {
    let mut fixture = Fixture::new();
    fixture.submit(failed_on(0, request("", 0, 64)));
    fixture.submit(edited(request("", 0, 64), |request| {
        request.migrate_from = Some(worker(0))
    }));
    fixture.submit(request("", 0, 64));

    assert_eq!(fixture.dispatch([0, FULL]), [(2, 0)]);
    assert_eq!(fixture.dispatch([FULL, 0]), [(0, 1), (1, 1)]);
}

#[test]
fn index_lookups_are_bounded_and_skipped_when_saturated() {
    let mut fixture = Fixture::new();
    fixture.submit_many(500, || request("", 0, 64));
    fixture.caches.num_lookups.set(0);

    assert_eq!(fixture.dispatch([FULL; 2]), []);
    assert_eq!(fixture.caches.num_lookups.get(), 0);

    assert_eq!(fixture.pop(), Some(0));
    assert!(fixture.caches.num_lookups.get() <= 2 * RESCORE_WINDOW + 1);
}

#[test]
fn tenant_slots_are_returned_on_release_and_when_a_worker_leaves() {
    let mut fixture = Fixture::new();
    fixture.report_backlogs([0; 2]);
    fixture.submit_many(50, || capped(10));
    assert_eq!(fixture.routed.len(), 13);

    fixture.release(0);
    assert_eq!(fixture.routed.len(), 14);

    let router = fixture.scheduler.router_mut();
    let limits = router.workers().limits[0];
    for id in [0, 1].map(worker) {
        router.add_worker(&id, Incarnation(2), limits, WorkerHealth::Healthy);
    }
    fixture.run(Scheduler::tick);
    fixture.run(Scheduler::tick_queue);
    assert_eq!(fixture.routed.len(), 27);
}

#[test]
fn mechanism_that_does_not_act_holds_nothing_and_is_recorded_if_it_observes() {
    for (modes, observed) in [("all=off", ""), ("all=observe", "tenant-cap")] {
        let mut fixture = Fixture::with_config(|config| config.mechanisms = modes.parse().unwrap());
        fixture.report_backlogs([0; 2]);

        fixture.submit_many(3, || capped(1));

        let records = fixture.scheduler.router().explain(RequestId(2));
        assert_eq!(records[0].observed.concat(), observed);
    }
}

#[test]
fn record_lists_each_wait_with_its_reason() {
    let mut fixture = Fixture::new();
    fixture.report_backlogs([0; 2]);
    fixture.submit(capped(1));
    fixture.report_backlogs([FULL; 2]);
    fixture.submit_many(2, || capped(1));

    fixture.now = ms(100);
    fixture.report_backlogs([0; 2]);
    fixture.run(Scheduler::tick_queue);
    fixture.now = ms(300);
    fixture.release(0);

    let waits = |id| {
        let record = fixture.scheduler.router().explain(RequestId(id)).remove(0);
        let waits = record.waits.iter();
        Vec::from_iter(waits.map(|wait| format!("{} {}", wait.ms, wait.reason)))
    };
    assert_eq!(waits(1), ["100 the prefill backlog"]);
    assert_eq!(
        waits(2),
        ["100 earlier requests", "200 its tenant's other requests"]
    );
}

#[test]
fn overdue_requests_for_a_saturated_worker_do_not_stall_their_tenant() {
    let mut fixture = Fixture::new();
    fixture.submit_many(100, || pinned("", 0));
    fixture.now = secs(10);
    fixture.submit_many(20, || pinned("", 1));

    assert_eq!(fixture.dispatch([FULL, 0]).len(), 20);
}

#[test]
fn prompt_that_only_a_saturated_worker_can_hold_blocks_nobody() {
    let mut fixture = Fixture::with_config(|config| config.reorder_window_ms = 0);
    let router = fixture.scheduler.router_mut();
    let small = WorkerLimits {
        kv_blocks: 1_000,
        ..router.workers().limits[1]
    };
    router.add_worker(&worker(1), INCARNATION, small, WorkerHealth::Healthy);

    fixture.submit(request("", 0, 2_000 * BLOCK_SIZE));
    fixture.submit(request("", 0, 64));

    assert_eq!(fixture.dispatch([FULL, 0]), [(1, 1)]);
}

#[test]
fn requests_with_shared_prefix_are_dispatched_together() {
    let mut fixture = Fixture::new();
    let sibling = |number: u128| [chain(2, 200), chain(10 + number, 2)].concat();
    let prompts = (0..6).flat_map(|number| [sibling(number), chain(100 + number, 200)]);
    let prompts: Vec<_> = prompts.collect();
    for prompt in &prompts {
        fixture.submit(with_prompt("", prompt.clone()));
    }

    let mut order = Vec::new();
    while let Some(id) = fixture.pop() {
        fixture.store(0, prompts[id as usize].clone());
        order.push(id);
    }

    assert_eq!(order.len(), 12);
    let last_sibling = order.iter().rposition(|id| id % 2 == 0).unwrap();
    assert!(last_sibling <= 7, "{order:?}");
}

#[test]
fn saturation_counts_the_same_requests_whether_it_acts_or_observes() {
    for modes in ["saturation=act", "saturation=observe"] {
        let mut fixture = Fixture::with_config(|config| config.mechanisms = modes.parse().unwrap());

        fixture.submit_many(3, || request("a", 0, 100));

        assert_eq!(fixture.interventions, [Mechanism::Saturation; 3], "{modes}");
    }
}
