//! Sticky routing, the baseline for a cache that cannot move.

use starling_actors::router::policy::{Scorer, ScoringContext};
use starling_actors::router::workers::table::WorkerSlot;

/// Exceeds any policy's difference between two workers.
const COST_PER_BLOCK: f64 = 1e9;

/// Selects the worker with the longest prefix in any tier, if that is over half of the prompt. Other
/// requests are left to the policy. sglang-router's `cache_aware` policy has such a threshold.
#[derive(Debug, Clone)]
pub(crate) struct StickyScorer;

impl Scorer for StickyScorer {
    fn name(&self) -> &'static str {
        "sticky"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let offloaded = ctx.offloaded.get(slot).copied().unwrap_or_default();
        let [.., num_cached] = offloaded.with_device_hits(ctx.hits[slot]).depths();

        let num_blocks = ctx.request.hashes.len() as f64;
        COST_PER_BLOCK * (num_blocks - f64::from(num_cached)).min(num_blocks / 2.0)
    }
}
