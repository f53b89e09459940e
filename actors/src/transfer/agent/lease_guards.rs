//! Guards for the transfer agent's leases, which keep KV blocks pinned or reserved during a
//! transfer. Dropping a guard closes its lease.

use std::sync::Arc;

use ractor::RpcReplyPort;
use starling_kv_transport::RegionDescriptor;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};

use super::message::{AgentMsg, ConsumerOp, LeaseEvent, ProducerOp, TableId};
use super::pool_handle::TransferAgentHandle;
use crate::transfer::lease::{ConsumerLeaseId, LeaseClosed, LeaseOutcome, ProducerLeaseId};

/// A lease under which a peer reads local blocks.
pub(crate) struct ProducerLease {
    pub(crate) lease_id: ProducerLeaseId,
    /// Address of the local KV pool.
    pub(crate) memory: RegionDescriptor,
    pub(super) outcome: watch::Receiver<Option<LeaseOutcome>>,
    pub(super) agent: Arc<TransferAgentHandle>,
    pub(super) table: TableId,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl ProducerLease {
    /// Resolves when the agent ends the lease.
    pub(crate) async fn ended(&self) -> LeaseOutcome {
        let mut outcome = self.outcome.clone();
        match outcome.wait_for(Option::is_some).await.as_deref() {
            Ok(&Some(outcome)) => outcome,
            _ => LeaseOutcome::Failed,
        }
    }

    /// Sends an operation to the agent and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        op: impl FnOnce(RpcReplyPort<T>) -> ProducerOp,
    ) -> Result<T, LeaseClosed> {
        self.agent
            .call(|reply| self.message(op(reply)))
            .await
            .map_err(|_| LeaseClosed)
    }

    /// Closes the lease. Later calls have no effect.
    pub(crate) fn close(&mut self, outcome: LeaseOutcome) {
        if let Some(permit) = self.permit.take() {
            self.agent.cast(self.message(ProducerOp::Close {
                outcome,
                _permit: permit,
            }));
        }
    }

    fn message(&self, op: ProducerOp) -> AgentMsg {
        AgentMsg::Producer {
            table: self.table,
            lease_id: self.lease_id,
            op,
        }
    }
}

impl Drop for ProducerLease {
    fn drop(&mut self) {
        self.close(LeaseOutcome::PeerLost);
    }
}

/// A lease under which a peer's blocks are pulled into the local pool.
pub(crate) struct ConsumerLease {
    pub(crate) lease_id: ConsumerLeaseId,
    pub(crate) events: mpsc::Receiver<LeaseEvent>,
    /// Number of leading blocks received and verified.
    pub(crate) progress: watch::Receiver<usize>,
    pub(super) agent: Arc<TransferAgentHandle>,
    pub(super) table: TableId,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl ConsumerLease {
    /// Sends an operation to the agent and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        op: impl FnOnce(RpcReplyPort<T>) -> ConsumerOp,
    ) -> Result<T, LeaseClosed> {
        self.agent
            .call(|reply| self.message(op(reply)))
            .await
            .map_err(|_| LeaseClosed)
    }

    /// Closes the lease. Later calls have no effect.
    pub(crate) fn close(&mut self, outcome: LeaseOutcome) {
        if let Some(permit) = self.permit.take() {
            self.agent.cast(self.message(ConsumerOp::Close {
                outcome,
                _permit: permit,
            }));
        }
    }

    fn message(&self, op: ConsumerOp) -> AgentMsg {
        AgentMsg::Consumer {
            table: self.table,
            lease_id: self.lease_id,
            op,
        }
    }
}

impl Drop for ConsumerLease {
    fn drop(&mut self) {
        self.close(LeaseOutcome::Aborted);
    }
}
