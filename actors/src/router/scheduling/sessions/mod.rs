//! Session scheduling: keeps agent sessions from evicting each other's KV cache.
//!
//! Sessions take turns, so when they outgrow an LRU cache each evicts the prefix that is needed
//! next. The remedy is Denning's working set policy (1968):
//!
//! 1. A worker's *working set* is its residents: the sessions that run on it or have just paused.
//! 2. An agent that has lost its cache or its place is held until a working set has room for it.
//! 3. At the *wait target* the agent is admitted anyway, and paused residents give up their places.
//!
//! Times are multiples of the *fill time*, in which a worker could prefill its whole cache, or
//! read it from disk. That makes them independent of the sizes of model, hardware and prompts.
//!
//! A line of a batch is a session of one turn. Like any other, it counts until the sessions that paused
//! before it have left, so the remaining memory shows whether another line would evict an agent.
//!
//! A shard knows only the sessions that it routes, so clients send all long prompts of a model to
//! one shard. When it takes over from another, it keeps holding that shard's agents until the
//! residents have had time to return.

mod history;
mod path_affinity;
mod turn;
mod working_set;

use std::time::Duration;

use history::SessionHistory;
use path_affinity::PathAffinity;
use starling_ids::BlockHash;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::routing::is_batch_priority;
use starling_protocol::session::TurnEnding;
pub(crate) use turn::Turn;
use working_set::WorkingSets;

use crate::router::request::{RouteId, SchedulingRequest, is_long_prompt};
use crate::router::scheduling::ledger::{Claim, Ledger};
use crate::router::stats::moving_average::MovingAverage;
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// The default wait target in fill times. With as many agents waiting as resident, workers then spend
/// about a quarter of their time on recomputing.
const WAIT_TARGET: f64 = 3.5;

/// How long a paused agent keeps its place, in fill times.
const RETENTION: f64 = 0.75;

/// Caps how long a shard that takes over a model reserves memory for sessions it has not seen.
/// Without the cap, a large cache would block admission for many minutes.
const MAX_LEARNING_TIME: Duration = Duration::from_secs(60);

/// The eviction risk of a full working set. This value and the exponent of the occupancy were tuned
/// on recorded agents. The risk is below 1 because some of the evicted sessions have ended.
const MAX_EVICTION_RISK: f64 = 0.5;

/// Returns whether a prompt is long enough to matter to a worker's cache.
pub(crate) fn is_tracked(request: &SchedulingRequest<'_>, workers: &WorkerTable) -> bool {
    let pool_blocks = workers.min_kv_blocks.unwrap_or(0);
    is_long_prompt(request.hashes.len(), request.block_size, pool_blocks)
}

/// Returns the wait target that suits the workers.
pub(crate) fn default_wait_target(workers: &WorkerTable, block_size: u32) -> Duration {
    min_fill_time(workers, block_size).mul_f64(WAIT_TARGET)
}

fn min_fill_time(workers: &WorkerTable, block_size: u32) -> Duration {
    // A guessed speed can be off by a factor of a hundred, and so would the hold.
    if !workers.has_prefill_rate() {
        return Duration::ZERO;
    }

    let fill_times =
        (workers.occupied_slots()).map(|slot| workers.cache_fill_time(slot, block_size));
    let known = fill_times.filter(|time| !time.is_zero());
    known.min().unwrap_or_default()
}

/// The workers of a dispatched turn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TurnWorkers {
    pub(crate) decode: WorkerSlot,
    /// Set for a remote prefill.
    pub(crate) prefill: Option<WorkerSlot>,
}

/// The sessions of one model version.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    pub(crate) paths: PathAffinity,
    history: SessionHistory,
    working_sets: WorkingSets,
    /// See [`Turn::size_ratio`].
    pass_through_ratio: MovingAverage,
    /// The share of residents' turns that have a remote prefill.
    remote_prefills: MovingAverage,
    cache_blocks: u64,
    /// Until this time, the working sets may lack residents that another shard admitted.
    learning_until: Option<Duration>,
}

