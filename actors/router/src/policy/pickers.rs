//! Pickers that select a worker by cost. Workers are identified by slot, their row in the worker
//! table. Each picker's description starts with its name in the configuration.

use super::{Params, Picker, PolicyError, ScoringContext};
use crate::integer_hash::mix;
use crate::workers::table::WorkerSlot;

/// Elements per vectorized comparison.
pub(super) const SCAN_CHUNK_SIZE: usize = 16;

/// `lowest`: picks the cheapest worker, breaking ties randomly.
#[derive(Debug, Clone, Copy, Default)]
pub struct LowestCostPicker;

impl Picker for LowestCostPicker {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        costs: &[f64],
    ) -> (WorkerSlot, usize) {
        let best = argmin(costs).map_or(f64::MAX, |index| costs[index]);
        pick_within_limit(slots, costs, best, |slot| mix(ctx.seed, slot as u64))
    }
}

/// `balanced`: among the workers within a tolerance of the lowest cost, picks the one that has been
/// assigned the least work lately. This spreads light traffic and steers new requests away from
/// workers that host long conversations.
///
/// The tolerance is `max(tolerance_ms, tolerance * prefill_ms)` and absorbs noise in the workers'
/// measured speeds. It does not scale with queueing time: under load it would then exceed the time
/// that a cache hit saves, and hits would be ignored.
#[derive(Debug, Clone, Copy)]
pub struct BalancedPicker {
    /// A fraction of the request's prefill time on the cheapest worker, from 0 to 1.
    pub tolerance: f64,
    /// The minimum tolerance in milliseconds.
    pub tolerance_ms: f64,
}

impl Default for BalancedPicker {
    fn default() -> Self {
        Self {
            tolerance: 0.05,
            tolerance_ms: 0.5,
        }
    }
}

impl Picker for BalancedPicker {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        costs: &[f64],
    ) -> (WorkerSlot, usize) {
        let Some(cheapest) = argmin(costs) else {
            return (slots.first().copied().unwrap_or_default(), slots.len());
        };
        let slot = slots[cheapest];
        let prefill =
            f64::from(ctx.uncached_tokens(slot)) * ctx.workers.rates[slot].prefill_ms_per_token;
        let limit = costs[cheapest] + self.tolerance_ms.max(prefill * self.tolerance);
        pick_within_limit(slots, costs, limit, |slot| {
            ctx.workers.recent_load_rank(slot)
        })
    }
}

/// `p2c`: picks the cheaper of two random workers, which avoids herding among independent routers.
#[derive(Debug, Clone, Copy, Default)]
pub struct PowerOfTwoChoices;

impl Picker for PowerOfTwoChoices {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        costs: &[f64],
    ) -> (WorkerSlot, usize) {
        let count = slots.len().max(1) as u64;
        let first = (mix(ctx.seed, 1) % count) as usize;
        let step = 1 + mix(ctx.seed, 2) % (count - 1).max(1);
        let second = ((first as u64 + step) % count) as usize;
        let chosen = if costs[second] < costs[first] {
            second
        } else {
            first
        };
        let slot = slots.get(chosen).copied().unwrap_or_default();
        (slot, slots.len().min(2))
    }
}

/// Returns the index of the first minimum, ignoring NaNs.
pub(super) fn argmin(costs: &[f64]) -> Option<usize> {
    // Find the value first and its index second, so that both passes vectorize.
    let min = |a: f64, b: &f64| if *b < a { *b } else { a };
    let mut lanes = [f64::INFINITY; 8];
    let (chunks, rest) = costs.as_chunks::<8>();
    for chunk in chunks {
        for (lane, cost) in lanes.iter_mut().zip(chunk) {
            *lane = min(*lane, cost);
        }
    }
    let min_cost = lanes.iter().chain(rest).fold(f64::INFINITY, min);
    let contains_min = |costs: &[f64]| costs.iter().filter(|cost| **cost <= min_cost).count() > 0;
    let index = costs.chunks(SCAN_CHUNK_SIZE).position(contains_min)? * SCAN_CHUNK_SIZE;
    let offset = costs[index..].iter().position(|cost| *cost <= min_cost)?;
    Some(index + offset)
}

/// Returns the lowest-ranked slot among those costing at most `limit`, and the number of such
/// slots.
pub(super) fn pick_within_limit<R: Ord>(
    slots: &[WorkerSlot],
    costs: &[f64],
    limit: f64,
    rank: impl Fn(WorkerSlot) -> R,
) -> (WorkerSlot, usize) {
    let mut best: Option<(R, WorkerSlot)> = None;
    let mut count = 0;
    let cost_chunks = costs.chunks(SCAN_CHUNK_SIZE);
    for (slots, costs) in slots.chunks(SCAN_CHUNK_SIZE).zip(cost_chunks) {
        // Most chunks hold no match and are skipped with one vectorized check.
        if costs.iter().filter(|cost| **cost <= limit).count() == 0 {
            continue;
        }

        for (slot, _) in slots.iter().zip(costs).filter(|(_, cost)| **cost <= limit) {
            let candidate = (rank(*slot), *slot);
            count += 1;
            if best.as_ref().is_none_or(|best| candidate < *best) {
                best = Some(candidate);
            }
        }
    }

    best.map_or_else(
        || (slots.first().copied().unwrap_or_default(), slots.len()),
        |(_, slot)| (slot, count),
    )
}

/// `softmin`: samples a worker with probability proportional to
/// `exp(-(cost - min) / ((max - min) * temperature))`. Temperature 0 is equivalent to
/// [`LowestCostPicker`].
#[derive(Debug, Clone, Copy)]
pub struct Softmin {
    temperature: f64,
}

impl Softmin {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        Ok(Self {
            temperature: params.number("temperature", 0.0..=100.0, 0.1)?,
        })
    }
}

impl Picker for Softmin {
    fn pick(
        &mut self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        costs: &[f64],
    ) -> (WorkerSlot, usize) {
        let low = costs.iter().copied().fold(f64::INFINITY, f64::min);
        let high = costs.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let scale = (high - low) * self.temperature;
        if scale.is_nan() || scale <= 0.0 {
            return LowestCostPicker.pick(ctx, slots, costs);
        }

        let weight = |cost: &f64| ((low - cost) / scale).exp();
        let total: f64 = costs.iter().map(weight).sum();
        let mut remaining = (mix(ctx.seed, 3) >> 11) as f64 / (1u64 << 53) as f64 * total;
        let sampled = costs.iter().position(|cost| {
            remaining -= weight(cost);
            remaining < 0.0
        });

        // Fall back to the last slot if rounding leaves a remainder.
        let slot = sampled
            .or(slots.len().checked_sub(1))
            .and_then(|index| slots.get(index));
        (slot.copied().unwrap_or_default(), slots.len())
    }
}
