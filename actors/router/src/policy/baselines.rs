//! Baseline scorers and pickers: load, cache misses, utilization, topology, round robin and random.
//! Each type's description starts with its name in the configuration.

use super::filters::LabelMatches;
use super::{Params, Picker, PolicyError, Scorer, ScoringContext};
use crate::integer_hash::mix;
use crate::workers::table::WorkerSlot;

/// `load`: the number of in-flight sequences.
#[derive(Debug, Clone, Copy, Default)]
pub struct LoadScorer;

impl Scorer for LoadScorer {
    fn name(&self) -> &'static str {
        "load"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        f64::from(ctx.workers.in_flight(slot))
    }
}

/// `prefix`: the uncached fraction of the prompt, from 0 to 1.
#[derive(Debug, Clone, Copy, Default)]
pub struct PrefixMissScorer;

impl Scorer for PrefixMissScorer {
    fn name(&self) -> &'static str {
        "prefix"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        f64::from(ctx.uncached_tokens(slot)) / f64::from(ctx.request.prompt_tokens.max(1))
    }
}

/// `batch-utilization`: in-flight sequences divided by `max_num_seqs`, or 0 if that is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub struct BatchUtilizationScorer;

impl Scorer for BatchUtilizationScorer {
    fn name(&self) -> &'static str {
        "batch-utilization"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        match ctx.workers.limits[slot].max_num_seqs {
            0 => 0.0,
            max_num_seqs => f64::from(ctx.workers.in_flight(slot)) / f64::from(max_num_seqs),
        }
    }
}

/// `kv`: the fraction of KV blocks in use, or 0 if the pool size is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvUtilizationScorer;

impl Scorer for KvUtilizationScorer {
    fn name(&self) -> &'static str {
        "kv"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        match ctx.workers.limits[slot].kv_blocks {
            0 => 0.0,
            blocks => ctx.workers.used_blocks(slot) as f64 / f64::from(blocks),
        }
    }
}

/// `topology`: 0 if the worker has the same value of `label` (by default `zone`) as the node that
/// received the request, otherwise 1. The scorer's weight sets the penalty.
#[derive(Debug, Clone)]
pub struct TopologyScorer {
    label: String,
    is_local: LabelMatches,
    has_remote_workers: bool,
}

impl TopologyScorer {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        Ok(Self {
            label: params.string("label")?.unwrap_or_else(|| "zone".to_owned()),
            is_local: LabelMatches::default(),
            has_remote_workers: false,
        })
    }
}

impl Scorer for TopologyScorer {
    fn name(&self) -> &'static str {
        "topology"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        self.has_remote_workers = self.is_local.match_origin(ctx, &self.label);
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        f64::from(self.has_remote_workers && !self.is_local.contains(ctx, slot))
    }
}

/// `round-robin`: picks the least recently selected worker.
#[derive(Debug, Clone, Copy, Default)]
pub struct RoundRobin;

impl Picker for RoundRobin {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        _costs: &[f64],
    ) -> (WorkerSlot, usize) {
        // Unlike a rotating index, picking by last selection stays fair when workers join and
        // leave.
        let oldest = slots
            .iter()
            .min_by_key(|slot| (ctx.workers.last_selected[**slot], **slot));
        (oldest.copied().unwrap_or_default(), slots.len())
    }
}

/// `random`: picks uniformly at random.
#[derive(Debug, Clone, Copy, Default)]
pub struct Random;

impl Picker for Random {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        _costs: &[f64],
    ) -> (WorkerSlot, usize) {
        let index = mix(ctx.seed, 1) % slots.len().max(1) as u64;
        let slot = slots.get(index as usize).copied().unwrap_or_default();
        (slot, slots.len())
    }
}