impl Sessions {
    /// Finds the session that a request continues, or starts one. `is_new` is false for a retry,
    /// which repeats a turn. The turn must later be passed to [`Self::leave`] or [`Self::end_turn`].
    pub(crate) fn identify(
        &mut self,
        request: &SchedulingRequest<'_>,
        claim: Claim,
        is_new: bool,
        now: Duration,
    ) -> Turn {
        let mut turn = Turn::first(request, claim, now);
        turn.size_ratio = self.size_ratio(request);

        if let Some((anchor, previous)) = self.history.find(&turn) {
            turn.previous_anchor = Some(anchor);
            turn.continue_from(previous, request, is_new);
            if let Some(member) = previous.member.take() {
                turn.member = self.working_sets.resume(member);
                turn.is_evicted = turn.member.is_none() && now < previous.retained_until;
            }
        }

        turn.claim.resources.blocks = turn.kv_blocks(0);
        turn
    }

    /// Like [`Self::identify`], for a line of a batch. Its output counts too, because that may be most
    /// of what a batch adds to a cache.
    pub(crate) fn describe_line(
        &self,
        request: &SchedulingRequest<'_>,
        id: RouteId,
        claim: Claim,
        now: Duration,
    ) -> Turn {
        let mut turn = Turn::first(request, claim, now);
        turn.size_ratio = self.size_ratio(request);
        turn.add_output_blocks(BlockHash(id.0.into()));
        turn
    }

    /// Returns whether a line of a batch fits on a worker without evicting a resident, and leaves
    /// memory for interactive requests.
    pub(crate) fn has_headroom(
        &self,
        turn: &Turn,
        workers: &WorkerTable,
        slot: WorkerSlot,
    ) -> bool {
        self.working_sets.has_headroom(turn, workers, slot)
    }

    /// Makes `turn` that of an agent which a shard has held. If that was another shard, the working
    /// sets are incomplete until its residents have returned.
    pub(crate) fn inherit_hold(
        &mut self,
        turn: &mut Turn,
        workers: &WorkerTable,
        block_size: u32,
        now: Duration,
    ) {
        turn.mark_evicted_agent();
        if turn.previous_anchor.is_none() {
            let retention = min_fill_time(workers, block_size).mul_f64(RETENTION);
            self.learning_until = Some(now + retention.min(MAX_LEARNING_TIME));
        }
    }

    /// Returns the usual number of KV blocks per block hash of such a request.
    pub(crate) fn size_ratio(&self, request: &SchedulingRequest<'_>) -> f64 {
        let learned = self.pass_through_ratio.mean();
        learned.filter(|_| request.is_pass_through()).unwrap_or(1.0)
    }

    /// Returns whether sessions reuse the caches of prefill workers, rather than of decode workers.
    pub(crate) fn reside_on_prefill_workers(&self) -> bool {
        self.remote_prefills.mean() > Some(0.5)
    }

    /// Returns the blocks that sessions can occupy in all, as of the last [`Self::expire`].
    pub(crate) fn cache_blocks(&self) -> u64 {
        self.cache_blocks
    }

    /// Returns the workers among `holders` that have room for a session.
    pub(crate) fn with_room(
        &self,
        turn: &Turn,
        workers: &WorkerTable,
        holders: &[WorkerSlot],
    ) -> Vec<WorkerSlot> {
        let may_grow = self.learning_until.is_none();

        // An idle worker has nothing better to do than recompute.
        let is_idle = |slot| workers.in_flight(slot) == 0 && workers.limits[slot].role.can_decode();
        let has_room = |slot: &WorkerSlot| {
            is_idle(*slot)
                || (may_grow && self.working_sets.free_blocks_after(turn, workers, *slot) >= 0)
        };
        holders.iter().copied().filter(has_room).collect()
    }

    /// Returns each worker's [eviction risk](SchedulingRequest::eviction_risks). An LRU cache evicts
    /// sessions that have left its working set, and the fuller that is, the more of them return.
    pub(crate) fn eviction_risks(&self, workers: &WorkerTable) -> Vec<f64> {
        if !self.working_sets.has_paused() {
            return Vec::new();
        }

        let risk = |slot| MAX_EVICTION_RISK * self.working_sets.occupancy(workers, slot).powi(16);
        (0..workers.num_slots()).map(risk).collect()
    }

