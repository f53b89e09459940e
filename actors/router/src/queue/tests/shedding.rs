//! Tests of load shedding and retry hints.

use super::*;

#[test]
fn higher_priority_displaces_lowest_when_full() {
    let mut queue = queue(QueueConfig {
        capacity: 3,
        ..QueueConfig::default()
    });
    enqueue(&mut queue, new_attrs("a", 0, 10), "usual", ms(0));
    enqueue(&mut queue, new_attrs("a", 7, 10), "low-1", ms(1));
    enqueue(&mut queue, new_attrs("a", 7, 10), "low-2", ms(2));

    let rejection = expect_rejection(&mut queue, new_attrs("a", 7, 10), ms(3));
    assert_eq!(
        rejection,
        QueueRejection {
            reason: ShedReason::Full,
            retry_after: secs(1)
        }
    );

    let (_, displaced) = queue
        .enqueue(new_attrs("a", -1, 10), "high", ms(4))
        .expect("admitted");
    assert_eq!(displaced.map(|entry| entry.payload), Some("low-2"));

    let (_, displaced) = queue
        .enqueue(new_attrs("a", 0, 10), "usual-2", ms(5))
        .expect("admitted");
    assert_eq!(displaced.map(|entry| entry.payload), Some("low-1"));

    assert_eq!(
        expect_rejection(&mut queue, new_attrs("a", 0, 10), ms(6)).reason,
        ShedReason::Full
    );
    assert_eq!(queue.len(), 3);
}

#[test]
fn largest_tenant_is_displaced_and_tenant_capacity_is_enforced() {
    let mut queue = queue(QueueConfig {
        capacity: 4,
        ..QueueConfig::default()
    });
    (0..4).for_each(|step| {
        ignore_id(enqueue(
            &mut queue,
            new_attrs("greedy", 0, 10),
            "greedy",
            ms(step),
        ))
    });
    assert_eq!(
        expect_rejection(&mut queue, new_attrs("greedy", 0, 10), ms(5)).reason,
        ShedReason::Full,
        "a sole tenant is limited by total capacity"
    );

    for _ in 0..2 {
        let (_, displaced) = queue
            .enqueue(new_attrs("modest", 0, 10), "modest", ms(6))
            .expect("admitted");
        assert_eq!(displaced.map(|entry| entry.payload), Some("greedy"));
    }

    // Each tenant now has two queued requests.
    assert_eq!(
        expect_rejection(&mut queue, new_attrs("greedy", 0, 10), ms(7)).reason,
        ShedReason::Full
    );

    let (_, displaced) = queue
        .enqueue(new_attrs("third", 0, 10), "third", ms(8))
        .expect("admitted");
    assert!(displaced.is_some());

    let low = expect_rejection(&mut queue, new_attrs("fourth", 3, 10), ms(9));
    assert_eq!(
        low.reason,
        ShedReason::Full,
        "a lower priority cannot displace entries"
    );

    let mut queue = self::queue(QueueConfig {
        tenant_capacity: 2,
        ..QueueConfig::default()
    });
    (0..2).for_each(|step| {
        ignore_id(enqueue(
            &mut queue,
            new_attrs("greedy", 0, 10),
            "greedy",
            ms(step),
        ))
    });
    assert_eq!(
        expect_rejection(&mut queue, new_attrs("greedy", 0, 10), ms(3)).reason,
        ShedReason::TenantShare
    );

    (0..5).for_each(|step| {
        ignore_id(enqueue(
            &mut queue,
            new_attrs("", 0, 10),
            "anonymous",
            ms(step),
        ))
    });
}

