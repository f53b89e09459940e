//! The filters that exclude workers under every policy.

use starling_protocol::constraints::{LabelSelector, RoutingConstraints, WorkerAttributes};

use super::ScoringContext;
use crate::router::workers::table::WorkerSlot;

/// Removes the workers that may not serve the request, whatever their load.
pub(crate) fn apply_filters(ctx: &ScoringContext<'_>, slots: &mut Vec<WorkerSlot>) {
    let request = ctx.request;
    if !request.exclude.is_empty() || request.migration_source.is_some() {
        slots.retain(|slot| !ctx.is_excluded(*slot));
    }

    let unconstrained = RoutingConstraints::default();
    let constraints = request.constraints.unwrap_or(&unconstrained);
    if let Some(worker) = &constraints.worker {
        let pinned = ctx.workers.slot(worker);
        slots.retain(|slot| Some(*slot) == pinned);
    }

    retain_matching(ctx, constraints, slots);
    retain_large_enough(ctx, slots);
}

/// Removes the workers that do not match the request's label selector, revision, LoRA adapter,
/// media or parsers, or that have a taint which the request does not tolerate.
fn retain_matching(
    ctx: &ScoringContext<'_>,
    constraints: &RoutingConstraints,
    slots: &mut Vec<WorkerSlot>,
) {
    let has_taints = ctx.workers.has_taints();
    let needs_features =
        constraints.token_media || constraints.parsers.is_some() || constraints.lacks_revision;
    if !constraints.is_restricted() && !needs_features && !has_taints {
        return;
    }

    // An invalid selector matches no worker. The gateway validates selectors, but other clients
    // may not.
    let selector = match constraints.selector.as_str() {
        "" => Ok(LabelSelector::default()),
        text => LabelSelector::parse(text),
    };
    let is_match = |WorkerAttributes { labels, status }: &WorkerAttributes| {
        matches!(&selector, Ok(selector) if selector.matches(labels))
            && constraints.matches_revision(labels)
            && constraints.matches_adapter(status)
            && constraints.matches_media(status)
            && constraints.matches_parsers(status)
            && (!has_taints || constraints.tolerates(labels))
    };

    // Many workers have the same attributes, so each distinct set is evaluated once.
    let matches: Vec<bool> = ctx.workers.attribute_sets().map(is_match).collect();
    slots.retain(|slot| matches.get(ctx.workers.attribute_set_id(*slot)) == Some(&true));
}

/// Removes the workers whose KV pool is too small for the prompt. If all pools are too small, none
/// is removed, so that the selected worker rejects the request with an error stating its limit.
fn retain_large_enough(ctx: &ScoringContext<'_>, slots: &mut Vec<WorkerSlot>) {
    let tokens = ctx.request.prompt_tokens.saturating_add(1);
    let required_blocks = tokens.div_ceil(ctx.request.block_size.max(1));
    let fits = |pool: u32| pool >= required_blocks;
    let mut pools = ctx.workers.limits.iter().map(|limits| limits.kv_blocks);
    if ctx.workers.min_kv_blocks.is_none_or(fits) || !pools.any(fits) {
        return;
    }

    slots.retain(|slot| {
        // Zero means that the pool size is unknown.
        let pool = ctx.workers.limits[*slot].kv_blocks;
        pool == 0 || fits(pool)
    });
}
