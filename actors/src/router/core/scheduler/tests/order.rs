//! The order of dispatch: priorities, aging, fairness among tenants, and the order within a tenant.

use proptest::prelude::*;
use starling_protocol::status::WorkerStatus;

use super::*;
use crate::router::core::scheduler::pass::AGING_INTERVAL;
use crate::router::scheduling::queue::QueueOrder;

fn due_in(deadline: Duration, prompt_tokens: u32) -> RouteInput {
    RouteInput {
        deadline,
        ..request("", 0, prompt_tokens)
    }
}

#[test]
fn failovers_go_first_and_preempted_requests_lead_their_priority() {
    let mut fixture = Fixture::new();
    for priority in [5, 0, -5] {
        fixture.submit(request("a", priority, 10));
    }
    fixture.submit(edited(request("a", 9, 10), |new| new.is_resumed = true));
    fixture.submit(edited(request("a", 0, 10), |new| new.is_preempted = true));

    assert_eq!(fixture.drain(), [3, 2, 4, 1, 0]);
}

#[test]
fn overdue_requests_get_one_dispatch_per_aging_interval() {
    let mut fixture = Fixture::new();
    fixture.submit_many(3, || request("low", 9, 10));
    fixture.submit_many(60, || request("high", 0, 10));
    assert!((0..20).all(|_| fixture.pop() >= Some(3)));

    fixture.now = secs(5);
    let order = fixture.drain();

    for (id, interval) in (0..3).zip(order.chunks(AGING_INTERVAL as usize)) {
        assert!(interval.contains(&id), "{order:?}");
    }
}

#[test]
fn orders_by_deadline_or_shortest_miss() {
    for (order, expected) in [
        (QueueOrder::Deadline, [1, 2, 0]),
        (QueueOrder::ShortestMiss, [2, 0, 1]),
    ] {
        let mut fixture = Fixture::with_config(|config| config.order = order);
        for (deadline, tokens) in [(30, 50), (10, 90), (20, 10)] {
            fixture.submit(due_in(secs(deadline), tokens));
        }

        assert_eq!(fixture.drain(), expected, "{order:?}");
    }
}

#[test]
fn short_prefills_overtake_only_within_the_reorder_window() {
    let mut fixture = Fixture::with_config(|config| config.reorder_window_ms = 1_000);
    for (arrival, tokens) in [(0, 90), (0, 5_000), (800, 5), (900, 1), (1_001, 1)] {
        fixture.now = ms(arrival);
        fixture.submit(request("", 0, tokens));
    }

    assert_eq!(fixture.drain(), [2, 0, 3, 1, 4]);
}

#[test]
fn prefill_penalty_is_capped_for_short_deadlines() {
    let mut fixture = Fixture::new();
    fixture.submit(due_in(ms(400), 200));
    fixture.submit(due_in(ms(501), 1));

    assert_eq!(fixture.drain(), [0, 1]);
}

#[test]
fn sending_one_request_at_a_time_gains_no_share() {
    let mut fixture = Fixture::new();
    fixture.submit_many(200, || request("steady", 0, 100));

    let mut waiting = fixture.submit(request("sly", 0, 100));
    for _ in 0..100 {
        if fixture.pop() == Some(waiting) {
            fixture.run(Scheduler::tick);
            waiting = fixture.submit(request("sly", 0, 100));
        }
    }

    assert!((49..=51).contains(&(waiting - 200)), "{waiting}");
}

#[test]
fn tenants_are_charged_for_tokens_uncached_at_dispatch() {
    let mut fixture = Fixture::new();
    for content in 100..160 {
        let prompt = [chain(7, 30), chain(content, 10)].concat();
        fixture.submit(with_prompt("cached", prompt));
        fixture.submit(request("plain", 0, 40 * BLOCK_SIZE));
    }

    fixture.store(0, chain(7, 30));

    let num_plain = (0..40).filter(|_| fixture.pop().unwrap() % 2 == 1).count();
    assert!((7..=9).contains(&num_plain), "{num_plain}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn weighted_service_of_backlogged_tenants_differs_by_at_most_one_request_each(
        sizes in prop::collection::vec([1u32..2_000, 1u32..2_000], 40),
        weights in [1u32..5, 1u32..5],
    ) {
        let mut fixture = Fixture::new();
        for (id, size) in sizes.as_flattened().iter().enumerate() {
            let input = request(["even", "odd"][id % 2], 0, *size);
            fixture.submit(edited(input, |request| request.weight = weights[id % 2]));
        }

        let mut served = [0u32; 2];
        for _ in 0..sizes.len() {
            let id = fixture.pop().unwrap() as usize;
            served[id % 2] += sizes.as_flattened()[id] / weights[id % 2];
            prop_assert!(served[0].abs_diff(served[1]) <= 2_000 / weights[0] + 2_000 / weights[1]);
        }
    }
}

#[test]
fn on_demand_adapters_share_one_flow() {
    let mut fixture = Fixture::new();
    let status = WorkerStatus {
        num_adapter_slots: 2,
        ..WorkerStatus::default()
    };
    fixture
        .scheduler
        .router_mut()
        .set_attributes(&worker(0), &std::sync::Arc::new(status.into()));
    for index in 0..20 {
        fixture.submit(edited(request("a", 0, 10), |new| {
            new.constraints.adapter = Some(format!("a{index}@{index:016x}"));
            new.constraints.adapter_digest = Some(format!("{index:016x}"));
        }));
    }

    assert_eq!(fixture.scheduler.queue.flows().count(), 1);
    assert_eq!(fixture.drain(), Vec::from_iter(0..20));
}
