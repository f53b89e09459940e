//! Keeps the speed estimates of unused workers from going stale.
//!
//! A worker measures its speed on the requests that it gets, so one that looks slow would never get
//! the request that shows otherwise. The router sends it one now and then, with exponential backoff.

use std::time::Duration;

use starling_protocol::disagg::WorkerRole;
use starling_protocol::load::StepRates;

use crate::router::workers::table::{WorkerSlot, WorkerTable};

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A worker looks slow at this multiple of the fastest worker's step or prefill time.
const SLOW_RATIO: f64 = 1.5;
/// A worker is unused once this many requests have gone to others.
const MIN_MISSED_DECISIONS: u64 = 8;

#[derive(Debug, Clone, Copy)]
struct Schedule {
    slot: WorkerSlot,
    due_at: Duration,
    backoff: Duration,
}

/// The next probe of each worker that looks slow, sorted by slot.
#[derive(Debug, Default)]
pub(crate) struct RateProbes(Vec<Schedule>);

impl RateProbes {
    /// Schedules the workers that have become slow, and forgets those that no longer are.
    pub(crate) fn update(&mut self, workers: &WorkerTable, now: Duration) {
        let step_ms = |rates: StepRates| rates.step_ms + rates.decode_ms_per_sequence;
        let role = |slot: WorkerSlot| workers.limits[slot].role;
        let fastest = |is_peer: fn(WorkerRole) -> bool| {
            let peers = workers.occupied_slots().filter(|slot| is_peer(role(*slot)));
            let rates = peers.map(|slot| workers.rates[slot]);
            rates.fold((f64::MAX, f64::MAX), |(step, prefill), rates| {
                (
                    step.min(step_ms(rates)),
                    prefill.min(rates.prefill_ms_per_token),
                )
            })
        };

        // A prefill worker competes with local prefill, and decode workers only with each other.
        let of_all = fastest(|_| true);
        let of_decoding = fastest(WorkerRole::can_decode);
        let is_slow = |slot: &WorkerSlot| {
            let (step, prefill) = if role(*slot).can_decode() {
                of_decoding
            } else {
                of_all
            };
            let rates = workers.rates[*slot];
            step_ms(rates) > SLOW_RATIO * step
                || rates.prefill_ms_per_token > SLOW_RATIO * prefill
                || workers.lateness_ms[*slot] > 0.0
        };

        let schedule = |slot| match self.position(slot) {
            Some(index) => self.0[index],
            None => Schedule {
                slot,
                due_at: now + MIN_BACKOFF,
                backoff: MIN_BACKOFF,
            },
        };
        let slow = workers.occupied_slots().filter(is_slow);
        self.0 = slow.map(schedule).collect();
    }

    /// Iterates over the workers whose probe is due.
    pub(crate) fn due(
        &self,
        workers: &WorkerTable,
        num_decisions: u64,
        now: Duration,
    ) -> impl Iterator<Item = WorkerSlot> {
        let is_unused = move |slot: &WorkerSlot| {
            // Running requests update the step rates, but only a new one can be on time.
            (workers.in_flight(*slot) == 0 || workers.lateness_ms[*slot] > 0.0)
                && num_decisions - workers.last_selected[*slot] >= MIN_MISSED_DECISIONS
        };
        let due = self.0.iter().filter(move |probe| probe.due_at <= now);
        due.map(|probe| probe.slot).filter(is_unused)
    }

    /// Postpones the probe of a worker that has been sent a request.
    pub(crate) fn record_dispatch(&mut self, slot: WorkerSlot, now: Duration) {
        let Some(probe) = self.position(slot).map(|index| &mut self.0[index]) else {
            return;
        };
        if probe.due_at <= now {
            probe.backoff = MAX_BACKOFF.min(2 * probe.backoff);
        }
        probe.due_at = now + probe.backoff;
    }

    fn position(&self, slot: WorkerSlot) -> Option<usize> {
        self.0.binary_search_by_key(&slot, |probe| probe.slot).ok()
    }
}
