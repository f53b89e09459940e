//! Built-in worker filters.
//!
//! [`LabelFilter`] and [`TopologyFilter`] are enabled by configuration; every policy includes the
//! others. Label predicates are evaluated once per distinct label set rather than per worker.

use starling_protocol::constraints::LabelSelector;

use super::{Filter, Params, PolicyError, ScoringContext};
use crate::workers::table::Slot;

/// Excludes the migration source and workers that already rejected or failed the request.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExclusionFilter;

impl Filter for ExclusionFilter {
    fn name(&self) -> &'static str {
        "excluded"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        !ctx.request.exclude.is_empty() || ctx.request.migration_source.is_some()
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        let is_excluded = |worker| {
            ctx.request.exclude.contains(worker) || ctx.request.migration_source == Some(worker)
        };
        ctx.workers
            .identity(slot)
            .is_some_and(|(worker, _)| !is_excluded(worker))
    }
}

/// Accepts only the worker that the request is pinned to, if any.
#[derive(Debug, Clone, Copy, Default)]
pub struct PinnedWorkerFilter {
    slot: Option<Slot>,
}

impl Filter for PinnedWorkerFilter {
    fn name(&self) -> &'static str {
        "pinned"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let Some(worker) = ctx
            .request
            .constraints
            .and_then(|constraints| constraints.worker.as_ref())
        else {
            return false;
        };
        self.slot = ctx.workers.slot(worker);
        true
    }

    fn accepts(&self, _ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.slot == Some(slot)
    }
}

/// Excludes workers that do not match the request's label selector.
#[derive(Debug, Clone, Default)]
pub struct RequestSelectorFilter {
    matches: Vec<bool>,
}

impl Filter for RequestSelectorFilter {
    fn name(&self) -> &'static str {
        "selected"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let Some(text) = ctx
            .request
            .constraints
            .map(|constraints| &constraints.selector)
            .filter(|text| !text.is_empty())
        else {
            return false;
        };
        // An invalid selector matches no worker. The gateway validates selectors, but other clients
        // may not.
        let selector = LabelSelector::parse(text);
        self.matches.clear();
        let matches = ctx.workers.label_sets().map(|set| {
            selector
                .as_ref()
                .is_ok_and(|selector| selector.matches(set))
        });
        self.matches.extend(matches);
        true
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.matches
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
    }
}

/// Excludes workers whose `revision` label differs from the requested one.
#[derive(Debug, Clone, Default)]
pub struct RevisionFilter {
    matches: Vec<bool>,
}

impl Filter for RevisionFilter {
    fn name(&self) -> &'static str {
        "revision"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let Some(constraints) = ctx
            .request
            .constraints
            .filter(|constraints| constraints.revision.is_some())
        else {
            return false;
        };
        self.matches.clear();
        self.matches.extend(
            ctx.workers
                .label_sets()
                .map(|set| constraints.matches_revision(set)),
        );
        self.matches.contains(&false)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.matches
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
    }
}

/// Excludes workers whose KV pool is too small for the prompt. If every pool is, none is excluded,
/// so that a worker rejects the request with its limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvCapacityFilter {
    required_blocks: u32,
}

impl Filter for KvCapacityFilter {
    fn name(&self) -> &'static str {
        "kv-capacity"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let ScoringContext {
            request, workers, ..
        } = ctx;
        self.required_blocks = request
            .prompt_tokens
            .saturating_add(1)
            .div_ceil(request.block_size.max(1));
        workers
            .min_kv_blocks
            .is_some_and(|smallest| smallest < self.required_blocks)
            && workers
                .limits
                .iter()
                .any(|limits| limits.kv_blocks >= self.required_blocks)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        // Zero means that the pool size is unknown.
        let blocks = ctx.workers.limits[slot].kv_blocks;
        blocks == 0 || blocks >= self.required_blocks
    }
}

/// Excludes workers that lack the requested LoRA adapter.
#[derive(Debug, Clone, Default)]
pub struct LoraFilter {
    matches: Vec<bool>,
}

impl Filter for LoraFilter {
    fn name(&self) -> &'static str {
        "lora"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        let Some(constraints) = ctx
            .request
            .constraints
            .filter(|constraints| constraints.adapter.is_some())
        else {
            return false;
        };
        self.matches.clear();
        self.matches.extend(
            ctx.workers
                .label_sets()
                .map(|set| constraints.matches_adapter(set)),
        );
        self.matches.contains(&false)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.matches
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
    }
}

/// Excludes workers with a `taint.*` label that the request does not tolerate.
#[derive(Debug, Clone, Default)]
pub struct TaintFilter {
    tolerated: Vec<bool>,
}

impl Filter for TaintFilter {
    fn name(&self) -> &'static str {
        "tainted"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        if !ctx.workers.has_taints() {
            return false;
        }
        let constraints = ctx.request.constraints.cloned().unwrap_or_default();
        self.tolerated.clear();
        self.tolerated.extend(
            ctx.workers
                .label_sets()
                .map(|set| constraints.tolerates(set)),
        );
        self.tolerated.contains(&false)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.tolerated
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
    }
}

/// `{ name = "labels", selector = "gpu=h200,!spot" }`: excludes workers that do not match the
/// selector.
#[derive(Debug, Clone)]
pub struct LabelFilter {
    selector: LabelSelector,
    prefer: bool,
    matches: Vec<bool>,
}

impl LabelFilter {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        let text = params.string("selector")?.ok_or_else(|| {
            params.error("selector", "is missing; write selector = \"gpu,!spot\"")
        })?;
        let selector =
            LabelSelector::parse(&text).map_err(|reason| params.error("selector", reason))?;
        Ok(Self {
            selector,
            prefer: params.boolean("prefer")?,
            matches: Vec::new(),
        })
    }
}

impl Filter for LabelFilter {
    fn name(&self) -> &'static str {
        "labels"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        self.matches.clear();
        self.matches.extend(
            ctx.workers
                .label_sets()
                .map(|set| self.selector.matches(set)),
        );
        self.matches.contains(&false)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.matches
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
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
    is_local: Vec<bool>,
}

impl TopologyFilter {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        let label = params.string("label")?.unwrap_or_else(|| "zone".to_owned());
        Ok(Self {
            label,
            prefer: params.boolean("prefer")?,
            is_local: Vec::new(),
        })
    }
}

impl Filter for TopologyFilter {
    fn name(&self) -> &'static str {
        "topology"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) -> bool {
        match_origin(ctx, &self.label, &mut self.is_local)
    }

    fn accepts(&self, ctx: &ScoringContext<'_>, slot: Slot) -> bool {
        self.is_local
            .get(ctx.workers.label_set_id(slot))
            .copied()
            .unwrap_or(false)
    }

    fn is_soft(&self) -> bool {
        self.prefer
    }
}

/// Marks the label sets that share the origin's value of `label`. Returns `false` if the origin has
/// none or all sets match.
pub(super) fn match_origin(
    ctx: &ScoringContext<'_>,
    label: &str,
    is_local: &mut Vec<bool>,
) -> bool {
    let Some(origin) = ctx.request.origin.and_then(|labels| labels.get(label)) else {
        return false;
    };
    is_local.clear();
    is_local.extend(
        ctx.workers
            .label_sets()
            .map(|set| set.get(label) == Some(origin)),
    );
    is_local.contains(&false)
}
