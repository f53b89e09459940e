//! Property test: leases leak no blocks over a network that drops, duplicates and reorders
//! messages.

use std::collections::{BTreeMap, HashSet, VecDeque};

use proptest::prelude::*;

use super::*;

struct Simulation {
    now: Duration,
    producer: Option<ProducerCore>,
    producer_incarnation: u64,
    consumer: ConsumerCore,
    /// Pin counts of the producer's pool; cleared on restart.
    pins: BTreeMap<ProducerLeaseId, usize>,
    /// Blocks reserved in the consumer's pool.
    reserved: HashSet<BlockId>,
    free: Vec<BlockId>,
    to_producer: VecDeque<ConsumerMessage>,
    to_consumer: VecDeque<ProducerMessage>,
    inflight: Vec<(ConsumerLeaseId, Vec<BlockCopy>)>,
    next_request: u128,
    attempts: BTreeMap<u128, u32>,
}

#[derive(Debug, Clone)]
enum ConsumerMessage {
    Open(LeaseRequest),
    Op(ProducerLeaseId, AttemptId, LeaseOp),
}

#[derive(Debug, Clone)]
enum ProducerMessage {
    Accepted(ConsumerLeaseId, ProducerLeaseId),
    Granted(ConsumerLeaseId, ProducerLeaseId, Vec<GrantedBlock>),
    Closed(ConsumerLeaseId),
}

#[derive(Debug, Clone)]
enum Action {
    OpenLease {
        blocks: u32,
        retry: bool,
    },
    DeliverToProducer {
        index: usize,
        lose: bool,
        duplicate: bool,
    },
    DeliverToConsumer {
        index: usize,
        lose: bool,
        duplicate: bool,
    },
    Pin {
        lease_id: u64,
        count: u32,
    },
    StartTransfer,
    FinishTransfer {
        index: usize,
        result: u8,
    },
    Abort {
        lease_id: u64,
    },
    RestartProducer,
    Disconnect,
    AdvanceTime {
        ms: u64,
    },
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let any_index = 0usize..8;
    let action = prop_oneof![
        3 => (1u32..6, any::<bool>()).prop_map(|(blocks, retry)| Action::OpenLease { blocks, retry }),
        6 => (any_index.clone(), prop::bool::weighted(0.1), prop::bool::weighted(0.1))
            .prop_map(|(index, lose, duplicate)| Action::DeliverToProducer { index, lose, duplicate }),
        6 => (any_index.clone(), prop::bool::weighted(0.1), prop::bool::weighted(0.1))
            .prop_map(|(index, lose, duplicate)| Action::DeliverToConsumer { index, lose, duplicate }),
        4 => (1u64..20, 1u32..4).prop_map(|(lease_id, count)| Action::Pin { lease_id, count }),
        4 => Just(Action::StartTransfer),
        4 => (any_index, 0u8..6).prop_map(|(index, result)| Action::FinishTransfer { index, result }),
        1 => (1u64..20).prop_map(|lease_id| Action::Abort { lease_id }),
        1 => Just(Action::RestartProducer),
        1 => Just(Action::Disconnect),
        3 => prop_oneof![1u64..200, Just(5_000u64)].prop_map(|ms| Action::AdvanceTime { ms }),
    ];
    prop::collection::vec(action, 1..120)
}

impl Simulation {
    fn new() -> Self {
        Self {
            now: ms(0),
            producer: Some(ProducerCore::new(
                transfer_peer("p", 1),
                LAYOUT.0,
                LAYOUT.1,
                limits(),
            )),
            producer_incarnation: 1,
            consumer: ConsumerCore::new(limits()),
            pins: BTreeMap::new(),
            reserved: HashSet::new(),
            free: (0..64).map(BlockId).collect(),
            to_producer: VecDeque::new(),
            to_consumer: VecDeque::new(),
            inflight: Vec::new(),
            next_request: 0,
            attempts: BTreeMap::new(),
        }
    }

    fn apply_producer_effects(&mut self, effects: Vec<ProducerEffect>) {
        for effect in effects {
            match effect {
                ProducerEffect::Release {
                    lease_id,
                    block_ids,
                } => {
                    let pins = self.pins.get_mut(&lease_id).expect("the lease has pins");
                    *pins = pins
                        .checked_sub(block_ids.len())
                        .expect("pin count does not underflow");
                }
                ProducerEffect::Ended { consumer_id, .. } => self
                    .to_consumer
                    .push_back(ProducerMessage::Closed(consumer_id)),
            }
        }
    }

