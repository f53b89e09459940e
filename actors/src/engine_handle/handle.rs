//! How a worker's tasks reach its engine.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_cluster::supervision::TaskSpawner;
use starling_ids::{BlockHash, TokenId};
use starling_kv::offload::OffloadStats;
use starling_protocol::load::LoadReport;
use starling_protocol::model::EngineLimits;
use tokio::sync::{oneshot, watch};

use super::block_guards::BlockGuard;
use super::command::{BlockReservation, EngineCommand, PinRequest, ReserveRequest};
use super::mailbox::Mailbox;
use super::migration::ActiveRequests;
use super::request::EngineRequestId;
use super::response_streams::ResponseStreams;

/// Handle to a running engine. Each worker restart creates a new one.
#[derive(Debug)]
pub(crate) struct EngineHandle {
    pub(crate) mailbox: Mailbox,
    pub(crate) load: watch::Receiver<LoadReport>,
    /// Offload tier statistics as of the last step; `None` without offloading.
    pub(crate) tier_stats: watch::Receiver<Option<OffloadStats>>,
    /// Set when the engine is built.
    pub(crate) limits: Arc<OnceLock<EngineLimits>>,
    /// Spawns the worker's tasks, which are aborted when the worker actor stops.
    pub(crate) tasks: TaskSpawner,
    pub(crate) response_streams: ResponseStreams,
    pub(crate) next_request_id: AtomicU64,
    /// Requests eligible for migration.
    pub(crate) active_requests: Arc<ActiveRequests>,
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

    /// Returns a request ID that is unique until the engine restarts.
    pub(crate) fn allocate_request_id(&self) -> EngineRequestId {
        EngineRequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed))
    }
}

/// Cancels an unfinished request on drop.
#[derive(Debug)]
pub(crate) struct CancelGuard {
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) key: EngineRequestId,
    pub(crate) finished: bool,
}

impl CancelGuard {
    pub(crate) fn new(engine: &Arc<EngineHandle>, key: EngineRequestId) -> Self {
        Self {
            engine: engine.clone(),
            key,
            finished: false,
        }
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if !self.finished {
            let command = EngineCommand::Cancel(self.key);
            self.engine.mailbox.send_from_guard(command);
        }
    }
}
