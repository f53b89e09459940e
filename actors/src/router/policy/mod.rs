//! Routing policies: filters exclude workers, [`Scorer`]s assign costs, and a picker selects one
//! worker.
//!
//! To adapt a preset, implement [`Scorer`] and pass it to [`PolicyConfig::with_scorer`]. Policies do
//! no I/O and take all randomness from [`ScoringContext::seed`].

mod affinity;
mod config;
mod dynamo;
mod filters;
mod latency_cost;
mod load;
mod pickers;

use std::fmt::Debug;

pub use config::{PolicyConfig, PolicyError, PolicyName};
pub use dynamo::DynamoWeights;
pub(crate) use filters::apply_filters;
pub use latency_cost::LatencyScorer;
use pickers::{Picker, SCAN_CHUNK_SIZE};
use starling_ids::RequestId;

use crate::router::request::SchedulingRequest;
use crate::router::workers::offloaded_hits::{KvLoadPlan, OffloadedHits};
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// The inputs of one worker selection.
#[derive(Debug, Clone, Copy)]
pub struct ScoringContext<'a> {
    /// The request being routed.
    pub request: &'a SchedulingRequest<'a>,
    /// Load, limits and labels of the model's workers.
    pub workers: &'a WorkerTable,
    /// The cached prefix length in blocks, indexed by worker slot (the worker's row in `workers`).
    pub hits: &'a [u32],
    /// Offload-tier hits beyond that prefix, per slot; empty if there are none.
    pub offloaded: &'a [OffloadedHits],
    /// A random seed that varies per decision and shard.
    pub seed: u64,
}

impl<'a> ScoringContext<'a> {
    pub(crate) fn new(
        request: &'a SchedulingRequest<'a>,
        workers: &'a WorkerTable,
        hits: &'a [u32],
        offloaded: &'a [OffloadedHits],
        seed: u64,
    ) -> Self {
        Self {
            request,
            workers,
            hits,
            offloaded,
            seed,
        }
    }

    /// Returns whether a slot is vacant, or holds a worker that the request is migrating from or
    /// that already rejected or failed it.
    pub(crate) fn is_excluded(&self, slot: WorkerSlot) -> bool {
        self.workers.worker_id(slot).is_none_or(|worker| {
            self.request.exclude.contains(worker) || self.request.migration_source == Some(worker)
        })
    }

    /// Returns whether a worker is outside the [confinement](SchedulingRequest::confinement).
    pub(crate) fn is_off_limits(&self, slot: WorkerSlot) -> bool {
        let worker = self.workers.worker_id(slot);
        (self.request.confinement.zip(worker))
            .is_some_and(|(allowed, worker)| !allowed.contains(worker))
    }

    /// Returns the prompt tokens missing from a worker's device cache; at least 1.
    pub fn uncached_tokens(&self, slot: WorkerSlot) -> u32 {
        let hit_tokens = self.hits[slot].saturating_mul(self.request.block_size);
        let tokens = self.request.max_prefill_tokens();
        // The last token is always computed to produce logits.
        tokens.saturating_sub(hit_tokens).max(1)
    }

    /// Returns the tokens left to compute after onboarding (loading blocks from host memory, disk
    /// or a peer); at least 1.
    pub fn prefill_tokens(&self, slot: WorkerSlot) -> u32 {
        let blocks = self.kv_load_plan(slot).blocks;
        let onboarded = blocks.saturating_mul(self.request.block_size);
        self.uncached_tokens(slot).saturating_sub(onboarded).max(1)
    }

    /// Returns the blocks that a worker can load faster than it can recompute them, from a peer or
    /// else from its own offload tiers.
    pub fn kv_load_plan(&self, slot: WorkerSlot) -> KvLoadPlan {
        let mut pulls = self.request.peer_pulls.iter();
        match pulls.find(|pull| pull.consumer == slot && pull.prefix_blocks > self.hits[slot]) {
            Some(pull) => KvLoadPlan {
                blocks: pull.prefix_blocks - self.hits[slot],
                duration_ms: pull.duration_ms,
            },
            None => self.local_onboard_plan(slot),
        }
    }

    /// Returns the offloaded blocks that a worker can onboard faster than it can recompute them.
    pub(crate) fn local_onboard_plan(&self, slot: WorkerSlot) -> KvLoadPlan {
        let offloaded = self.offloaded.get(slot).copied().unwrap_or_default();
        let tiers = self.workers.reports[slot].tiers;
        let Some(rates) = tiers.filter(|_| offloaded.has_blocks()) else {
            return KvLoadPlan::default();
        };
        let hits = self.hits[slot];
        let block_size = self.request.block_size.max(1);
        // The last token is always computed.
        let max_blocks =
            (self.request.max_prefill_tokens().saturating_sub(1) / block_size).saturating_sub(hits);
        offloaded.with_device_hits(hits).plan_onboard(
            rates,
            f64::from(block_size) * self.workers.columns.worker(slot).prefill_ms_per_token,
            max_blocks,
        )
    }
}

