//! Migration state exchanged with the worker actor.
//!
//! KV blocks are copied while a sequence keeps running on the source worker. At cutover, the source
//! stops the sequence and the target takes over.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use starling_ids::{AttemptId, RequestId, TokenId};
use tokio::sync::mpsc;

use super::block_guards::BlockGuard;
use super::request::{EngineRequest, EngineRequestId};

/// Names the running request that a migration takes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MigratingRequest {
    /// A prefill that the transfer has submitted itself.
    Prefill(EngineRequestId),
    /// The [migratable](EngineRequest::is_migratable) request that runs as this attempt.
    Attempt(RequestId, AttemptId),
}

/// A sequence migrating to another worker. Its blocks are pinned as they fill, until cutover.
#[derive(Debug)]
pub(crate) struct OutboundMigration {
    pub(crate) choice: u32,
    /// Index of the first block that is neither cached on the target nor pinned for it.
    pub(crate) next_block: usize,
    /// Blocks available on the target. Cutover happens before the sequence exceeds them.
    pub(crate) max_blocks: usize,
    /// Whether the target, having received the initial blocks, requested cutover. `None` for
    /// disaggregated prefill, which cuts over after the first token.
    pub(crate) cutover: Option<Arc<AtomicBool>>,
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
}
