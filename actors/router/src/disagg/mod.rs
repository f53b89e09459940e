//! Plans disaggregated prefill and peer KV pulls after the policy has selected a worker.
//!
//! Remote prefill requires at least one of the two workers to have a dedicated prefill or decode
//! role. It is used if the following holds, with all costs in milliseconds:
//!
//! ```text
//! remote = cost(prefill worker) + slot and KV wait(decode worker) + transfer + OVERHEAD_MS
//! remote <= cost(selected worker) * DISAGG_COST_TOLERANCE + OVERHEAD_MS
//! ```
//!
//! Cached blocks can be pulled between workers of any role. A worker that failed the request is
//! never a source.

use peer_pull::{PeerCandidates, plan_pull};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::disagg::{DirectPath, KvTransferRate, WorkerRole};

use super::policy::{LatencyScorer, Scorer, ScoringContext};
use crate::workers::offloaded_hits::TierReads;
use crate::workers::table::{WorkerHealth, WorkerSlot};

/// Prefills of fewer tokens always run locally.
pub const MIN_TRANSFER_TOKENS: u32 = 256;
/// Fixed cost of a transfer: control messages, pinning the blocks on the producer and recomputing
/// the last tokens.
const OVERHEAD_MS: f64 = 5.0;
/// Disaggregation is preferred up to this multiple of the local cost.
const DISAGG_COST_TOLERANCE: f64 = 1.5;
/// Another decode worker replaces the policy's selection only if that costs this multiple. Measured
/// bandwidths are never equal, and the fastest would otherwise get every request.
const SELECTION_MARGIN: f64 = 1.25;
/// The number of cheapest prefill workers considered for pairing with a decode worker.
const MAX_PREFILL_CANDIDATES: usize = 8;

/// The peer that supplies a prompt's KV blocks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct KvSourcePlan {
    /// The KV producer's slot in the worker table.
    pub slot: WorkerSlot,
    /// Whether the producer prefills the prompt. Otherwise it sends only cached blocks.
    pub remote_prefill: bool,
    /// The expected prefix length in blocks.
    pub blocks: u32,
    /// The predicted cost of this plan in milliseconds.
    pub cost_ms: f64,
    /// The blocks that the producer must read from its offload tiers.
    pub reads: TierReads,
    /// The direct path of a remote prefill, if the two workers have one.
    pub path: Option<DirectPath>,
}

/// Returns the decode worker and its KV source, if any.
pub fn plan_kv_source(
    ctx: &ScoringContext<'_>,
    eligible: &[WorkerSlot],
    selected: WorkerSlot,
) -> (WorkerSlot, Option<KvSourcePlan>) {
    if ctx.request.is_pass_through() {
        return (selected, None);
    }
    if ctx.workers.has_dedicated_roles() && native::group(ctx.workers, selected).is_some() {
        return (selected, native::plan_prefill(ctx, selected));
    }

    // Multi-choice requests never use a KV source, and a migrating request gets its blocks from the
    // worker it is leaving.
    if ctx.request.num_choices > 1 || ctx.request.migration_source.is_some() {
        return (selected, None);
    }

    // Workers that do both prefill and decode never prefill for each other.
    if ctx.workers.has_dedicated_roles()
        && let Some((decode, source)) = plan_remote_prefill(ctx, eligible, selected)
    {
        return (decode, Some(source));
    }

    // Common case: no peer caches enough of the prompt.
    let Some(peers) = PeerCandidates::find(ctx) else {
        return (selected, None);
    };
    (selected, plan_pull(ctx, &peers, selected))
}

