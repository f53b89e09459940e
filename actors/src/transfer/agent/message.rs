//! Messages to and from the KV transfer agent.
//!
//! A lease keeps a transfer's blocks pinned on the sending worker (producer) and reserved on the
//! receiving worker (consumer). A grant is an access token for reading some of those blocks.
//!
//! The mailbox is bounded by its senders. Each lease's task holds a semaphore permit from its open
//! message until its close message is handled, and awaits each reply before sending the next
//! request. Transfers are started by the agent itself and report only their outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ractor::RpcReplyPort;
use starling_cluster::transport::stream::RpcError;
use starling_ids::AttemptId;
use starling_kv_transport::{GrantToken, RegionDescriptor, RegionId, Session, TransferError};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::layout_conversion::LayoutConversion;
use super::lease_guards::{ConsumerLease, ProducerLease};
use super::pool_handle::KvPoolHandle;
use super::sessions::ConnectResult;
use crate::engine_handle::block_guards::BlockGuard;
use crate::transfer::lease::consumer::{BlockCopy, ConsumerLeaseSpec};
use crate::transfer::lease::producer::{LeaseOp, LeaseRequest};
use crate::transfer::lease::{
    ConsumerLeaseId, GrantedBlock, LeaseOutcome, ProducerLeaseId, TransferPeer,
};

/// Identifies the table of one KV pool's producer or consumer leases. IDs are never reused, so
/// messages from before an agent restart match no table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct TableId(u64);

impl TableId {
    pub(super) fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

pub(crate) enum AgentMsg {
    /// Opens a lease on local blocks for a peer.
    OpenProducer(OpenProducer),
    /// Reports that registering a local pool with the transports has finished, so the leases
    /// waiting for it can be opened.
    PoolRegistered {
        kv: Arc<KvPoolHandle>,
        result: Result<RegionId, TransferError>,
    },
    /// Updates a producer lease.
    Producer {
        table: TableId,
        lease_id: ProducerLeaseId,
        op: ProducerOp,
    },
    /// Opens a lease that pulls a peer's blocks into `reserved`.
    OpenConsumer {
        kv: Arc<KvPoolHandle>,
        spec: ConsumerLeaseSpec,
        reserved: BlockGuard,
        permit: OwnedSemaphorePermit,
        reply: RpcReplyPort<ConsumerLease>,
    },
    /// Updates a consumer lease.
    Consumer {
        table: TableId,
        lease_id: ConsumerLeaseId,
        op: ConsumerOp,
    },
    /// Returns the attempt to connect to a peer's KV pool, which all callers share.
    Connect {
        peer: TransferPeer,
        pool: Box<RegionDescriptor>,
        reply: RpcReplyPort<watch::Receiver<ConnectResult>>,
    },
    /// Evicts a failed session, so that the next lease reconnects.
    SessionFailed(Arc<Session>),
    /// Timer, rearmed when handled: expires leases and grants, schedules renewals and drops the
    /// sessions of dead peers.
    Sweep,
    /// Returns the number of producer and consumer leases.
    #[cfg(test)]
    CountLeases(std::sync::mpsc::SyncSender<(usize, usize)>),
}

impl ractor::Message for AgentMsg {}

pub(crate) struct OpenProducer {
    pub(super) kv: Arc<KvPoolHandle>,
    pub(super) request: Box<LeaseRequest>,
    pub(super) permit: OwnedSemaphorePermit,
    pub(super) reply: RpcReplyPort<Result<ProducerLease, RpcError>>,
}

/// An operation on a producer lease. On failure the reply port is dropped.
pub(crate) enum ProducerOp {
    /// Grants read access to blocks and keeps them pinned until the lease ends.
    Grant {
        pins: BlockGuard,
        reply: RpcReplyPort<GrantToken>,
    },
    /// Applies a renewal, cutover, completion or abort sent by the consumer.
    Apply {
        attempt: AttemptId,
        op: LeaseOp,
        reply: RpcReplyPort<()>,
    },
    /// Revokes the grants and unpins the blocks.
    Close {
        outcome: LeaseOutcome,
        _permit: OwnedSemaphorePermit,
    },
}

/// An operation on a consumer lease. On failure the reply port is dropped.
pub(crate) enum ConsumerOp {
    /// Records that the producer accepted the lease.
    Accepted {
        remote: ProducerLeaseId,
        route: TransferRoute,
        reply: RpcReplyPort<()>,
    },
    /// Queues granted blocks for transfer.
    Granted {
        remote: ProducerLeaseId,
        grant: GrantToken,
        blocks: Vec<GrantedBlock>,
        reply: RpcReplyPort<()>,
    },
    /// Extends the lease after a heartbeat from the producer.
    Heartbeat { reply: RpcReplyPort<()> },
    /// Records the result of a transfer that no longer accesses its blocks.
    TransferFinished {
        copies: Vec<BlockCopy>,
        result: Result<(), LeaseOutcome>,
    },
    /// Cancels outstanding transfers. [`LeaseEvent::Settled`] follows when the last one has
    /// finished.
    Close {
        outcome: LeaseOutcome,
        _permit: OwnedSemaphorePermit,
    },
}

/// An event from the agent to a consumer task.
#[derive(Debug)]
pub(crate) enum LeaseEvent {
    /// A renewal must be sent to the producer.
    Renew,
    /// The lease has ended. `Settled` follows once in-flight transfers finish.
    Ended,
    /// No transfer accesses the blocks any more.
    Settled {
        outcome: LeaseOutcome,
        /// Contiguous verified blocks, starting at the first requested one.
        received: BlockGuard,
    },
}

/// The transport session and remote pool that a lease reads from.
#[derive(Debug, Clone)]
pub(crate) struct TransferRoute {
    pub(crate) session: Arc<Session>,
    pub(crate) region: RegionId,
    /// Set if the producer's dimension order differs from the local one.
    pub(crate) conversion: Option<LayoutConversion>,
}
