//! Per-tier KV cache statistics for `starling workers kv` and the dashboard.
//!
//! The statistics are sent between nodes as MessagePack, so new fields must be appended.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_engine::CacheInventory;
use starling_ids::{BlockHash, WorkerId};
use starling_kv::index::Tier;
use starling_kv::offload::{OffloadStats, TierUsage};
use starling_protocol::load::EngineLoad;

/// Gives the share of duplicates a standard error of about 3 percentage points.
const SAMPLE_SIZE: usize = 256;

/// Statistics for one cache tier of one worker. Counters reset when the engine restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CacheTierStats {
    /// Worker ID, formatted as `NODE/INDEX`.
    pub worker: String,
    /// Tier name: `device`, `host` or `disk`.
    pub tier: String,
    /// Blocks currently stored.
    pub blocks: u64,
    /// Capacity in blocks; 0 if unknown.
    pub max_blocks: u64,
    /// Size of one block; `None` without offloading.
    pub block_bytes: Option<u64>,
    /// For the device tier, prompt tokens looked up. For offload tiers, blocks looked up after a
    /// device miss.
    pub lookups: u64,
    /// Lookups served from this tier; `None` if the engine does not report them.
    pub hits: Option<u64>,
    /// Blocks written.
    pub stored: u64,
    /// Blocks evicted.
    pub evicted: u64,
    /// Blocks dropped because too many writes were pending.
    pub rejected: u64,
    /// Blocks that were corrupt or failed to be read or written.
    pub errors: u64,
    /// Requests that timed out waiting for offloaded blocks and recomputed them.
    pub timeouts: u64,
    /// Bandwidth of loading blocks from this tier to the device; `None` until measured.
    pub bytes_per_second: Option<f64>,
}

impl CacheTierStats {
    /// Returns the hit rate from 0 to 1, or `None` if it is unknown or nothing was looked up.
    pub fn hit_rate(&self) -> Option<f64> {
        let hits = self.hits.filter(|_| self.lookups > 0)?;
        Some(hits as f64 / self.lookups as f64)
    }
}

/// What a worker's tiers held when they were last listed.
#[derive(Debug, Default)]
pub(crate) struct InventorySummary {
    /// The smallest hashes on the device and in host memory, once for each copy.
    pub(crate) sample: Vec<u64>,
    num_host_blocks: u64,
    num_disk_blocks: u64,
}

impl InventorySummary {
    /// Adds some of the worker's blocks.
    pub(crate) fn add(&mut self, blocks: &CacheInventory) {
        let count = |wanted| blocks.iter().filter(|(tier, _)| *tier == wanted).count() as u64;
        self.num_host_blocks += count(Tier::Host);
        self.num_disk_blocks += count(Tier::Disk);

        let in_memory = blocks.iter().filter(|(tier, _)| *tier != Tier::Disk);
        let hashes = in_memory.map(|(_, BlockHash(hash))| *hash as u64);
        let earlier = std::mem::take(&mut self.sample);
        self.sample = hashes.chain(earlier).k_smallest(SAMPLE_SIZE).collect();
    }
}

/// Estimates the share of the blocks in device and host memory that repeat another, from all workers'
/// samples. These are bottom-k sketches (Cohen and Kaplan 2007), so a sampled block has all its copies.
pub fn estimate_duplicate_share(samples: impl Iterator<Item = u64>) -> Option<f64> {
    let copies = samples.k_smallest(SAMPLE_SIZE).collect_vec();
    let num_distinct = copies.iter().dedup().count();
    (num_distinct > 0).then(|| 1.0 - num_distinct as f64 / copies.len() as f64)
}

/// Describes an engine's own tiers, of which only the contents and the largest capacity are known.
pub(crate) fn describe_engine_tiers(summary: &InventorySummary, max_blocks: u64) -> OffloadStats {
    let largest = summary.num_host_blocks.max(summary.num_disk_blocks);
    let usage = |blocks| TierUsage {
        blocks,
        max_blocks: if blocks == largest.max(1) {
            max_blocks
        } else {
            0
        },
        ..TierUsage::default()
    };
    OffloadStats {
        host: usage(summary.num_host_blocks),
        disk: usage(summary.num_disk_blocks),
        ..OffloadStats::default()
    }
}

