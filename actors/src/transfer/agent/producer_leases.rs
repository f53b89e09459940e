//! Tracks the outbound KV transfers of one pool. Each has a producer lease, which keeps its blocks
//! pinned, and grants: access tokens that let the peer read those blocks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_engine::backend::BlockId;
use starling_kv_transport::{Grant, GrantTable, GrantToken, RegionDescriptor, RegionId};
use starling_metrics::Metric;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::lease_guards::ProducerLease;
use super::message::{ProducerOp, TableId};
use super::pool_handle::KvPoolHandle;
use crate::engine_handle::block_guards::BlockGuard;
use crate::transfer::lease::producer::{
    LeaseRejection, LeaseRequest, ProducerCore, ProducerEffect,
};
use crate::transfer::lease::{LeaseLimits, LeaseOutcome, ProducerLeaseId};

/// How often revoked grants are checked for remaining readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(2);

struct Entry {
    region: RegionId,
    tokens: Vec<GrantToken>,
    outcome: watch::Sender<Option<LeaseOutcome>>,
}

/// Drives a [`ProducerCore`] and performs its effects. Dropping the table ends its leases.
pub(super) struct ProducerLeases {
    id: TableId,
    pub(super) kv: Arc<KvPoolHandle>,
    grants: Arc<GrantTable>,
    leases: ProducerCore,
    entries: HashMap<ProducerLeaseId, Entry>,
}

impl ProducerLeases {
    pub(super) fn new(id: TableId, kv: Arc<KvPoolHandle>, grants: Arc<GrantTable>) -> Self {
        let leases = ProducerCore::new(
            kv.peer_id.clone(),
            kv.pool.layout_digest,
            kv.pool.memory.block_bytes,
            LeaseLimits::default(),
        )
        .with_layout(kv.pool.kv_layout, kv.pool.numerics_digest);
        Self {
            id,
            kv,
            grants,
            leases,
            entries: HashMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.leases.num_leases()
    }

    pub(super) fn open(
        &mut self,
        now: Duration,
        request: LeaseRequest,
        memory: RegionDescriptor,
        permit: OwnedSemaphorePermit,
    ) -> Result<ProducerLease, RpcError> {
        let (lease_id, effects) = self.leases.open(now, request).map_err(rejection_to_error)?;

        let (sender, outcome) = watch::channel(None);
        let entry = Entry {
            region: memory.region,
            tokens: Vec::new(),
            outcome: sender,
        };
        self.entries.insert(lease_id, entry);
        metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => "producer").increment(1.0);
        self.apply(effects);

        Ok(ProducerLease {
            lease_id,
            memory,
            outcome,
            agent: self.kv.agent.clone(),
            table: self.id,
            permit: Some(permit),
        })
    }

    pub(super) fn handle(&mut self, now: Duration, lease_id: ProducerLeaseId, op: ProducerOp) {
        match op {
            ProducerOp::Grant { pins, reply } => {
                let Some(token) = self.issue_grant(lease_id, pins.block_ids()) else {
                    return;
                };
                let effects = self.leases.add_pins(lease_id, &pins.into_block_ids());
                self.apply(effects);
                reply.send(token).ok();
            }
            ProducerOp::Apply { attempt, op, reply } => {
                let Ok(effects) = self.leases.apply_op(now, lease_id, attempt, op) else {
                    return;
                };
                self.apply(effects);
                self.renew_grants(lease_id);
                reply.send(()).ok();
            }
            ProducerOp::Close { outcome, .. } => self.close(lease_id, outcome),
        }
    }

    pub(super) fn sweep(&mut self, now: Duration) {
        let effects = self.leases.tick(now);
        self.apply(effects);
    }

    fn close(&mut self, lease_id: ProducerLeaseId, outcome: LeaseOutcome) {
        let effects = self.leases.close(lease_id, outcome);
        self.apply(effects);
    }

    fn issue_grant(
        &mut self,
        lease_id: ProducerLeaseId,
        block_ids: &[BlockId],
    ) -> Option<GrantToken> {
        let entry = self.entries.get_mut(&lease_id)?;
        let bytes = self.kv.pool.memory.block_bytes;
        let offsets = block_ids
            .iter()
            .map(|block_id| u64::from(block_id.0) * bytes);
        let token = GrantToken(rand::random());
        let grant = Grant {
            token,
            region: entry.region,
            ranges: offsets.map(|start| start..start + bytes).collect(),
            expires: Instant::now() + LeaseLimits::default().ttl,
        };
        self.grants.issue(grant).ok()?;
        entry.tokens.push(token);
        Some(token)
    }

    fn renew_grants(&self, lease_id: ProducerLeaseId) {
        let Some(entry) = self.entries.get(&lease_id) else {
            return;
        };
        let now = Instant::now();
        for token in &entry.tokens {
            self.grants
                .renew(*token, now + LeaseLimits::default().ttl, now);
        }
    }

    fn apply(&mut self, effects: Vec<ProducerEffect>) {
        // Revoked grants with reads still in progress. `Ended` fills this in for the same lease's
        // `Release`, which directly follows it.
        let mut in_use = Vec::new();
        for effect in effects {
            match effect {
                ProducerEffect::Ended {
                    lease_id, outcome, ..
                } => {
                    let Some(entry) = self.entries.remove(&lease_id) else {
                        continue;
                    };

                    metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => "producer")
                        .decrement(1.0);
                    metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "producer", "outcome" => outcome.label()).increment(1);

                    in_use = entry.tokens;
                    in_use.retain(|token| self.grants.revoke(*token) > 0);
                    entry.outcome.send_replace(Some(outcome));
                }
                ProducerEffect::Release { block_ids, .. } => {
                    self.unpin(block_ids, std::mem::take(&mut in_use))
                }
            }
        }
    }

    /// Unpins blocks once the reads under the revoked grants `in_use` have finished, waiting at
    /// most one lease TTL. Giving up then is safe: the peer discards data that arrives after its
    /// lease has expired, and also verifies checksums.
    fn unpin(&self, block_ids: Vec<BlockId>, in_use: Vec<GrantToken>) {
        let pins = BlockGuard::new(block_ids, &self.kv.engine.release_queue);
        if in_use.is_empty() {
            return;
        }
        let grants = self.grants.clone();
        let deadline = Instant::now() + LeaseLimits::default().ttl;
        // The worker owns this task, so the wait survives an agent restart.
        self.kv.engine.tasks.spawn(async move {
            while in_use.iter().any(|token| grants.in_flight(*token) > 0)
                && Instant::now() < deadline
            {
                tokio::time::sleep(READER_POLL_INTERVAL).await;
            }
            drop(pins);
        });
    }
}

impl Drop for ProducerLeases {
    fn drop(&mut self) {
        for lease_id in self.entries.keys().copied().collect::<Vec<_>>() {
            self.close(lease_id, LeaseOutcome::Failed);
        }
    }
}

fn rejection_to_error(rejection: LeaseRejection) -> RpcError {
    let kind = match rejection {
        LeaseRejection::StaleIncarnation { .. } => {
            metrics::counter!(Metric::StaleIncarnationRejected.name()).increment(1);
            RpcErrorKind::StaleIncarnation
        }
        LeaseRejection::StaleAttempt { .. } => RpcErrorKind::StaleIncarnation,
        LeaseRejection::LayoutMismatch { .. } => RpcErrorKind::Invalid,
        LeaseRejection::TooManyLeases { .. } => RpcErrorKind::Overloaded,
    };
    RpcError::new(kind, rejection.to_string())
}