    /// Returns the worker among `holders` on which a session displaces the least.
    pub(crate) fn roomiest(
        &self,
        turn: &Turn,
        workers: &WorkerTable,
        holders: &[WorkerSlot],
    ) -> Option<WorkerSlot> {
        let holders = holders.iter().copied();
        holders.max_by_key(|slot| self.working_sets.free_blocks_after(turn, workers, *slot))
    }

    /// Gives up the place that a turn holds, if any.
    pub(crate) fn leave(&mut self, turn: &mut Turn, ledger: &mut Ledger) {
        if let Some(member) = turn.member.take() {
            self.working_sets.remove(member, ledger);
        }
    }

    /// Makes a dispatched turn a resident of the worker that will hold its prefix.
    pub(crate) fn start_turn(
        &mut self,
        turn: &mut Turn,
        selected: TurnWorkers,
        workers: &WorkerTable,
        ledger: &mut Ledger,
        now: Duration,
    ) {
        if turn.member.is_some() {
            self.remote_prefills
                .record(selected.prefill.is_some().into());
        }
        self.leave(turn, ledger);
        self.history.remove_predecessor(turn);

        let prefill = selected
            .prefill
            .filter(|_| self.reside_on_prefill_workers());
        let slot = prefill.unwrap_or(selected.decode);
        if let Some(worker) = workers.identity(slot) {
            turn.member = Some(self.working_sets.insert(worker, turn, ledger));
            self.working_sets.trim(workers, slot, ledger, now);
        }
    }

    pub(crate) fn record_outcome(
        &mut self,
        turn: &mut Turn,
        outcome: &RequestOutcome,
        is_pass_through: bool,
    ) {
        turn.ending = Some(outcome.ending);
        if is_pass_through && outcome.prompt_tokens > 0 {
            turn.size_ratio =
                f64::from(outcome.prompt_tokens) / f64::from(turn.prompt_tokens.max(1));
            // One tenant's media must not distort the sizes of everyone's text.
            self.pass_through_ratio
                .record(turn.size_ratio.clamp(0.5, 2.0));
        }
    }

    /// Records that a turn left its worker.
    pub(crate) fn end_turn(
        &mut self,
        mut turn: Turn,
        workers: &WorkerTable,
        block_size: u32,
        ledger: &mut Ledger,
        now: Duration,
    ) {
        let may_return =
            turn.ending != Some(TurnEnding::SessionEnd) && !is_batch_priority(turn.claim.priority);
        let mut paused = turn.to_paused(now);
        // A turn without an ending may have computed nothing.
        if let Some(member) = turn.member.filter(|_| turn.ending.is_some())
            && let Some(slot) = self.working_sets.slot_of(member, workers)
        {
            let retention = workers.cache_fill_time(slot, block_size).mul_f64(RETENTION);
            if may_return && turn.is_agent() {
                paused.retained_until += retention;
            } else if may_return && self.learning_until.is_some() {
                // An unknown resident has yet to show that it is an agent.
                paused.retained_until += retention.min(MAX_LEARNING_TIME);
            }
            paused.member = self.working_sets.pause(member, paused.retained_until);
            self.working_sets.trim(workers, slot, ledger, now);
        } else {
            self.leave(&mut turn, ledger);
        }

        if may_return {
            self.history.insert(&turn, paused, workers.len());
        }
    }

    /// Frees the places of sessions that have not returned, or whose worker is gone.
    pub(crate) fn expire(&mut self, workers: &WorkerTable, ledger: &mut Ledger, now: Duration) {
        self.learning_until.take_if(|end| *end <= now);
        self.working_sets.remove_departed(workers, ledger);
        self.cache_blocks = 0;
        for slot in workers.occupied_slots() {
            self.working_sets.trim(workers, slot, ledger, now);
            if workers.limits[slot].role.can_decode() != self.reside_on_prefill_workers() {
                self.cache_blocks = self.cache_blocks.saturating_add(workers.cache_blocks(slot));
            }
        }
    }

    /// Forgets the sessions that are between two turns.
    pub(crate) fn clear_history(&mut self) {
        self.history = SessionHistory::default();
    }
}
