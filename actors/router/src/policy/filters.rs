//! Built-in worker filters.
//!
//! [`LabelFilter`] and [`TopologyFilter`] are enabled by configuration; every policy includes the
//! others. Predicates are evaluated once per distinct set of attributes rather than per worker.

use starling_protocol::constraints::{LabelSelector, RoutingConstraints, WorkerAttributes};

use super::{Filter, Params, PolicyError, ScoringContext};
use crate::workers::table::WorkerSlot;

/// The result of a predicate for each distinct set of worker attributes.
#[derive(Debug, Clone, Default)]
pub(super) struct LabelMatches(Vec<bool>);

impl LabelMatches {
    /// Evaluates `predicate` and returns whether it rejects any set.
    fn update(
        &mut self,
        ctx: &ScoringContext<'_>,
        predicate: impl Fn(&WorkerAttributes) -> bool,
    ) -> bool {
        self.0.clear();
        self.0.extend(ctx.workers.attribute_sets().map(predicate));
        self.0.contains(&false)
    }

    /// Matches the sets whose `label` equals that of the node that received the request.
    /// Returns `false` if that node lacks the label or all sets match.
    pub(super) fn match_origin(&mut self, ctx: &ScoringContext<'_>, label: &str) -> bool {
        let origin = ctx.request.origin.and_then(|labels| labels.get(label));
        origin.is_some() && self.update(ctx, |set| set.labels.get(label) == origin)
    }

    pub(super) fn contains(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        self.0.get(ctx.workers.attribute_set_id(slot)) == Some(&true)
    }
}

/// Excludes the worker that the request is migrating from and workers that already rejected or
/// failed it.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExclusionFilter;

impl Filter for ExclusionFilter {
    fn name(&self) -> &'static str {
        "excluded"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        !ctx.request.exclude.is_empty() || ctx.request.migration_source.is_some()
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        !ctx.is_excluded(slot)
    }
}

/// Accepts only the worker that the request is pinned to, if any.
#[derive(Debug, Clone, Copy, Default)]
pub struct PinnedWorkerFilter {
    slot: Option<WorkerSlot>,
}

impl Filter for PinnedWorkerFilter {
    fn name(&self) -> &'static str {
        "pinned"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let constraints = ctx.request.constraints;
        let pinned = constraints.and_then(|constraints| constraints.worker.as_ref());
        self.slot = pinned.and_then(|worker| ctx.workers.slot(worker));
        pinned.is_some()
    }

    fn accepts(&self, _ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        self.slot == Some(slot)
    }
}

/// Excludes workers that do not match the request's label selector, revision, LoRA adapter or
/// media, or that have a taint which the request does not tolerate.
#[derive(Debug, Clone, Default)]
pub struct ConstraintFilter {
    matches: LabelMatches,
}

impl Filter for ConstraintFilter {
    fn name(&self) -> &'static str {
        "constraints"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let unconstrained = RoutingConstraints::default();
        let constraints = ctx.request.constraints.unwrap_or(&unconstrained);
        let has_taints = ctx.workers.has_taints();
        if !constraints.is_restricted() && !constraints.token_media && !has_taints {
            return false;
        }
        // An invalid selector matches no worker. The gateway validates selectors, but other clients
        // may not.
        let selector = match constraints.selector.as_str() {
            "" => Ok(LabelSelector::default()),
            text => LabelSelector::parse(text),
        };
        self.matches
            .update(ctx, |WorkerAttributes { labels, status }| {
                matches!(&selector, Ok(selector) if selector.matches(labels))
                    && constraints.matches_revision(labels)
                    && constraints.matches_adapter(status)
                    && constraints.matches_media(status)
                    && (!has_taints || constraints.tolerates(labels))
            })
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        self.matches.contains(ctx, slot)
    }
}

/// Excludes workers whose KV pool is too small for the prompt. If all pools are too small, no
/// worker is excluded, so that the selected worker rejects the request with an error stating its
/// limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvCapacityFilter {
    required_blocks: u32,
}

impl Filter for KvCapacityFilter {
    fn name(&self) -> &'static str {
        "kv-capacity"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let tokens = ctx.request.prompt_tokens.saturating_add(1);
        self.required_blocks = tokens.div_ceil(ctx.request.block_size.max(1));
        let fits = |pool: u32| pool >= self.required_blocks;
        let mut pools = ctx.workers.limits.iter().map(|limits| limits.kv_blocks);
        !ctx.workers.min_kv_blocks.is_none_or(fits) && pools.any(fits)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        // Zero means that the pool size is unknown.
        let blocks = ctx.workers.limits[slot].kv_blocks;
        blocks == 0 || blocks >= self.required_blocks
    }
}

/// `{ name = "labels", selector = "gpu=h200,!spot" }`: excludes workers that do not match the
/// selector.
#[derive(Debug, Clone)]
pub struct LabelFilter {
    selector: LabelSelector,
    prefer: bool,
    matches: LabelMatches,
}

impl LabelFilter {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        let text = params.string("selector")?.ok_or_else(|| {
            params.error("selector", "is missing; write selector = \"gpu,!spot\"")
        })?;
        let selector = LabelSelector::parse(&text)
            .map_err(|error| params.error("selector", error.to_string()))?;
        Ok(Self {
            selector,
            prefer: params.boolean("prefer")?,
            matches: LabelMatches::default(),
        })
    }
}

impl Filter for LabelFilter {
    fn name(&self) -> &'static str {
        "labels"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        self.matches
            .update(ctx, |set| self.selector.matches(&set.labels))
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        self.matches.contains(ctx, slot)
    }

    fn is_soft(&self) -> bool {
        self.prefer
    }
}

/// `{ name = "topology", label = "zone", prefer = true }`: excludes workers whose label differs
/// from that of the request's origin node. Has no effect if the origin lacks the label.
#[derive(Debug, Clone)]
pub struct TopologyFilter {
    label: String,
    prefer: bool,
    is_local: LabelMatches,
}

impl TopologyFilter {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        Ok(Self {
            label: params.string("label")?.unwrap_or_else(|| "zone".to_owned()),
            prefer: params.boolean("prefer")?,
            is_local: LabelMatches::default(),
        })
    }
}

impl Filter for TopologyFilter {
    fn name(&self) -> &'static str {
        "topology"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        self.is_local.match_origin(ctx, &self.label)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> bool {
        self.is_local.contains(ctx, slot)
    }

    fn is_soft(&self) -> bool {
        self.prefer
    }
}
