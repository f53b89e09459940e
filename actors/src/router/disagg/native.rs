//! Pairs workers whose engines transfer KV blocks themselves (native disaggregation).
//!
//! These workers report no transfer rate, which excludes them from peer pulls, migration and
//! pairing with other workers. The cost of the engines' own transfer is unknown and not counted.

use starling_protocol::disagg::WorkerRole;

use super::{
    DISAGG_COST_TOLERANCE, KvSourcePlan, can_compute_prompt, has_long_prefill, tolerates_taints,
};
use crate::router::policy::{LatencyScorer, Scorer, ScoringContext};
use crate::router::workers::offloaded_hits::TierReads;
use crate::router::workers::table::{WorkerHealth, WorkerSlot, WorkerTable};

/// Returns a worker's native disaggregation group.
pub(super) fn group(workers: &WorkerTable, slot: WorkerSlot) -> Option<&String> {
    workers.status(slot)?.native_group.as_ref()
}

fn is_single_phase(workers: &WorkerTable, slot: WorkerSlot) -> bool {
    workers
        .status(slot)
        .is_some_and(|status| status.is_single_phase)
}

/// Removes the prefill workers that cannot decode even as a last resort.
pub(crate) fn retain_decode_capable(workers: &WorkerTable, slots: &mut Vec<WorkerSlot>) {
    if workers.has_dedicated_roles() {
        slots.retain(|slot| {
            workers.limits[*slot].role.can_decode() || !is_single_phase(workers, *slot)
        });
    }
}

/// Returns the cheapest prefill worker in the group of `decode`, if one is needed or worthwhile.
pub(super) fn plan_prefill(
    ctx: &ScoringContext<'_>,
    decode: WorkerSlot,
    probed: Option<WorkerSlot>,
) -> Option<KvSourcePlan> {
    let workers = ctx.workers;
    let role = |slot: WorkerSlot| workers.limits[slot].role;
    let is_required = is_single_phase(workers, decode);
    let is_useful = ctx.request.num_choices <= 1
        && !ctx.request.is_isolated()
        && probed != Some(decode)
        && role(decode).can_decode()
        && has_long_prefill(ctx, decode);
    if !is_required && !is_useful {
        return None;
    }

    // A worker that is ejected or has failed this request is the last resort.
    let has_failed = |slot: WorkerSlot| {
        let mut failed = ctx.request.failed.iter();
        workers.is_ejected[slot] || failed.any(|worker| workers.slot(worker) == Some(slot))
    };
    let is_partner = |&slot: &WorkerSlot| {
        role(slot).can_prefill()
            && (role(slot) == WorkerRole::Prefill || role(decode) == WorkerRole::Decode)
            && workers.health[slot] == WorkerHealth::Healthy
            && group(workers, slot) == group(workers, decode)
            && (!ctx.is_excluded(slot) || (is_required && has_failed(slot)))
            && tolerates_taints(ctx, slot)
            && can_compute_prompt(ctx, slot)
    };

    let mut scorer = LatencyScorer::default();
    scorer.prepare(ctx);
    let prefill_cost_ms = |slot| scorer.cost_terms(ctx, slot).prefill_cost_ms();
    let is_probed = |slot| probed == Some(slot);
    let (cost_ms, slot) = (0..workers.num_slots())
        .filter(is_partner)
        .map(|slot| (prefill_cost_ms(slot), slot))
        .min_by(|a, b| {
            has_failed(a.1)
                .cmp(&has_failed(b.1))
                .then(is_probed(b.1).cmp(&is_probed(a.1)))
                .then(ctx.request.prefers(b.1).cmp(&ctx.request.prefers(a.1)))
                .then(a.0.total_cmp(&b.0))
        })?;

    let plan = KvSourcePlan {
        slot,
        remote_prefill: true,
        blocks: ctx.request.prompt_tokens / ctx.request.block_size.max(1),
        cost_ms,
        reads: TierReads::default(),
        path: None,
    };
    let is_cheap = cost_ms <= prefill_cost_ms(decode) * DISAGG_COST_TOLERANCE;
    (is_required || is_probed(slot) || is_cheap).then_some(plan)
}
