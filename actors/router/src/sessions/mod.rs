//! Session scheduling: keeps agent sessions from evicting each other's KV cache.
//!
//! Sessions take turns, so when they outgrow an LRU cache each evicts the prefix that is needed
//! next. The remedy is Denning's working set policy (1968):
//!
//! 1. A worker's *working set* is the sessions that run on it or will probably return soon. How soon
//!    is learned in [`pauses`].
//! 2. An agent whose prefix is evicted before its turn waits until a working set has room for it.
//!    Every other request, including a first turn or a person's reply, is routed at once.
//! 3. The wait ends early for a session within its [fair share](shares), and always before a timeout.

mod history;
mod pauses;
mod shares;
mod turn;
mod working_set;

use std::cmp::Reverse;
use std::time::Duration;

use history::SessionHistory;
use pauses::PauseModel;
use starling_protocol::session::TurnEnding;
pub(crate) use turn::Turn;
use working_set::WorkingSets;

use crate::request::SchedulingRequest;
use crate::workers::table::{WorkerSlot, WorkerTable};

/// A prompt is tracked if it fills this fraction of a worker's KV pool, or has [`LONG_PROMPT_TOKENS`].
const MIN_POOL_FRACTION: u32 = 32;
const LONG_PROMPT_TOKENS: u32 = 16_384;

/// The longest wait, in multiples of the time that a worker takes to fill its cache. A lower limit
/// admits so many sessions that the caches thrash again; a higher one lengthens the slowest turns.
const MAX_WAIT_IN_FILL_TIMES: u32 = 7;

/// How long an admitted session holds its place before it is dispatched.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two looks at the waiting sessions.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(50);

/// A session that waits for KV memory.
#[derive(Debug)]
struct Waiter<T> {
    turn: Turn,
    until: Duration,
    payload: T,
}

/// A session whose wait has ended.
#[derive(Debug)]
pub(crate) struct Admission<T> {
    pub(crate) turn: Turn,
    /// The workers with room for the session in ascending order, or else the one with the most.
    pub(crate) workers: Vec<WorkerSlot>,
    pub(crate) payload: T,
}

/// The sessions of one model version. `T` is the caller's data for a waiting request.
#[derive(Debug)]
pub(crate) struct SessionScheduler<T> {
    history: SessionHistory,
    pauses: PauseModel,
    working_sets: WorkingSets,
    waiting: Vec<Waiter<T>>,
    next_admission: Duration,
}

impl<T> Default for SessionScheduler<T> {
    fn default() -> Self {
        Self {
            history: SessionHistory::default(),
            pauses: PauseModel::default(),
            working_sets: WorkingSets::default(),
            waiting: Vec::new(),
            next_admission: Duration::ZERO,
        }
    }
}

/// Returns whether a prompt is long enough to matter to a worker's cache.
pub(crate) fn is_tracked(request: &SchedulingRequest<'_>, workers: &WorkerTable) -> bool {
    let pool_blocks = workers.min_kv_blocks.unwrap_or(0);
    let min_blocks = LONG_PROMPT_TOKENS / request.block_size.max(1);
    let min_blocks = match pool_blocks {
        0 => min_blocks,
        _ => min_blocks.min(pool_blocks / MIN_POOL_FRACTION),
    };
    request.hashes.len() >= min_blocks.max(2) as usize && !request.is_pass_through()
}

impl<T> SessionScheduler<T> {
    /// Finds the session that a request continues, or starts one. `is_new` is false for a retry,
    /// which repeats a turn.
    pub(crate) fn identify(
        &mut self,
        request: &SchedulingRequest<'_>,
        is_new: bool,
        now: Duration,
    ) -> Turn {
        let mut turn = Turn::first(request, now);
        let Some((anchor, previous)) = self.history.find(&turn) else {
            return turn;
        };

        if is_new && previous.returned_at.is_none() {
            let pause = now.saturating_sub(previous.ended_at);
            previous.returned_at = Some(now);
            previous.is_agent |= pause < previous.retention;
            if let Some(ending) = previous.observed_ending {
                self.pauses.record_return(ending, pause);
            }
        }
        turn.continue_from(anchor, previous, is_new);
        turn
    }

    /// Lets a session wait for up to `max_wait`, which is shortened to what the workers' speed
    /// justifies.
    pub(crate) fn wait(
        &mut self,
        mut turn: Turn,
        payload: T,
        max_wait: Duration,
        workers: &WorkerTable,
    ) {
        if let Some(member) = turn.member.take() {
            self.working_sets.remove(member);
        }

        let fill_time = |slot| workers.cache_fill_time(slot, turn.block_size);
        let fill_time = workers
            .occupied_slots()
            .map(fill_time)
            .min()
            .unwrap_or_default();
        let max_wait = max_wait.min(fill_time.saturating_mul(MAX_WAIT_IN_FILL_TIMES));
        self.waiting.push(Waiter {
            until: turn.returned_at + max_wait,
            turn,
            payload,
        });
        self.next_admission = Duration::ZERO;
    }

    /// Returns whether [`Self::admit`] should be called.
    pub(crate) fn is_admission_due(&self, now: Duration) -> bool {
        !self.waiting.is_empty() && now >= self.next_admission
    }

