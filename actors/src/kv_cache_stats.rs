//! Per-tier KV cache statistics for `starling workers kv`.
//!
//! The statistics are sent between nodes as MessagePack, so new fields must be appended.

use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
use starling_kv::offload::{OffloadStats, TierUsage};
use starling_protocol::load::EngineLoad;

/// Statistics for one cache tier of one worker. Counters reset when the engine restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CacheTierStats {
    /// Worker ID, formatted as `NODE/INDEX`.
    pub worker: String,
    /// Tier name: `device`, `host` or `disk`.
    pub tier: String,
    /// Blocks currently stored.
    pub blocks: u64,
    /// Capacity in blocks.
    pub max_blocks: u64,
    /// Size of one block; `None` without offloading.
    pub block_bytes: Option<u64>,
    /// For the device tier, prompt tokens looked up. For offload tiers, blocks looked up after a
    /// device miss.
    pub lookups: u64,
    /// Lookups served from this tier.
    pub hits: u64,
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
    /// Returns the hit rate from 0 to 1, or `None` before the first lookup.
    pub fn hit_rate(&self) -> Option<f64> {
        (self.lookups > 0).then(|| self.hits as f64 / self.lookups as f64)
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
        block_bytes: stats.map(|stats| stats.block_bytes),
        lookups: load.tokens_cached + load.tokens_prefilled,
        hits: load.tokens_cached,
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
        hits: load.fetched,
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
            if usage.max_blocks > 0 {
                rows.push(offload_row(stats, tier, usage));
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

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
