//! What the schedulers of one shard share.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use starling_ids::{BlockHash, ModelId, WorkerId};
use starling_kv::index::{CacheOwner, Overlap, Precision, TierSizes};

use super::decision::RoutingDecision;
use super::effect::Effect;
use crate::router::poison::PoisonTracker;
use crate::router::request::SchedulingRequest;
use crate::router::stats::traffic::TrafficCounters;

/// The router's interface to the prefix index.
pub trait CacheIndex {
    /// Returns each worker cache's prefix overlap with `chain`, the block hashes of a prompt of
    /// `prompt_tokens` tokens.
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap>;
    /// Returns the precision to which overlaps are rounded down.
    fn precision(&self) -> Precision {
        Precision::FULL
    }
    /// Returns the worker that owns a cache, or `None` if the worker has left.
    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId>;
    /// Records that a prompt was routed to a worker whose tiers have `_sizes`, in block hashes. An
    /// index whose workers all publish KV events has no use for that.
    fn record_dispatch(
        &self,
        _decision: &RoutingDecision,
        _request: &SchedulingRequest<'_>,
        _sizes: TierSizes,
    ) {
    }
}

/// The state that outlives a model version.
#[derive(Debug, Default)]
pub struct SharedState {
    /// What the driver has yet to carry out, oldest first.
    pub effects: VecDeque<Effect>,
    pub(super) poison: PoisonTracker,
    pub(super) traffic: HashMap<ModelId, TrafficCounters>,
}

impl SharedState {
    /// Returns the context for a scheduler's operations at `now`.
    pub fn context<'a>(&'a mut self, caches: &'a dyn CacheIndex, now: Duration) -> Context<'a> {
        Context {
            shared: self,
            caches,
            now,
        }
    }

    pub(super) fn traffic_of(&mut self, model: &ModelId) -> &mut TrafficCounters {
        self.traffic.entry(model.clone()).or_default()
    }
}

/// The shared state, the prefix index and the time of one operation.
pub struct Context<'a> {
    pub(super) shared: &'a mut SharedState,
    pub(super) caches: &'a dyn CacheIndex,
    pub(super) now: Duration,
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}
