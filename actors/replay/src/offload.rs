//! A simulated worker's host and disk tiers: production block placement over modeled bandwidth.
//!
//! Copies overlap with engine steps. Reads share the host-to-device link, and disk reads share the
//! disk with writes. Device-to-host copies take no time, and disk writes are never dropped.

use std::time::Duration;

use starling_engine::scheduler::OffloadLookup;
use starling_ids::BlockHash;
use starling_kv::hash::HashSeed;
use starling_kv::index::Tier;
use starling_kv::offload::{FetchPlan, OffloadBlockSpec, SimulatedTiers};
use starling_kv::pool::EvictedBlock;
use starling_protocol::load::TierRates;

use crate::config::{BLOCK_SIZE, KvConfig};
use crate::link::Link;

/// One worker's offload tiers.
#[derive(Debug)]
pub(crate) struct WorkerTiers {
    pub(crate) store: SimulatedTiers,
    host: Link,
    disk: Link,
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
        let host = Link::new(block_bytes, config.host_bandwidth);
        let disk = Link::new(block_bytes, config.disk_bandwidth);
        let mut store = SimulatedTiers::new(spec, config.host_bytes, config.disk_bytes);
        store.record_read(disk.block_time(), Duration::ZERO);
        Some(Self { store, host, disk })
    }

    /// Offloads blocks evicted from the device.
    pub(crate) fn offload(&mut self, evicted: &[EvictedBlock], now: Duration) {
        for block in evicted {
            if self.store.offload(block, now) {
                self.disk.send_block(now);
            }
        }
    }

    /// Copies the offloaded prefix of `chain` to the device. Returns the source tier and arrival
    /// time of each block that arrives by `deadline`.
    pub(crate) fn read(
        &mut self,
        chain: &[BlockHash],
        now: Duration,
        deadline: Duration,
    ) -> Vec<(Tier, Duration)> {
        let mut arrives_at = now;
        let read_block = |hash: &BlockHash| {
            let tier = self.store.tier_of(*hash)?;
            if tier == Tier::Disk {
                arrives_at = arrives_at.max(self.disk.send_block(now));
                self.store.record_read(self.disk.block_time(), now);
            }
            arrives_at = arrives_at.max(self.host.send_block(now));
            (arrives_at <= deadline).then_some((tier, arrives_at))
        };
        chain.iter().map_while(read_block).collect()
    }

    /// Returns the read times to report to routers.
    pub(crate) fn rates(&self, now: Duration) -> TierRates {
        let stats = self.store.stats(now);
        TierRates {
            host_ms: self.host.block_time().as_secs_f64() * 1e3,
            disk_ms: stats.disk.block_ms,
            disk_wait_ms: stats.disk_wait_ms + self.disk.backlog(now).as_secs_f64() * 1e3,
            serves_peers: true,
            max_blocks: u32::try_from(stats.host.max_blocks.max(stats.disk.max_blocks))
                .unwrap_or(u32::MAX),
        }
    }
}

/// The scheduler's view of the tiers during one step.
pub(crate) struct FetchPlanner<'a> {
    pub(crate) tiers: Option<&'a mut WorkerTiers>,
    pub(crate) now: Duration,
    /// The latest deadline of the fetches planned in this step.
    pub(crate) deadline: Duration,
}

impl OffloadLookup for FetchPlanner<'_> {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        let plan = self.tiers.as_mut()?.store.plan_fetch(chain, self.now)?;
        self.deadline = self.deadline.max(plan.deadline);
        Some(plan)
    }
}
