//! Shared helpers for the queue tests.

use std::time::Duration;

use super::*;

mod admission;
mod invariants;
mod ordering;
mod priority;
mod shedding;
mod tenant_fairness;

fn secs(value: u64) -> Duration {
    Duration::from_secs(value)
}

fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

fn new_attrs(tenant: &str, priority: i32, cost_tokens: u64) -> QueueAttributes {
    let uncached_tokens = cost_tokens;
    let deadline = secs(3_600);
    let tenant = tenant.into();
    QueueAttributes {
        tenant,
        weight: 1,
        priority,
        uncached_tokens,
        cost_tokens,
        deadline,
        ..QueueAttributes::default()
    }
}

fn queue(config: QueueConfig) -> FairQueue<&'static str> {
    FairQueue::new(config)
}

fn enqueue(
    queue: &mut FairQueue<&'static str>,
    attrs: QueueAttributes,
    name: &'static str,
    now: Duration,
) -> EntryId {
    queue
        .enqueue(attrs, name, now)
        .unwrap_or_else(|(rejection, _)| panic!("{name}: {rejection:?}"))
        .0
}

fn ignore_id(_: EntryId) {}

fn pop<T>(queue: &mut FairQueue<T>, now: Duration) -> Option<T> {
    let entry_id = queue.peek(now)?;
    queue.dequeue(entry_id, now).map(|entry| entry.payload)
}

fn expect_rejection(
    queue: &mut FairQueue<&'static str>,
    attrs: QueueAttributes,
    now: Duration,
) -> QueueRejection {
    match queue.enqueue(attrs, "no", now) {
        Err((rejection, _)) => rejection,
        Ok((entry_id, _)) => panic!("unexpectedly admitted as {entry_id:?}"),
    }
}

fn attrs_with_prefill(tenant: &str, arrival_ms: u64, prefill_ms: u64) -> QueueAttributes {
    QueueAttributes {
        deadline: secs(100) + ms(arrival_ms),
        prefill_time: ms(prefill_ms),
        ..new_attrs(tenant, 0, 10)
    }
}