    /// Ends the wait of the next session that may run on one of the `eligible` workers. Call it again
    /// once that session has been routed, until it returns `None`.
    pub(crate) fn admit(
        &mut self,
        workers: &WorkerTable,
        eligible: &[WorkerSlot],
        now: Duration,
    ) -> Option<Admission<T>> {
        self.working_sets.expire(now);
        let Some((index, mut slots)) = self.select_waiter(workers, eligible, now) else {
            self.next_admission = now + ADMISSION_INTERVAL;
            return None;
        };

        let Waiter {
            mut turn, payload, ..
        } = self.waiting.remove(index);
        turn.waited = now.saturating_sub(turn.arrived_at);
        if let Some(worker) = slots.first().and_then(|slot| workers.identity(*slot)) {
            let member = self.working_sets.insert(worker, &turn);
            turn.member = self.working_sets.pause(member, ADMISSION_TIMEOUT, now);
        }

        slots.sort_unstable();
        Some(Admission {
            turn,
            workers: slots,
            payload,
        })
    }

    /// Returns the index of the session to admit and its workers, the one with the most room first.
    fn select_waiter(
        &self,
        workers: &WorkerTable,
        eligible: &[WorkerSlot],
        now: Duration,
    ) -> Option<(usize, Vec<WorkerSlot>)> {
        let capacity = eligible.iter().map(|slot| workers.cache_blocks(*slot));
        let capacity = capacity.fold(0, u64::saturating_add);
        let claims = self.waiting.iter().map(|waiter| &waiter.turn.claim);
        let shares = self.working_sets.usage().shares(capacity, claims);

        let waiters = self.waiting.iter().enumerate();
        let is_due = |waiter: &Waiter<T>| now >= waiter.until || shares.covers(&waiter.turn.claim);
        let due = waiters.clone().find(|(_, waiter)| is_due(waiter));
        let rank = |waiter: &Waiter<T>| {
            // Highest response ratio next (Brinch Hansen 1971): small sessions go first, and large
            // ones catch up by waiting.
            let Turn {
                claim, returned_at, ..
            } = &waiter.turn;
            let ratio = now
                .saturating_sub(*returned_at)
                .div_f64(claim.blocks.max(1) as f64);
            (shares.rank(claim), Reverse(ratio))
        };
        let next = || waiters.min_by_key(|(_, waiter)| rank(waiter));
        let (index, waiter) = due.or_else(next)?;

        let mut by_room: Vec<_> = eligible
            .iter()
            .map(|slot| {
                (
                    self.working_sets.room_after(&waiter.turn, workers, *slot),
                    *slot,
                )
            })
            .collect();
        by_room.sort_by_key(|(room, _)| Reverse(*room));

        // A saturated worker passes its sessions to others, so they need room too. An idle one has
        // nothing better to do than recompute.
        let occupied = |slot: &WorkerSlot| self.working_sets.occupied_blocks(workers, *slot);
        let used: u64 = eligible.iter().map(occupied).sum();
        let fits_anywhere = used + waiter.turn.claim.blocks <= capacity;
        let accepts = |(room, slot): &&(i64, WorkerSlot)| {
            workers.in_flight(*slot) == 0
                || *room >= 0 && (fits_anywhere || workers.columns.has_capacity[*slot])
        };

        let mut slots: Vec<_> = by_room
            .iter()
            .filter(accepts)
            .map(|(_, slot)| *slot)
            .collect();
        if slots.is_empty() && due.is_none() {
            return None;
        }
        if slots.is_empty() {
            slots.extend(by_room.first().map(|(_, slot)| *slot));
        }
        Some((index, slots))
    }

    /// Records that a turn was dispatched to the worker in `slot`.
    pub(crate) fn start_turn(&mut self, turn: &mut Turn, workers: &WorkerTable, slot: WorkerSlot) {
        let Some(worker) = workers.identity(slot) else {
            return;
        };

        self.history.remove_predecessor(turn);
        turn.fill_time = workers.cache_fill_time(slot, turn.block_size);
        let member = self.working_sets.insert(worker, turn);
        if let Some(previous) = turn.member.replace(member) {
            self.working_sets.remove(previous);
        }
    }

    /// Records that a turn left its worker.
    pub(crate) fn end_turn(&mut self, mut turn: Turn, now: Duration) {
        let member = turn.member.take();
        let Some(ending) = turn.ending else {
            // The turn may have computed nothing.
            member
                .into_iter()
                .for_each(|id| self.working_sets.remove(id));
            return self.history.insert(&turn, turn.to_paused(now));
        };

        let mut paused = turn.to_paused(now);
        let may_return = ending != TurnEnding::SessionEnd;
        paused.retention = self.pauses.retention(ending, turn.fill_time);

        // Most prompts are never extended, so only a session that has returned once is expected back.
        let mut retention = Duration::ZERO;
        if may_return && turn.record.turn > 1 {
            self.pauses.record_pause(ending, now);
            paused.observed_ending = Some(ending);
            retention = paused.retention;
        }

        paused.member = member.and_then(|id| self.working_sets.pause(id, retention, now));
        if may_return {
            self.history.insert(&turn, paused);
        }
    }

    /// Removes and returns the waiting requests that match `predicate`.
    pub(crate) fn remove_waiting(&mut self, predicate: impl Fn(&T) -> bool) -> Vec<T> {
        let removed = self
            .waiting
            .extract_if(.., |waiter| predicate(&waiter.payload));
        removed.map(|waiter| waiter.payload).collect()
    }

    pub(crate) fn num_waiting_of(&self, tenant: &str) -> usize {
        let waiters = self.waiting.iter();
        waiters
            .filter(|waiter| *waiter.turn.claim.tenant == *tenant)
            .count()
    }

    pub(crate) fn num_waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Frees the state of sessions that have not returned.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.working_sets.expire(now);
        self.history.expire(now);
    }
}
