//! Checks queue invariants under random operation sequences.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::queue::ordering::{RESCORE_HEAD, RESCORE_WINDOW};

#[derive(Debug, Clone)]
enum Step {
    Enqueue {
        tenant: u8,
        priority: i32,
        cost: u64,
        deadline_ms: u64,
        is_failover: bool,
    },
    Pop(u64),
    Park,
    SuspendTenant(usize),
    Unpark,
    Cancel(usize),
    Rescore(u64),
    Expire,
    Advance(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let enqueue = (
        0u8..4,
        -2i32..3,
        1u64..500,
        50u64..5_000,
        prop::bool::weighted(0.1),
    );
    let step = prop_oneof![
        5 => enqueue.prop_map(|(tenant, priority, cost, deadline_ms, is_failover)| {
            Step::Enqueue { tenant, priority, cost, deadline_ms, is_failover }
        }),
        3 => (1u64..600).prop_map(Step::Pop),
        1 => Just(Step::Park),
        1 => (0usize..12).prop_map(Step::SuspendTenant),
        1 => Just(Step::Unpark),
        1 => (0usize..50).prop_map(Step::Cancel),
        2 => (0u64..3_000).prop_map(Step::Rescore),
        1 => Just(Step::Expire),
        2 => (1u64..400).prop_map(Step::Advance),
    ];
    proptest::collection::vec(step, 0..150)
}

/// A queue and a reference model of its contents.
struct Harness {
    queue: FairQueue<u64>,
    now: Duration,
    request_id: u64,
    waiting: HashMap<u64, EntryId>,
    /// Whether a request may be parked or a tenant suspended.
    has_parked: bool,
}

impl Harness {
    fn enqueue(&mut self, attrs: QueueAttributes) -> Result<(), TestCaseError> {
        self.request_id += 1;
        let QueueAttributes {
            is_failover,
            priority,
            ..
        } = attrs;
        match self.queue.enqueue(attrs, self.request_id, self.now) {
            Ok((entry_id, displaced)) => {
                if let Some(displaced) = displaced {
                    prop_assert!(!displaced.attrs.is_failover && !is_failover);
                    prop_assert!(displaced.attrs.priority >= priority);
                    prop_assert!(self.waiting.remove(&displaced.payload).is_some());
                }
                self.waiting.insert(self.request_id, entry_id);
            }
            Err((_, returned)) => prop_assert!(returned == self.request_id && !is_failover),
        }
        Ok(())
    }

    fn step(&mut self, step: Step) -> Result<(), TestCaseError> {
        let Self {
            queue,
            now,
            waiting,
            has_parked,
            ..
        } = self;

        match step {
            Step::Enqueue {
                tenant,
                priority,
                cost,
                deadline_ms,
                is_failover,
            } => {
                let deadline = *now + ms(deadline_ms);
                self.enqueue(QueueAttributes {
                    deadline,
                    is_failover,
                    ..new_attrs(&format!("t{tenant}"), priority, cost)
                })?;
            }
            Step::Pop(prefill_tokens) => match queue.peek(*now) {
                Some(entry_id) => {
                    let entry = queue
                        .dequeue_with_cost(entry_id, prefill_tokens, *now)
                        .expect("request is queued");
                    prop_assert_eq!(waiting.remove(&entry.payload), Some(entry_id));
                }
                None => prop_assert!(*has_parked || waiting.is_empty()),
            },
            Step::Park => {
                if let Some(entry_id) = queue.peek(*now) {
                    queue.park(entry_id);
                    *has_parked = true;
                }
            }
            Step::SuspendTenant(index) => {
                if let Some(entry_id) = waiting.values().nth(index) {
                    queue.suspend_tenant(*entry_id);
                    *has_parked = true;
                }
            }
            Step::Unpark => {
                queue.unpark_all();
                *has_parked = false;
            }
            Step::Cancel(index) => {
                let target = waiting
                    .iter()
                    .nth(index)
                    .map(|(request_id, entry_id)| (*request_id, *entry_id));
                if let Some((request_id, entry_id)) = target {
                    prop_assert_eq!(
                        queue.remove(entry_id, *now).map(|entry| entry.payload),
                        Some(request_id)
                    );
                    prop_assert!(queue.remove(entry_id, *now).is_none());
                    waiting.remove(&request_id);
                }
            }
            Step::Rescore(prefill) => {
                let head = queue.peek(*now);
                for entry_id in head
                    .map(|head| queue.rescore_candidates(head, RESCORE_HEAD + RESCORE_WINDOW))
                    .unwrap_or_default()
                {
                    queue.update_prefill_time(entry_id, ms(prefill));
                }
                prop_assert_eq!(queue.peek(*now).is_some(), head.is_some());
            }
            Step::Expire => {
                for (entry, _) in queue.expire(*now) {
                    prop_assert!(waiting.remove(&entry.payload).is_some());
                }
            }
            Step::Advance(elapsed_ms) => *now += ms(elapsed_ms),
        }

        Ok(())
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let queue = &self.queue;
        prop_assert_eq!(queue.len(), self.waiting.len());
        let counted = queue
            .entries
            .values()
            .filter(|entry| !entry.attrs.is_failover)
            .count();
        prop_assert!(counted <= 12 && queue.tenants.values().all(|usage| usage.num_queued <= 8));
        let tokens: u64 = queue.classes.values().map(PriorityClass::tokens).sum();
        prop_assert_eq!(
            tokens,
            queue
                .entries
                .values()
                .map(|entry| entry.attrs.cost_tokens)
                .sum::<u64>()
        );
        Ok(())
    }
}

proptest! {
    #[test]
    fn every_request_leaves_once_and_no_state_leaks(steps in steps(), order in 0usize..3) {
        let order = [QueueOrder::ShortestMiss, QueueOrder::Deadline, QueueOrder::Cached][order];
        let config = QueueConfig { capacity: 12, tenant_capacity: 8, aging_threshold_ms: 500, order, ..QueueConfig::default() };
        let queue = FairQueue::new(config);
        let waiting = HashMap::new();
        let mut harness = Harness { queue, now: ms(0), request_id: 0, waiting, has_parked: false };
        for step in steps {
            harness.step(step)?;
            harness.check()?;
        }
        let Harness { mut queue, now, mut waiting, .. } = harness;
        queue.unpark_all();
        while let Some(request_id) = pop(&mut queue, now) {
            prop_assert!(waiting.remove(&request_id).is_some());
        }
        prop_assert!(waiting.is_empty() && queue.by_arrival.is_empty() && queue.deadlines.is_empty());
        prop_assert!(queue.classes.is_empty() && queue.tenants.is_empty() && queue.tenants_by_usage.is_empty());
    }
}
