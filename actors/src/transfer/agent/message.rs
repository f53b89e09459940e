//! Messages to and from the transfer agent.
//!
//! The mailbox is bounded by its senders. A lease holds a permit from its open message until its close message is
//! handled, and awaits each reply before sending the next request. Transfers and connection attempts are started by
//! the agent itself and report only their outcome.

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use ractor::RpcReplyPort;
use starling_cluster::transport::stream::Fault;
use starling_ids::AttemptId;
use starling_kv::layout::KvLayout;
use starling_kv_transport::Descriptor;
use starling_kv_transport::GrantToken;
use starling_kv_transport::HostId;
use starling_kv_transport::RegionId;
use starling_kv_transport::Session;
use starling_kv_transport::TransferError;
use tokio::sync::OwnedSemaphorePermit;

use crate::engine_handle::blocks::Blocks;
use crate::transfer::lease::End;
use crate::transfer::lease::Granted;
use crate::transfer::lease::HolderTicket;
use crate::transfer::lease::TakerTicket;
use crate::transfer::lease::consumer::Piece;
use crate::transfer::lease::consumer::Wanted;
use crate::transfer::lease::producer::Asked;
use crate::transfer::lease::producer::Word;
use super::connector::KvFace;
use super::lease_guards::ConsumerLease;
use super::lease_guards::ProducerLease;

/// Identifies a lease table. IDs are never reused, so messages from before an agent restart match no table.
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
    OpenProducer {
        kv: Arc<KvFace>,
        request: Box<Asked>,
        permit: OwnedSemaphorePermit,
        reply: RpcReplyPort<Result<ProducerLease, Fault>>,
    },
    /// Updates a producer lease.
    Producer { table: TableId, ticket: HolderTicket, op: ProducerOp },
    /// Opens a lease that pulls a peer's blocks into `reserved`.
    OpenConsumer {
        kv: Arc<KvFace>,
        wanted: Wanted,
        reserved: Blocks,
        permit: OwnedSemaphorePermit,
        reply: RpcReplyPort<ConsumerLease>,
    },
    /// Updates a consumer lease.
    Consumer { table: TableId, ticket: TakerTicket, op: ConsumerOp },
    /// Returns the cached session to a peer's KV pool, or connects in the background.
    Connect { peer: Box<Descriptor>, reply: RpcReplyPort<Result<Arc<Session>, TransferError>> },
    /// Caches a new session.
    Connected { region: RegionId, session: Arc<Session> },
    /// Evicts a failed session, so that the next lease reconnects.
    SessionFailed { host: HostId, region: RegionId },
    /// Expires leases and grants, and schedules renewals.
    Sweep,
    /// Returns the number of producer and consumer leases.
    #[cfg(test)]
    CountLeases(std::sync::mpsc::SyncSender<(usize, usize)>),
}

impl ractor::Message for AgentMsg {}

/// An operation on a producer lease. On failure the reply port is dropped.
pub(crate) enum ProducerOp {
    /// Grants read access to blocks and keeps them pinned until the lease ends.
    Grant { pins: Blocks, reply: RpcReplyPort<GrantToken> },
    /// Applies a renewal, cutover, completion or abort sent by the consumer.
    Apply { attempt: AttemptId, op: Word, reply: RpcReplyPort<()> },
    /// Revokes the grants and unpins the blocks.
    Close { end: End, _permit: OwnedSemaphorePermit },
}

/// An operation on a consumer lease. On failure the reply port is dropped.
pub(crate) enum ConsumerOp {
    /// Records that the producer accepted the lease.
    Accepted { remote: HolderTicket, route: Way, reply: RpcReplyPort<()> },
    /// Queues granted blocks for transfer.
    Granted { remote: HolderTicket, grant: GrantToken, blocks: Vec<Granted>, reply: RpcReplyPort<()> },
    /// Extends the lease after a heartbeat from the producer.
    Heartbeat { reply: RpcReplyPort<()> },
    /// Records the result of a transfer that no longer accesses its blocks.
    TransferFinished { pieces: Vec<Piece>, result: Result<(), End> },
    /// Cancels outstanding transfers. The lease settles when the last one has finished.
    Close { end: End, _permit: OwnedSemaphorePermit },
}

/// What a taker's task is told of its ticket.
#[derive(Debug)]
pub(crate) enum News {
    /// Tell the holder that it is still wanted.
    Renew,
    /// It is over; what is under way comes back first.
    Ended,
    /// Nothing is under way any more.
    Settled {
        /// How it ended.
        end: End,
        /// What came, from the first wanted block on.
        ready: Blocks,
    },
}

/// How a ticket's blocks come.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    pub(crate) session: Arc<Session>,
    pub(crate) region: RegionId,
    /// Their layout there, when it has another order.
    pub(crate) order: Option<KvLayout>,
}
