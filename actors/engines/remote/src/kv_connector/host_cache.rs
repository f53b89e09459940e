//! The prefix cache in host memory, backed by the disk tier.

use std::time::Duration;

use starling_engine::backend::{BlockId, KvMemory};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::groups::{CacheGroups, is_later_part, is_sparse};
use starling_kv::index::Tier;
use starling_kv::offload::{OffloadStats, OffloadStore, TierInventory, TierUsage};
use starling_kv::pool::{BlockKey, BlockPool, BlockState, CommitOutcome};

use super::block_copier::{BlockLabel, read_label, read_verified};
use super::disk_writer::{DiskWriter, PendingWrite};

/// Load bandwidth assumed until the first measurement, in bytes per second.
const DEFAULT_BANDWIDTH: f64 = 4e9;
/// Weight of a new measurement in the moving average of the load bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

pub(super) struct HostCache {
    pub(super) memory: KvMemory,
    pub(super) groups: CacheGroups,
    pub(super) disk: Option<OffloadStore>,
    disk_writer: Option<DiskWriter>,
    pool: BlockPool,
    usage: TierUsage,
    /// Total number of prompt blocks looked up, the denominator of both tiers' hit rates.
    pub(super) num_lookups: u64,
}

impl HostCache {
    pub(super) fn new(
        memory: KvMemory,
        groups: CacheGroups,
        disk: Option<OffloadStore>,
    ) -> std::io::Result<Self> {
        let max_blocks = memory.region.len() as u64 / memory.block_bytes;
        let num_blocks = u32::try_from(max_blocks).unwrap_or(u32::MAX);
        let pool = BlockPool::new(num_blocks, groups.block_size);

        let start_writer = |disk: &OffloadStore| {
            DiskWriter::start(memory.clone(), disk.writer(), max_blocks as usize)
        };
        let disk_writer = disk.as_ref().map(start_writer).transpose()?;

        let usage = TierUsage {
            max_blocks,
            ..TierUsage::default()
        };
        Ok(Self {
            memory,
            groups,
            disk,
            disk_writer,
            pool,
            usage,
            num_lookups: 0,
        })
    }

    pub(super) fn pool(&self) -> &BlockPool {
        &self.pool
    }

    pub(super) fn pin(&mut self, block_ids: &[BlockId]) {
        for block_id in block_ids {
            self.pool.pin(*block_id);
        }
    }

    /// Releases pinned or allocated blocks.
    pub(super) fn release(&mut self, block_ids: &[BlockId]) {
        self.pool.release_all(block_ids);
    }

    /// Releases a pinned block and evicts it unless it is in use.
    pub(super) fn discard(&mut self, block_id: BlockId) {
        self.pool.discard_all(&[block_id]);
    }

    /// Pins the block with `label` and `tokens`, if it is cached and its parent is pinned.
    pub(super) fn pin_block(&mut self, label: BlockLabel, tokens: &[TokenId]) -> Option<BlockId> {
        let block_id = self.pool.find(self.key(label, tokens)?)?;
        self.pool.pin(block_id);
        Some(block_id)
    }

    /// Pins the leading cached blocks of `hashes`: those of `tokens`, then sparse blocks.
    pub(super) fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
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
    pub(super) fn allocate(&mut self, count: usize) -> Vec<BlockId> {
        let num_free = self.pool.counts().free as usize;
        let block_ids: Vec<_> = (0..count).map_while(|_| self.pool.allocate()).collect();
        self.usage.dropped += (count - block_ids.len()) as u64;
        self.usage.evicted += block_ids.len().saturating_sub(num_free) as u64;
        block_ids
    }

    /// Caches and pins the allocated block `block_id`. Returns it, or an equal block that was
    /// already cached. Releases it if its parent is not pinned.
    pub(super) fn commit(
        &mut self,
        block_id: BlockId,
        label: BlockLabel,
        tokens: &[TokenId],
    ) -> Option<BlockId> {
        let key = self.key(label, tokens);
        match key.map(|key| self.pool.commit(block_id, key)) {
            Some(CommitOutcome::Stored) => {
                self.usage.stored += 1;
                // Most sparse blocks of an output are superseded; their table writes the others.
                if !is_sparse(label.hash) {
                    self.write_to_disk(block_id, label.hash);
                }
                Some(block_id)
            }
            Some(CommitOutcome::Shared(existing)) => Some(existing),
            Some(CommitOutcome::Private) | None => {
                self.pool.release(block_id);
                None
            }
        }
    }

