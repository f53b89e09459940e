//! Offload tiers without KV data or threads, for simulations on a virtual clock.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;

use super::manager::DiskManager;
use super::tier_slots::TierSlots;
use super::{FetchPlan, HostCache, OffloadBlockSpec, OffloadStats, OffloadedBlock, TierInventory};
use crate::events::KvEvent;
use crate::groups::CacheGroups;
use crate::pool::EvictedBlock;
use crate::tier::Tier;

/// The block placement, fetch decisions and KV events of a [`HostCache`] and its disk tier.
/// The caller models the time that reads and writes take.
#[derive(Debug)]
pub struct SimulatedTiers {
    host: HostCache,
    disk: DiskManager,
    block_bytes: usize,
}

impl SimulatedTiers {
    /// Creates empty tiers. A capacity of 0 disables a tier.
    pub fn new(spec: OffloadBlockSpec, host_bytes: u64, disk_bytes: u64) -> Self {
        let disk_blocks = disk_bytes / spec.block_bytes.max(1) as u64;
        let disk = TierSlots::new(u32::try_from(disk_blocks).unwrap_or(u32::MAX));
        let groups = CacheGroups::dense(spec.block_size);
        Self {
            host: HostCache::new(host_bytes, spec.block_bytes as u64, groups, None),
            disk: DiskManager::new(spec, disk),
            block_bytes: spec.block_bytes,
        }
    }

    /// Marks `chain`, a request's block hashes in prompt order, as used.
    pub fn record_access(&mut self, chain: &[BlockHash]) {
        self.host.record_access(chain);
        self.disk.record_access(chain);
    }

    /// Feeds a prefill measurement to the cost model.
    pub fn record_prefill(&mut self, tokens: usize, elapsed: Duration) {
        self.disk.cost_model.record_prefill(tokens, elapsed);
    }

    /// Feeds the time to read one block from disk to the cost model.
    pub fn record_read(&mut self, elapsed: Duration, now: Duration) {
        let cost_model = &mut self.disk.cost_model;
        cost_model.record_read(self.block_bytes, elapsed, now);
    }

    /// Decides how many leading blocks of `chain` to fetch.
    pub fn plan_fetch(&mut self, chain: &[BlockHash], now: Duration) -> Option<FetchPlan> {
        self.host
            .plan_fetch(chain, now, |rest| self.disk.plan_fetch(rest, now))
    }

    /// Returns the fastest tier that holds a block.
    pub fn tier_of(&self, hash: BlockHash) -> Option<Tier> {
        let host = self.host.pool().find_by_hash(hash).map(|_| Tier::Host);
        host.or_else(|| self.disk.contains(hash).then_some(Tier::Disk))
    }

    /// Offloads a block evicted from the device. Returns whether this wrote a block to disk. The
    /// write completes immediately.
    pub fn offload(&mut self, evicted: &EvictedBlock, now: Duration) -> bool {
        self.host.offload(evicted, |_| true);
        if !self.disk.should_offload(evicted.hash, now) {
            return false;
        }
        let block = OffloadedBlock {
            hash: evicted.hash,
            parent: evicted.parent,
            tokens: Box::default(),
            bytes: Vec::new().into(),
        };
        self.disk.offload(Arc::new(block), now);
        let Some(write) = self.disk.next_write() else {
            return false;
        };
        self.disk.complete_write(&write, now, Some(0));
        true
    }

    /// Drains the KV events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.host.take_events();
        events.extend(self.disk.take_events());
        events
    }

    /// Lists the blocks on each tier.
    pub fn inventory(&self) -> Vec<TierInventory> {
        let mut tiers = self.host.inventory();
        tiers.push(self.disk.inventory());
        tiers
    }

    /// Returns a snapshot of the statistics.
    pub fn stats(&self, now: Duration) -> OffloadStats {
        OffloadStats {
            host: self.host.stats().host,
            ..self.disk.stats(now)
        }
    }
}
