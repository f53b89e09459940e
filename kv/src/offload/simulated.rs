//! Offload tiers without KV data or threads, for simulations on a virtual clock.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;

use super::manager::OffloadManager;
use super::tier_slots::TierSlots;
use super::{FetchPlan, OffloadBlockSpec, OffloadStats, OffloadedBlock, TierInventory};
use crate::events::KvEvent;
use crate::pool::EvictedBlock;
use crate::tier::Tier;

/// The block placement, fetch decisions and KV events of an [`OffloadStore`](super::OffloadStore).
/// The caller models the time that reads and writes take.
#[derive(Debug)]
pub struct SimulatedTiers {
    manager: OffloadManager,
    block_bytes: usize,
}

impl SimulatedTiers {
    /// Creates empty tiers. A capacity of 0 disables a tier.
    pub fn new(spec: OffloadBlockSpec, host_bytes: u64, disk_bytes: u64) -> Self {
        let disk_blocks = disk_bytes / spec.block_bytes.max(1) as u64;
        let disk = TierSlots::new(u32::try_from(disk_blocks).unwrap_or(u32::MAX));
        Self {
            manager: OffloadManager::new(spec, host_bytes, disk),
            block_bytes: spec.block_bytes,
        }
    }

    /// Marks `chain`, a request's block hashes in prompt order, as used.
    pub fn record_access(&mut self, chain: &[BlockHash]) {
        self.manager.record_access(chain);
    }

    /// Feeds a prefill measurement to the cost model.
    pub fn record_prefill(&mut self, tokens: usize, elapsed: Duration) {
        self.manager.cost_model.record_prefill(tokens, elapsed);
    }

    /// Feeds the time to read one block from `tier` to the cost model.
    pub fn record_read(&mut self, tier: Tier, elapsed: Duration, now: Duration) {
        let cost_model = &mut self.manager.cost_model;
        cost_model.record_read(tier, self.block_bytes, elapsed, now);
    }

    /// Decides how many leading blocks of `chain` are faster to fetch than to recompute.
    pub fn plan_fetch(&mut self, chain: &[BlockHash], now: Duration) -> Option<FetchPlan> {
        self.manager.plan_fetch(chain, now)
    }

    /// Returns the fastest tier that holds a block.
    pub fn tier_of(&self, hash: BlockHash) -> Option<Tier> {
        self.manager.tier_of(hash)
    }

    /// Offloads a block evicted from the device. Returns whether this wrote a block to disk. The
    /// write completes immediately.
    pub fn offload(&mut self, evicted: &EvictedBlock, now: Duration) -> bool {
        if !self.manager.should_offload(evicted.hash, now) {
            return false;
        }
        let block = OffloadedBlock {
            hash: evicted.hash,
            parent: evicted.parent,
            tokens: Box::default(),
            bytes: Vec::new().into(),
        };
        self.manager.offload(Arc::new(block), now);
        let Some(write) = self.manager.next_write() else {
            return false;
        };
        self.manager.complete_write(&write, now, Some(0));
        true
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        self.manager.take_events()
    }

    /// Lists the blocks on each tier.
    pub fn inventory(&self) -> Vec<TierInventory> {
        self.manager.inventory()
    }

    /// Returns a snapshot of the statistics.
    pub fn stats(&self, now: Duration) -> OffloadStats {
        self.manager.stats(now)
    }
}
