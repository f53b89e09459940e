//! Readers-writer lock over byte ranges.
//!
//! A [`Claim`] acquires all of its ranges at once, so a KV transfer or an engine step locks once,
//! not once per range. Two claims conflict if one writes a byte that the other reads or writes. The
//! lock is not fair, which is acceptable because conflicts are rare and short.

use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A set of bytes, stored as sorted, non-empty, non-adjacent ranges.
#[derive(Debug)]
pub(crate) struct RangeSet(Vec<Range<u64>>);

impl RangeSet {
    /// The union of `ranges`.
    pub(crate) fn union(ranges: Vec<Range<u64>>) -> Self {
        Self::merge(ranges).0
    }

    /// The union of `ranges`, or `None` if two of them overlap.
    pub(crate) fn disjoint(ranges: Vec<Range<u64>>) -> Option<Self> {
        let (set, overlap) = Self::merge(ranges);
        (!overlap).then_some(set)
    }

    fn merge(mut ranges: Vec<Range<u64>>) -> (Self, bool) {
        ranges.retain(|range| range.start < range.end);
        ranges.sort_unstable_by_key(|range| range.start);
        let mut overlap = false;
        ranges.dedup_by(|next, last| {
            overlap |= next.start < last.end;
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        (Self(ranges), overlap)
    }

    /// Whether `range` is non-empty and entirely in the set.
    pub(crate) fn covers(&self, range: &Range<u64>) -> bool {
        let after = self.0.partition_point(|own| own.start <= range.start);
        after > 0 && range.start < range.end && range.end <= self.0[after - 1].end
    }

    fn overlaps(&self, range: &Range<u64>) -> bool {
        let after = self.0.partition_point(|own| own.start < range.end);
        after > 0 && range.start < self.0[after - 1].end
    }

    fn intersects(&self, other: &Self) -> bool {
        if self.0.len() > other.0.len() {
            return other.intersects(self);
        }
        self.0.iter().any(|range| other.overlaps(range))
    }
}

/// The bytes that one lock holder accesses.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) reads: RangeSet,
    pub(crate) writes: RangeSet,
}

impl Claim {
    fn conflicts_with(&self, other: &Self) -> bool {
        self.writes.intersects(&other.writes)
            || self.writes.intersects(&other.reads)
            || self.reads.intersects(&other.writes)
    }
}

/// The claims currently held on one mapping.
#[derive(Debug, Default)]
pub(crate) struct RangeLock {
    state: Mutex<LockState>,
    released: Condvar,
}

#[derive(Debug, Default)]
struct LockState {
    held: Vec<Arc<Claim>>,
    /// Lets an uncontended release skip the futex call.
    waiters: usize,
}

impl RangeLock {
    fn state(&self) -> MutexGuard<'_, LockState> {
        // Every update is a single operation, so a panic cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until no held claim conflicts with `claim`. Returns `false` after `timeout`.
    pub(crate) fn acquire(&self, claim: &Arc<Claim>, timeout: Duration) -> bool {
        let has_conflict =
            |state: &mut LockState| state.held.iter().any(|held| held.conflicts_with(claim));

        let mut state = self.state();
        state.waiters += 1;
        let waited = self
            .released
            .wait_timeout_while(state, timeout, has_conflict);
        let (mut state, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        state.waiters -= 1;

        if wait.timed_out() {
            return false;
        }
        state.held.push(Arc::clone(claim));
        true
    }

    pub(crate) fn release(&self, claim: &Arc<Claim>) {
        let mut state = self.state();
        state.held.retain(|held| !Arc::ptr_eq(held, claim));
        if state.waiters > 0 {
            self.released.notify_all();
        }
    }

    /// Runs `access` and returns `true` if no claim overlaps `range`. Holds the `state` mutex
    /// instead of allocating a claim, so `access` must be very short.
    pub(crate) fn run_if_unclaimed(&self, range: &Range<u64>, access: impl FnOnce()) -> bool {
        let state = self.state();
        let unclaimed = !state
            .held
            .iter()
            .any(|held| held.writes.overlaps(range) || held.reads.overlaps(range));
        if unclaimed {
            access();
        }
        unclaimed
    }
}
