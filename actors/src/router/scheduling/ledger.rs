//! The tenant ledger: what each tenant holds on the workers of one model version, and the service
//! that it has had.
//!
//! - Worker time orders the queue, by start-time fair queueing (Goyal et al., 1996).
//! - The slots and KV blocks of running requests decide preemption and the slot cap, by dominant
//!   resource fairness (Ghodsi et al., 2011).
//! - The blocks of resident sessions decide whose agents wait for KV memory.
//! - Output lengths predict the work of the tenant's next request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::router::stats::moving_average::MovingAverage;

/// Above this many tenants, the output lengths of those without a running request are forgotten.
const MAX_TENANTS: usize = 4_096;

/// An amount of a worker's capacity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) sequences: u64,
    pub(crate) blocks: u64,
}

impl Resources {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            sequences: self.sequences + other.sequences,
            blocks: self.blocks + other.blocks,
        }
    }

    /// Subtracts `other`, stopping at zero.
    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            sequences: self.sequences.saturating_sub(other.sequences),
            blocks: self.blocks.saturating_sub(other.blocks),
        }
    }

    pub(crate) fn is_zero(self) -> bool {
        self == Self::default()
    }
}

/// What a request or session needs, and on whose behalf.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claim {
    /// Empty if anonymous.
    pub(crate) tenant: Arc<str>,
    /// At least 1.
    pub(crate) weight: u32,
    /// Lower values are more urgent.
    pub(crate) priority: i32,
    pub(crate) resources: Resources,
}

/// The resources of each tenant that holds any.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holdings {
    /// With the tenant's weight when it began to hold them.
    tenants: HashMap<Arc<str>, (Resources, u32)>,
    total: Resources,
    total_weight: u64,
}

impl Holdings {
    pub(crate) fn of(&self, tenant: &str) -> Resources {
        let held = self.tenants.get(tenant).map(|(held, _)| *held);
        held.unwrap_or_default()
    }

    pub(crate) fn has_other_than(&self, tenant: &str) -> bool {
        self.total != self.of(tenant)
    }

    pub(crate) fn acquire(&mut self, claim: &Claim) {
        let (held, _) = self.tenants.entry(claim.tenant.clone()).or_insert_with(|| {
            self.total_weight += u64::from(claim.weight);
            (Resources::default(), claim.weight)
        });
        *held = held.plus(claim.resources);
        self.total = self.total.plus(claim.resources);
    }

    pub(crate) fn release(&mut self, claim: &Claim) {
        debug_assert!(
            claim.resources.minus(self.of(&claim.tenant)).is_zero(),
            "a tenant released more than it holds"
        );
        let Some((held, weight)) = self.tenants.get_mut(&claim.tenant) else {
            return;
        };

        *held = held.minus(claim.resources);
        self.total = self.total.minus(claim.resources);
        if held.is_zero() {
            self.total_weight -= u64::from(*weight);
            self.tenants.remove(&claim.tenant);
        }
    }
}

/// The tenants of one priority.
#[derive(Debug, Default)]
struct PriorityClass {
    /// The start tag of the last request that left the queue in its turn.
    virtual_time: Duration,
    /// The virtual time up to which each tenant has been served.
    finish_tags: HashMap<Arc<str>, Duration>,
    sessions: Holdings,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) running: Holdings,
    classes: BTreeMap<i32, PriorityClass>,
    output_tokens: HashMap<Arc<str>, MovingAverage>,
}

impl Ledger {
    /// Returns the virtual time at which a tenant's next request is due. The lowest goes first.
    pub(crate) fn start_tag(&self, priority: i32, tenant: &str) -> Duration {
        self.classes.get(&priority).map_or(Duration::ZERO, |class| {
            let finish_tag = class.finish_tags.get(tenant).copied();
            finish_tag.unwrap_or_default().max(class.virtual_time)
        })
    }

    /// Records that the claim's tenant is being served in its turn. Tenants that were due earlier had
    /// nothing to run, and get no credit for that.
    pub(crate) fn advance_to(&mut self, claim: &Claim) {
        let start_tag = self.start_tag(claim.priority, &claim.tenant);
        self.classes.entry(claim.priority).or_default().virtual_time = start_tag;
    }

    pub(crate) fn charge(&mut self, claim: &Claim, worker_time: Duration) {
        let start_tag = self.start_tag(claim.priority, &claim.tenant);
        let finish_tag = start_tag.saturating_add(worker_time / claim.weight);
        let class = self.classes.entry(claim.priority).or_default();
        class.finish_tags.insert(claim.tenant.clone(), finish_tag);
    }

    /// Replaces an estimate that a tenant was `charged` with the worker time that it has `used`.
    pub(crate) fn correct(&mut self, claim: &Claim, charged: Duration, used: Duration) {
        self.charge(claim, used);
        let class = self.classes.get_mut(&claim.priority);
        if let Some(tag) = class.and_then(|class| class.finish_tags.get_mut(&claim.tenant)) {
            *tag = tag.saturating_sub(charged / claim.weight);
        }
    }

    pub(crate) fn sessions_mut(&mut self, priority: i32) -> &mut Holdings {
        &mut self.classes.entry(priority).or_default().sessions
    }

    /// Returns whether a session lies within its tenant's share of the `cache_blocks` that higher
    /// priorities leave, so that only the excess of others keeps it out.
    pub(crate) fn is_entitled(&self, claim: &Claim, cache_blocks: u64) -> bool {
        let blocks = |(_, class): (_, &PriorityClass)| class.sessions.total.blocks;
        let more_urgent: u64 = self.classes.range(..claim.priority).map(blocks).sum();
        let contested: u64 = self.classes.range(claim.priority..).map(blocks).sum();

        let peers = self.classes.get(&claim.priority);
        let own = peers.map_or(0, |class| class.sessions.of(&claim.tenant).blocks);
        let mut total_weight = peers.map_or(0, |class| class.sessions.total_weight);
        if own == 0 {
            total_weight += u64::from(claim.weight);
        }

        let per_weight = cache_blocks.saturating_sub(more_urgent) / total_weight;
        let share = per_weight.saturating_mul(claim.weight.into());
        contested > own && own + claim.resources.blocks <= share
    }

    /// Returns the lengths of a tenant's recent outputs, per choice.
    pub(crate) fn output_tokens(&self, tenant: &str) -> MovingAverage {
        self.output_tokens.get(tenant).copied().unwrap_or_default()
    }

    pub(crate) fn record_output(&mut self, tenant: &Arc<str>, num_tokens: f64) {
        let lengths = self.output_tokens.entry(tenant.clone()).or_default();
        lengths.record(num_tokens);
    }

    /// Drops the entries that no longer affect a decision. Service counts only within a backlog.
    pub(crate) fn prune(&mut self, is_backlogged: impl Fn(i32) -> bool) {
        self.classes.retain(|priority, class| {
            let is_backlogged = is_backlogged(*priority);
            let tags = &mut class.finish_tags;
            tags.retain(|_, tag| is_backlogged && *tag > class.virtual_time);
            is_backlogged || !class.sessions.total.is_zero()
        });

        if self.output_tokens.len() > MAX_TENANTS {
            self.output_tokens
                .retain(|tenant, _| !self.running.of(tenant).is_zero());
        }
    }
}
