//! I/O-free state machines for KV transfer leases. A lease holds a transfer's blocks on both
//! workers and expires unless renewed.
//!
//! The [`producer`] pins blocks. The [`consumer`] reserves destination blocks and schedules
//! transfers by [`deficit_round_robin`]. Both take the current time as an argument and return
//! effects for the agent to perform.
//!
//! Invariants:
//! - Every lease ends, at the latest by expiry, and then releases all its blocks.
//! - A reserved block is released only after the transport has stopped writing to it.

pub(crate) mod consumer;
mod deficit_round_robin;
pub(crate) mod producer;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, WorkerId};
use starling_kv::pool::BlockId;

/// Identifies a lease on the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ProducerLeaseId(pub u64);

/// Identifies a lease on the consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ConsumerLeaseId(pub u64);

/// A worker and its node's incarnation, which changes when the node restarts.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TransferPeer {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
}

/// A block that stays pinned and readable until its lease ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantedBlock {
    /// Zero-based block index in the sequence.
    pub(crate) index: u32,
    /// Block ID in the producer's pool.
    pub(crate) block_id: BlockId,
    /// xxh3-64 of the block's bytes. `None` for a block that contains its own checksum.
    pub(crate) checksum: Option<u64>,
}

/// How a lease ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum LeaseOutcome {
    /// All granted blocks were received.
    Complete,
    /// The producer's engine did not provide all blocks.
    Incomplete,
    /// One side canceled the lease.
    Aborted,
    /// The lease was not renewed in time.
    Expired,
    /// The peer disconnected or is unreachable.
    PeerLost,
    /// A retry of the same request opened a new lease.
    Superseded,
    /// A block failed checksum verification.
    Corrupt,
    /// A transport, the engine or the agent failed.
    Failed,
    /// The transfer exceeded its deadline, which is based on the estimated local prefill time.
    #[strum(serialize = "timeout")]
    TimedOut,
}

impl LeaseOutcome {
    /// Returns the metric label value.
    pub(crate) fn label(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseLimits {
    /// How long a lease lasts after the peer's last message.
    pub(crate) ttl: Duration,
    pub(crate) max_leases: usize,
    pub(crate) max_leases_per_peer: usize,
    /// Concurrent transfers from one producer.
    pub(crate) max_inflight_per_peer: usize,
    /// Deficit round robin quantum in bytes.
    pub(crate) quantum: u64,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(2),
            max_leases: 1_024,
            max_leases_per_peer: 128,
            max_inflight_per_peer: 2,
            quantum: 8 << 20,
        }
    }
}

/// An operation was ignored because its lease is closed or belongs to another attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("lease is closed or was superseded by a later attempt")]
pub(crate) struct LeaseClosed;
