//! Migration state exchanged with the worker actor.
//!
//! KV blocks are copied while a sequence keeps running on the source worker. At cutover, the source
//! stops the sequence and the target takes over.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use starling_ids::{AttemptId, RequestId, TokenId};
use tokio::sync::mpsc;

use super::block_guards::BlockGuard;
use super::request::{EngineRequest, EngineRequestId};

/// Maps cluster-wide request and attempt IDs to engine-local request IDs.
#[derive(Debug, Default)]
pub(crate) struct ActiveRequests(Mutex<HashMap<(RequestId, AttemptId), EngineRequestId>>);

impl ActiveRequests {
    /// Registers a request until the returned guard is dropped.
    pub(crate) fn register(
        self: &Arc<Self>,
        request: RequestId,
        attempt: AttemptId,
        key: EngineRequestId,
    ) -> ActiveRequestGuard {
        let id = (request, attempt);
        self.0.lock().insert(id, key);
        ActiveRequestGuard {
            active_requests: self.clone(),
            id,
            key,
        }
    }

    pub(crate) fn find(&self, request: RequestId, attempt: AttemptId) -> Option<EngineRequestId> {
        self.0.lock().get(&(request, attempt)).copied()
    }
}

/// Unregisters a request on drop.
#[derive(Debug)]
pub(crate) struct ActiveRequestGuard {
    active_requests: Arc<ActiveRequests>,
    id: (RequestId, AttemptId),
    key: EngineRequestId,
}

impl Drop for ActiveRequestGuard {
    fn drop(&mut self) {
        let mut active_requests = self.active_requests.0.lock();
        if active_requests.get(&self.id) == Some(&self.key) {
            active_requests.remove(&self.id);
        }
    }
}

/// A sequence migrating to another worker. Its blocks are pinned as they fill, until cutover.
#[derive(Debug)]
pub(crate) struct OutboundMigration {
    pub(crate) key: EngineRequestId,
    pub(crate) choice: u32,
    /// Index of the first block that is neither cached on the target nor pinned for it.
    pub(crate) next_block: usize,
    /// Blocks available on the target. Cutover happens before the sequence exceeds them.
    pub(crate) max_blocks: usize,
    /// When the target, having received the initial blocks, requested cutover. `None` for
    /// disaggregated prefill, which cuts over after the first token.
    pub(crate) cutover: Option<Arc<OnceLock<Instant>>>,
    /// Sized for one update per block plus two, so that the worker actor never finds it full.
    pub(crate) updates: mpsc::Sender<MigrationUpdate>,
    /// Whether the initial blocks have been sent.
    pub(crate) started: bool,
}

/// Progress of an outbound migration, reported by the worker actor.
#[derive(Debug)]
pub(crate) enum MigrationUpdate {
    /// Newly filled blocks. The `initial` update holds those that were full when migration started.
    FullBlocks { pins: BlockGuard, initial: bool },
    /// The sequence has stopped on this worker; `pins` holds its remaining blocks.
    Cutover {
        pins: BlockGuard,
        tokens: Vec<TokenId>,
        num_computed_tokens: usize,
        /// End of the sequence's last step on this worker.
        paused_at: Instant,
    },
    /// This choice finished before cutover; other choices are still running.
    Finished,
}

/// The KV blocks of one migrated sequence.
#[derive(Debug)]
pub(crate) struct MigratedBlocks {
    /// Leading blocks that were already cached locally.
    pub(crate) cached: BlockGuard,
    /// Blocks transferred from the source.
    pub(crate) received: Option<BlockGuard>,
    /// Number of tokens whose KV the source had computed.
    pub(crate) num_computed_tokens: usize,
}

/// A migrated request that is ready to resume on this worker.
#[derive(Debug)]
pub(crate) struct InboundMigration {
    pub(crate) engine_request: EngineRequest,
    /// One entry per choice of `engine_request`, in order.
    pub(crate) migrated_blocks: Vec<MigratedBlocks>,
    /// Lower bound, on the local clock, of when the source stopped the request. `None` for
    /// disaggregated prefill.
    pub(crate) paused_at: Option<Instant>,
}