#[test]
fn predicted_timeout_is_rejected_with_retry_after() {
    let mut queue: FairQueue<u64> = FairQueue::new(QueueConfig {
        max_wait_ms: 10_000,
        ..QueueConfig::default()
    });

    // Some of these requests are expected to be rejected.
    let try_enqueue = |queue: &mut FairQueue<u64>, now_ms| {
        queue
            .enqueue(new_attrs("a", 0, 100), now_ms, ms(now_ms))
            .map(|_| ())
            .unwrap_or(())
    };
    (0..20).for_each(|step| try_enqueue(&mut queue, step));

    // Drain at 1,000 tokens/s.
    for step in 1..=20 {
        pop(&mut queue, ms(step * 100));
        try_enqueue(&mut queue, step * 100);
    }
    (0..200).for_each(|step| try_enqueue(&mut queue, 2_000 + step));

    let result = queue
        .enqueue(new_attrs("a", 0, 100), 0, ms(2_300))
        .map_err(|(rejection, _)| rejection);
    let Err(QueueRejection {
        reason: ShedReason::PredictedTimeout,
        retry_after,
    }) = result
    else {
        panic!("{result:?}")
    };

    // The backlog barely exceeds the 10 s limit, so the retry delay is short.
    assert!(
        retry_after >= secs(1) && retry_after <= secs(3),
        "{retry_after:?}"
    );
    assert!(
        (90..130).contains(&queue.len()),
        "{} requests queued",
        queue.len()
    );

    // Another tenant waits only briefly, and a higher priority not at all.
    assert!(queue.estimate_wait(&new_attrs("b", 0, 100)) < secs(1));
    assert_eq!(
        queue.estimate_wait(&new_attrs("b", -1, 100)),
        Duration::ZERO
    );
    queue
        .enqueue(new_attrs("b", 0, 100), 0, ms(2_300))
        .expect("admitted");
}

#[test]
fn expiry_distinguishes_deadline_from_timeout() {
    let mut queue = queue(QueueConfig {
        max_wait_ms: 5_000,
        ..QueueConfig::default()
    });
    enqueue(
        &mut queue,
        QueueAttributes {
            deadline: ms(1_500),
            ..new_attrs("a", 0, 10)
        },
        "short",
        ms(0),
    );
    enqueue(&mut queue, new_attrs("a", 0, 10), "long", ms(0));

    assert!(queue.expire(ms(1_499)).is_empty());
    let mut expire = |now| {
        queue
            .expire(now)
            .into_iter()
            .map(|(entry, rejection)| (entry.payload, rejection.reason))
            .collect::<Vec<_>>()
    };
    assert_eq!(expire(ms(1_500)), [("short", ShedReason::Deadline)]);
    assert_eq!(expire(ms(5_000)), [("long", ShedReason::Timeout)]);
}

/// A queue with one waiting request and a measured drain rate of one request in ten seconds.
fn stalled_queue() -> (FairQueue<u32>, EntryId) {
    let mut queue = FairQueue::new(QueueConfig {
        max_wait_ms: 5_000,
        ..QueueConfig::default()
    });
    let (served, _) = queue
        .enqueue(new_attrs("a", 0, 1), 0, ms(0))
        .expect("admitted");
    let (waiting, _) = queue
        .enqueue(new_attrs("a", 0, 1_000), 1, ms(0))
        .expect("admitted");
    queue.dequeue(served, ms(20_000));
    let (rejection, _) = queue
        .enqueue(new_attrs("a", 0, 1_000), 2, ms(20_000))
        .expect_err("overloaded");
    assert_eq!(rejection.reason, ShedReason::PredictedTimeout);
    (queue, waiting)
}

#[test]
fn drain_rate_learned_under_overload_does_not_reject_a_later_burst() {
    let (mut queue, waiting) = stalled_queue();
    queue.remove(waiting, ms(20_000));
    for request in 0..10 {
        queue
            .enqueue(new_attrs("a", 0, 1_000), request, ms(20_001))
            .expect("admitted");
    }
}

#[test]
fn drain_rate_does_not_reject_a_request_with_a_free_worker() {
    let (mut queue, _) = stalled_queue();
    queue
        .enqueue(
            QueueAttributes {
                has_capacity: true,
                ..new_attrs("a", 0, 1_000)
            },
            3,
            ms(20_000),
        )
        .expect("admitted");
}
