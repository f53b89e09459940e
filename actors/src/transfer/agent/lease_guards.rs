//! Guards for leases owned by the transfer agent. Dropping a guard closes its lease.

use std::sync::Arc;

use ractor::RpcReplyPort;
use starling_kv_transport::Descriptor;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc;
use tokio::sync::watch;

use crate::transfer::lease::End;
use crate::transfer::lease::HolderTicket;
use crate::transfer::lease::NotOpen;
use crate::transfer::lease::TakerTicket;
use super::connector::AgentShared;
use super::message::AgentMsg;
use super::message::ConsumerOp;
use super::message::News;
use super::message::ProducerOp;
use super::message::TableId;

/// A lease under which a peer reads local blocks.
pub(crate) struct ProducerLease {
    pub(crate) ticket: HolderTicket,
    /// Address of the local KV pool.
    pub(crate) memory: Descriptor,
    pub(super) end: watch::Receiver<Option<End>>,
    pub(super) agent: Arc<AgentShared>,
    pub(super) table: TableId,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl ProducerLease {
    /// Resolves when the agent ends the lease.
    pub(crate) async fn ended(&self) -> End {
        self.end.clone().wait_for(Option::is_some).await.ok().and_then(|end| *end).unwrap_or(End::Broken)
    }

    /// Sends an operation to the agent and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(&self, op: impl FnOnce(RpcReplyPort<T>) -> ProducerOp) -> Result<T, NotOpen> {
        self.agent.call(|reply| self.message(op(reply))).await.map_err(|_| NotOpen)
    }

    /// Closes the lease. Later calls have no effect.
    pub(crate) fn close(&mut self, end: End) {
        if let Some(permit) = self.permit.take() {
            self.agent.cast(self.message(ProducerOp::Close { end, _permit: permit }));
        }
    }

    fn message(&self, op: ProducerOp) -> AgentMsg {
        AgentMsg::Producer { table: self.table, ticket: self.ticket, op }
    }
}

impl Drop for ProducerLease {
    fn drop(&mut self) {
        self.close(End::PeerGone);
    }
}

/// A lease under which a peer's blocks are pulled into the local pool.
pub(crate) struct ConsumerLease {
    pub(crate) ticket: TakerTicket,
    pub(crate) events: mpsc::Receiver<News>,
    /// Number of leading blocks received and verified.
    pub(crate) progress: watch::Receiver<usize>,
    pub(super) agent: Arc<AgentShared>,
    pub(super) table: TableId,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl ConsumerLease {
    /// Sends an operation to the agent and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(&self, op: impl FnOnce(RpcReplyPort<T>) -> ConsumerOp) -> Result<T, NotOpen> {
        self.agent.call(|reply| self.message(op(reply))).await.map_err(|_| NotOpen)
    }

    /// Closes the lease. Later calls have no effect.
    pub(crate) fn close(&mut self, end: End) {
        if let Some(permit) = self.permit.take() {
            self.agent.cast(self.message(ConsumerOp::Close { end, _permit: permit }));
        }
    }

    fn message(&self, op: ConsumerOp) -> AgentMsg {
        AgentMsg::Consumer { table: self.table, ticket: self.ticket, op }
    }
}

impl Drop for ConsumerLease {
    fn drop(&mut self) {
        self.close(End::Aborted);
    }
}