    fn apply_consumer_effects(
        &mut self,
        effects: Vec<ConsumerEffect>,
        remote_id: Option<ProducerLeaseId>,
    ) {
        for effect in effects {
            match effect {
                ConsumerEffect::Renew { .. } | ConsumerEffect::Ended { .. } => {
                    if let Some(remote_id) = remote_id {
                        self.to_producer.push_back(ConsumerMessage::Op(
                            remote_id,
                            AttemptId(1),
                            LeaseOp::Renew,
                        ));
                    }
                }
                ConsumerEffect::Settled {
                    lease_id,
                    received,
                    unused,
                    outcome,
                } => {
                    assert!(
                        !self.inflight.iter().any(|(id, _)| *id == lease_id),
                        "{lease_id:?} settled with a transfer in flight"
                    );
                    assert!(
                        outcome != LeaseOutcome::Complete
                            || received
                                .iter()
                                .map(|(index, _)| *index)
                                .eq(0..received.len() as u32)
                    );

                    for block_id in received
                        .into_iter()
                        .map(|(_, block_id)| block_id)
                        .chain(unused)
                    {
                        assert!(
                            self.reserved.remove(&block_id),
                            "each block is released once"
                        );
                        self.free.push(block_id);
                    }
                }
            }
        }
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::OpenLease { blocks, retry } => self.open_lease(blocks, retry),
            Action::DeliverToProducer {
                index,
                lose,
                duplicate,
            } => {
                if let Some(message) = take_message(&mut self.to_producer, index, lose, duplicate) {
                    self.deliver_to_producer(message);
                }
            }
            Action::DeliverToConsumer {
                index,
                lose,
                duplicate,
            } => {
                if let Some(message) = take_message(&mut self.to_consumer, index, lose, duplicate) {
                    self.deliver_to_consumer(message);
                }
            }
            Action::Pin { lease_id, count } => self.pin(ProducerLeaseId(lease_id), count),
            Action::StartTransfer => {
                let producer = transfer_peer("p", self.producer_incarnation);
                if let Some((lease_id, _, copies)) = self.consumer.next_transfer(&producer) {
                    assert!(
                        copies
                            .iter()
                            .all(|copy| self.reserved.contains(&copy.destination)),
                        "transfers write only to reserved blocks"
                    );
                    self.inflight.push((lease_id, copies));
                }
                assert!(self.inflight.len() <= 2 * self.producer_incarnation as usize);
            }
            Action::FinishTransfer { index, result } => self.finish_transfer(index, result),
            Action::Abort { lease_id } => {
                let effects = self
                    .consumer
                    .close(ConsumerLeaseId(lease_id), LeaseOutcome::Aborted);
                self.apply_consumer_effects(effects, Some(ProducerLeaseId(lease_id)));
            }
            Action::RestartProducer => {
                self.producer_incarnation += 1;
                self.pins.clear();
                self.producer = Some(ProducerCore::new(
                    transfer_peer("p", self.producer_incarnation),
                    LAYOUT.0,
                    LAYOUT.1,
                    limits(),
                ));
            }
            Action::Disconnect => {
                // The connection between the nodes fails, which breaks the stream of every lease.
                for id in 1..=u64::from(self.attempts.values().sum::<u32>()) {
                    let effects = self
                        .consumer
                        .close(ConsumerLeaseId(id), LeaseOutcome::PeerLost);
                    self.apply_consumer_effects(effects, None);
                    let effects = self.producer.as_mut().map(|producer| {
                        producer.close(ProducerLeaseId(id), LeaseOutcome::PeerLost)
                    });
                    self.apply_producer_effects(effects.unwrap_or_default());
                }
            }
            Action::AdvanceTime { ms: elapsed } => {
                self.now += ms(elapsed);
                self.tick();
            }
        }
    }

    fn open_lease(&mut self, blocks: u32, retry: bool) {
        if self.free.len() < blocks as usize {
            return;
        }

        if !retry || self.next_request == 0 {
            self.next_request += 1;
        }
        let request = self.next_request;
        let attempt = self.attempts.entry(request).or_insert(0);
        *attempt += 1;

        let reserved = self.free.split_off(self.free.len() - blocks as usize);
        self.reserved.extend(reserved.iter().copied());
        let producer = transfer_peer("p", self.producer_incarnation);
        let spec = ConsumerLeaseSpec {
            producer: producer.clone(),
            first_block: 0,
            reserved,
            block_bytes: LAYOUT.1,
        };
        let lease_id = self.consumer.open(self.now, spec);

        let open_request = LeaseRequest {
            producer,
            attempt: AttemptId(*attempt),
            ..lease_request(request, 1, lease_id.0)
        };
        self.to_producer
            .push_back(ConsumerMessage::Open(open_request));
    }

    fn deliver_to_producer(&mut self, message: ConsumerMessage) {
        let Some(producer) = self.producer.as_mut() else {
            return;
        };

        match message {
            ConsumerMessage::Open(open_request) => {
                let remote_id = open_request.lease_id;
                match producer.open(self.now, open_request) {
                    Ok((lease_id, effects)) => {
                        self.to_consumer
                            .push_back(ProducerMessage::Accepted(remote_id, lease_id));
                        self.apply_producer_effects(effects);
                    }
                    Err(_) => self
                        .to_consumer
                        .push_back(ProducerMessage::Closed(remote_id)),
                }
            }
            ConsumerMessage::Op(lease_id, attempt, op) => {
                if let Ok(effects) = producer.apply_op(self.now, lease_id, attempt, op) {
                    self.apply_producer_effects(effects);
                }
            }
        }
    }

    fn deliver_to_consumer(&mut self, message: ProducerMessage) {
        match message {
            // Messages for closed leases are ignored.
            ProducerMessage::Accepted(lease_id, remote_id) => {
                self.consumer
                    .on_accepted(self.now, lease_id, remote_id)
                    .ok();
            }
            ProducerMessage::Granted(lease_id, remote_id, blocks) => {
                self.consumer
                    .on_granted(self.now, lease_id, remote_id, GRANT, &blocks)
                    .ok();
            }
            ProducerMessage::Closed(lease_id) => {
                let effects = self.consumer.close(lease_id, LeaseOutcome::PeerLost);
                self.apply_consumer_effects(effects, None);
            }
        }
    }

    fn pin(&mut self, lease_id: ProducerLeaseId, count: u32) {
        let Some(producer) = self.producer.as_mut() else {
            return;
        };
        let pins = self.pins.entry(lease_id).or_default();
        let from = *pins as u32;
        *pins += count as usize;
        let block_ids: Vec<BlockId> = (from..from + count)
            .map(|index| BlockId(1_000 + index))
            .collect();
        let effects = producer.add_pins(lease_id, &block_ids);
        if effects.is_empty() {
            self.to_consumer.push_back(ProducerMessage::Granted(
                ConsumerLeaseId(lease_id.0),
                lease_id,
                granted_blocks(from..from + count),
            ));
        }
        self.apply_producer_effects(effects);
    }

    fn finish_transfer(&mut self, index: usize, result: u8) {
        if self.inflight.is_empty() {
            return;
        }
        let (lease_id, copies) = self.inflight.remove(index % self.inflight.len());
        let result = match result {
            0 => Err(LeaseOutcome::Corrupt),
            1 => Err(LeaseOutcome::Failed),
            _ => Ok(()),
        };
        let effects = self
            .consumer
            .on_transfer_finished(self.now, lease_id, &copies, result);
        self.apply_consumer_effects(effects, None);
        if self.consumer.progress(lease_id).is_some_and(|(_, all)| all) {
            let effects = self.consumer.close(lease_id, LeaseOutcome::Complete);
            self.apply_consumer_effects(effects, None);
        }
    }

    fn tick(&mut self) {
        let effects = self.consumer.tick(self.now);
        self.apply_consumer_effects(effects, None);
        let effects = self
            .producer
            .as_mut()
            .map(|producer| producer.tick(self.now))
            .unwrap_or_default();
        self.apply_producer_effects(effects);
    }
}

