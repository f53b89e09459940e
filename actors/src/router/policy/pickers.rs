//! The rules that select a worker by cost. Workers are identified by slot, their row in the worker
//! table.

use super::ScoringContext;
use crate::router::integer_hash::mix;
use crate::router::workers::table::WorkerSlot;

/// Elements per vectorized comparison.
pub(super) const SCAN_CHUNK_SIZE: usize = 16;

/// Costs count as equal within this fraction of the request's prefill time on the cheapest worker.
const BALANCE_TOLERANCE: f64 = 0.05;
const MIN_BALANCE_TOLERANCE_MS: f64 = 0.5;

/// Selects one of the scored candidates.
#[derive(Debug, Clone, Copy)]
pub(super) enum Picker {
    /// Among the workers within a tolerance of the lowest cost, the one that has been assigned the
    /// least work lately. This spreads light traffic and steers new requests away from workers that
    /// host long conversations. Costs must be in milliseconds.
    Balanced,
    /// The cheapest worker. Ties are broken randomly.
    LowestCost,
    /// The cheaper of two random workers, which avoids herding among independent routers.
    PowerOfTwoChoices,
    /// The least recently selected worker. Unlike a rotating index, this stays fair when workers
    /// join and leave.
    RoundRobin,
    /// A uniformly random worker.
    Random,
}

impl Picker {
    /// Returns the selected slot and the number of tied candidates. `slots` and `costs` are
    /// parallel and not empty.
    pub(super) fn pick(
        self,
        ctx: &ScoringContext<'_>,
        slots: &[WorkerSlot],
        costs: &[f64],
    ) -> (WorkerSlot, usize) {
        match self {
            Self::Balanced => pick_balanced(ctx, slots, costs),
            Self::LowestCost => {
                let best = argmin(costs).map_or(f64::MAX, |index| costs[index]);
                pick_within_limit(slots, costs, best, |slot| mix(ctx.seed, slot as u64))
            }
            Self::PowerOfTwoChoices => pick_cheaper_of_two(ctx.seed, slots, costs),
            Self::RoundRobin => {
                let oldest = slots
                    .iter()
                    .min_by_key(|slot| (ctx.workers.last_selected[**slot], **slot));
                (oldest.copied().unwrap_or_default(), slots.len())
            }
            Self::Random => {
                let index = mix(ctx.seed, 1) % slots.len() as u64;
                (slots[index as usize], slots.len())
            }
        }
    }
}

/// The tolerance absorbs noise in the workers' measured speeds. It does not scale with queueing
/// time: under load it would then exceed the time that a cache hit saves, and hits would be ignored.
fn pick_balanced(
    ctx: &ScoringContext<'_>,
    slots: &[WorkerSlot],
    costs: &[f64],
) -> (WorkerSlot, usize) {
    let Some(cheapest) = argmin(costs) else {
        return (slots[0], slots.len());
    };

    let slot = slots[cheapest];
    let prefill_ms =
        f64::from(ctx.uncached_tokens(slot)) * ctx.workers.rates[slot].prefill_ms_per_token;
    let limit = costs[cheapest] + MIN_BALANCE_TOLERANCE_MS.max(prefill_ms * BALANCE_TOLERANCE);
    pick_within_limit(slots, costs, limit, |slot| {
        ctx.workers.recent_load_rank(slot)
    })
}

fn pick_cheaper_of_two(seed: u64, slots: &[WorkerSlot], costs: &[f64]) -> (WorkerSlot, usize) {
    let count = slots.len() as u64;
    let first = (mix(seed, 1) % count) as usize;
    let step = 1 + mix(seed, 2) % (count - 1).max(1);
    let second = ((first as u64 + step) % count) as usize;

    let chosen = if costs[second] < costs[first] {
        second
    } else {
        first
    };
    (slots[chosen], slots.len().min(2))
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
