//! Tests of ordering and rescoring within a tenant.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::queue::ordering::{RESCORE_HEAD, RESCORE_WINDOW};

#[test]
fn orders_by_deadline_or_shortest_miss() {
    for (order, expected) in [
        (QueueOrder::Deadline, ["b", "c", "a"]),
        (QueueOrder::ShortestMiss, ["c", "a", "b"]),
    ] {
        let mut queue = queue(QueueConfig {
            order,
            ..QueueConfig::default()
        });
        enqueue(
            &mut queue,
            QueueAttributes {
                deadline: secs(30),
                ..new_attrs("t", 0, 50)
            },
            "a",
            ms(0),
        );
        enqueue(
            &mut queue,
            QueueAttributes {
                deadline: secs(10),
                ..new_attrs("t", 0, 90)
            },
            "b",
            ms(1),
        );
        enqueue(
            &mut queue,
            QueueAttributes {
                deadline: secs(20),
                ..new_attrs("t", 0, 10)
            },
            "c",
            ms(2),
        );

        let actual: Vec<_> = std::iter::from_fn(|| pop(&mut queue, ms(3))).collect();
        assert_eq!(actual, expected, "{order:?}");
    }
}

#[test]
fn cached_requests_overtake_within_reorder_window() {
    let config = QueueConfig {
        prefill_penalty: 10,
        reorder_window_ms: 1_000,
        ..QueueConfig::default()
    };
    let mut queue = queue(config);

    enqueue(&mut queue, attrs_with_prefill("t", 0, 90), "long", ms(0));
    enqueue(
        &mut queue,
        attrs_with_prefill("t", 0, 5_000),
        "endless",
        ms(0),
    );
    enqueue(
        &mut queue,
        attrs_with_prefill("t", 800, 5),
        "cached",
        ms(800),
    );
    enqueue(
        &mut queue,
        attrs_with_prefill("t", 900, 1),
        "later",
        ms(900),
    );
    enqueue(
        &mut queue,
        attrs_with_prefill("t", 1_001, 0),
        "too late",
        ms(1_001),
    );

    let actual: Vec<_> = std::iter::from_fn(|| pop(&mut queue, ms(1_002))).collect();
    assert_eq!(actual, ["cached", "long", "later", "endless", "too late"]);
}

#[test]
fn prefill_penalty_is_capped_for_short_deadlines() {
    let mut queue = queue(QueueConfig {
        prefill_penalty: 10,
        reorder_window_ms: 10_000,
        ..QueueConfig::default()
    });
    let urgent = QueueAttributes {
        deadline: ms(400),
        ..attrs_with_prefill("t", 0, 2_000)
    };
    enqueue(&mut queue, urgent, "hurried", ms(0));
    enqueue(
        &mut queue,
        QueueAttributes {
            deadline: ms(501),
            ..attrs_with_prefill("t", 0, 0)
        },
        "cached",
        ms(0),
    );
    assert_eq!(pop(&mut queue, ms(1)), Some("hurried"));
}

#[test]
fn head_is_always_rescored_and_tail_in_rotation() {
    let mut queue: FairQueue<usize> = FairQueue::new(QueueConfig::default());
    let count = RESCORE_HEAD + 3 * RESCORE_WINDOW;
    for index in 0..count {
        queue
            .enqueue(attrs_with_prefill("t", index as u64, 50), index, ms(0))
            .expect("queue has capacity");
    }
    // This deadline is beyond the reorder window, so the request is never rescored.
    queue
        .enqueue(attrs_with_prefill("t", 60_000, 50), usize::MAX, ms(0))
        .expect("queue has capacity");

    let mut rescore_counts: HashMap<usize, usize> = HashMap::new();
    for _ in 0..4 {
        let head = queue.peek(ms(1)).expect("queue is not empty");
        let candidates = queue.rescore_candidates(head, RESCORE_HEAD + RESCORE_WINDOW);
        assert!(candidates.len() <= RESCORE_HEAD + RESCORE_WINDOW);
        candidates.iter().for_each(|entry_id| {
            *rescore_counts
                .entry(queue.get(*entry_id).expect("request is queued").payload)
                .or_default() += 1
        });
    }

    assert!(
        (0..RESCORE_HEAD).all(|index| rescore_counts[&index] == 4),
        "{rescore_counts:?}"
    );
    assert!(
        (RESCORE_HEAD..count).all(|index| (1..=2).contains(&rescore_counts[&index]))
            && !rescore_counts.contains_key(&usize::MAX),
        "{rescore_counts:?}"
    );

    // A request in the tail becomes cached.
    let entry_id = queue
        .entries
        .iter()
        .find(|(_, entry)| entry.payload == 40)
        .map(|(entry_id, _)| *entry_id)
        .expect("request is queued");
    queue.update_prefill_time(entry_id, ms(0));
    assert_eq!(pop(&mut queue, ms(2)), Some(40));

    let by_deadline = QueueConfig {
        order: QueueOrder::Deadline,
        ..QueueConfig::default()
    };
    let mut queue = self::queue(by_deadline);
    let first = enqueue(&mut queue, attrs_with_prefill("t", 0, 50), "a", ms(0));
    assert!(
        queue
            .rescore_candidates(first, RESCORE_HEAD + RESCORE_WINDOW)
            .is_empty()
    );
}

