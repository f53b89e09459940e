//! Commands that a worker applies to its engine between steps.

use std::sync::Arc;

use starling_engine::backend::BlockId;
use starling_engine::{DisaggPhase, StepMeasurement};
use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::HashSeed;
use starling_kv::index::IndexUpdate;
use tokio::sync::{mpsc, oneshot};

use super::block_guards::BlockGuard;
use super::migration::{InboundMigration, MigratingRequest, OutboundMigration};
use super::request::{EngineRequest, EngineRequestId};

/// What a router's index needs of a worker's cache.
#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) snapshot: Vec<IndexUpdate>,
    /// The later updates, by step. Closes if the subscriber lags or the engine stops.
    pub(crate) updates: mpsc::Receiver<Arc<[IndexUpdate]>>,
}

#[derive(Debug)]
pub(crate) enum EngineCommand {
    /// Queues a request, with one phase per choice if it is disaggregated.
    Submit(Box<EngineRequest>, Vec<DisaggPhase>),
    /// Aborts a request.
    Cancel(EngineRequestId),
    /// Subscribes to the changes of the cache. Replies `None` at the subscriber limit.
    Subscribe(oneshot::Sender<Option<Subscription>>),
    /// Pins the cached part of a prefix.
    PinPrefix(Box<PinRequest>),
    /// Makes the prefix with these hashes the first to be evicted.
    DemotePrefix(Vec<BlockHash>),
    /// Pins the cached part of a prefix and reserves blocks for the rest.
    ReserveBlocks(Box<ReserveRequest>),
    /// Adds transferred blocks to the prefix cache, then optionally queues a request.
    ImportBlocks(Box<BlockImport>),
    /// Unpins or frees blocks.
    ReleaseBlocks(Vec<BlockId>),
    /// Starts migrating a running sequence to another worker.
    MigrateOut(MigratingRequest, Box<OutboundMigration>),
    /// Resumes a request migrated from another worker.
    MigrateIn(Box<InboundMigration>),
    /// Replies once the engine has run its next step.
    AwaitStep(oneshot::Sender<()>),
    /// Replaces the estimates of the engine's speed.
    Calibrate(Vec<StepMeasurement>),
}

/// Requests that the cached blocks of a prefix be pinned for transfer.
#[derive(Debug)]
pub(crate) struct PinRequest {
    /// Hashes of the requested full blocks of `tokens`, then those of their checkpoint.
    pub(crate) hashes: Vec<BlockHash>,
    pub(crate) tokens: Arc<[TokenId]>,
    pub(crate) reply: oneshot::Sender<BlockGuard>,
}

/// Requests destination blocks for the uncached part of a prefix.
#[derive(Debug)]
pub(crate) struct ReserveRequest {
    pub(crate) hashes: Vec<BlockHash>,
    pub(crate) tokens: Arc<[TokenId]>,
    /// Number of blocks to reserve beyond the prefix.
    pub(crate) extra: usize,
    pub(crate) reply: oneshot::Sender<Option<BlockReservation>>,
}

/// The pinned, cached part of a prefix and the blocks reserved for the rest.
#[derive(Debug)]
pub(crate) struct BlockReservation {
    pub(crate) cached: BlockGuard,
    pub(crate) reserved: BlockGuard,
}

/// Transferred blocks to add to the prefix cache, and an optional request to submit afterwards.
#[derive(Debug)]
pub(crate) struct BlockImport {
    /// All blocks of the sequence that precede `received`.
    pub(crate) cached: Option<BlockGuard>,
    pub(crate) received: Option<BlockGuard>,
    pub(crate) seed: HashSeed,
    pub(crate) tokens: Arc<[TokenId]>,
    pub(crate) engine_request: Option<Box<EngineRequest>>,
}
