//! Prefix hits in a worker's offload tiers and the time to read them.
//!
//! Reading `n` blocks takes `n * host_ms` milliseconds from host memory and
//! `disk_wait_ms + n * disk_ms` from disk. A tier's blocks are onboarded (loaded onto the device)
//! only if that beats recomputing them; workers apply the same rule. Prefixes are evicted tail
//! first, so a prefix is assumed to start on the device, continue in host memory and end on disk.

use starling_protocol::load::TierRates;

/// The lengths in blocks of a cached prefix's consecutive segments, by tier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffloadedHits {
    /// Leading blocks on the device.
    pub device: u32,
    /// Subsequent blocks in host memory.
    pub host: u32,
    /// Subsequent blocks only on disk.
    pub disk: u32,
}

/// The blocks that are faster to load, from an offload tier or a peer, than to recompute.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct KvLoadPlan {
    /// The number of blocks to onboard.
    pub blocks: u32,
    /// The predicted onboarding time.
    pub duration_ms: f64,
}

/// The offload-tier reads that a worker needs in order to send a prefix to another worker.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct TierReads {
    /// Blocks from host memory.
    pub host: u32,
    /// Blocks from disk.
    pub disk: u32,
    /// Latency until the first block is read.
    pub wait_ms: f64,
    /// Read time after the initial latency, which overlaps with the transfer.
    pub duration_ms: f64,
}

impl OffloadedHits {
    /// Returns whether any block is in an offload tier.
    pub fn has_blocks(&self) -> bool {
        self.host | self.disk > 0
    }

    /// Returns the segments once the first `hits` blocks are on the device.
    #[must_use]
    pub fn with_device_hits(self, hits: u32) -> Self {
        let promoted = hits.saturating_sub(self.device);
        let disk = self.disk.saturating_sub(promoted.saturating_sub(self.host));
        Self {
            device: self.device.max(hits),
            host: self.host.saturating_sub(promoted),
            disk,
        }
    }

    /// Returns the cumulative prefix lengths through the device, host and disk tiers.
    pub fn depths(self) -> [u32; 3] {
        let host = self.device.saturating_add(self.host);
        [self.device, host, host.saturating_add(self.disk)]
    }

    /// Returns the reads needed to send blocks `from..to`.
    pub fn plan_reads(self, rates: TierRates, from: u32, to: u32) -> TierReads {
        let [device_end, host_end, disk_end] = self.depths();
        let between = |first: u32, last: u32| last.min(to).saturating_sub(first.max(from));
        let host = between(device_end, host_end);
        let disk = between(host_end, disk_end);
        // Ignore the rate of an unused tier, which may be NaN.
        let if_read = |blocks: u32, duration_ms: f64| if blocks > 0 { duration_ms } else { 0.0 };
        let duration_ms = f64::from(host) * if_read(host, rates.host_ms)
            + f64::from(disk) * if_read(disk, rates.disk_ms);
        TierReads {
            host,
            disk,
            wait_ms: if_read(disk, rates.disk_wait_ms),
            duration_ms,
        }
    }

    /// Returns the hits with the longer total prefix.
    #[must_use]
    pub fn longer(self, other: Self) -> Self {
        let [.., depth] = self.depths();
        let [.., other_depth] = other.depths();
        if other_depth > depth { other } else { self }
    }

