//! The prefix cache in host memory, backed by the disk tier.

use std::collections::HashSet;
use std::time::Duration;

use starling_engine::backend::{BlockId, KvMemory};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{BlockHasher, HashSeed};
use starling_kv::index::Tier;
use starling_kv::offload::{OffloadStats, OffloadStore, TierInventory, TierUsage};
use starling_kv::pool::{BlockKey, BlockPool, CommitOutcome};

use super::disk_writer::{DiskWriter, PendingWrite};

/// Load bandwidth assumed until the first measurement, in bytes per second.
const DEFAULT_BANDWIDTH: f64 = 4e9;
/// Weight of a new measurement in the moving average of the load bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

/// Outside every vocabulary.
const PADDING_TOKEN: TokenId = TokenId::MAX;

/// A token sequence and the host blocks that hold a prefix of it.
///
/// A partial last block is padded, so that it has a hash and can be cached like any other. Prefill
/// workers save that block, which leaves a decode worker only one token to compute.
pub(super) struct BlockTable {
    tokens: Vec<TokenId>,
    hasher: BlockHasher,
    /// The length and hasher without the padding. `None` once output has replaced the padding.
    unpadded: Option<(usize, BlockHasher)>,
    /// Pinned until the owner of the table releases them.
    pub(super) blocks: Vec<BlockId>,
}

impl BlockTable {
    pub(super) fn new(seed: HashSeed, block_size: usize, prompt: &[TokenId]) -> Self {
        let mut hasher = BlockHasher::new(seed, block_size);
        hasher.extend(prompt);
        let unpadded = Some((prompt.len(), hasher.clone()));
        let mut tokens = prompt.to_vec();
        tokens.resize(prompt.len().next_multiple_of(block_size), PADDING_TOKEN);
        hasher.extend(&tokens);
        Self {
            tokens,
            hasher,
            unpadded,
            blocks: Vec::new(),
        }
    }

    /// Returns the padded block if the table held it. The caller must release it.
    pub(super) fn append_output(&mut self, output: &[TokenId]) -> Vec<BlockId> {
        if output.is_empty() {
            return Vec::new();
        }
        let padded_block = self.blocks.split_off(self.full_blocks().len());
        if let Some((len, hasher)) = self.unpadded.take() {
            self.tokens.truncate(len);
            self.hasher = hasher;
        }
        self.tokens.extend(output);
        self.hasher.extend(&self.tokens);
        padded_block
    }

    /// Returns `blocks` without the padded block.
    pub(super) fn full_blocks(&self) -> &[BlockId] {
        match &self.unpadded {
            Some((_, hasher)) => &self.blocks[..self.blocks.len().min(hasher.hashes().len())],
            None => &self.blocks,
        }
    }

    /// One hash per block of tokens, including a padded one.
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
    disk_writer: Option<DiskWriter>,
    pool: BlockPool,
    usage: TierUsage,
    /// Total number of prompt blocks looked up, the denominator of both tiers' hit rates.
    pub(super) num_lookups: u64,
}

impl HostCache {
    pub(super) fn new(
        memory: KvMemory,
        block_size: usize,
        disk: Option<OffloadStore>,
    ) -> std::io::Result<Self> {
        let max_blocks = memory.region.len() as u64 / memory.block_bytes;
        let pool = BlockPool::new(u32::try_from(max_blocks).unwrap_or(u32::MAX), block_size);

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

    /// Allocates up to `count` blocks, evicting unpinned ones if necessary.
    pub(super) fn allocate(&mut self, count: usize) -> Vec<BlockId> {
        let num_free = self.pool.counts().free as usize;
        let block_ids: Vec<_> = (0..count).map_while(|_| self.pool.allocate()).collect();
        self.usage.dropped += (count - block_ids.len()) as u64;
        self.usage.evicted += block_ids.len().saturating_sub(num_free) as u64;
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
                    self.write_to_disk(*block_id, table.hashes()[table.blocks.len()]);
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

    /// Finishes the pending disk writes, for at most `timeout`.
    pub(super) fn close(&mut self, timeout: Duration) {
        if let (Some(disk), Some(writer)) = (self.disk.take(), self.disk_writer.take()) {
            let deadline = disk.now() + timeout;
            writer.finish(timeout);
            let remaining = deadline.saturating_sub(disk.now());
            disk.close(remaining);
        }
    }

    fn write_to_disk(&self, block_id: BlockId, hash: BlockHash) {
        if let Some(writer) = &self.disk_writer
            && let Some((parent, tokens)) = self.pool.content(block_id)
        {
            writer.queue(PendingWrite {
                block_id,
                hash,
                parent,
                tokens: tokens.into(),
            });
        }
    }
}
