//! The bounds of the queue, and the wait budget.

use starling_protocol::decision::RequestOutcome;
use starling_protocol::routing::RequestProgress;

use super::*;

fn declaring(timeout: Duration, input: RouteInput) -> RouteInput {
    edited(input, |request| request.timeouts.total = Some(timeout))
}

#[test]
fn higher_priority_displaces_lowest_when_full() {
    let mut fixture = Fixture::with_config(|config| config.capacity = Some(3));
    for priority in [0, 7, 7, 7, -1, 0, 0] {
        fixture.submit(request("", priority, 10));
    }

    let expected = [
        (3, ShedReason::Full),
        (2, ShedReason::Displaced),
        (1, ShedReason::Displaced),
        (6, ShedReason::Full),
    ];
    assert_eq!(fixture.take_rejected(), expected);
}

#[test]
fn largest_tenant_is_displaced_but_not_by_a_lower_priority() {
    let mut fixture = Fixture::with_config(|config| config.capacity = Some(4));
    let anonymous = "";
    fixture.submit_many(4, || request(anonymous, 0, 10));

    for tenant in ["modest", anonymous, "modest", anonymous] {
        fixture.submit(request(tenant, 0, 10));
    }
    fixture.submit(request("third", 3, 10));

    let expected = [
        (3, ShedReason::Displaced),
        (5, ShedReason::TenantShare),
        (2, ShedReason::Displaced),
        (7, ShedReason::Full),
        (8, ShedReason::Full),
    ];
    assert_eq!(fixture.take_rejected(), expected);
}

#[test]
fn tenant_capacity_spares_anonymous_requests() {
    let rejected = |tenant| {
        let mut fixture = Fixture::with_config(|config| config.capacity = Some(4));
        fixture.submit_many(3, || request(tenant, 0, 10));
        fixture.take_rejected()
    };

    assert_eq!(rejected("greedy"), [(2, ShedReason::TenantShare)]);
    assert_eq!(rejected(""), []);
}

#[test]
fn only_work_that_is_sure_to_go_first_has_a_request_refused_early() {
    let mut fixture = Fixture::with_config(|config| config.max_wait_ms = 10_000);
    fixture.submit_many(3, || request("a", 0, 9_000));
    fixture.submit(request("other", 0, 9_000));
    assert_eq!(fixture.rejected, []);

    let refused = fixture.submit(request("a", 0, 9_000));
    fixture.submit(request("a", 0, 10));
    fixture.submit(request("a", -1, 9_000));

    let rejection = QueueRejection {
        reason: ShedReason::PredictedTimeout,
        retry_after: secs(3),
    };
    assert_eq!(fixture.rejected, [(refused, rejection)]);
}

#[test]
fn burst_that_shares_an_uncached_prefix_is_not_refused() {
    let mut fixture = Fixture::with_config(|config| config.max_wait_ms = 10_000);
    fixture.submit_many(100, || with_prompt("", chain(1, 100)));

    assert_eq!(fixture.rejected, []);
}

#[test]
fn long_outputs_of_earlier_requests_do_not_have_a_short_timeout_refused() {
    let unlimited = || edited(request("", 0, 10), |new| new.max_output_tokens = 1_000);
    let mut fixture = Fixture::new();
    fixture.report_backlogs([0; 2]);
    let id = RouteId(fixture.submit(unlimited()));
    let outcome = RequestOutcome {
        output_tokens: 1_000,
        ..RequestOutcome::default()
    };
    for progress in [
        RequestProgress::Prefilled,
        RequestProgress::Completed(outcome),
    ] {
        fixture.run(|scheduler, cx| {
            scheduler.record_progress(id, progress, &model().name, cx.shared, cx.now)
        });
        fixture.now += secs(60);
    }
    fixture.release(id.0);

    fixture.report_backlogs([FULL; 2]);
    fixture.submit(declaring(secs(6), unlimited()));
    fixture.submit(unlimited());

    assert_eq!(fixture.drain(), [1, 2]);
}

#[test]
fn request_expires_at_the_first_of_its_limits() {
    let mut fixture = Fixture::with_config(|config| config.max_wait_ms = 5_000);
    let plain = || request("a", 0, 100);
    fixture.submit(RouteInput {
        deadline: ms(1_500),
        ..plain()
    });
    fixture.submit(declaring(secs(3), plain()));
    fixture.submit(edited(plain(), |new| new.timeouts.elapsed = secs(2)));
    fixture.submit(plain());

    let expiries = [
        (1_500, ShedReason::Deadline),
        (2_600, ShedReason::ClientTimeout),
        (3_000, ShedReason::Timeout),
        (5_000, ShedReason::Timeout),
    ];
    for (id, (at, reason)) in (0..).zip(expiries) {
        for (now, expected) in [(at - 1, None), (at, Some((id, reason)))] {
            fixture.now = ms(now);
            fixture.run(Scheduler::tick_queue);
            assert_eq!(fixture.take_rejected(), expected.as_slice());
        }
    }
}

#[test]
fn request_that_arrives_out_of_time_is_refused_for_its_own_limit() {
    let mut fixture = Fixture::with_config(|config| config.max_wait_ms = 5_000);
    let long = || request("a", 0, 9_000);
    fixture.submit(declaring(secs(1), long()));
    fixture.submit(edited(long(), |new| new.timeouts.elapsed = secs(5)));

    let expected = [(0, ShedReason::ClientTimeout), (1, ShedReason::Timeout)];
    assert_eq!(fixture.take_rejected(), expected);
}

#[test]
fn request_whose_prefix_was_cached_meanwhile_may_wait_longer() {
    let mut fixture = Fixture::new();
    let [cached, uncached] = [1, 2]
        .map(|content| fixture.submit(declaring(secs(20), with_prompt("a", chain(content, 500)))));
    assert_eq!(fixture.take_rejected(), []);

    fixture.store(0, chain(1, 490));
    fixture.now = secs(15);

    assert_eq!(fixture.pop(), Some(cached));
    assert_eq!(
        fixture.take_rejected(),
        [(uncached, ShedReason::ClientTimeout)]
    );
}

#[test]
fn declared_timeout_refuses_nothing_without_early_rejection() {
    let modes = "early-rejection=observe".parse().unwrap();
    let mut fixture = Fixture::with_config(|config| config.mechanisms = modes);
    fixture.submit_many(3, || declaring(secs(1), request("a", 0, 9_000)));

    fixture.now = secs(2);

    assert_eq!(fixture.drain(), [0, 1, 2]);
}
