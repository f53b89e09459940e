//! Tests of the producer and consumer lease state machines.

use starling_ids::{AttemptId, Incarnation, NodeId, RequestId, WorkerId};
use starling_kv_transport::GrantToken;

use super::consumer::{BlockCopy, ConsumerCore, ConsumerEffect, ConsumerLeaseSpec};
use super::producer::{LeaseOp, LeaseRejection, LeaseRequest, ProducerCore, ProducerEffect};
use super::*;

mod layouts;
mod lossy_network;

const LAYOUT: (u64, u64) = (7, 100);

fn transfer_peer(name: &str, incarnation: u64) -> TransferPeer {
    let worker = WorkerId {
        node: NodeId::new(name).expect("name"),
        index: 0,
    };
    TransferPeer {
        worker,
        incarnation: Incarnation(incarnation),
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn limits() -> LeaseLimits {
    LeaseLimits {
        ttl: ms(500),
        max_leases: 8,
        max_leases_per_peer: 4,
        max_inflight_per_peer: 2,
        quantum: 300,
    }
}

fn lease_request(request: u128, attempt: u32, lease_id: u64) -> LeaseRequest {
    LeaseRequest {
        consumer: transfer_peer("d", 1),
        lease_id: ConsumerLeaseId(lease_id),
        producer: transfer_peer("p", 1),
        request: RequestId(request),
        attempt: AttemptId(attempt),
        layout_digest: LAYOUT.0,
        block_bytes: LAYOUT.1,
        choice: Some(0),
        kv_layout: None,
        numerics_digest: None,
    }
}

fn lease_spec(blocks: u32) -> ConsumerLeaseSpec {
    ConsumerLeaseSpec {
        producer: transfer_peer("p", 1),
        first_block: 0,
        reserved: (0..blocks).map(BlockId).collect(),
        block_bytes: LAYOUT.1,
    }
}

const GRANT: GrantToken = GrantToken([0; 16]);

fn granted_blocks(indices: std::ops::Range<u32>) -> Vec<GrantedBlock> {
    indices
        .map(|index| GrantedBlock {
            index,
            block_id: BlockId(100 + index),
            checksum: None,
        })
        .collect()
}

fn count_released(effects: &[ProducerEffect]) -> usize {
    let count = |effect: &ProducerEffect| match effect {
        ProducerEffect::Release { block_ids, .. } => block_ids.len(),
        ProducerEffect::Ended { .. } => 0,
    };
    effects.iter().map(count).sum()
}

#[test]
fn lease_expires_and_stale_attempt_is_rejected() {
    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits());
    let (first, _) = producer.open(ms(0), lease_request(1, 1, 1)).expect("open");
    producer.add_pins(first, &[BlockId(3), BlockId(4)]);

    let (second, effects) = producer
        .open(ms(10), lease_request(1, 2, 2))
        .expect("a later attempt");
    assert_eq!(count_released(&effects), 2, "{effects:?}");

    // A late completion from the first attempt does not affect the second, under either lease ID.
    assert_eq!(
        producer.apply_op(ms(20), first, AttemptId(1), LeaseOp::Complete),
        Err(LeaseClosed)
    );
    assert_eq!(
        producer.apply_op(ms(20), second, AttemptId(1), LeaseOp::Complete),
        Err(LeaseClosed)
    );
    assert_eq!(
        producer.open(ms(20), lease_request(1, 1, 3)),
        Err(LeaseRejection::StaleAttempt {
            newest: AttemptId(2)
        })
    );
    assert_eq!(producer.num_leases(), 1);

    // A 2 s transfer under a 500 ms lease that is never renewed.
    let mut consumer = ConsumerCore::new(limits());
    let lease_id = consumer.open(ms(0), lease_spec(2));
    consumer.on_accepted(ms(0), lease_id, second).expect("open");
    consumer
        .on_granted(ms(10), lease_id, second, GRANT, &granted_blocks(0..2))
        .expect("granted");
    let (_, _, copies) = consumer
        .next_transfer(&transfer_peer("p", 1))
        .expect("a transfer");

    let effects = consumer.tick(ms(600));
    assert_eq!(
        effects,
        [ConsumerEffect::Ended {
            lease_id,
            outcome: LeaseOutcome::Expired
        }],
        "blocks stay reserved while the transfer is in flight"
    );

    let effects = consumer.on_transfer_finished(ms(2_000), lease_id, &copies, Ok(()));
    let [
        ConsumerEffect::Settled {
            outcome: LeaseOutcome::Expired,
            received,
            unused,
            ..
        },
    ] = &effects[..]
    else {
        panic!("{effects:?}")
    };
    assert!(
        received.is_empty() && unused.len() == 2,
        "late blocks are discarded"
    );

    assert_eq!(
        count_released(&producer.tick(ms(600)))
            + producer.num_pinned_blocks()
            + producer.num_leases(),
        0
    );
}

#[test]
fn renewals_extend_lease_until_consumer_pauses() {
    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits());
    let (lease_id, _) = producer.open(ms(0), lease_request(1, 1, 1)).expect("open");
    producer.add_pins(lease_id, &[BlockId(1)]);

    for index in 1..20 {
        let renewed = producer.apply_op(ms(index * 300), lease_id, AttemptId(1), LeaseOp::Renew);
        assert_eq!(renewed, Ok(Vec::new()), "at {}", index * 300);
        assert_eq!(producer.tick(ms(index * 300 + 200)), Vec::new());
    }

    // Pause for twice the TTL.
    let effects = producer.tick(ms(19 * 300 + 1_000));
    assert!(
        matches!(
            effects[0],
            ProducerEffect::Ended {
                consumer_id: ConsumerLeaseId(1),
                outcome: LeaseOutcome::Expired,
                ..
            }
        ),
        "{effects:?}"
    );
    assert_eq!(count_released(&effects), 1);
    assert_eq!(
        producer.apply_op(ms(7_000), lease_id, AttemptId(1), LeaseOp::Renew),
        Err(LeaseClosed),
        "an expired lease cannot be renewed"
    );
}

