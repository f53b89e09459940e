//! Lease state machine for the sending (producer) side of KV transfers. A lease records which
//! blocks are pinned for a receiving worker (consumer), and until when.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_ids::{AttemptId, RequestId};
use starling_kv::layout::{KvLayout, LayoutMismatch};
use starling_kv::pool::BlockId;

use super::{
    ConsumerLeaseId, LeaseClosed, LeaseLimits, LeaseOutcome, ProducerLeaseId, TransferPeer,
};

/// A consumer's request to open a lease. The layout fields describe the consumer's pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    pub(crate) consumer: TransferPeer,
    pub(crate) lease_id: ConsumerLeaseId,
    pub(crate) producer: TransferPeer,
    pub(crate) request: RequestId,
    /// Increases with each retry of the request. A later attempt's lease replaces an earlier one's.
    pub(crate) attempt: AttemptId,
    pub(crate) layout_digest: u64,
    pub(crate) block_bytes: u64,
    /// Each choice of a request has its own lease; `None` is for the prompt that they share.
    pub(crate) choice: Option<u32>,
    /// `None` if the engine does not report its layout.
    pub(crate) kv_layout: Option<KvLayout>,
    /// See [`starling_engine::LoadedModel::numerics_digest`]. `None` if the consumer cannot
    /// convert between dimension orders.
    pub(crate) numerics_digest: Option<u64>,
}

/// Why a lease was rejected. The consumer falls back to recomputation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaseRejection {
    /// The request addresses another worker or incarnation.
    #[error("lease is for {}/{:?}, but this is {}/{:?}", .requested.worker, .requested.incarnation, .local.worker, .local.incarnation)]
    StaleIncarnation {
        local: TransferPeer,
        requested: TransferPeer,
    },
    /// The KV layouts are incompatible.
    #[error(
        "KV layout mismatch (local {local:016x}, {local_bytes} bytes per block; remote {remote:016x}, {remote_bytes} bytes per block){}",
        describe_mismatches(.fields.as_deref())
    )]
    LayoutMismatch {
        /// The producer's layout digest.
        local: u64,
        local_bytes: u64,
        /// The consumer's layout digest.
        remote: u64,
        remote_bytes: u64,
        /// The differing fields; `None` if either layout is unknown.
        fields: Option<Vec<LayoutMismatch>>,
    },
    /// The same or a later attempt already holds a lease.
    #[error("attempt {newest} of this request already holds a lease")]
    StaleAttempt { newest: AttemptId },
    /// The total or per-peer limit is reached.
    #[error("limit of {limit} open KV leases reached")]
    TooManyLeases { limit: usize },
}

fn describe_mismatches(fields: Option<&[LayoutMismatch]>) -> String {
    match fields {
        None => String::new(),
        Some([]) => ": same layout, different numerics".to_owned(),
        Some(fields) => format!(": {}", fields.iter().join("; ")),
    }
}

/// An operation that the consumer sends on an open lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseOp {
    /// Extends the lease.
    Renew,
    /// Closes the lease after all blocks were received.
    Complete,
    /// Closes the lease early.
    Abort,
    /// Extends the lease and makes the producer stop a migrating sequence, so that the consumer can
    /// resume it.
    Cutover,
}

/// An action for the transfer agent to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProducerEffect {
    /// Unpin blocks.
    Release {
        lease_id: ProducerLeaseId,
        /// One entry per pin.
        block_ids: Vec<BlockId>,
    },
    /// Stop serving the lease and notify the consumer.
    Ended {
        lease_id: ProducerLeaseId,
        consumer_id: ConsumerLeaseId,
        outcome: LeaseOutcome,
    },
}

#[derive(Debug)]
struct LeaseState {
    request: LeaseRequest,
    pins: Vec<BlockId>,
    expires_at: Duration,
}

/// The producer leases of one KV pool.
#[derive(Debug)]
pub(crate) struct ProducerCore {
    peer_id: TransferPeer,
    layout_digest: u64,
    block_bytes: u64,
    kv_layout: Option<KvLayout>,
    numerics_digest: Option<u64>,
    limits: LeaseLimits,
    next_id: u64,
    leases: BTreeMap<ProducerLeaseId, LeaseState>,
}

impl ProducerCore {
    pub(crate) fn new(
        peer_id: TransferPeer,
        layout_digest: u64,
        block_bytes: u64,
        limits: LeaseLimits,
    ) -> Self {
        Self {
            peer_id,
            layout_digest,
            block_bytes,
            kv_layout: None,
            numerics_digest: None,
            limits,
            next_id: 0,
            leases: BTreeMap::new(),
        }
    }

    /// Sets the layout details used to allow conversion and to describe mismatches.
    #[must_use]
    pub(crate) fn with_layout(
        self,
        kv_layout: Option<KvLayout>,
        numerics_digest: Option<u64>,
    ) -> Self {
        Self {
            kv_layout,
            numerics_digest,
            ..self
        }
    }

