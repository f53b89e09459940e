//! State shared between a worker's tasks and its engine thread.
//!
//! Cancellations bypass the bounded command channel, so they cannot be rejected. Their queue holds
//! at most one entry per request.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use starling_cluster::supervision::TaskSpawner;
use starling_ids::{BlockHash, TokenId};
use starling_kv::offload::OffloadStats;
use starling_protocol::load::LoadReport;
use starling_protocol::model::EngineLimits;
use tokio::sync::{oneshot, watch};

use super::block_guards::{BlockGuard, BlockReleaser};
use super::command::{BlockReservation, EngineCommand, PinRequest, ReserveRequest};
use super::migration::{ActiveRequests, PendingMigrations};
use super::request::EngineRequestId;
use super::response_streams::ResponseStreams;
use super::watchdog::Watchdog;

/// Handle to a running engine. Each worker restart creates a new one.
#[derive(Debug)]
pub(crate) struct EngineHandle {
    pub(crate) commands: SyncSender<EngineCommand>,
    pub(crate) cancels: Arc<CancelQueue>,
    pub(crate) load: watch::Receiver<LoadReport>,
    /// Offload tier statistics as of the last step; `None` without offloading.
    pub(crate) tier_stats: watch::Receiver<Option<OffloadStats>>,
    pub(crate) watchdog: Arc<Watchdog>,
    /// Set when the engine is built.
    pub(crate) limits: Arc<OnceLock<EngineLimits>>,
    pub(crate) release_queue: Arc<BlockReleaser>,
    /// Requests that are migrating to this engine.
    pub(crate) pending_migrations: Arc<PendingMigrations>,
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
        self.commands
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
        self.commands.try_send(command).ok();
        response.await
    }

    /// Returns a request ID that is unique until the engine restarts.
    pub(crate) fn allocate_request_id(&self) -> EngineRequestId {
        EngineRequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed))
    }
}

/// Canceled requests that the engine thread has yet to abort.
#[derive(Debug, Default)]
pub(crate) struct CancelQueue {
    keys: Mutex<Vec<EngineRequestId>>,
    non_empty: AtomicBool,
}

impl CancelQueue {
    fn push(&self, key: EngineRequestId) {
        self.keys.lock().push(key);
        self.non_empty.store(true, Ordering::Release);
    }

    /// Drains the queue. Cheap when empty.
    pub(crate) fn take(&self) -> Vec<EngineRequestId> {
        if self.non_empty.swap(false, Ordering::Acquire) {
            std::mem::take(&mut *self.keys.lock())
        } else {
            Vec::new()
        }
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
            self.engine.cancels.push(self.key);
            // Send errors are harmless. If the channel is full, the queued commands will wake the
            // engine thread. If it is closed, the engine has stopped.
            self.engine.commands.try_send(EngineCommand::Wake).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_drains_the_cancel_queue() {
        let cancels = CancelQueue::default();
        assert!(cancels.take().is_empty());
        cancels.push(EngineRequestId(3));
        cancels.push(EngineRequestId(4));
        assert_eq!(cancels.take(), [EngineRequestId(3), EngineRequestId(4)]);
        assert!(cancels.take().is_empty());
    }
}
