//! Plans disaggregated prefill and peer KV pulls after the policy has selected a worker.
//! That worker always decodes, so the policy alone balances the load.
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
use crate::router::workers::offloaded_hits::TierReads;
use crate::router::workers::pull_cost_model::OVERHEAD_MS;
use crate::router::workers::table::WorkerSlot;

/// Prefills of fewer tokens always run locally.
pub const MIN_TRANSFER_TOKENS: u32 = 256;
/// Disaggregation is preferred up to this multiple of the local cost.
const DISAGG_COST_TOLERANCE: f64 = 1.5;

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

/// Returns the KV source of a request on `selected`, if any. `probed` is a prefill worker whose speed
/// needs measuring.
pub fn plan_kv_source(
    ctx: &ScoringContext<'_>,
    selected: WorkerSlot,
    probed: Option<WorkerSlot>,
) -> Option<KvSourcePlan> {
    if ctx.request.is_pass_through() {
        return None;
    }
    if ctx.workers.has_dedicated_roles() && native::group(ctx.workers, selected).is_some() {
        return native::plan_prefill(ctx, selected, probed);
    }

    // Multi-choice requests never use a KV source, and a migrating request gets its blocks from the
    // worker it is leaving. A prompt that has failed may crash engines, so it is kept to one.
    let has_failed = ctx.request.blamed.iter().any(|blamed| !blamed.had_output);
    if ctx.request.num_choices > 1
        || ctx.request.migration_source.is_some()
        || ctx.request.is_isolated()
        || has_failed
    {
        return None;
    }

    // Workers that do both prefill and decode never prefill for each other.
    if ctx.workers.has_dedicated_roles()
        && probed != Some(selected)
        && let Some(source) = plan_remote_prefill(ctx, selected, probed)
    {
        return Some(source);
    }

    plan_pull(ctx, &PeerCandidates::find(ctx)?, selected)
}

/// Returns the cheapest prefill worker for `decode`, if disaggregation is worthwhile.
fn plan_remote_prefill(
    ctx: &ScoringContext<'_>,
    decode: WorkerSlot,
    probed: Option<WorkerSlot>,
) -> Option<KvSourcePlan> {
    let role = |slot: WorkerSlot| ctx.workers.limits[slot].role;
    if !role(decode).can_decode() || !has_long_prefill(ctx, decode) {
        return None;
    }

    let mut scorer = LatencyScorer::default();
    scorer.prepare(ctx);
    let local = scorer.cost_terms(ctx, decode);
    let blocks = ctx.request.prompt_tokens / ctx.request.block_size.max(1);
    let missing_blocks = blocks.saturating_sub(ctx.hits[decode]);

    let is_partner = |&slot: &WorkerSlot| {
        slot != decode
            && role(slot).can_prefill()
            && (role(slot) == WorkerRole::Prefill || role(decode) == WorkerRole::Decode)
            && can_transfer(ctx, slot)
            && can_compute_prompt(ctx, slot)
    };
    let plan = |prefill: WorkerSlot| {
        let (rate, path) = transfer_rate(ctx, prefill, decode)?;
        let mut prefill_ms = scorer.cost_terms(ctx, prefill).prefill_cost_ms();
        if probed == Some(prefill) {
            prefill_ms = prefill_ms.min(local.prefill);
        }
        let transfer_ms = rate.transfer_ms(missing_blocks)?;
        Some(KvSourcePlan {
            slot: prefill,
            remote_prefill: true,
            blocks,
            cost_ms: prefill_ms + local.slot_wait + local.kv_wait + transfer_ms + OVERHEAD_MS,
            reads: TierReads::default(),
            path,
        })
    };

    // One load serves later requests too. If it counted in full, no prefill worker would ever get
    // an adapter that the decode worker has.
    let one_time_ms = |prefill: WorkerSlot| {
        let terms = scorer.cost_terms(ctx, prefill);
        terms.adapter_placement + terms.adapter_load.min(ctx.workers.adapter_load_ms())
    };

    // Dedicated prefill workers win ties.
    let max_cost_ms = local.prefill_cost_ms() * DISAGG_COST_TOLERANCE + OVERHEAD_MS;
    let is_unprobed = |plan: &KvSourcePlan| probed != Some(plan.slot);
    let is_aggregated = |plan: &KvSourcePlan| role(plan.slot) != WorkerRole::Prefill;
    (0..ctx.workers.num_slots())
        .filter(is_partner)
        .filter_map(plan)
        .filter(|plan| plan.cost_ms - one_time_ms(plan.slot) <= max_cost_ms)
        .min_by(|a, b| {
            (is_unprobed(a).cmp(&is_unprobed(b)))
                .then(
                    ctx.request
                        .prefers(b.slot)
                        .cmp(&ctx.request.prefers(a.slot)),
                )
                .then(a.cost_ms.total_cmp(&b.cost_ms))
                .then(is_aggregated(a).cmp(&is_aggregated(b)))
        })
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
    ctx.workers.can_transfer(slot) && !ctx.is_excluded(slot) && tolerates_taints(ctx, slot)
}

/// Returns whether a worker is open to the request's tenant, has its LoRA adapter and takes its media.
fn can_compute_prompt(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
    let constraints = ctx.request.constraints.zip(ctx.workers.status(slot));
    !ctx.is_off_limits(slot)
        && constraints.is_none_or(|(constraints, status)| {
            constraints.matches_adapter(status) && constraints.matches_media(status)
        })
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
