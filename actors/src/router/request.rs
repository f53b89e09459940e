//! The request attributes used for worker selection, and reservation IDs.

use std::sync::Arc;

use starling_ids::{BlockHash, RequestId, WorkerId};
use starling_kv::index::Precision;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::routing::BlamedWorker;
use twox_hash::XxHash3_64;

/// A prompt is long if it takes at least `1 / LONG_PROMPTS_PER_POOL` of a worker's KV pool.
const LONG_PROMPTS_PER_POOL: u32 = 32;
/// A prompt of at least this many tokens is long, whatever the pool size.
const LONG_PROMPT_TOKENS: u32 = 16_384;

/// Returns whether a prompt of `num_blocks` matters to a worker's cache, so that the router tracks its
/// session. `pool_blocks` is the size of the smallest KV pool, or 0 if that is unknown.
pub fn is_long_prompt(num_blocks: usize, block_size: u32, pool_blocks: u32) -> bool {
    let min_blocks = LONG_PROMPT_TOKENS / block_size.max(1);
    let min_blocks = match pool_blocks {
        0 => min_blocks,
        _ => min_blocks.min(pool_blocks / LONG_PROMPTS_PER_POOL),
    };
    num_blocks >= min_blocks.max(2) as usize
}

/// A borrowed view of a request for filters and scorers.
#[derive(Debug, Clone, Copy)]
pub struct SchedulingRequest<'a> {
    /// Identifies the request across routing attempts.
    pub id: RequestId,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// Tokens per block of this model.
    pub block_size: u32,
    /// Hashes of the prompt's full blocks.
    pub hashes: &'a [BlockHash],
    /// The precision of the lookup of `hashes`.
    pub index_precision: Precision,
    /// The number of output sequences (`n`).
    pub num_choices: u32,
    /// The output token limit, summed over all choices.
    pub max_output_tokens: u32,
    /// The predicted output length, filled in by the model router.
    pub expected_output_tokens: f64,
    /// The peer pulls that candidates would make, filled in by the model router for scoring.
    pub peer_pulls: &'a [PeerPull],
    /// Each worker's [branch point](starling_kv::index::Overlap::branch_point) in blocks, or empty
    /// if none has one. Filled in by the model router for scoring.
    pub branch_points: &'a [u32],
    /// For each worker, the blocks that other sessions are expected to recompute per block that the
    /// request adds to its cache. Empty if no agent is between two turns.
    pub eviction_risks: &'a [f64],
    /// Whether the request replaces its session's last prompt, so that the cache may move with it.
    pub is_next_turn: bool,
    /// Whether the request belongs to a batch job.
    pub is_batch_line: bool,
    /// The client's session affinity key.
    pub session: Option<&'a str>,
    /// Workers that rejected or failed this request and must not be selected.
    pub exclude: &'a [WorkerId],
    /// Workers that failed this request. Unless excluded, they are its last resort.
    pub failed: &'a [WorkerId],
    /// The worker that the request is migrating from, which is excluded without a penalty.
    pub migration_source: Option<&'a WorkerId>,
    /// Whether the workers in `exclude` and `failed` were already penalized when the request
    /// arrived.
    pub exclusions_recorded: bool,
    /// The client's routing constraints.
    pub constraints: Option<&'a RoutingConstraints>,
    /// Whether the request has queued long enough to go to a worker that is short of KV blocks.
    /// This keeps large prompts from starving.
    pub overdue: bool,
    /// On whose behalf the request runs.
    pub tenant: Option<&'a Arc<str>>,
    /// Whether the request continues the output of an earlier attempt.
    pub is_resumed: bool,
    /// See [`starling_protocol::routing::RouteRequest::blamed`].
    pub blamed: &'a [BlamedWorker],
    /// The only workers that may compute any part of the request, if its tenant crashes engines.
    pub confinement: Option<&'a [WorkerId]>,
    /// The sorted slots of workers to skip if `placement` leaves another with capacity. Keeps a request
    /// that has lost an engine apart from other tenants with strikes.
    pub avoided: &'a [usize],
    /// Overrides of the admission thresholds.
    pub placement: Placement<'a>,
}

