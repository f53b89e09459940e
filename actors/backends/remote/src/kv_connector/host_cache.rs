//! The prefix cache in host memory, which evicts to the disk tier.

use std::collections::HashSet;
use std::time::Duration;

use starling_engine::backend::{BlockId, KvMemory};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{BlockHasher, HashSeed};
use starling_kv::index::Tier;
use starling_kv::offload::{
    AlignedBuffer, OffloadStats, OffloadStore, OffloadedBlock, TierInventory, TierUsage,
};
use starling_kv::pool::{BlockKey, BlockPool, CommitOutcome};

use super::block_copier::{block_offset, is_intact};

/// Load bandwidth assumed until the first measurement, in bytes per second.
const DEFAULT_BANDWIDTH: f64 = 4e9;
/// Weight of a new measurement in the moving average of the load bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

/// A token sequence and the host blocks that hold a prefix of it.
pub(super) struct BlockTable {
    tokens: Vec<TokenId>,
    hasher: BlockHasher,
    /// Pinned until the owner of the table releases them.
    pub(super) blocks: Vec<BlockId>,
}

impl BlockTable {
    pub(super) fn new(seed: HashSeed, block_size: usize, tokens: &[TokenId]) -> Self {
        let mut table = Self {
            tokens: Vec::new(),
            hasher: BlockHasher::new(seed, block_size),
            blocks: Vec::new(),
        };
        table.append_tokens(tokens);
        table
    }

    pub(super) fn append_tokens(&mut self, tokens: &[TokenId]) {
        self.tokens.extend(tokens);
        self.hasher.extend(&self.tokens);
    }

    /// One hash per full block of tokens.
    pub(super) fn hashes(&self) -> &[BlockHash] {
        self.hasher.hashes()
    }

    /// Identifies the block that follows `blocks`, if its tokens are known.
    fn next_key(&self, block_size: usize) -> Option<BlockKey<'_>> {
        let index = self.blocks.len();
        Some(BlockKey {
            hash: *self.hashes().get(index)?,
            parent: self.blocks.last().copied(),
            tokens: self.tokens.chunks_exact(block_size).nth(index)?,
        })
    }
}

pub(super) struct HostCache {
    pub(super) memory: KvMemory,
    pub(super) disk: Option<OffloadStore>,
    pool: BlockPool,
    usage: TierUsage,
}

