//! The scorer of the `least-loaded` and `p2c` policies.

use super::{Scorer, ScoringContext};
use crate::router::workers::table::WorkerSlot;

/// Scores workers by their number of in-flight sequences.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoadScorer;

impl Scorer for LoadScorer {
    fn name(&self) -> &'static str {
        "load"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        f64::from(ctx.workers.in_flight(slot))
    }
}
