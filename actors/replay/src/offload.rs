//! A simulated worker's host and disk tiers: production block placement over modeled bandwidth.
//!
//! Copies overlap with engine steps. Reads share the host-to-device link, and disk reads share the
//! disk with writes. Device-to-host copies take no time, and disk writes are never dropped.

use std::time::Duration;

use starling_engine::scheduler::OffloadLookup;
use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::index::Tier;
use starling_kv::offload::{BlockLabel, DiskManager, FetchPlan, HostCache, OffloadBlockSpec};
use starling_kv::pool::EvictedBlock;
use starling_protocol::load::TierRates;

use crate::config::{BLOCK_SIZE, KvConfig};
use crate::link::Link;

/// One worker's offload tiers.
#[derive(Debug)]
pub(crate) struct WorkerTiers {
    host: HostCache,
    pub(crate) disk: DiskManager,
    host_link: Link,
    disk_link: Link,
}

impl WorkerTiers {
    /// Creates empty tiers whose read rates are already measured, or `None` if offloading is off.
    pub(crate) fn new(config: &KvConfig, seed: HashSeed) -> Option<Self> {
        if config.host_bytes == 0 && config.disk_bytes == 0 {
            return None;
        }
        let block_bytes = config.block_bytes();
        let spec = OffloadBlockSpec {
            block_bytes: block_bytes as usize,
            block_size: BLOCK_SIZE as usize,
            layout_digest: 0,
            seed,
        };
        let disk_link = Link::new(block_bytes, config.disk_bandwidth);
        let disk_blocks = config.disk_bytes / block_bytes.max(1);
        let mut disk = DiskManager::new(spec, u32::try_from(disk_blocks).unwrap_or(u32::MAX));
        disk.cost_model
            .record_read(disk_link.block_time(), Duration::ZERO);

        let groups = CacheGroups::dense(spec.block_size);
        Some(Self {
            host: HostCache::new(config.host_bytes, block_bytes, groups, None),
            disk,
            host_link: Link::new(block_bytes, config.host_bandwidth),
            disk_link,
        })
    }

    /// Marks `chain`, a request's block hashes in prompt order, as used.
    pub(crate) fn record_access(&mut self, chain: &[BlockHash]) {
        self.host.record_access(chain);
        self.disk.record_access(chain);
    }

    /// Offloads blocks evicted from the device.
    pub(crate) fn offload(&mut self, evicted: &[EvictedBlock], now: Duration) {
        for block in evicted {
            self.host.offload(block, |_| true);

            let label = BlockLabel {
                hash: block.hash,
                parent: block.parent,
            };
            if self.disk.simulate_write(label) {
                self.disk_link.send_block(now);
            }
        }
    }

    /// Copies the offloaded prefix of `chain` to the device, up to the first block that the disk
    /// cannot read by `deadline`. Returns the source tier and arrival time of each block.
    pub(crate) fn read(
        &mut self,
        chain: &[BlockHash],
        now: Duration,
        deadline: Duration,
    ) -> Vec<(Tier, Duration)> {
        let mut read_at = now;
        let read_block = |hash: &BlockHash| {
            let tier = match self.host.pool().find_by_hash(*hash) {
                Some(_) => Tier::Host,
                None => self.disk.contains(*hash).then_some(Tier::Disk)?,
            };
            if tier == Tier::Disk {
                read_at = self.disk_link.send_block(now);
                self.disk
                    .cost_model
                    .record_read(self.disk_link.block_time(), now);
            }

            let arrives_at = read_at.max(self.host_link.send_block(now));
            (read_at <= deadline).then_some((tier, arrives_at))
        };
        chain.iter().map_while(read_block).collect()
    }

    /// Drains the KV events of both tiers.
    pub(crate) fn take_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.host.take_events();
        events.extend(self.disk.take_events());
        events
    }

    /// Returns the read times to report to routers.
    pub(crate) fn rates(&self, now: Duration) -> TierRates {
        let stats = self.disk.stats(now);
        let host_blocks = self.host.stats().host.max_blocks;
        TierRates {
            host_ms: self.host_link.block_time().as_secs_f64() * 1e3,
            disk_ms: stats.disk.block_ms,
            disk_wait_ms: stats.disk_wait_ms + self.disk_link.backlog(now).as_secs_f64() * 1e3,
            serves_peers: true,
            exclusive_blocks: 0,
            max_blocks: u32::try_from(host_blocks.max(stats.disk.max_blocks)).unwrap_or(u32::MAX),
        }
    }
}

/// The scheduler's view of the tiers during one step.
pub(crate) struct FetchPlanner<'a> {
    pub(crate) tiers: Option<&'a mut WorkerTiers>,
    pub(crate) now: Duration,
}

impl OffloadLookup for FetchPlanner<'_> {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        let now = self.now;
        let WorkerTiers { host, disk, .. } = self.tiers.as_deref_mut()?;
        host.plan_fetch(chain, |rest| disk.plan_fetch(rest, now))
    }
}
