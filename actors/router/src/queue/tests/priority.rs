//! Tests of priority classes, failover, aging and parking.

use proptest::prelude::*;

use super::*;

#[test]
fn failovers_go_first_then_priority_order() {
    let mut queue = queue(QueueConfig::default());
    enqueue(&mut queue, new_attrs("a", 5, 10), "low", ms(0));
    enqueue(&mut queue, new_attrs("a", 0, 10), "usual", ms(1));
    enqueue(&mut queue, new_attrs("a", -5, 10), "high", ms(2));
    enqueue(
        &mut queue,
        QueueAttributes {
            is_failover: true,
            ..new_attrs("a", 9, 10)
        },
        "failover",
        ms(3),
    );
    let order: Vec<_> = std::iter::from_fn(|| pop(&mut queue, ms(4))).collect();
    assert_eq!(order, ["failover", "high", "usual", "low"]);
    assert!(
        queue.is_empty()
            && queue.tenants.is_empty()
            && queue.tenants_by_usage.is_empty()
            && queue.classes.is_empty()
    );
}

#[test]
fn low_priority_is_not_starved() {
    let mut queue = queue(QueueConfig {
        aging_threshold_ms: 1_000,
        ..QueueConfig::default()
    });
    enqueue(&mut queue, new_attrs("low", 9, 10), "low", ms(0));
    let mut served_at = 0;
    for dispatch in 0..100u64 {
        let now = ms(dispatch * 100);
        enqueue(&mut queue, new_attrs("high", 0, 10), "high", now);
        enqueue(&mut queue, new_attrs("high", 0, 10), "high", now);
        if pop(&mut queue, now) == Some("low") {
            served_at = dispatch;
            break;
        }
    }
    // The request is overdue after ten dispatches and served within one aging interval.
    assert!(
        (10..=10 + u64::from(AGING_INTERVAL)).contains(&served_at),
        "served at dispatch {served_at}"
    );
}

#[test]
fn parked_request_is_skipped_until_unparked() {
    let mut queue = queue(QueueConfig::default());
    let first = enqueue(&mut queue, new_attrs("a", 0, 10), "first", ms(0));
    enqueue(&mut queue, new_attrs("a", 0, 10), "second", ms(1));
    queue.park(first);
    queue.park(first);
    assert_eq!(pop(&mut queue, ms(2)), Some("second"));
    assert_eq!(queue.peek(ms(2)), None);
    queue.unpark_all();
    assert_eq!(pop(&mut queue, secs(60)), Some("first"));
    let canceled = enqueue(&mut queue, new_attrs("b", 0, 10), "gone", ms(3));
    queue.park(canceled);
    assert!(queue.remove(canceled, ms(4)).is_some() && queue.remove(canceled, ms(4)).is_none());
    queue.unpark_all();
    assert!(queue.is_empty() && queue.classes.is_empty() && queue.tenants.is_empty());
}

#[test]
fn suspended_tenant_is_skipped_except_for_aging() {
    let mut queue = queue(QueueConfig {
        aging_threshold_ms: 1_000,
        ..QueueConfig::default()
    });
    let first = enqueue(&mut queue, new_attrs("a", 0, 10), "a-1", ms(0));
    enqueue(&mut queue, new_attrs("a", 0, 10), "a-2", ms(1));
    enqueue(&mut queue, new_attrs("a", 7, 10), "a-low", ms(2));
    (0..9).for_each(|_| ignore_id(enqueue(&mut queue, new_attrs("b", 0, 10), "b", ms(900))));

    queue.suspend_tenant(first);
    enqueue(&mut queue, new_attrs("a", 0, 10), "a-3", ms(900));
    let order: Vec<_> = (0..7)
        .map(|_| pop(&mut queue, ms(1_500)).expect("queue is not empty"))
        .collect();
    assert_eq!(order, ["b"; 7]);
    assert_eq!(
        pop(&mut queue, ms(1_500)),
        Some("a-1"),
        "aging should dispatch the oldest request"
    );

    let rest: Vec<_> = std::iter::from_fn(|| pop(&mut queue, ms(1_500))).collect();
    assert_eq!(
        rest,
        ["b", "b", "a-low"],
        "suspension applies to one class only"
    );

    queue.unpark_all();
    let rest: Vec<_> = std::iter::from_fn(|| pop(&mut queue, ms(1_500))).collect();
    assert_eq!(rest, ["a-2", "a-3"]);
    assert!(queue.classes.is_empty() && queue.by_arrival.is_empty());
}

proptest! {
    /// An overdue request with `n` older ones is dispatched within `n + 1` aging intervals.
    #[test]
    fn aging_bounds_wait_of_overdue_requests(low in 1usize..20, high_per_dispatch in 1usize..4) {
        let mut queue: FairQueue<usize> = FairQueue::new(QueueConfig { aging_threshold_ms: 100, ..QueueConfig::default() });
        for index in 0..low {
            queue.enqueue(new_attrs("low", 9, 10), index, ms(index as u64)).expect("queue has capacity");
        }
        let mut served = 0;
        for dispatch in 1..=(low * AGING_INTERVAL as usize) {
            for _ in 0..high_per_dispatch.min(900 - queue.len().min(900)) {
                queue.enqueue(new_attrs("", 0, 10), usize::MAX, secs(1)).ok();
            }
            match pop(&mut queue, secs(1)) {
                Some(usize::MAX) => {}
                Some(index) => {
                    prop_assert!(index == served && dispatch <= (index + 1) * AGING_INTERVAL as usize, "request {index} served at dispatch {dispatch}");
                    served += 1;
                }
                None => prop_assert!(false, "queue should not be empty"),
            }
        }
        prop_assert_eq!(served, low);
    }
}