    /// Returns whether the two pools differ only in dimension order.
    fn consumer_can_convert(&self, request: &LeaseRequest) -> bool {
        let same_numerics = self.numerics_digest.is_some()
            && self.numerics_digest == request.numerics_digest
            && self.block_bytes == request.block_bytes;
        let layouts = self.kv_layout.as_ref().zip(request.kv_layout.as_ref());
        same_numerics && layouts.is_some_and(|(local, remote)| remote.differs_only_in_order(local))
    }

    /// Opens a lease, superseding any earlier attempt of the same request. A rejection changes no
    /// state.
    pub(crate) fn open(
        &mut self,
        now: Duration,
        request: LeaseRequest,
    ) -> Result<(ProducerLeaseId, Vec<ProducerEffect>), LeaseRejection> {
        if request.producer != self.peer_id {
            return Err(LeaseRejection::StaleIncarnation {
                local: self.peer_id.clone(),
                requested: request.producer,
            });
        }

        let same_layout =
            self.layout_digest == request.layout_digest && self.block_bytes == request.block_bytes;
        if !same_layout && !self.consumer_can_convert(&request) {
            let layouts = self.kv_layout.zip(request.kv_layout);
            return Err(LeaseRejection::LayoutMismatch {
                local: self.layout_digest,
                local_bytes: self.block_bytes,
                remote: request.layout_digest,
                remote_bytes: request.block_bytes,
                fields: layouts.map(|(local, remote)| local.mismatches(&remote)),
            });
        }

        let peer_leases = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.request.consumer == request.consumer);
        let existing = peer_leases.clone().find(|(_, lease)| {
            lease.request.request == request.request && lease.request.choice == request.choice
        });

        let effects = if let Some((&id, lease)) = existing {
            let newest = lease.request.attempt;
            if newest >= request.attempt {
                return Err(LeaseRejection::StaleAttempt { newest });
            }
            self.close(id, LeaseOutcome::Superseded)
        } else {
            for (open, limit) in [
                (self.leases.len(), self.limits.max_leases),
                (peer_leases.count(), self.limits.max_leases_per_peer),
            ] {
                if open >= limit {
                    return Err(LeaseRejection::TooManyLeases { limit });
                }
            }
            Vec::new()
        };

        self.next_id += 1;
        let lease_id = ProducerLeaseId(self.next_id);
        let lease = LeaseState {
            request,
            pins: Vec::new(),
            expires_at: now + self.limits.ttl,
        };
        self.leases.insert(lease_id, lease);
        Ok((lease_id, effects))
    }

    /// Adds pinned blocks to a lease, or releases them immediately if the lease has ended.
    pub(crate) fn add_pins(
        &mut self,
        lease_id: ProducerLeaseId,
        block_ids: &[BlockId],
    ) -> Vec<ProducerEffect> {
        match self.leases.get_mut(&lease_id) {
            Some(lease) => {
                lease.pins.extend_from_slice(block_ids);
                Vec::new()
            }
            None => vec![ProducerEffect::Release {
                lease_id,
                block_ids: block_ids.to_vec(),
            }],
        }
    }

    /// Applies a consumer's operation. Fails without effect if the lease is closed or belongs to
    /// another attempt.
    pub(crate) fn apply_op(
        &mut self,
        now: Duration,
        lease_id: ProducerLeaseId,
        attempt: AttemptId,
        op: LeaseOp,
    ) -> Result<Vec<ProducerEffect>, LeaseClosed> {
        let lease = self
            .leases
            .get_mut(&lease_id)
            .filter(|lease| lease.request.attempt == attempt)
            .ok_or(LeaseClosed)?;
        if lease.expires_at <= now {
            return Ok(self.close(lease_id, LeaseOutcome::Expired));
        }
        match op {
            LeaseOp::Renew | LeaseOp::Cutover => {
                lease.expires_at = now + self.limits.ttl;
                Ok(Vec::new())
            }
            LeaseOp::Complete => Ok(self.close(lease_id, LeaseOutcome::Complete)),
            LeaseOp::Abort => Ok(self.close(lease_id, LeaseOutcome::Aborted)),
        }
    }

    /// Ends a lease and releases its pins.
    pub(crate) fn close(
        &mut self,
        lease_id: ProducerLeaseId,
        outcome: LeaseOutcome,
    ) -> Vec<ProducerEffect> {
        let Some(lease) = self.leases.remove(&lease_id) else {
            return Vec::new();
        };
        let mut effects = vec![ProducerEffect::Ended {
            lease_id,
            consumer_id: lease.request.lease_id,
            outcome,
        }];
        if !lease.pins.is_empty() {
            effects.push(ProducerEffect::Release {
                lease_id,
                block_ids: lease.pins,
            });
        }
        effects
    }

    /// Expires overdue leases.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<ProducerEffect> {
        let expired = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.expires_at <= now)
            .map(|(id, _)| *id);
        let expired: Vec<ProducerLeaseId> = expired.collect();
        expired
            .into_iter()
            .flat_map(|lease_id| self.close(lease_id, LeaseOutcome::Expired))
            .collect()
    }

    pub(crate) fn num_leases(&self) -> usize {
        self.leases.len()
    }

    #[cfg(test)]
    pub(crate) fn num_pinned_blocks(&self) -> usize {
        self.leases.values().map(|lease| lease.pins.len()).sum()
    }
}