/// Computes the cost of a request on a worker. Lower is better; scorers of one policy should share
/// a unit.
pub trait Scorer: Debug + Send {
    /// Returns the name shown in decision records.
    fn name(&self) -> &'static str;
    /// Returns the cost on one worker.
    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64;
    /// Adds the cost on each worker to its slot of `costs`. Override this to vectorize scoring.
    fn add_costs(&self, ctx: &ScoringContext<'_>, costs: &mut [f64]) {
        for (slot, cost) in costs.iter_mut().enumerate() {
            *cost += self.cost(ctx, slot);
        }
    }
    /// Emits the cost breakdown for decision records; by default a single term.
    fn terms(
        &self,
        ctx: &ScoringContext<'_>,
        slot: WorkerSlot,
        emit: &mut dyn FnMut(&'static str, f64),
    ) {
        emit(self.name(), self.cost(ctx, slot));
    }
    /// Called once per request before scoring.
    fn prepare(&mut self, _ctx: &ScoringContext<'_>) {}
    /// Called when a request is assigned to a worker.
    fn on_reserve(
        &mut self,
        _request: &SchedulingRequest<'_>,
        _slot: WorkerSlot,
        _hit_blocks: u32,
    ) {
    }
    /// Called when a request produces its first token.
    fn on_first_token(&mut self, _request_id: RequestId, _slot: WorkerSlot) {}
    /// Called when a request's reservation is released.
    fn on_release(&mut self, _request_id: RequestId, _slot: WorkerSlot) {}
    /// Called when a worker leaves or restarts.
    fn on_worker_removed(&mut self, _slot: WorkerSlot) {}
}

/// Scorers and a picker, built from a [`PolicyConfig`].
#[derive(Debug)]
pub struct Policy {
    /// The name shown in decision records.
    pub(crate) name: &'static str,
    /// Whether the cost includes [`LatencyScorer`]'s.
    pub(crate) uses_latency_cost: bool,
    /// A worker's cost is the sum over these.
    pub(crate) scorers: Vec<Box<dyn Scorer>>,
    picker: Picker,
}

/// The result of running a policy.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Selection {
    /// The selected worker's slot.
    pub slot: WorkerSlot,
    /// The cost, in the scorers' unit.
    pub cost: f64,
    /// The number of candidates that the picker considered equal, including this one.
    pub num_ties: usize,
}

/// Buffers reused across selections to avoid allocation.
#[derive(Debug, Default)]
pub struct ScoringBuffers {
    costs: Vec<f64>,
    slots: Vec<WorkerSlot>,
    candidate_costs: Vec<f64>,
}

impl ScoringBuffers {
    /// Fills `best` with the `count` cheapest candidates of the last selection, in ascending cost
    /// order.
    pub fn cheapest(&self, count: usize, best: &mut Vec<(WorkerSlot, f64)>) {
        best.clear();
        if count == 0 {
            return;
        }
        let cost_chunks = self.candidate_costs.chunks(SCAN_CHUNK_SIZE);
        for (slots, costs) in self.slots.chunks(SCAN_CHUNK_SIZE).zip(cost_chunks) {
            // Most chunks hold no better candidate and are skipped with one vectorized check.
            let worst = best.get(count - 1).map_or(f64::INFINITY, |(_, cost)| *cost);
            let better = costs.iter().filter(|cost| **cost < worst || cost.is_nan());
            if best.len() == count && better.count() == 0 {
                continue;
            }
            for (slot, cost) in slots.iter().zip(costs) {
                if best.len() == count && best.last().is_some_and(|(_, worst)| cost >= worst) {
                    continue;
                }
                let index = best.partition_point(|(_, better)| better <= cost);
                best.insert(index, (*slot, *cost));
                best.truncate(count);
            }
        }
    }
}

impl Policy {
    /// Scores the `allowed` workers and picks one. Returns `None` if there is none.
    pub fn select(
        &mut self,
        ctx: &ScoringContext<'_>,
        allowed: &[WorkerSlot],
        scratch: &mut ScoringBuffers,
    ) -> Option<Selection> {
        let ScoringBuffers {
            costs,
            slots,
            candidate_costs,
        } = scratch;

        slots.clear();
        slots.extend_from_slice(allowed);
        if slots.is_empty() {
            return None;
        }

        costs.clear();
        costs.resize(ctx.workers.num_slots(), 0.0);
        for scorer in &mut self.scorers {
            scorer.prepare(ctx);
            scorer.add_costs(ctx, costs);
        }

        // Vectorized scoring ignores peer pulls, so rescore the few workers that have one.
        for pull in ctx.request.peer_pulls {
            let scorers = self.scorers.iter();
            costs[pull.consumer] = scorers.map(|scorer| scorer.cost(ctx, pull.consumer)).sum();
        }

        candidate_costs.clear();
        let indexed = slots.iter().enumerate();
        let out_of_order = indexed.filter(|(index, slot)| index != *slot);
        if slots.len() == costs.len() && out_of_order.count() == 0 {
            // Fast path: every slot is a candidate, in order.
            candidate_costs.extend_from_slice(costs);
        } else {
            candidate_costs.extend(slots.iter().map(|slot| costs[*slot]));
        }

        let (slot, num_ties) = self.picker.pick(ctx, slots, candidate_costs);
        Some(Selection {
            slot,
            cost: costs[slot],
            num_ties,
        })
    }

    /// Emits the cost terms of one worker.
    pub fn explain(
        &self,
        ctx: &ScoringContext<'_>,
        slot: WorkerSlot,
        emit: &mut dyn FnMut(&'static str, f64),
    ) {
        for scorer in &self.scorers {
            scorer.terms(ctx, slot, emit);
        }
    }
}

#[cfg(test)]
mod tests;
