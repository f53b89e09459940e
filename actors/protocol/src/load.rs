//! Worker load reports: queue depth, KV cache usage and measured throughput.

use crate::disagg::KvLink;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::Incarnation;
use starling_ids::WorkerId;

/// The engine's own account of how busy it is: the truth for its queue.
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
    /// Tokens of answers begun elsewhere, and of their prompts, that were computed here again since start.
    #[serde(default)]
    pub tokens_recomputed: u64,
}

/// How fast blocks come from a worker's own slower tiers, as it reports: measured, or a guess before the first one came.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct TierRates {
    /// Milliseconds to copy one block from the host's memory to the device.
    pub host_ms: f64,
    /// Milliseconds to read one block from disk.
    pub disk_ms: f64,
    /// Milliseconds until the first block of a new request would come from disk: its latency, and what is read before.
    pub disk_wait_ms: f64,
    /// It reads them for other workers too.
    #[serde(default)]
    pub lends: bool,
}

/// How fast a worker is.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    /// Milliseconds to compute one prompt token.
    pub prefill_ms_per_token: f64,
    /// Milliseconds that one more sequence adds to a decode step.
    pub decode_ms_per_sequence: f64,
    /// Milliseconds of a step whatever it computes.
    pub step_ms: f64,
}

impl Default for Rates {
    /// What a small model on a few CPU cores does; replaced by what the worker reports.
    fn default() -> Self {
        Self { prefill_ms_per_token: 1.0, decode_ms_per_sequence: 4.0, step_ms: 8.0 }
    }
}

impl Rates {
    /// These rates with each that is within a factor of two of the common one taken as that: equal machines learn
    /// slightly different numbers, and a worker must not win by noise.
    #[must_use]
    pub fn near(self, common: Self) -> Self {
        let settle = |own: f64, common: f64| if own * 2.0 >= common && own <= common * 2.0 { common } else { own };
        Self {
            prefill_ms_per_token: settle(self.prefill_ms_per_token, common.prefill_ms_per_token),
            decode_ms_per_sequence: settle(self.decode_ms_per_sequence, common.decode_ms_per_sequence),
            step_ms: settle(self.step_ms, common.step_ms),
        }
    }
}

/// A worker's own account of how busy it is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoadReport {
    /// Whose.
    pub worker: WorkerId,
    /// In which life of its node.
    pub incarnation: Incarnation,
    /// Takes nothing new.
    pub draining: bool,
    /// The engine's numbers.
    pub load: EngineLoad,
    /// Speeds, learned from its own steps; `None` before there were enough of them.
    pub rates: Option<Rates>,
    /// Milliseconds since its engine last finished a step or found nothing to do.
    pub turn_age_ms: u64,
    /// Requests that its engine has taken in this life of the worker; those of them that have not ended are in `load`.
    #[serde(default)]
    pub admitted: u64,
    /// How fast blocks come to it from others.
    #[serde(default)]
    pub link: KvLink,
    /// How fast blocks come from its own slower tiers; `None` of one that has none.
    #[serde(default)]
    pub tiers: Option<TierRates>,
}

impl LoadReport {
    /// Whether a router should hear of this at once instead of with the next heartbeat.
    #[must_use]
    pub fn differs_much(&self, told: &Self) -> bool {
        let sequences = |report: &Self| u64::from(report.load.running) + u64::from(report.load.waiting);
        let tokens = self.load.prefill_tokens.abs_diff(told.load.prefill_tokens);
        self.draining != told.draining
            || (sequences(self) == 0) != (sequences(told) == 0)
            || sequences(self).abs_diff(sequences(told)) * 4 > sequences(told)
            || tokens * 4 > told.load.prefill_tokens.max(256)
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    fn report(running: u32, prefill_tokens: u64) -> LoadReport {
        LoadReport {
            worker: WorkerId { node: NodeId::new("n").expect("name"), index: 0 },
            incarnation: Incarnation(1),
            draining: false,
            load: EngineLoad { running, prefill_tokens, ..EngineLoad::default() },
            rates: None,
            turn_age_ms: 0,
            admitted: 0,
            link: KvLink::default(),
            tiers: None,
        }
    }

    #[test]
    fn a_small_change_waits_and_a_large_one_does_not() {
        assert!(!report(0, 0).differs_much(&report(0, 0)));
        assert!(report(1, 0).differs_much(&report(0, 0)));
        assert!(report(0, 0).differs_much(&report(1, 0)));
        assert!(!report(9, 0).differs_much(&report(8, 0)));
        assert!(report(12, 0).differs_much(&report(8, 0)));
        assert!(!report(8, 1_030).differs_much(&report(8, 1_000)));
        assert!(report(8, 2_000).differs_much(&report(8, 1_000)));
        assert!(LoadReport { draining: true, ..report(1, 0) }.differs_much(&report(1, 0)));
    }
}
