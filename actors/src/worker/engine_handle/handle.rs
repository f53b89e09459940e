//! How a worker's tasks reach its engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::Context;
use starling_engine::DisaggPhase;
use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::HashSeed;
use starling_kv::offload::OffloadStats;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::load::LoadReport;
use tokio::sync::{mpsc, oneshot, watch};

use super::block_guards::BlockGuard;
use super::command::{BlockReservation, EngineCommand, PinRequest, ReserveRequest};
use super::mailbox::{Mailbox, MailboxError};
use super::request::{EngineRequest, EngineRequestId, RequestOutput};
use super::response_streams::ResponseStreams;
use crate::worker::engine_handle::kv_cache_stats::InventorySummary;

/// Handle to a running engine. Each worker restart creates a new one.
#[derive(Debug)]
pub(crate) struct EngineHandle {
    pub(crate) mailbox: Mailbox,
    pub(crate) load: watch::Receiver<LoadReport>,
    /// Offload tier statistics as of the last step; `None` without offloading.
    pub(crate) tier_stats: watch::Receiver<Option<OffloadStats>>,
    /// Updated with the digests that routers get.
    pub(crate) inventory: watch::Receiver<InventorySummary>,
    /// Spawns the worker's tasks, which are aborted when the worker actor stops.
    pub(crate) tasks: TaskSpawner,
    pub(crate) response_streams: ResponseStreams,
    pub(crate) next_request_id: AtomicU64,
}

impl EngineHandle {
    /// Pins the cached prefix of `hashes` and reserves blocks for the remainder plus `extra`.
    ///
    /// Returns `None` if the pool has too few free blocks, and an error if the engine is overloaded
    /// or has stopped.
    pub(crate) async fn reserve_blocks(
        &self,
        hashes: Vec<BlockHash>,
        tokens: Arc<[TokenId]>,
        extra: usize,
    ) -> Result<Option<BlockReservation>, oneshot::error::RecvError> {
        let (reply, response) = oneshot::channel();
        // If the send fails, `reply` is dropped with the command and `response` returns an error.
        self.mailbox
            .try_send(EngineCommand::ReserveBlocks(Box::new(ReserveRequest {
                hashes,
                tokens,
                extra,
                reply,
            })))
            .ok();
        response.await
    }

    /// Pins the cached part of a prefix. Fails if the engine is overloaded or has stopped.
    pub(crate) async fn pin_prefix(
        &self,
        hashes: Vec<BlockHash>,
        tokens: Arc<[TokenId]>,
    ) -> Result<BlockGuard, oneshot::error::RecvError> {
        let (reply, response) = oneshot::channel();
        let request = PinRequest {
            hashes,
            tokens,
            reply,
        };
        let command = EngineCommand::PinPrefix(Box::new(request));
        self.mailbox.try_send(command).ok();
        response.await
    }

    /// Returns how long the running step has made no progress.
    pub(crate) fn time_since_progress(&self) -> Duration {
        Duration::from_millis(self.load.borrow().heartbeat_age_ms)
    }

    /// Prepares a request for the unfinished choices of `spec`. Its outputs report whether the
    /// engine has admitted it.
    pub(crate) fn new_request(
        &self,
        spec: GenerateSpec,
        hash_seed: HashSeed,
        context: Context,
    ) -> (EngineRequest, RequestOutputs) {
        let key = EngineRequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (request, receiver) = EngineRequest::new(key, spec, hash_seed, context);

        let outputs = RequestOutputs {
            key,
            receiver,
            mailbox: self.mailbox.clone(),
            is_finished: false,
        };
        (request, outputs)
    }

    /// Sends [`EngineCommand::Submit`].
    pub(crate) fn submit(
        &self,
        request: EngineRequest,
        phases: Vec<DisaggPhase>,
    ) -> Result<(), MailboxError> {
        let command = EngineCommand::Submit(Box::new(request), phases);
        self.mailbox.try_send(command)
    }
}

/// Receives a request's outputs. Dropping it cancels an unfinished request.
#[derive(Debug)]
pub(crate) struct RequestOutputs {
    pub(crate) key: EngineRequestId,
    receiver: mpsc::Receiver<RequestOutput>,
    mailbox: Mailbox,
    is_finished: bool,
}

impl RequestOutputs {
    /// Returns `None` if the worker has stopped. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Option<RequestOutput> {
        let output = self.receiver.recv().await?;
        // A failure may come from a task, while the engine still has the request.
        self.is_finished = matches!(output, RequestOutput::End | RequestOutput::MigratedOut);
        Some(output)
    }
}

impl Drop for RequestOutputs {
    fn drop(&mut self) {
        // A submission that arrives after the cancellation must find the outbox closed.
        self.receiver.close();
        // Without a sender, the engine does not have the request and never will.
        if !self.is_finished && self.receiver.sender_strong_count() > 0 {
            self.mailbox
                .send_from_guard(EngineCommand::Cancel(self.key));
        }
    }
}