/// Which of the eligible workers may get a request.
#[derive(Debug, Clone, Copy, Default)]
pub enum Placement<'a> {
    /// Those with capacity.
    #[default]
    WithCapacity,
    /// Those with capacity, narrowed to these sorted slots if any of them has it.
    Preferring(&'a [usize]),
    /// Those with capacity among these sorted slots.
    Among(&'a [usize]),
    /// The worker in this slot, on which room is being made.
    On(usize),
    /// All but these, with or without capacity. Isolates a request that may crash its engine.
    AwayFrom(&'a [WorkerId]),
}

impl SchedulingRequest<'_> {
    /// Returns whether the request is suspected of crashing engines.
    pub(crate) fn is_isolated(&self) -> bool {
        matches!(self.placement, Placement::AwayFrom(_))
    }

    /// Returns whether the worker in `slot` is among those of [`Placement::Preferring`].
    pub(crate) fn prefers(&self, slot: usize) -> bool {
        matches!(self.placement, Placement::Preferring(slots) if slots.binary_search(&slot).is_ok())
    }

    /// Returns a hash of the client's name for the session, scoped to the tenant.
    pub(crate) fn session_key(&self) -> Option<u64> {
        let name = self.session?;
        let tenant = self.tenant.map_or("", |tenant| tenant);
        let seed = XxHash3_64::oneshot(tenant.as_bytes());
        Some(XxHash3_64::oneshot_with_seed(seed, name.as_bytes()))
    }

    pub(crate) fn on_demand_adapter(&self) -> Option<&str> {
        let adapter = self.constraints?.adapter.as_deref();
        adapter.filter(|name| is_on_demand(name))
    }

    /// See [`RoutingConstraints::pass_through`].
    pub fn is_pass_through(&self) -> bool {
        self.constraints
            .is_some_and(|constraints| constraints.pass_through)
    }

    /// Returns the tokens to prefill without cache hits. A migrating request brings its KV blocks,
    /// so only its last token is computed.
    pub fn max_prefill_tokens(&self) -> u32 {
        if self.migration_source.is_some() {
            1
        } else {
            self.prompt_tokens
        }
    }
}

impl Default for SchedulingRequest<'_> {
    /// An empty prompt with one choice and no constraints.
    fn default() -> Self {
        Self {
            id: RequestId(0),
            prompt_tokens: 0,
            block_size: 16,
            hashes: &[],
            num_choices: 1,
            max_output_tokens: 1,
            expected_output_tokens: 0.0,
            index_precision: Precision::FULL,
            peer_pulls: &[],
            branch_points: &[],
            eviction_risks: &[],
            is_next_turn: false,
            is_batch_line: false,
            session: None,
            exclude: &[],
            failed: &[],
            migration_source: None,
            exclusions_recorded: false,
            constraints: None,
            overdue: false,
            tenant: None,
            is_resumed: false,
            blamed: &[],
            confinement: None,
            avoided: &[],
            placement: Placement::default(),
        }
    }
}

/// Identifies one routing attempt from submission to release. The caller assigns it and keeps it
/// unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteId(pub u64);

/// Identifies the capacity reserved on a worker for one routed request. Unique within one model
/// router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub(super) u64);

/// Returns the tokens to prefill and the KV blocks to allocate on a worker with `hit_blocks`
/// cached.
pub(super) fn uncached_demand(request: &SchedulingRequest<'_>, hit_blocks: u32) -> (u64, u64) {
    let hit_tokens = u64::from(hit_blocks) * u64::from(request.block_size);
    let uncached = |tokens: u32| u64::from(tokens).saturating_sub(hit_tokens).max(1);
    (
        uncached(request.max_prefill_tokens()),
        uncached(request.prompt_tokens).div_ceil(u64::from(request.block_size.max(1))),
    )
}

/// A prefix that a worker would pull from a peer if it were selected.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PeerPull {
    /// The slot of the worker that pulls.
    pub consumer: usize,
    /// The prefix length in blocks after the pull.
    pub prefix_blocks: u32,
    /// The predicted duration of the pull.
    pub duration_ms: f64,
}
