//! Migration state exchanged with the worker actor.
//!
//! KV blocks are copied while a sequence keeps running on the source worker. At cutover, the source
//! stops the sequence and the target takes over.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_ids::{AttemptId, RequestId, TokenId};
use tokio::sync::mpsc;

use super::block_guards::BlockGuard;
use super::command::EngineCommand;
use super::mailbox::Mailbox;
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
    /// Set when the target has received the initial blocks and requests cutover. `None` for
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
    /// Keeps the migration pending until the worker actor handles it.
    pub(crate) pending: Vec<PendingMigrationGuard>,
}

/// How far a sequence that migrates here has come.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MigrationStage {
    CutoverRequested,
    /// The source has stopped it.
    Paused,
    /// It has resumed or failed.
    Ended,
}

/// Tracks sequences that are about to resume on this worker. The engine briefly delays its next
/// step so that they can join that batch instead of waiting a whole step.
#[derive(Debug, Default)]
pub(crate) struct PendingMigrations {
    /// Sequences that have started cutover but not yet resumed.
    count: usize,
    /// When this worker first learned that a source had stopped one of these sequences.
    paused_since: Option<Instant>,
}

impl PendingMigrations {
    pub(crate) fn record(&mut self, stage: MigrationStage, now: Instant) {
        match stage {
            MigrationStage::CutoverRequested => self.count += 1,
            MigrationStage::Paused => self.paused_since = self.paused_since.or(Some(now)),
            MigrationStage::Ended => self.count = self.count.saturating_sub(1),
        }
    }

    /// Returns until when the next step must wait. Once that time has passed, no step waits until
    /// another sequence pauses.
    pub(crate) fn deadline(&mut self, timeout: Duration, now: Instant) -> Option<Instant> {
        let is_awaited = |since: &Instant| self.count > 0 && now < *since + timeout;
        self.paused_since = self.paused_since.filter(is_awaited);
        Some(self.paused_since? + timeout)
    }
}

/// Counts a migration as pending from its cutover request until it resumes or fails.
#[derive(Debug)]
pub(crate) struct PendingMigrationGuard(Mailbox);

impl PendingMigrationGuard {
    pub(crate) fn new(mailbox: &Mailbox) -> Self {
        let guard = Self(mailbox.clone());
        guard.report(MigrationStage::CutoverRequested);
        guard
    }

    /// Records that the source has stopped the sequence.
    pub(crate) fn mark_paused(&self) {
        self.report(MigrationStage::Paused);
    }

    fn report(&self, stage: MigrationStage) {
        self.0.send_from_guard(EngineCommand::TrackMigration(stage));
    }
}

impl Drop for PendingMigrationGuard {
    fn drop(&mut self) {
        self.report(MigrationStage::Ended);
    }
}
