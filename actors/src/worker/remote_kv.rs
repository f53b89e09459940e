//! Requests that pull KV blocks from another worker before they are submitted to the engine.
//!
//! The client's stream is accepted before the pull, so it is too late to reject such a request as
//! overloaded. A full engine queue is reported as `Unavailable`, which makes the client fail over.

use std::ops::Range;
use std::sync::Arc;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_engine::SubmitError;
use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::{HashSeed, block_hashes};
use starling_protocol::generate::GenerateSpec;
use tokio::sync::mpsc;

use super::context::WorkerContext;
use super::errors::{admission_error, restarting};
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::handle::EngineHandle;
use crate::engine_handle::mailbox::MailboxError;
use crate::engine_handle::request::{AdmissionReceiver, EngineRequestId, RequestOutput};
use crate::transfer::{KvPoolHandle, PullRequest, Purpose, TransferPeer};

/// A request that starts with a remote prefill, a prefix pull or a migration.
pub(crate) struct RemoteKvRequest {
    pub(super) worker: Arc<WorkerContext>,
    pub(super) kv: Arc<KvPoolHandle>,
    pub(super) spec: GenerateSpec,
    pub(super) context: Context,
    pub(super) seed: HashSeed,
    pub(super) key: EngineRequestId,
    pub(super) outbox: mpsc::Sender<RequestOutput>,
}

impl RemoteKvRequest {
    pub(super) fn block_hashes(&self, tokens: &[TokenId]) -> Vec<BlockHash> {
        let block_size = self.worker.model.card().block_size as usize;
        block_hashes(self.seed, tokens, block_size)
    }

    /// Describes a pull of `blocks` for the first choice, without a deadline.
    pub(super) fn pull_from(
        &self,
        source: TransferPeer,
        purpose: Purpose,
        blocks: Range<usize>,
    ) -> PullRequest<'_> {
        PullRequest {
            kv: &self.kv,
            source,
            purpose,
            spec: &self.spec,
            context: &self.context,
            first_block: blocks.start,
            max_blocks: blocks.end,
            choice: Some(0),
            deadline: None,
        }
    }
}

pub(super) fn send_command(engine: &EngineHandle, command: EngineCommand) -> Result<(), RpcError> {
    match engine.mailbox.try_send(command) {
        Ok(()) => Ok(()),
        Err(MailboxError::Full) => Err(RpcError::unavailable("engine command queue is full")),
        Err(MailboxError::Stopped) => Err(restarting()),
    }
}

pub(super) async fn wait_for_admission(admission: AdmissionReceiver) -> Result<(), RpcError> {
    match admission.await.map_err(|_| restarting())? {
        Ok(_) => Ok(()),
        Err(error @ SubmitError::QueueFull { .. }) => Err(RpcError::unavailable(error.to_string())),
        Err(error) => Err(admission_error(&error)),
    }
}