    /// Plans to onboard up to `max_blocks`, using each tier only if it beats recomputing at
    /// `block_ms` per block.
    pub fn plan_onboard(self, rates: TierRates, block_ms: f64, max_blocks: u32) -> KvLoadPlan {
        let host = self.host.min(max_blocks);
        let disk = self.disk.min(max_blocks - host);
        let mut plan = KvLoadPlan::default();
        let mut add_if_faster = |blocks: u32, duration_ms: f64| {
            // A NaN rate fails these comparisons, so its tier is skipped.
            if blocks > 0 && duration_ms >= 0.0 && duration_ms < f64::from(blocks) * block_ms {
                plan.blocks += blocks;
                plan.duration_ms += duration_ms;
            }
        };
        add_if_faster(host, f64::from(host) * rates.host_ms);
        add_if_faster(disk, rates.disk_wait_ms + f64::from(disk) * rates.disk_ms);
        plan
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATES: TierRates = TierRates {
        host_ms: 0.1,
        disk_ms: 1.0,
        disk_wait_ms: 5.0,
        serves_peers: true,
        exclusive_blocks: 0,
        max_blocks: 0,
    };

    #[test]
    fn tiers_slower_than_prefill_are_skipped() {
        let hits = OffloadedHits {
            device: 4,
            host: 10,
            disk: 20,
        };

        assert_eq!(
            hits.plan_onboard(RATES, 2.0, 99),
            KvLoadPlan {
                blocks: 30,
                duration_ms: 1.0 + 25.0
            }
        );
        assert_eq!(
            hits.plan_onboard(RATES, 1.1, 99),
            KvLoadPlan {
                blocks: 10,
                duration_ms: 1.0
            },
            "reading takes 25 ms but recomputing 22 ms"
        );
        assert_eq!(hits.plan_onboard(RATES, 0.05, 99), KvLoadPlan::default());

        assert_eq!(
            hits.plan_onboard(
                TierRates {
                    disk_wait_ms: 60_000.0,
                    ..RATES
                },
                2.0,
                99
            )
            .blocks,
            10,
            "the disk hangs"
        );
        assert_eq!(
            hits.plan_onboard(
                TierRates {
                    host_ms: f64::NAN,
                    ..RATES
                },
                2.0,
                99
            )
            .blocks,
            20
        );

        assert_eq!(
            hits.plan_onboard(RATES, 2.0, 12),
            KvLoadPlan {
                blocks: 10,
                duration_ms: 1.0
            },
            "two blocks are not worth a read"
        );
    }

    #[test]
    fn reads_cover_only_requested_range() {
        let hits = OffloadedHits {
            device: 4,
            host: 10,
            disk: 20,
        };

        assert_eq!(hits.depths(), [4, 14, 34]);
        assert_eq!(hits.plan_reads(RATES, 0, 4), TierReads::default());
        assert_eq!(
            hits.plan_reads(RATES, 0, 14),
            TierReads {
                host: 10,
                disk: 0,
                wait_ms: 0.0,
                duration_ms: 1.0
            }
        );
        assert_eq!(
            hits.plan_reads(RATES, 9, 34),
            TierReads {
                host: 5,
                disk: 20,
                wait_ms: 5.0,
                duration_ms: 0.5 + 20.0
            }
        );
        assert_eq!(
            hits.plan_reads(RATES, 20, 30),
            TierReads {
                host: 0,
                disk: 10,
                wait_ms: 5.0,
                duration_ms: 10.0
            }
        );
        assert_eq!(hits.plan_reads(RATES, 30, 9), TierReads::default());
    }

    #[test]
    fn device_hits_reduce_offloaded_hits() {
        let hits = OffloadedHits {
            device: 4,
            host: 10,
            disk: 20,
        };

        assert_eq!(hits.with_device_hits(3), hits);
        assert_eq!(
            hits.with_device_hits(9),
            OffloadedHits {
                device: 9,
                host: 5,
                disk: 20
            }
        );
        assert_eq!(
            hits.with_device_hits(16),
            OffloadedHits {
                device: 16,
                host: 0,
                disk: 18
            }
        );
        assert!(
            !hits.with_device_hits(34).has_blocks()
                && !hits.with_device_hits(u32::MAX).has_blocks()
        );

        assert_eq!(
            hits.longer(OffloadedHits {
                device: 33,
                ..OffloadedHits::default()
            }),
            hits
        );
        assert_eq!(OffloadedHits::default().longer(hits), hits);
    }

    proptest! {
        #[test]
        fn onboarding_savings_are_non_negative_and_monotonic(
            (device, host, disk, extra) in (0u32..40, 0u32..200, 0u32..200, 0u32..50),
            (host_ms, disk_ms, wait, block_ms) in (0.0f64..5.0, 0.0f64..20.0, 0.0f64..2_000.0, 0.0f64..10.0),
            max_blocks in 0u32..500,
        ) {
            let rates = TierRates { host_ms, disk_ms, disk_wait_ms: wait, serves_peers: true, exclusive_blocks: 0, max_blocks: 0 };
            let saved = |offloaded: OffloadedHits, rates, max_blocks| {
                let plan = offloaded.plan_onboard(rates, block_ms, max_blocks);
                assert!(plan.blocks <= max_blocks && plan.blocks <= offloaded.host + offloaded.disk);
                f64::from(plan.blocks) * block_ms - plan.duration_ms
            };
            let offloaded = OffloadedHits { device, host, disk };
            let baseline = saved(offloaded, rates, max_blocks);
            prop_assert!(baseline >= 0.0);
            let on_disk = OffloadedHits { disk: disk + extra, ..offloaded };
            let in_memory = OffloadedHits { host: host + extra, ..offloaded };
            prop_assert!(saved(on_disk, rates, max_blocks) >= baseline - 1e-9);
            prop_assert!(saved(in_memory, rates, u32::MAX) >= saved(offloaded, rates, u32::MAX) - 1e-9);
            let faster =
                TierRates { host_ms: host_ms / 2.0, disk_ms: disk_ms / 2.0, disk_wait_ms: wait / 2.0, serves_peers: true, exclusive_blocks: 0, max_blocks: 0 };
            prop_assert!(saved(offloaded, faster, max_blocks) >= baseline - 1e-9);
            let promoted = offloaded.with_device_hits(device + extra);
            prop_assert!(promoted.device + promoted.host + promoted.disk == (device + host + disk).max(device + extra));
            // Splitting a read does not change the blocks read, and moving its first part to the
            // device leaves the second part unchanged.
            let end = offloaded.depths()[2];
            let split = (device + extra).min(offloaded.depths()[2]);
            let whole = offloaded.plan_reads(rates, 0, end);
            let parts = [offloaded.plan_reads(rates, 0, split), offloaded.plan_reads(rates, split, end)];
            prop_assert_eq!(whole.host + whole.disk, host + disk);
            prop_assert_eq!(parts[0].host + parts[1].host, host);
            prop_assert_eq!(parts[0].disk + parts[1].disk, disk);
            prop_assert_eq!(promoted.plan_reads(rates, split, end), parts[1]);
        }
    }
}