/// Dequeues an arbitrary message, optionally dropping or duplicating it.
fn take_message<T: Clone>(
    queue: &mut VecDeque<T>,
    index: usize,
    lose: bool,
    duplicate: bool,
) -> Option<T> {
    if queue.is_empty() {
        return None;
    }
    let index = index % queue.len();
    let message = queue.remove(index)?;
    if duplicate {
        queue.push_back(message.clone());
    }
    (!lose).then_some(message)
}

proptest! {
    #[test]
    fn all_blocks_are_released_within_one_ttl(actions in actions()) {
        let mut sim = Simulation::new();
        for action in actions {
            sim.apply(action);
            let pins: usize = sim.pins.values().sum();
            prop_assert_eq!(sim.producer.as_ref().map_or(0, ProducerCore::num_pinned_blocks), pins);
            prop_assert_eq!(sim.consumer.num_reserved_blocks(), sim.reserved.len());
            prop_assert_eq!(sim.free.len() + sim.reserved.len(), 64);
        }
        sim.now += limits().ttl;
        sim.tick();
        // In-flight transfers fail at the transport's deadline.
        while !sim.inflight.is_empty() {
            sim.finish_transfer(0, 1);
        }
        prop_assert_eq!(sim.producer.as_ref().map_or((0, 0), |h| (h.num_leases(), h.num_pinned_blocks())), (0, 0));
        prop_assert_eq!((sim.consumer.num_leases(), sim.consumer.num_reserved_blocks(), sim.free.len()), (0, 0, 64));
        prop_assert_eq!(sim.pins.values().sum::<usize>(), 0);
    }
}
