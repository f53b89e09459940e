//! Worker load reports: queue depth, KV cache usage and measured throughput.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, WorkerId};
use starling_kv::groups::CacheGroups;

use crate::disagg::{DirectRate, KvTransferRate};

/// An exclusive host tier repeats one in this many of the device's blocks.
pub const WRITE_BACK_RESERVE: u32 = 8;

/// An engine's authoritative queue and KV cache counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLoad {
    /// Sequences in the batch.
    pub running: u32,
    /// Sequences queued.
    pub waiting: u32,
    /// Prompt tokens still to be computed, running and waiting together.
    pub prefill_tokens: u64,
    /// Blocks pinned by live sequences.
    pub blocks_pinned: u32,
    /// Blocks kept for reuse.
    pub blocks_cached: u32,
    /// Blocks in the pool.
    pub blocks_total: u32,
    /// Tokens sampled since start.
    pub tokens_generated: u64,
    /// Prompt tokens computed since start.
    pub tokens_prefilled: u64,
    /// Prompt tokens taken from the cache since start.
    pub tokens_cached: u64,
    /// Prompt and output tokens recomputed for resumed requests since start.
    pub tokens_recomputed: u64,
    /// What a server can take now; `None` for an engine whose advertised limits always apply.
    pub capacity: Option<ServerCapacity>,
}

/// The limits of an external server, which its worker may learn under load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerCapacity {
    /// Replaces the advertised batch size. If it is set, further requests wait in the server.
    pub max_num_seqs: Option<u32>,
    /// The prefill backlog that the server has taken without queueing any of it, in tokens.
    pub unqueued_tokens: u64,
}

/// Read times of a worker's offload tiers. Defaults are reported until the first read is measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct TierRates {
    /// Milliseconds to copy one block from the host's memory to the device.
    pub host_ms: f64,
    /// Milliseconds to read one block from disk.
    pub disk_ms: f64,
    /// Milliseconds until a new disk read returns its first block, including queued reads.
    pub disk_wait_ms: f64,
    /// Whether the worker also serves offloaded blocks to other workers.
    pub serves_peers: bool,
    /// How many different blocks the tiers hold together; 0 if unknown.
    pub max_blocks: u32,
    /// Capacity of the host tier in blocks, or 0 if that tier duplicates the device's cache.
    pub exclusive_blocks: u32,
}

/// Size and duration of one engine step. For a remote server such as vLLM, they are estimated from
/// token arrival times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepMeasurement {
    /// Wall-clock time of the step.
    pub duration: Duration,
    /// Prompt tokens computed.
    pub prefill_tokens: u64,
    /// Output tokens generated.
    pub sampled_tokens: u64,
}

/// Coefficients of a linear model of a worker's step time.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct StepRates {
    /// Milliseconds to compute one prompt token; 0 if the worker has not computed a prompt of
    /// significant length, which is normal for a decode worker.
    pub prefill_ms_per_token: f64,
    /// Milliseconds that one more sequence adds to a decode step.
    pub decode_ms_per_sequence: f64,
    /// Fixed overhead per step, in milliseconds.
    pub step_ms: f64,
}

impl Default for StepRates {
    /// Typical of a small model on a few CPU cores. Used until the worker reports its own rates.
    fn default() -> Self {
        Self {
            prefill_ms_per_token: 1.0,
            decode_ms_per_sequence: 4.0,
            step_ms: 8.0,
        }
    }
}

impl StepRates {
    /// Returns whether `prefill_ms_per_token` has been measured.
    pub fn has_prefill_rate(&self) -> bool {
        self.prefill_ms_per_token > 0.0
    }

    /// Returns whether a step without a prefill has been measured.
    pub fn has_decode_rates(&self) -> bool {
        self.step_ms + self.decode_ms_per_sequence > 0.0
    }

