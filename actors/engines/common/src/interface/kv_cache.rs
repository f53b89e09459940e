//! The [`KvCache`] trait: block-level access for KV transfer, migration and offloading.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, TokenId};
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskError, OffloadOptions, OffloadStats, TierReader};
use starling_kv_transport::EngineCache;

use crate::backend::{BlockId, KvMemory};
use crate::error::SubmitError;
use crate::interface::{SequenceId, SequenceRequest};

/// An engine's KV blocks, used on the engine's thread between steps. No method has a default.
pub trait KvCache {
    /// Returns the memory from which transfers read pinned blocks, and to which they write reserved
    /// ones. `None` until a remote engine's KV connector registers; afterwards it does not change.
    fn memory(&self) -> Option<KvMemory>;
    /// Returns the engine's own cache, if [`KvCache::memory`] is only a copy of it. `None` while the
    /// engine is disconnected; each connection has a new one.
    fn engine_cache(&self) -> Option<&Arc<EngineCache>>;
    /// Returns the model's cache groups. They do not change once there is a [`KvCache::memory`].
    fn groups(&self) -> CacheGroups;
    /// Returns the cached blocks of the prefix of `tokens` and pins them against eviction. A block
    /// matches only if both its tokens and its entry in `hashes` do. `hashes` may end with a
    /// checkpoint; see [`CacheGroups::append_checkpoint`]. This covers the host tier, but not the disk.
    fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId>;
    /// Starts to copy a prefix to [`KvCache::memory`], if only the engine's own cache has it. Returns
    /// the sequence that holds the prefix, for [`KvCache::is_flushing`].
    fn flush_prefix(&mut self, hashes: &[BlockHash]) -> Option<SequenceId>;
    /// Like [`KvCache::flush_prefix`] for all blocks of a running sequence, including future ones.
    fn flush_sequence(&mut self, id: SequenceId);
    /// Returns whether a flush is under way. The wait for the engine's reply has a deadline.
    fn is_flushing(&self, id: SequenceId, now: Instant) -> bool;
    /// Makes a prefix the first to be evicted, because its session has moved to another worker.
    fn demote_prefix(&mut self, hashes: &[BlockHash]);
    /// Releases pinned or reserved blocks, each exactly once and after all writes to it have ended.
    fn release_blocks(&mut self, block_ids: &[BlockId]);
    /// Reserves blocks for an incoming transfer, all or none. The caller commits or releases them.
    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>>;
    /// Adds received and verified blocks to the prefix cache. The reserved `ids` hold the KV
    /// data of `tokens`, starting at block number `first`, and then a checkpoint. The caller must not
    /// release them afterwards, even those that were not added.
    fn commit_blocks(&mut self, seed: HashSeed, tokens: &[TokenId], first: usize, ids: &[BlockId]);

    /// Pins the full blocks of a sequence without pausing it, skipping the first `from`, which the
    /// caller has already pinned. Returns `None` if the sequence is unknown.
    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>>;
    /// Returns whether to call [`KvCache::migrate_out`] now. A remote engine briefly returns false
    /// while the sequence's latest blocks are copied to [`KvCache::memory`].
    fn poll_cutover(&mut self, id: SequenceId, now: Instant) -> bool;
    /// Removes a sequence for migration; no further deltas follow. `from` is as in
    /// [`KvCache::pin_sequence_blocks`].
    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence>;
    /// Resumes a migrated sequence, whose tokens so far are in `request.prompt`. Takes ownership of
    /// `incoming`, even if it fails like [`crate::Engine::submit`].
    fn migrate_in(
        &mut self,
        request: SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError>;

    /// Enables offloading of evicted blocks to host memory and disk. Called once, before the first
    /// sequence. If no block fits in the disk tier, this fails and the engine continues without it.
    fn open_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError>;
    /// Returns offloading statistics, or `None` if offloading is disabled.
    fn tier_stats(&self) -> Option<OffloadStats>;
    /// Returns a reader for serving blocks on disk to other workers, or `None` without a disk tier.
    fn tier_reader(&self) -> Option<TierReader>;
    /// Flushes cached blocks to the disk tier within `timeout`. No step may follow.
    fn close_tiers(&mut self, timeout: Duration);
}

/// State of a sequence removed by [`KvCache::migrate_out`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigratedSequence {
    /// The sequence's blocks after the first `from`, which the caller pinned earlier. The last may
    /// be partial. For a hybrid model, its latest checkpoint follows. The caller must release them.
    pub block_ids: Vec<BlockId>,
    /// Prompt followed by output.
    pub tokens: Vec<TokenId>,
    /// Leading tokens that have KV data, including blocks pinned earlier. Always less than
    /// `tokens.len()`.
    pub num_computed_tokens: usize,
}

/// The blocks of a sequence passed to [`KvCache::migrate_in`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IncomingBlocks {
    /// Leading blocks that the receiving engine already had cached, pinned with
    /// [`KvCache::pin_prefix`].
    pub local: Vec<BlockId>,
    /// Subsequent blocks, allocated with [`KvCache::reserve`], then received and verified.
    pub received: Vec<BlockId>,
    /// Leading tokens that have KV data if all blocks arrived. The last block may be partial.
    pub num_computed_tokens: usize,
}