/// Returns the cheapest decode and prefill pair, if disaggregation is worthwhile.
fn plan_remote_prefill(
    ctx: &ScoringContext<'_>,
    eligible: &[WorkerSlot],
    selected: WorkerSlot,
) -> Option<(WorkerSlot, KvSourcePlan)> {
    let workers = ctx.workers;
    let role = |slot: WorkerSlot| workers.limits[slot].role;
    let blocks = ctx.request.prompt_tokens / ctx.request.block_size.max(1);
    if !has_long_prefill(ctx, selected) {
        return None;
    }

    let mut scorer = LatencyScorer::default();
    scorer.prepare(ctx);
    let prefill_cost_ms = |slot: WorkerSlot| scorer.cost_terms(ctx, slot).prefill_cost_ms();
    let can_prefill = |slot: &WorkerSlot| can_transfer(ctx, *slot) && role(*slot).can_prefill();

    // Sort by cost; dedicated prefill workers win ties.
    let mut prefill_workers: Vec<(f64, WorkerSlot)> = (0..workers.num_slots())
        .filter(can_prefill)
        .map(|slot| (prefill_cost_ms(slot), slot))
        .collect();
    let rank = |slot: &WorkerSlot| role(*slot) != WorkerRole::Prefill;
    prefill_workers
        .sort_by(|(a_ms, a), (b_ms, b)| a_ms.total_cmp(b_ms).then(rank(a).cmp(&rank(b))));
    prefill_workers.truncate(MAX_PREFILL_CANDIDATES);

    let decode_workers = eligible
        .iter()
        .copied()
        .filter(|slot| role(*slot).can_decode() && has_long_prefill(ctx, *slot));

    let mut best: Option<(WorkerSlot, KvSourcePlan)> = None;
    for decode in decode_workers {
        let terms = scorer.cost_terms(ctx, decode);
        let missing_blocks = blocks.saturating_sub(ctx.hits[decode]);
        let plan = |&(prefill_ms, prefill): &(f64, WorkerSlot)| {
            let (rate, path) = transfer_rate(ctx, prefill, decode)?;
            let transfer_ms = rate.transfer_ms(missing_blocks)?;
            Some(KvSourcePlan {
                slot: prefill,
                remote_prefill: true,
                blocks,
                cost_ms: prefill_ms + terms.slot_wait + terms.kv_wait + transfer_ms + OVERHEAD_MS,
                reads: TierReads::default(),
                path,
            })
        };

        let is_partner = |(_, prefill): &&(f64, WorkerSlot)| {
            *prefill != decode
                && (role(*prefill) == WorkerRole::Prefill || role(decode) == WorkerRole::Decode)
        };
        let plans = prefill_workers.iter().filter(is_partner).filter_map(plan);
        let Some(plan) = plans.min_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms)) else {
            continue;
        };

        // The policy's selection wins unless it is clearly worse, because the policy balances load.
        let rank = |decode: WorkerSlot, plan: &KvSourcePlan| {
            plan.cost_ms
                * if decode == selected {
                    1.0
                } else {
                    SELECTION_MARGIN
                }
        };
        if best.is_none_or(|(other, best)| rank(decode, &plan) < rank(other, &best)) {
            best = Some((decode, plan));
        }
    }

    let max_cost_ms = prefill_cost_ms(selected) * DISAGG_COST_TOLERANCE + OVERHEAD_MS;
    best.filter(|(_, plan)| plan.cost_ms <= max_cost_ms)
}

/// Returns the speed of a remote prefill's transfer, and its direct path if it has one.
fn transfer_rate(
    ctx: &ScoringContext<'_>,
    prefill: WorkerSlot,
    decode: WorkerSlot,
) -> Option<(KvTransferRate, Option<DirectPath>)> {
    let staged = ctx.workers.reports[decode].transfer_rate?;
    let mut paths = ctx.workers.inbound_paths[decode].iter();
    let direct = paths.find(|path| path.source == prefill);

    let bytes_per_ms = direct.map_or(staged.bytes_per_ms, |path| path.bytes_per_ms);
    Some((
        KvTransferRate {
            bytes_per_ms,
            ..staged
        },
        direct.map(|path| path.path),
    ))
}

fn has_long_prefill(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
    let uncached = ctx.uncached_tokens(slot);
    uncached >= MIN_TRANSFER_TOKENS && uncached >= ctx.request.prompt_tokens / 4
}

/// Returns whether a worker may take part in a KV transfer for this request.
fn can_transfer(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
    ctx.workers.health[slot] == WorkerHealth::Healthy
        && ctx.workers.reports[slot].transfer_rate.is_some()
        && !ctx.is_excluded(slot)
        && tolerates_taints(ctx, slot)
}

fn tolerates_taints(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
    if !ctx.workers.has_taints() {
        return true;
    }
    let unconstrained = RoutingConstraints::default();
    let constraints = ctx.request.constraints.unwrap_or(&unconstrained);
    ctx.workers
        .labels(slot)
        .is_none_or(|labels| constraints.tolerates(labels))
}

pub(crate) mod native;
mod peer_pull;
#[cfg(test)]
mod tests;