    /// Replaces each rate within a factor of two of `baseline` with the baseline value, so that
    /// measurement noise does not favor one of several identical machines. An unmeasured prefill
    /// rate is replaced too, and so is one whose difference is negligible next to the step time.
    #[must_use]
    pub fn snap_to(self, baseline: Self) -> Self {
        // Less than one step over 512 tokens or sequences.
        let tolerance = baseline.step_ms / 512.0;
        let snap = |rate: f64, baseline: f64| {
            let is_similar = rate * 2.0 >= baseline && rate <= baseline * 2.0;
            if is_similar || (rate - baseline).abs() <= tolerance {
                baseline
            } else {
                rate
            }
        };
        Self {
            prefill_ms_per_token: if self.has_prefill_rate() {
                snap(self.prefill_ms_per_token, baseline.prefill_ms_per_token)
            } else {
                baseline.prefill_ms_per_token
            },
            decode_ms_per_sequence: snap(
                self.decode_ms_per_sequence,
                baseline.decode_ms_per_sequence,
            ),
            step_ms: snap(self.step_ms, baseline.step_ms),
        }
    }
}

/// A worker's periodic report to routers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoadReport {
    /// Reporting worker.
    pub worker: WorkerId,
    /// Incarnation (restart identifier) of the worker's node.
    pub incarnation: Incarnation,
    /// Whether the worker has stopped admitting requests.
    pub draining: bool,
    /// Queue and KV cache counters.
    pub load: EngineLoad,
    /// Measured step rates; `None` until there are enough samples.
    pub rates: Option<StepRates>,
    /// Time since the engine last finished a step or idle poll.
    pub heartbeat_age_ms: u64,
    /// Requests admitted since the worker last started. `load` includes the unfinished ones.
    pub admitted: u64,
    /// Inbound KV transfer rate; `None` if the engine does not support transfers.
    pub transfer_rate: Option<KvTransferRate>,
    /// Offload tier read times; `None` without offloading.
    pub tiers: Option<TierRates>,
    /// The cache groups of a hybrid model; `None` for a dense one, or until the engine shows them.
    pub cache_groups: Option<CacheGroups>,
    /// The direct paths from prefill workers to this one.
    pub direct_rates: Vec<DirectRate>,
    /// The workers from which this one has failed to pull, and has no working path yet.
    pub unreachable_sources: Vec<WorkerId>,
}

impl LoadReport {
    /// Returns whether the change since `previous` should be reported before the next heartbeat.
    pub fn differs_significantly(&self, previous: &Self) -> bool {
        let sequences =
            |report: &Self| u64::from(report.load.running) + u64::from(report.load.waiting);
        let previous_tokens = previous.load.prefill_tokens;
        let token_delta = self.load.prefill_tokens.abs_diff(previous_tokens);
        self.draining != previous.draining
            || self.cache_groups != previous.cache_groups
            || self.load.capacity != previous.load.capacity
            || (sequences(self) == 0) != (sequences(previous) == 0)
            || sequences(self).abs_diff(sequences(previous)) * 4 > sequences(previous)
            || token_delta * 4 > previous_tokens.max(256)
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    fn report(running: u32, prefill_tokens: u64) -> LoadReport {
        LoadReport {
            worker: WorkerId {
                node: NodeId::new("n").expect("valid name"),
                index: 0,
            },
            incarnation: Incarnation(1),
            draining: false,
            load: EngineLoad {
                running,
                prefill_tokens,
                ..EngineLoad::default()
            },
            rates: None,
            heartbeat_age_ms: 0,
            admitted: 0,
            transfer_rate: None,
            tiers: None,
            cache_groups: None,
            direct_rates: Vec::new(),
            unreachable_sources: Vec::new(),
        }
    }

    #[test]
    fn only_large_load_changes_are_significant() {
        assert!(!report(0, 0).differs_significantly(&report(0, 0)));
        assert!(report(1, 0).differs_significantly(&report(0, 0)));
        assert!(report(0, 0).differs_significantly(&report(1, 0)));
        assert!(!report(9, 0).differs_significantly(&report(8, 0)));
        assert!(report(12, 0).differs_significantly(&report(8, 0)));
        assert!(!report(8, 1_030).differs_significantly(&report(8, 1_000)));
        assert!(report(8, 2_000).differs_significantly(&report(8, 1_000)));
        assert!(
            LoadReport {
                draining: true,
                ..report(1, 0)
            }
            .differs_significantly(&report(1, 0))
        );
    }
}
