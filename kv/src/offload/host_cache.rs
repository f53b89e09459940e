//! The host tier of every engine: a prefix cache in host memory, with the disk tier below it.
//!
//! Like a [`BlockPool`], it manages block IDs only, and its owner copies the bytes. A KV connector
//! [commits](HostCache::commit) a sequence's blocks as they fill, and pins them for copies and
//! transfers. An in-process engine [offloads](HostCache::offload) the blocks that it evicts.
//!
//! Which block leaves host memory next is decided by its [`BlockPool`], in `pool/eviction.rs`.
//!
//! Sparse blocks are detached from their prefix, which may be on the device only. A lookup of a sparse
//! block therefore verifies the prefix's hash, but not its tokens.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, TokenId};

use super::cost_model::MAX_FETCH_TIMEOUT;
use super::write_back::DiskWriteBack;
use super::{BlockLabel, BlockWrite, DiskStore, FetchPlan, OffloadStats, TierUsage};
use crate::events::KvEvent;
use crate::groups::{CacheGroups, is_sparse};
use crate::pool::{BlockId, BlockKey, BlockPool, BlockState, CommitOutcome, EvictedBlock};
use crate::tier::Tier;

/// Load bandwidth assumed until the first measurement, in bytes per second.
const DEFAULT_BANDWIDTH: f64 = 4e9;
/// Weight of a new measurement in the moving average of the load bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

/// See [`HostCache::set_block_reader`].
type BlockReader = dyn Fn(BlockId, BlockLabel, &mut [u8]) -> bool + Send + Sync;

/// One worker's blocks in host memory.
#[derive(derive_more::Debug)]
pub struct HostCache {
    /// The model's cache groups.
    pub groups: CacheGroups,
    /// The disk tier, if enabled.
    pub disk: Option<DiskStore>,
    /// Total number of prompt blocks looked up, the denominator of both tiers' hit rates.
    pub num_lookups: u64,
    block_bytes: u64,
    pool: BlockPool,
    usage: TierUsage,
    #[debug(skip)]
    block_reader: Option<Arc<BlockReader>>,
    write_back: Option<DiskWriteBack>,
}

impl HostCache {
    /// Creates an empty cache of as many blocks as fit in `bytes`, which may be none.
    pub fn new(bytes: u64, block_bytes: u64, groups: CacheGroups, disk: Option<DiskStore>) -> Self {
        let num_blocks = u32::try_from(bytes / block_bytes.max(1)).unwrap_or(u32::MAX);
        Self {
            pool: BlockPool::new(num_blocks, groups.block_size),
            usage: TierUsage {
                max_blocks: num_blocks.into(),
                ..TierUsage::default()
            },
            groups,
            disk,
            num_lookups: 0,
            block_bytes,
            block_reader: None,
            write_back: None,
        }
    }

    /// Has committed blocks written to disk in the background, because writes on eviction would
    /// stall the engine and arrive in bursts. A queued block is not pinned, so `read`, which copies
    /// it to a buffer, must return false unless the bytes still belong to the label.
    pub fn set_block_reader(
        &mut self,
        read: impl Fn(BlockId, BlockLabel, &mut [u8]) -> bool + Send + Sync + 'static,
    ) {
        self.block_reader = Some(Arc::new(read));
        let disk = self.disk.as_ref();
        self.write_back = disk.and_then(|disk| DiskWriteBack::new(self.usage.max_blocks, disk));
    }

    /// Returns the block pool for inspection.
    pub fn pool(&self) -> &BlockPool {
        &self.pool
    }

    /// Pins cached blocks, parents first.
    pub fn pin(&mut self, block_ids: &[BlockId]) {
        for block_id in block_ids {
            self.pool.pin(*block_id);
        }
    }

    /// Releases pinned or allocated blocks.
    pub fn release(&mut self, block_ids: &[BlockId]) {
        self.pool.release_all(block_ids);
    }

    /// Makes blocks the first to be evicted, because the device or another worker has them.
    pub fn demote(&mut self, block_ids: &[BlockId]) {
        self.pool.demote(block_ids);
    }

    /// See [`BlockPool::demote_replaced_branch`].
    pub fn demote_replaced_branch(&mut self, prefix: &[BlockId]) {
        self.pool.demote_replaced_branch(prefix);
    }

    /// Demotes the blocks of a session that has moved to another worker. `hashes` are those of its
    /// prompt, which may end with a checkpoint.
    pub fn demote_moved(&mut self, hashes: &[BlockHash]) {
        self.pool.demote_prompt(hashes);
    }

    /// Releases a pinned block and evicts it unless it is in use.
    pub fn discard(&mut self, block_id: BlockId) {
        self.pool.discard_all(&[block_id]);
    }