    /// Counts blocks that were not saved, because saves were too far behind.
    pub(super) fn record_skipped(&mut self, num_blocks: usize) {
        self.usage.dropped += num_blocks as u64;
    }

    /// Records a load of `num_blocks`, of which `num_hits` are full-attention blocks.
    pub(super) fn record_load(&mut self, num_blocks: usize, num_hits: usize, elapsed: Duration) {
        self.usage.fetched += num_hits as u64;

        let measured = num_blocks as f64 * self.memory.block_bytes as f64 / elapsed.as_secs_f64();
        if measured.is_normal() {
            let average = self.usage.bytes_per_second.get_or_insert(DEFAULT_BANDWIDTH);
            *average += BANDWIDTH_SMOOTHING * (measured - *average);
        }
    }

    pub(super) fn stats(&self) -> OffloadStats {
        let counts = self.pool.counts();
        let block_bytes = self.memory.block_bytes;
        let bandwidth = self.usage.bytes_per_second.unwrap_or(DEFAULT_BANDWIDTH);
        let disk_stats = self.disk.as_ref().map(OffloadStore::stats);

        OffloadStats {
            block_bytes,
            lookups: self.num_lookups,
            host: TierUsage {
                blocks: u64::from(counts.ready + counts.pinned),
                bytes_per_second: Some(bandwidth),
                block_ms: 1e3 * block_bytes as f64 / bandwidth,
                ..self.usage
            },
            ..disk_stats.unwrap_or_default()
        }
    }

    /// Drains the events of both tiers. Like the inventory, they name a sparse block by its first part.
    pub(super) fn take_events(&mut self) -> Vec<KvEvent> {
        let tier = Tier::Host;
        // The pool reports its blocks as device blocks.
        let to_host_event = |event| match event {
            KvEvent::Stored { parent, blocks } => KvEvent::OffloadStored {
                tier,
                parent,
                blocks,
            },
            KvEvent::Removed { blocks } => KvEvent::OffloadRemoved { tier, blocks },
            KvEvent::Cleared => KvEvent::OffloadCleared { tier },
            other => other,
        };
        let host_events = self.pool.take_events().into_iter().map(to_host_event);
        let disk_events = self.disk.iter().flat_map(OffloadStore::take_events);

        let mut events: Vec<_> = host_events.chain(disk_events).collect();
        events.retain_mut(|event| {
            event.blocks_mut().is_none_or(|blocks| {
                blocks.retain(|hash| !is_later_part(*hash));
                !blocks.is_empty()
            })
        });
        events
    }

    pub(super) fn inventory(&self) -> Vec<TierInventory> {
        let mut tiers = vec![(Tier::Host, self.pool.inventory())];
        let store_tiers = self.disk.iter().flat_map(OffloadStore::inventory);
        tiers.extend(store_tiers.filter(|(tier, _)| *tier == Tier::Disk));

        for (_, blocks) in &mut tiers {
            blocks.retain(|(_, hash)| !is_later_part(*hash));
        }
        tiers
    }

    /// Finishes the pending disk writes, for at most `timeout`.
    pub(super) fn close(&mut self, timeout: Duration) {
        if let (Some(disk), Some(writer)) = (self.disk.take(), self.disk_writer.take()) {
            let deadline = disk.now() + timeout;
            writer.finish(timeout);
            let remaining = deadline.saturating_sub(disk.now());
            disk.close(remaining);
        }
    }

    /// Rechecks a block that the disk writer skipped. Nothing writes to a block while it is cached.
    pub(super) fn find_corrupt_block(&self) -> Option<BlockId> {
        let mut skipped = self.disk_writer.as_ref()?.skipped.try_iter();
        let block_id = skipped.find(|id| self.pool.content(*id).is_some())?;

        let label = read_label(&self.memory, block_id)?;
        let bytes = read_verified(&self.memory, block_id, label);
        bytes.is_none().then_some(block_id)
    }

    pub(super) fn write_to_disk(&self, block_id: BlockId, hash: BlockHash) {
        if let Some(writer) = &self.disk_writer
            && let Some((parent, tokens)) = self.pool.content(block_id)
        {
            writer.queue(PendingWrite {
                block_id,
                label: BlockLabel { hash, parent },
                tokens: tokens.into(),
            });
        }
    }
}