/// Returns statistics for each enabled tier, device first.
pub(crate) fn collect_tier_stats(
    worker: &WorkerId,
    load: &EngineLoad,
    stats: Option<&OffloadStats>,
) -> Vec<CacheTierStats> {
    let device = CacheTierStats {
        worker: worker.to_string(),
        tier: "device".to_owned(),
        blocks: u64::from(load.blocks_pinned) + u64::from(load.blocks_cached),
        max_blocks: u64::from(load.blocks_total),
        block_bytes: stats
            .map(|stats| stats.block_bytes)
            .filter(|bytes| *bytes > 0),
        lookups: load.tokens_cached + load.tokens_prefilled,
        hits: Some(load.tokens_cached),
        stored: 0,
        evicted: 0,
        rejected: 0,
        errors: 0,
        timeouts: 0,
        bytes_per_second: None,
    };

    let offload_row = |stats: &OffloadStats, tier: &str, load: &TierUsage| CacheTierStats {
        tier: tier.to_owned(),
        blocks: load.blocks,
        max_blocks: load.max_blocks,
        lookups: stats.lookups,
        hits: Some(load.fetched),
        stored: load.stored,
        evicted: load.evicted,
        rejected: load.dropped,
        errors: load.read_errors + load.corrupt + load.write_errors,
        timeouts: stats.timeouts,
        bytes_per_second: load.bytes_per_second,
        ..device.clone()
    };

    let mut rows = vec![device.clone()];
    if let Some(stats) = stats {
        for (tier, usage) in [("host", &stats.host), ("disk", &stats.disk)] {
            if usage.max_blocks > 0 || usage.blocks > 0 {
                rows.push(offload_row(stats, tier, usage));
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use starling_ids::NodeId;
    use starling_kv::hash::{HashSeed, block_hash};

    use super::*;

    /// Summarizes a worker with these numbered blocks on its device, in host memory and on disk.
    fn summarize(tiers: [Range<u32>; 3]) -> InventorySummary {
        let mut summary = InventorySummary::default();
        for (tier, numbers) in std::iter::zip(Tier::ALL, tiers) {
            let hashes = numbers.map(|number| block_hash(HashSeed(1), None, &[number]));
            summary.add(&hashes.map(|hash| (tier, hash)).collect());
        }
        summary
    }

    #[test]
    fn duplicates_are_found_across_tiers_and_workers() {
        let estimate = |workers: &[[Range<u32>; 3]]| {
            let summaries = workers.iter().cloned().map(summarize);
            estimate_duplicate_share(summaries.flat_map(|summary| summary.sample))
        };
        let exclusive = [0..10_000, 10_000..30_000, 0..30_000];
        let inclusive = [0..10_000, 0..20_000, 0..0];

        assert_eq!(estimate(&[]), None);
        assert_eq!(estimate(&[exclusive.clone(), exclusive.clone()]), Some(0.5));
        assert_eq!(estimate(&[exclusive]), Some(0.0));
        assert!((estimate(&[inclusive]).unwrap() - 1.0 / 3.0).abs() < 0.06);
    }

    #[test]
    fn capacity_of_an_engines_tiers_is_that_of_the_largest() {
        let stats = describe_engine_tiers(&summarize([0..5, 0..10, 0..30]), 40);

        assert_eq!((stats.host.blocks, stats.host.max_blocks), (10, 0));
        assert_eq!((stats.disk.blocks, stats.disk.max_blocks), (30, 40));
    }

    #[test]
    fn only_enabled_tiers_are_reported() {
        let worker = WorkerId {
            node: NodeId::new("n").expect("name"),
            index: 1,
        };
        let load = EngineLoad {
            blocks_total: 10,
            blocks_cached: 4,
            tokens_cached: 30,
            tokens_prefilled: 10,
            ..EngineLoad::default()
        };
        assert_eq!(collect_tier_stats(&worker, &load, None).len(), 1);

        let disk = TierUsage {
            blocks: 5,
            max_blocks: 100,
            fetched: 6,
            corrupt: 1,
            write_errors: 2,
            ..TierUsage::default()
        };
        let stats = OffloadStats {
            block_bytes: 7,
            lookups: 12,
            disk,
            ..OffloadStats::default()
        };

        let rows = collect_tier_stats(&worker, &load, Some(&stats));
        let tiers: Vec<&str> = rows.iter().map(|row| row.tier.as_str()).collect();
        assert_eq!(tiers, ["device", "disk"]);
        assert_eq!(
            (rows[0].hit_rate(), rows[1].hit_rate(), rows[1].errors),
            (Some(0.75), Some(0.5), 3)
        );
    }
}