    /// Pins the block with `label` and `tokens`, if it is cached, and is sparse or has a pinned parent.
    pub fn pin_block(&mut self, label: BlockLabel, tokens: &[TokenId]) -> Option<BlockId> {
        let block_id = if is_sparse(label.hash) {
            let found = self.pool.find_by_hash(label.hash);
            found.filter(|id| self.pool.content(*id) == Some((label.parent, tokens)))?
        } else {
            self.pool.find(self.key(label, tokens)?)?
        };
        self.pool.pin(block_id);
        Some(block_id)
    }

    /// Pins the leading cached blocks of `hashes`: those of `tokens`, then sparse blocks.
    pub fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        let mut block_ids = self.pool.match_prefix(hashes, tokens);
        let rest = hashes[block_ids.len()..].iter().copied();
        let checkpoint = rest.take_while(|hash| is_sparse(*hash));
        block_ids.extend(checkpoint.map_while(|hash| self.pool.find_by_hash(hash)));

        self.pin(&block_ids);
        block_ids
    }

    /// Returns `None` unless the block's parent, if it has one, is pinned.
    fn key<'a>(&self, label: BlockLabel, tokens: &'a [TokenId]) -> Option<BlockKey<'a>> {
        let is_pinned = |id: &BlockId| matches!(self.pool.state(*id), BlockState::Pinned(_));
        let parent = match label.parent {
            Some(parent) => Some(self.pool.find_by_hash(parent).filter(is_pinned)?),
            None => None,
        };
        Some(BlockKey {
            hash: label.hash,
            parent,
            tokens,
        })
    }

    /// Allocates up to `count` blocks, evicting unpinned ones if necessary.
    pub fn allocate(&mut self, count: usize) -> Vec<BlockId> {
        let num_free = self.pool.counts().free as usize;
        let block_ids: Vec<_> = (0..count).map_while(|_| self.pool.allocate()).collect();
        self.usage.dropped += (count - block_ids.len()) as u64;
        self.usage.evicted += block_ids.len().saturating_sub(num_free) as u64;

        if let (Some(write_back), Some(disk)) = (&mut self.write_back, &self.disk) {
            for (block_id, hash) in write_back.advance(count, &self.pool, disk) {
                self.queue_write(block_id, hash);
            }
        }
        block_ids
    }

    /// Caches and pins the allocated block `block_id`. Returns it, or an equal block that was
    /// already cached. Releases a full-attention block whose parent is not pinned.
    pub fn commit(
        &mut self,
        block_id: BlockId,
        label: BlockLabel,
        tokens: &[TokenId],
    ) -> Option<BlockId> {
        // Most sparse blocks of an output are superseded; their table writes the others to disk.
        if is_sparse(label.hash) {
            let block = EvictedBlock {
                block_id,
                hash: label.hash,
                parent: label.parent,
                tokens: tokens.into(),
            };
            self.usage.stored += u64::from(self.pool.commit_detached(block_id, &block));
            return self.pin_block(label, tokens);
        }

        let key = self.key(label, tokens);
        match key.map(|key| self.pool.commit(block_id, key)) {
            Some(CommitOutcome::Stored) => {
                self.usage.stored += 1;
                self.write_to_disk(block_id, label.hash);
                Some(block_id)
            }
            Some(CommitOutcome::Shared(existing)) => Some(existing),
            Some(CommitOutcome::Private) | None => {
                self.pool.release(block_id);
                None
            }
        }
    }

    /// Caches a block that the device evicted, without its prefix. Unless the block is already cached
    /// or there is no room, `write` copies its bytes to a host block and returns whether it did.
    pub fn offload(&mut self, block: &EvictedBlock, write: impl FnOnce(BlockId) -> bool) {
        if let Some(block_id) = self.pool.find_by_hash(block.hash) {
            return self.pool.touch(block_id);
        }
        if self.usage.max_blocks == 0 {
            return;
        }

        match self.allocate(1).pop() {
            Some(block_id) if write(block_id) => {
                self.usage.stored += u64::from(self.pool.commit_detached(block_id, block));
            }
            Some(block_id) => self.pool.release(block_id),
            None => {}
        }
    }

    /// Marks `chain`, a request's block hashes in prompt order, as used on both tiers. Later blocks
    /// are then evicted before the prefix that they depend on.
    pub fn record_access(&mut self, chain: &[BlockHash]) {
        for hash in chain.iter().rev() {
            if let Some(block_id) = self.pool.find_by_hash(*hash) {
                self.pool.touch(block_id);
            }
        }
        if let Some(disk) = &self.disk {
            disk.record_access(chain);
        }
    }

    /// Returns how many leading blocks of `chain` are in host memory.
    pub fn count_cached(&self, chain: &[BlockHash]) -> usize {
        let cached = chain.iter().map_while(|hash| self.pool.find_by_hash(*hash));
        cached.count()
    }

    /// Plans to fetch the leading blocks of `chain` that are in host memory, and then those that
    /// `plan_disk` chooses from the rest.
    pub fn plan_fetch(
        &self,
        chain: &[BlockHash],
        plan_disk: impl FnOnce(&[BlockHash]) -> Option<FetchPlan>,
    ) -> Option<FetchPlan> {
        let num_cached = self.count_cached(chain);
        let mut plan = plan_disk(&chain[num_cached..]).unwrap_or(FetchPlan {
            blocks: 0,
            // The disk supplies the blocks that host memory loses before the fetch starts.
            timeout: MAX_FETCH_TIMEOUT,
        });
        plan.blocks += num_cached;
        (plan.blocks > 0).then_some(plan)
    }

    /// Counts blocks that were not saved, because saves were too far behind.
    pub fn record_skipped(&mut self, num_blocks: usize) {
        self.usage.dropped += num_blocks as u64;
    }

    /// Records a load of `num_blocks`, of which `num_hits` are full-attention blocks.
    pub fn record_load(&mut self, num_blocks: usize, num_hits: usize, elapsed: Duration) {
        self.usage.fetched += num_hits as u64;

        let measured = num_blocks as f64 * self.block_bytes as f64 / elapsed.as_secs_f64();
        if measured.is_normal() {
            let average = self.usage.bytes_per_second.get_or_insert(DEFAULT_BANDWIDTH);
            *average += BANDWIDTH_SMOOTHING * (measured - *average);
        }
    }

    /// Returns a snapshot of both tiers' statistics.
    pub fn stats(&self) -> OffloadStats {
        let counts = self.pool.counts();
        let block_bytes = self.block_bytes;
        let bandwidth = self.usage.bytes_per_second.unwrap_or(DEFAULT_BANDWIDTH);
        let disk_stats = self.disk.as_ref().map(DiskStore::stats).unwrap_or_default();

        let combined_blocks = disk_stats.disk.max_blocks + self.count_deferred_blocks();
        OffloadStats {
            combined_blocks: combined_blocks.max(self.usage.max_blocks),
            block_bytes,
            lookups: self.num_lookups,
            host: TierUsage {
                blocks: u64::from(counts.ready + counts.pinned),
                bytes_per_second: Some(bandwidth),
                block_ms: 1e3 * block_bytes as f64 / bandwidth,
                ..self.usage
            },
            ..disk_stats
        }
    }

    /// Drains the events of both tiers. Like the inventory, they name a sparse block by its first part.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        let host_events = self.pool.take_events().into_iter();
        let host_events = host_events.map(|event| event.offloaded(Tier::Host));
        let disk_events = self.disk.iter().flat_map(DiskStore::take_events);

        host_events.chain(disk_events).collect()
    }

    /// Lists the blocks of both tiers in one [bucket](crate::bucket_map).
    pub fn list_bucket(&self, bucket: usize) -> impl Iterator<Item = (Tier, BlockHash)> {
        let host = self.pool.list_bucket(bucket).map(|hash| (Tier::Host, hash));
        let disk = self
            .disk
            .iter()
            .flat_map(move |disk| disk.list_bucket(bucket));
        host.chain(disk.map(|hash| (Tier::Disk, hash)))
    }

    /// Queues the cached block `block_id` for the disk tier. A full tier that adds to host memory
    /// gives up its copy instead.
    pub fn write_to_disk(&self, block_id: BlockId, hash: BlockHash) {
        let is_deferred = |disk: &DiskStore| disk.demote(hash) || disk.is_full();
        if !(self.count_deferred_blocks() > 0 && self.disk.as_ref().is_some_and(is_deferred)) {
            self.queue_write(block_id, hash);
        }
    }

    /// Returns how many blocks of a full cache need no copy on disk yet.
    fn count_deferred_blocks(&self) -> u64 {
        let window = self.write_back.as_ref().map(|it| it.window_blocks as u64);
        window.map_or(0, |window| self.usage.max_blocks.saturating_sub(window))
    }

    /// Writes the deferred blocks, newest first, and closes the disk tier within `timeout`.
    pub fn close_disk(&mut self, timeout: Duration) {
        let Some(disk) = self.disk.take() else {
            return;
        };

        if self.write_back.is_some() {
            let blocks = self.pool.list_newest(disk.stats().disk.max_blocks as usize);
            let writes = blocks.into_iter();
            disk.write_all(writes.filter_map(|(id, hash)| self.build_write(id, hash)));
        }
        disk.close(timeout);
    }

    fn queue_write(&self, block_id: BlockId, hash: BlockHash) {
        if let Some(disk) = &self.disk
            && let Some(write) = self.build_write(block_id, hash)
        {
            disk.write(write);
        }
    }

    fn build_write(&self, block_id: BlockId, hash: BlockHash) -> Option<BlockWrite> {
        let read = self.block_reader.clone()?;
        let (parent, tokens) = self.pool.content(block_id)?;
        let label = BlockLabel { hash, parent };
        Some(BlockWrite {
            label,
            tokens: tokens.into(),
            source: Box::new(move |buffer: &mut [u8]| read(block_id, label, buffer)),
        })
    }
}