impl HostCache {
    pub(super) fn new(memory: KvMemory, block_size: usize, disk: Option<OffloadStore>) -> Self {
        let max_blocks = memory.region.len() as u64 / memory.block_bytes;
        let mut pool = BlockPool::new(u32::try_from(max_blocks).unwrap_or(u32::MAX), block_size);
        pool.track_evictions();
        let usage = TierUsage {
            max_blocks,
            bytes_per_second: DEFAULT_BANDWIDTH,
            ..TierUsage::default()
        };
        Self {
            memory,
            disk,
            pool,
            usage,
        }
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

    /// Extends `table` with cached blocks, up to a length of `max_blocks`.
    pub(super) fn pin_cached(&mut self, table: &mut BlockTable, max_blocks: usize) {
        while table.blocks.len() < max_blocks
            && let Some(key) = table.next_key(self.pool.block_size())
            && let Some(block_id) = self.pool.find(key)
        {
            self.pool.pin(block_id);
            table.blocks.push(block_id);
        }
    }

    /// Allocates up to `count` blocks and offloads those that it evicts.
    pub(super) fn allocate(&mut self, count: usize) -> Vec<BlockId> {
        let block_ids: Vec<_> = (0..count).map_while(|_| self.pool.allocate()).collect();
        self.usage.dropped += (count - block_ids.len()) as u64;
        for evicted in self.pool.take_evicted() {
            self.usage.evicted += 1;
            if let Some(disk) = &self.disk
                && disk.should_offload(evicted.hash)
                && let Some(bytes) = self.read_verified(evicted.block_id, evicted.hash)
            {
                disk.offload(OffloadedBlock {
                    hash: evicted.hash,
                    parent: evicted.parent,
                    tokens: evicted.tokens,
                    bytes,
                });
            }
        }
        block_ids
    }

    /// Caches allocated blocks that hold the next blocks of `table` and appends them to it.
    /// Releases those that cannot be cached.
    pub(super) fn commit(&mut self, table: &mut BlockTable, block_ids: &[BlockId]) {
        for (index, block_id) in block_ids.iter().enumerate() {
            let key = table.next_key(self.pool.block_size());
            match key.map(|key| self.pool.commit(*block_id, key)) {
                Some(CommitOutcome::Stored) => {
                    self.usage.stored += 1;
                    table.blocks.push(*block_id);
                }
                Some(CommitOutcome::Shared(existing)) => table.blocks.push(existing),
                Some(CommitOutcome::Private) | None => return self.release(&block_ids[index..]),
            }
        }
    }

    /// Truncates `table` before its corrupt block `index`, and evicts that block and its
    /// descendants unless they are pinned elsewhere.
    pub(super) fn evict_corrupt(&mut self, table: &mut BlockTable, index: usize) {
        self.usage.corrupt += 1;
        self.release(&table.blocks.split_off(index));
        let mut subtree = vec![table.hashes()[index]];
        let mut members = HashSet::from([subtree[0]]);
        for (parent, hash) in self.pool.inventory() {
            if parent.is_some_and(|parent| members.contains(&parent)) {
                members.insert(hash);
                subtree.push(hash);
            }
        }
        for hash in subtree.into_iter().rev() {
            if let Some(block_id) = self.pool.find_by_hash(hash) {
                self.pool.try_evict(block_id);
            }
        }
    }

    pub(super) fn record_load(&mut self, num_blocks: usize, elapsed: Duration) {
        self.usage.fetched += num_blocks as u64;
        let measured = num_blocks as f64 * self.memory.block_bytes as f64 / elapsed.as_secs_f64();
        if measured.is_normal() {
            let average = &mut self.usage.bytes_per_second;
            *average += BANDWIDTH_SMOOTHING * (measured - *average);
        }
    }

    pub(super) fn stats(&self) -> OffloadStats {
        let counts = self.pool.counts();
        let block_bytes = self.memory.block_bytes;
        let disk_stats = self.disk.as_ref().map(OffloadStore::stats);
        OffloadStats {
            block_bytes,
            host: TierUsage {
                blocks: u64::from(counts.ready + counts.pinned),
                block_ms: 1e3 * block_bytes as f64 / self.usage.bytes_per_second,
                ..self.usage
            },
            ..disk_stats.unwrap_or_default()
        }
    }

    /// Drains the events of both tiers.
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
        host_events.chain(disk_events).collect()
    }

    pub(super) fn inventory(&self) -> Vec<TierInventory> {
        let mut tiers = vec![(Tier::Host, self.pool.inventory())];
        let store_tiers = self.disk.iter().flat_map(OffloadStore::inventory);
        tiers.extend(store_tiers.filter(|(tier, _)| *tier == Tier::Disk));
        tiers
    }

    /// Writes the cached blocks to disk, parents first, for at most `timeout`.
    pub(super) fn close(&mut self, timeout: Duration) {
        let Some(disk) = self.disk.take() else { return };
        let deadline = disk.now() + timeout;
        let disk_capacity = disk.stats().disk.max_blocks as usize;
        for (parent, hash) in self.pool.inventory().into_iter().take(disk_capacity) {
            let read_block = || {
                let block_id = self.pool.find_by_hash(hash)?;
                Some(OffloadedBlock {
                    hash,
                    parent,
                    tokens: self.pool.content(block_id)?.1.into(),
                    bytes: self.read_verified(block_id, hash)?,
                })
            };
            if !disk.offload_blocking(hash, deadline, read_block) {
                break;
            }
        }
        let remaining = deadline.saturating_sub(disk.now());
        disk.close(remaining);
    }

    fn read_verified(&self, block_id: BlockId, hash: BlockHash) -> Option<AlignedBuffer> {
        let mut bytes = vec![0; self.memory.block_bytes as usize];
        let offset = block_offset(&self.memory, block_id);
        self.memory.region.read(offset, &mut bytes)?;
        is_intact(&self.memory, block_id, hash).then(|| bytes.into())
    }
}