#[test]
fn rescore_cursor_is_per_tenant_and_class() {
    let mut queue: FairQueue<(usize, usize)> = FairQueue::new(QueueConfig::default());
    let count = RESCORE_HEAD + 3 * RESCORE_WINDOW;
    let flows = [("many", 0), ("other", 0), ("many", 7)];
    for index in 0..count {
        for (flow, (tenant, priority)) in flows.into_iter().enumerate() {
            let attrs = QueueAttributes {
                priority,
                ..attrs_with_prefill(tenant, index as u64, 50)
            };
            queue
                .enqueue(attrs, (flow, index), ms(0))
                .expect("queue has capacity");
        }
    }

    let heads: Vec<EntryId> = (0..flows.len())
        .map(|flow| {
            *queue
                .entries
                .iter()
                .find(|(_, entry)| entry.payload == (flow, 0))
                .expect("request is queued")
                .0
        })
        .collect();

    let mut rescore_counts: HashMap<(usize, usize), usize> = HashMap::new();
    // Three rounds move the rescore window once over each flow (tenant and priority pair), with the
    // flows interleaved.
    for _ in 0..3 {
        for first in &heads {
            for entry_id in queue.rescore_candidates(*first, RESCORE_HEAD + RESCORE_WINDOW) {
                *rescore_counts
                    .entry(queue.get(entry_id).expect("request is queued").payload)
                    .or_default() += 1;
            }
        }
    }

    let missed = (0..flows.len()).flat_map(|flow| (0..count).map(move |index| (flow, index)));
    let missed: Vec<_> = missed
        .filter(|payload| !rescore_counts.contains_key(payload))
        .collect();
    assert!(missed.is_empty(), "never rescored: {missed:?}");
}

proptest! {
    #[test]
    fn reordering_never_exceeds_window(
        arrivals in prop::collection::vec((0u64..400, 0u64..4_000, 0u64..4_000), 2..60),
        prefill_penalty in 0u32..50,
    ) {
        let config = QueueConfig { prefill_penalty, reorder_window_ms: 2_000, aging_threshold_ms: u64::MAX, ..QueueConfig::default() };
        let mut queue: FairQueue<u64> = FairQueue::new(config);
        let mut now_ms = 0;
        for (pause, prefill, _) in &arrivals {
            now_ms += pause;
            queue.enqueue(attrs_with_prefill("t", now_ms, *prefill), *prefill, ms(now_ms)).expect("queue has capacity");
        }
        for (.., new_prefill_ms) in &arrivals {
            let head = queue.peek(ms(now_ms)).expect("queue is not empty");
            for (index, entry_id) in queue.rescore_candidates(head, RESCORE_HEAD + RESCORE_WINDOW).into_iter().enumerate() {
                queue.update_prefill_time(entry_id, ms(new_prefill_ms.wrapping_mul(index as u64 + 1) % 4_000));
            }
            let next = queue.peek(ms(now_ms)).expect("queue is not empty");
            let deadline = queue.get(next).expect("request is queued").attrs.deadline;
            let earliest = queue.entries.values().map(|entry| entry.attrs.deadline).min().expect("queue is not empty");
            prop_assert!(deadline <= earliest + ms(2_000), "{deadline:?} before {earliest:?}");
            queue.dequeue(next, ms(now_ms));
        }
        prop_assert!(queue.is_empty());
    }
}
