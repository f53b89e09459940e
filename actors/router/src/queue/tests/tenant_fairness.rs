//! Tests of weighted fairness among tenants.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

#[test]
fn tenants_share_tokens_by_weight_not_requests() {
    let mut queue: FairQueue<u64> = FairQueue::new(QueueConfig {
        tenant_capacity: 4_000,
        capacity: 9_000,
        ..Default::default()
    });

    for _ in 0..1_500 {
        queue
            .enqueue(new_attrs("small", 0, 100), 100, ms(0))
            .expect("queue has capacity");
        queue
            .enqueue(
                QueueAttributes {
                    weight: 3,
                    ..new_attrs("heavy", 0, 100)
                },
                300,
                ms(0),
            )
            .expect("queue has capacity");
        queue
            .enqueue(new_attrs("large", 0, 1_000), 1_000, ms(0))
            .expect("queue has capacity");
    }

    let mut dispatches: HashMap<u64, u64> = HashMap::new();
    (0..1_000).for_each(|_| {
        *dispatches
            .entry(pop(&mut queue, ms(1)).expect("queue is not empty"))
            .or_default() += 1
    });

    // Token shares of 3:1:1 give request shares of 3:1:0.1.
    assert!((720..=740).contains(&dispatches[&300]), "{dispatches:?}");
    assert!((238..=248).contains(&dispatches[&100]), "{dispatches:?}");
    assert!((23..=26).contains(&dispatches[&1_000]), "{dispatches:?}");
}

#[test]
fn sending_one_request_at_a_time_gains_no_share() {
    let mut queue: FairQueue<&str> = FairQueue::new(QueueConfig::default());
    (0..200).for_each(|_| {
        ignore_id(enqueue(
            &mut queue,
            new_attrs("steady", 0, 100),
            "steady",
            ms(0),
        ))
    });
    let mut served = 0;
    for _ in 0..100 {
        if !queue.tenants.contains_key("sly") {
            enqueue(&mut queue, new_attrs("sly", 0, 100), "sly", ms(0));
        }
        served += usize::from(pop(&mut queue, ms(0)) == Some("sly"));
    }
    assert!((49..=51).contains(&served), "{served} of 100 dispatches");
}

proptest! {
    /// The weighted service of two backlogged tenants differs by at most one request each.
    #[test]
    fn fairness_is_within_one_request_of_each(
        costs in proptest::collection::vec((1u64..2_000, 1u64..2_000), 40..80),
        weights in (1u32..5, 1u32..5),
    ) {
        let mut queue: FairQueue<(usize, u64)> = FairQueue::new(QueueConfig { aging_threshold_ms: u64::MAX, ..Default::default() });
        for (first, second) in &costs {
            queue.enqueue(QueueAttributes { weight: weights.0, ..new_attrs("one", 0, *first) }, (0, *first), ms(0)).expect("queue has capacity");
            queue.enqueue(QueueAttributes { weight: weights.1, ..new_attrs("two", 0, *second) }, (1, *second), ms(0)).expect("queue has capacity");
        }
        let by_weight = [f64::from(weights.0), f64::from(weights.1)];
        let largest = costs.iter().map(|(first, second)| (*first).max(*second)).max().unwrap_or(0) as f64;
        let bound = largest / by_weight[0] + largest / by_weight[1] + 1.0;
        let mut served = [0.0f64; 2];
        let mut remaining = [costs.len(), costs.len()];
        while remaining[0] > 0 && remaining[1] > 0 {
            let (tenant, cost) = pop(&mut queue, ms(0)).expect("both tenants are queued");
            served[tenant] += cost as f64 / by_weight[tenant];
            remaining[tenant] -= 1;
            prop_assert!((served[0] - served[1]).abs() <= bound, "{served:?} within {bound}");
        }
    }

    /// The same bound holds for computed tokens when cache hits change between arrival and
    /// dispatch.
    #[test]
    fn fairness_uses_tokens_computed_at_dispatch(
        costs in proptest::collection::vec(((100u64..2_000, 0u64..=100), (100u64..2_000, 0u64..=100)), 40..80),
        weights in (1u32..5, 1u32..5),
    ) {
        let config = QueueConfig { aging_threshold_ms: u64::MAX, order: QueueOrder::Deadline, ..Default::default() };
        let mut queue: FairQueue<(usize, u64)> = FairQueue::new(config);
        let offers = costs.iter().flat_map(|(first, second)| [(0, weights.0, *first), (1, weights.1, *second)]);
        for (tenant, weight, (miss, missed_percent)) in offers {
            let uncached_tokens = miss;
            let cost_tokens = miss + 10;
            let attrs = QueueAttributes { weight, uncached_tokens, ..new_attrs(["one", "two"][tenant], 0, cost_tokens) };
            queue.enqueue(attrs, (tenant, (miss * missed_percent / 100).max(1)), ms(0)).expect("queue has capacity");
        }
        let by_weight = [f64::from(weights.0), f64::from(weights.1)];
        let bound = 2_010.0 / by_weight[0] + 2_010.0 / by_weight[1] + 1.0;
        let mut served = [0.0f64; 2];
        let mut remaining = [costs.len(); 2];
        while remaining[0] > 0 && remaining[1] > 0 {
            let entry_id = queue.peek(ms(0)).expect("both tenants are queued");
            let computed = queue.get(entry_id).expect("request is queued").payload.1;
            let (tenant, computed) = queue.dequeue_with_cost(entry_id, computed, ms(0)).expect("request is queued").payload;
            served[tenant] += (computed + 10) as f64 / by_weight[tenant];
            remaining[tenant] -= 1;
            prop_assert!((served[0] - served[1]).abs() <= bound, "{served:?} within {bound}");
        }
    }
}