#[test]
fn abandoned_pull_releases_blocks_within_ttl() {
    let mut consumer = ConsumerCore::new(limits());
    for round in 0..100u64 {
        let now = ms(round * 1_000);
        let lease_id = consumer.open(now, lease_spec(4));
        if round % 3 > 0 {
            consumer
                .on_accepted(now, lease_id, ProducerLeaseId(round))
                .expect("open");
        }
        if round % 3 > 1 {
            consumer
                .on_granted(
                    now,
                    lease_id,
                    ProducerLeaseId(round),
                    GRANT,
                    &granted_blocks(0..4),
                )
                .expect("granted");
        }

        // Either the consumer aborts or the producer stops responding.
        let effects = if round % 2 == 0 {
            consumer.close(lease_id, LeaseOutcome::Aborted)
        } else {
            consumer.tick(now + ms(500))
        };

        assert!(
            matches!(effects.last(), Some(ConsumerEffect::Settled { unused, .. }) if unused.len() == 4),
            "{effects:?}"
        );
        assert_eq!(
            (consumer.num_leases(), consumer.num_reserved_blocks()),
            (0, 0)
        );
    }
}

#[test]
fn each_side_uses_its_own_lease_id() {
    // The two sides deliberately use different ID values.
    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits());
    let (first, _) = producer.open(ms(0), lease_request(1, 1, 70)).expect("open");
    let (second, _) = producer.open(ms(0), lease_request(2, 1, 71)).expect("open");
    producer.add_pins(second, &[BlockId(9)]);
    let effects = producer
        .apply_op(ms(1), second, AttemptId(1), LeaseOp::Complete)
        .expect("open");
    let ended = ProducerEffect::Ended {
        lease_id: second,
        consumer_id: ConsumerLeaseId(71),
        outcome: LeaseOutcome::Complete,
    };
    assert_eq!(effects[0], ended);
    assert_eq!(count_released(&effects), 1);
    assert_eq!(
        (producer.num_leases(), producer.num_pinned_blocks()),
        (1, 0)
    );
    assert!(first != second);
}

#[test]
fn leases_and_transfers_are_limited_per_peer_and_fair() {
    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits());
    for request in 0..4 {
        producer
            .open(ms(0), lease_request(request, 1, 1))
            .expect("open");
    }
    assert_eq!(
        producer.open(ms(0), lease_request(9, 1, 1)),
        Err(LeaseRejection::TooManyLeases { limit: 4 })
    );

    let mut consumer = ConsumerCore::new(limits());
    let long = consumer.open(ms(0), lease_spec(20));
    let short = consumer.open(ms(0), lease_spec(2));
    for (lease_id, blocks) in [(long, 0..20), (short, 0..2)] {
        consumer
            .on_accepted(ms(0), lease_id, ProducerLeaseId(lease_id.0))
            .expect("open");
        consumer
            .on_granted(
                ms(0),
                lease_id,
                ProducerLeaseId(lease_id.0),
                GRANT,
                &granted_blocks(blocks),
            )
            .expect("granted");
    }

    let peer = transfer_peer("p", 1);
    let (first, _, copies) = consumer.next_transfer(&peer).expect("a transfer");
    assert_eq!((first, copies.len()), (long, 3));
    let (second, _, _) = consumer.next_transfer(&peer).expect("a second transfer");
    assert_eq!(second, short);
    assert_eq!(
        consumer.next_transfer(&peer),
        None,
        "two transfers are already in flight"
    );

    consumer.on_transfer_finished(ms(1), long, &copies, Ok(()));
    assert!(consumer.next_transfer(&peer).is_some());
}
