//! Lease state machine for the receiving (consumer) side of KV transfers. Each lease tracks one
//! request's destination blocks from reservation to checksum verification.
//!
//! Only verified blocks count as received. A lease that ends with transfers in flight discards
//! their results and settles (releases its blocks) when the last one finishes.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use starling_kv::pool::BlockId;
use starling_kv_transport::GrantToken;

use super::deficit_round_robin::DeficitRoundRobin;
use super::{
    ConsumerLeaseId, GrantedBlock, LeaseClosed, LeaseLimits, LeaseOutcome, ProducerLeaseId,
    TransferPeer,
};

/// The blocks to pull and their destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsumerLeaseSpec {
    pub(crate) producer: TransferPeer,
    /// Index of the first block that is not cached locally.
    pub(crate) first_block: u32,
    /// Destination block IDs, in order from `first_block`.
    pub(crate) reserved: Vec<BlockId>,
    pub(crate) block_bytes: u64,
}

/// One block to pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockCopy {
    pub(crate) granted: GrantedBlock,
    /// The access token that covers the block.
    pub(crate) grant: GrantToken,
    pub(crate) destination: BlockId,
}

/// An action for the transfer agent to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConsumerEffect {
    /// Send a renewal to the producer.
    Renew { lease_id: ConsumerLeaseId },
    /// Notify the producer and cancel in-flight transfers.
    Ended {
        lease_id: ConsumerLeaseId,
        outcome: LeaseOutcome,
    },
    /// All transfers have finished: deliver the received blocks and release the rest.
    Settled {
        lease_id: ConsumerLeaseId,
        outcome: LeaseOutcome,
        /// The contiguous verified prefix as `(index in the sequence, block ID)` pairs.
        received: Vec<(u32, BlockId)>,
        unused: Vec<BlockId>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockState {
    /// No data is queued or verified.
    Empty,
    /// Readable on the producer and waiting for a transfer to be scheduled.
    Queued,
    /// Being written by a transport.
    InFlight,
    /// Received with a matching checksum.
    Verified,
}

#[derive(Debug)]
struct LeaseState {
    spec: ConsumerLeaseSpec,
    remote_id: Option<ProducerLeaseId>,
    block_states: Vec<BlockState>,
    inflight: usize,
    expires_at: Duration,
    renewed_at: Duration,
    outcome: Option<LeaseOutcome>,
}

impl LeaseState {
    /// Returns the length of the contiguous verified prefix.
    fn num_verified(&self) -> usize {
        let is_verified = |state: &&BlockState| **state == BlockState::Verified;
        self.block_states.iter().take_while(is_verified).count()
    }

    fn set_block_states(&mut self, copies: &[BlockCopy], state: BlockState) {
        for copy in copies {
            self.block_states[(copy.granted.index - self.spec.first_block) as usize] = state;
        }
    }
}

#[derive(Debug)]
struct PeerQueue {
    queue: DeficitRoundRobin<ConsumerLeaseId, BlockCopy>,
    inflight: usize,
}

/// The consumer leases of one KV pool.
#[derive(Debug)]
pub(crate) struct ConsumerCore {
    limits: LeaseLimits,
    next_id: u64,
    leases: BTreeMap<ConsumerLeaseId, LeaseState>,
    peers: HashMap<TransferPeer, PeerQueue>,
}

impl ConsumerCore {
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            next_id: 0,
            leases: BTreeMap::new(),
            peers: HashMap::new(),
        }
    }

    /// Opens a lease, which owns the reserved blocks until it settles.
    pub(crate) fn open(&mut self, now: Duration, spec: ConsumerLeaseSpec) -> ConsumerLeaseId {
        self.next_id += 1;
        let lease_id = ConsumerLeaseId(self.next_id);
        let lease = LeaseState {
            block_states: vec![BlockState::Empty; spec.reserved.len()],
            spec,
            remote_id: None,
            inflight: 0,
            expires_at: now + self.limits.ttl,
            renewed_at: now,
            outcome: None,
        };
        self.leases.insert(lease_id, lease);
        lease_id
    }

    /// Records that the producer accepted the lease. Fails if the lease has ended.
    pub(crate) fn on_accepted(
        &mut self,
        now: Duration,
        lease_id: ConsumerLeaseId,
        remote_id: ProducerLeaseId,
    ) -> Result<(), LeaseClosed> {
        let expires_at = now + self.limits.ttl;
        let lease = self.get_open_mut(lease_id)?;
        lease.remote_id = Some(remote_id);
        lease.expires_at = expires_at;
        Ok(())
    }

    /// Extends the lease. Fails if it has ended or expired; the next `tick` reports the expiry.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Duration,
        lease_id: ConsumerLeaseId,
    ) -> Result<(), LeaseClosed> {
        let ttl = self.limits.ttl;
        let lease = self.get_open_mut(lease_id)?;
        if lease.expires_at <= now {
            return Err(LeaseClosed);
        }
        lease.expires_at = now + ttl;
        Ok(())
    }

    /// Extends the lease and queues granted blocks, skipping duplicates and blocks outside the
    /// requested range.
    pub(crate) fn on_granted(
        &mut self,
        now: Duration,
        lease_id: ConsumerLeaseId,
        remote_id: ProducerLeaseId,
        grant: GrantToken,
        blocks: &[GrantedBlock],
    ) -> Result<(), LeaseClosed> {
        self.on_heartbeat(now, lease_id)?;
        let lease = self.leases.get_mut(&lease_id).ok_or(LeaseClosed)?;
        if lease.remote_id != Some(remote_id) {
            return Err(LeaseClosed);
        }

        let producer = lease.spec.producer.clone();
        let peer = self.peers.entry(producer).or_insert_with(|| PeerQueue {
            queue: DeficitRoundRobin::new(self.limits.quantum),
            inflight: 0,
        });
        for granted in blocks {
            if let Some(index) = granted.index.checked_sub(lease.spec.first_block)
                && let Some(state @ BlockState::Empty) = lease.block_states.get_mut(index as usize)
            {
                *state = BlockState::Queued;
                let copy = BlockCopy {
                    granted: *granted,
                    grant,
                    destination: lease.spec.reserved[index as usize],
                };
                peer.queue.push(lease_id, copy, lease.spec.block_bytes);
            }
        }

        Ok(())
    }

    /// Schedules the next transfer from `producer`. Returns `None` if nothing is queued or the
    /// in-flight limit is reached.
    pub(crate) fn next_transfer(
        &mut self,
        producer: &TransferPeer,
    ) -> Option<(ConsumerLeaseId, ProducerLeaseId, Vec<BlockCopy>)> {
        let peer = self
            .peers
            .get_mut(producer)
            .filter(|peer| peer.inflight < self.limits.max_inflight_per_peer)?;
        loop {
            let (lease_id, copies) = peer.queue.pop_batch()?;
            if let Some(lease) = self.leases.get_mut(&lease_id)
                && lease.outcome.is_none()
                && let Some(remote_id) = lease.remote_id
            {
                lease.set_block_states(&copies, BlockState::InFlight);
                lease.inflight += 1;
                peer.inflight += 1;
                return Some((lease_id, remote_id, copies));
            }
        }
    }

    /// Records a transfer's result. The transport must have stopped writing to its blocks.
    pub(crate) fn on_transfer_finished(
        &mut self,
        now: Duration,
        lease_id: ConsumerLeaseId,
        copies: &[BlockCopy],
        result: Result<(), LeaseOutcome>,
    ) -> Vec<ConsumerEffect> {
        let Some(lease) = self.leases.get_mut(&lease_id) else {
            return Vec::new();
        };

        lease.inflight -= 1;
        if let Some(peer) = self.peers.get_mut(&lease.spec.producer) {
            peer.inflight -= 1;
        }

        let in_time = lease.outcome.is_none() && lease.expires_at > now;
        if result.is_ok() && in_time {
            lease.set_block_states(copies, BlockState::Verified);
        } else {
            lease.set_block_states(copies, BlockState::Empty);
        }

        match (lease.outcome, result) {
            (Some(_), _) => self.settle(lease_id).into_iter().collect(),
            (None, Err(outcome)) => self.close(lease_id, outcome),
            (None, Ok(())) if !in_time => self.close(lease_id, LeaseOutcome::Expired),
            (None, Ok(())) => Vec::new(),
        }
    }

    /// Returns the number of leading blocks verified, and whether that is all of the reserved
    /// blocks.
    pub(crate) fn progress(&self, lease_id: ConsumerLeaseId) -> Option<(usize, bool)> {
        let lease = self.leases.get(&lease_id)?;
        let num_verified = lease.num_verified();
        Some((num_verified, num_verified == lease.block_states.len()))
    }

    /// Ends a lease, which settles as soon as no transfer is in flight.
    pub(crate) fn close(
        &mut self,
        lease_id: ConsumerLeaseId,
        outcome: LeaseOutcome,
    ) -> Vec<ConsumerEffect> {
        let Ok(lease) = self.get_open_mut(lease_id) else {
            return Vec::new();
        };
        lease.outcome = Some(outcome);
        let producer = lease.spec.producer.clone();
        if let Some(peer) = self.peers.get_mut(&producer) {
            peer.queue.remove(lease_id);
        }
        let mut effects = vec![ConsumerEffect::Ended { lease_id, outcome }];
        effects.extend(self.settle(lease_id));
        effects
    }

    /// Expires overdue leases and renews the others every quarter of the TTL.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<ConsumerEffect> {
        let mut effects = Vec::new();
        let lease_ids: Vec<ConsumerLeaseId> = self.leases.keys().copied().collect();
        let renewal_interval = self.limits.ttl / 4;
        for lease_id in lease_ids {
            let Ok(lease) = self.get_open_mut(lease_id) else {
                continue;
            };
            if lease.expires_at <= now {
                effects.extend(self.close(lease_id, LeaseOutcome::Expired));
            } else if lease.remote_id.is_some() && lease.renewed_at + renewal_interval <= now {
                lease.renewed_at = now;
                effects.push(ConsumerEffect::Renew { lease_id });
            }
        }
        effects
    }

    /// Counts the leases that still hold reserved blocks.
    pub(crate) fn num_leases(&self) -> usize {
        self.leases.len()
    }

    #[cfg(test)]
    pub(crate) fn num_reserved_blocks(&self) -> usize {
        self.leases
            .values()
            .map(|lease| lease.spec.reserved.len())
            .sum()
    }

    fn get_open_mut(&mut self, lease_id: ConsumerLeaseId) -> Result<&mut LeaseState, LeaseClosed> {
        self.leases
            .get_mut(&lease_id)
            .filter(|lease| lease.outcome.is_none())
            .ok_or(LeaseClosed)
    }

    /// Removes an ended lease if no transfer is in flight.
    fn settle(&mut self, lease_id: ConsumerLeaseId) -> Option<ConsumerEffect> {
        let lease = self.leases.get(&lease_id)?;
        let outcome = lease.outcome.filter(|_| lease.inflight == 0)?;
        let lease = self.leases.remove(&lease_id)?;
        debug_assert!(
            !lease.block_states.contains(&BlockState::InFlight),
            "a block was released while a transfer writes to it"
        );

        let spec = &lease.spec;
        let peer = self.peers.get(&spec.producer);
        if peer.is_some_and(|peer| peer.inflight == 0 && peer.queue.is_empty()) {
            self.peers.remove(&spec.producer);
        }
        let (received, unused) = spec.reserved.split_at(lease.num_verified());
        Some(ConsumerEffect::Settled {
            lease_id,
            outcome,
            received: (spec.first_block..).zip(received.iter().copied()).collect(),
            unused: unused.to_vec(),
        })
    }
}
